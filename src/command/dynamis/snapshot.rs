//! `DYN.SNAPSHOT`, which directs a connection's `DYN.SCAN` and `DYN.DUMP` at a
//! [snapshot of the cluster](crate::coordinator::snapshot).

use crate::command::arguments::{is, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, done};
use crate::dynamo::message::snapshot::{Obstacle, SnapshotId};
use crate::dynamo::snapshot::Coverage;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// `DYN.SNAPSHOT CREATE [PARTIAL] | USE id [PARTIAL] | RELEASE id`
pub fn snapshot(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (coordinator, caller) = (context.server.coordinator.clone(), context.session.caller.clone());
    let id = arguments.get(2).and_then(|id| SnapshotId::from_str_radix(str::from_utf8(id).ok()?, 16).ok());
    let (arguments, coverage) = match &arguments[1..] {
        [rest @ .., last] if is(last, "PARTIAL") => (rest, Coverage::Partial),
        all => (all, Coverage::Full),
    };
    match (arguments, id) {
        ([action], _) if is(action, "CREATE") => Step::Wait(Box::pin(async move {
            match coordinator.snapshots.create(coverage).await {
                Ok(snapshot) => {
                    caller.set_snapshot(Some(snapshot.clone()));
                    Reply::text(format!("{:016x}", snapshot.id))
                }
                Err(obstacle) => {
                    let prefix = if obstacle.is_lasting() { "NOSNAPSHOT" } else { "TRYAGAIN" };
                    Reply::error(format!("{prefix} no snapshot was taken, because {obstacle}"))
                }
            }
        })),
        ([action, _], Some(id)) if is(action, "USE") => Step::Wait(Box::pin(async move {
            let Some(snapshot) = coordinator.snapshots.open(id, coverage).await else {
                return Reply::error(format!("NOSNAPSHOT the snapshot is gone, because {}", Obstacle::Gone));
            };
            caller.set_snapshot(Some(snapshot));
            Reply::Ok
        })),
        ([action, _], Some(id)) if is(action, "RELEASE") => Step::Wait(Box::pin(async move {
            caller.set_snapshot(caller.snapshot().filter(|snapshot| snapshot.id != id));
            coordinator.snapshots.release(id).await;
            Reply::Ok
        })),
        _ => done(syntax_error()),
    }
}
