//! Cluster-wide FLUSHDB and FLUSHALL. The node collects how far each node has seen every node's writes, and then
//! has all nodes save that point as the *flush line*: every write up to it is deleted.
//!
//! # Contract
//! - OK means that every reachable node has saved the line, and that each was asked for its clock before the line was
//!   chosen. So every write that any of them acknowledged before the command arrived is deleted, and every write that
//!   any of them starts after the OK survives.
//! - For an unreachable node, the line is based on what the others have seen. Its writes that they have are deleted,
//!   and those that only it has survive. It learns of the line when it returns, like any other change of the cluster
//!   state.
//! - If a reachable node does not respond, the flush fails before anything has changed. If a node cannot save the
//!   line, the line stays in effect on all the others.
//!
//! Concurrent flushes need no ordering, because their lines are merged.

use super::call::ask;
use super::driver::Driver;
use super::peer_table::Peer;
use super::{Collected, Command, Done, Membership, NotDone, tell_driver};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::DATABASES;
use crate::dynamo::message::control::{Control, Reached, Refusal};
use crate::membership::health::LATE_MAX;
use crate::peer::link::Link;
use crate::runtime::env::{boxed, spawn};
use std::sync::Weak;
use std::time::Duration;
use tokio::task::JoinSet;

/// How long a node may take to report its latest writes. The request is repeated until a silent node counts as down.
const REACH_TIMEOUT: Duration = Duration::from_millis(700);

impl Membership {
    /// Deletes everything written so far to the given databases (bit 0 is database 0). Returns once every reachable
    /// node has saved the flush.
    pub async fn flush(&self, databases: u16) -> Result<(), NotDone> {
        let unknown = "the node is stopping; the flush may or may not have taken effect";
        self.change_everywhere(|done| Command::Flush { databases, done }, unknown).await
    }

    /// The latest timestamp that the node behind a link has issued; `None` if it does not respond.
    pub async fn last_timestamp(&self, link: &Link) -> Option<Hlc> {
        match ask(link, Control::Reach(0), REACH_TIMEOUT).await {
            Ok(Control::Reached(reached)) => Some(reached.own),
            _ => None,
        }
    }
}

impl Driver {
    /// Asks every reachable node for its latest write timestamps.
    pub(super) fn begin_flush(&self, databases: u16, done: Done) {
        if self.state.is_none() {
            return drop(done.send(Err(NotDone::NothingChanged(Refusal::NoClusterYet.to_string()))));
        }
        let own = (self.me.id.tag(), (self.hooks.reached)(databases));
        spawn(collect(self.reachable(), databases, own, self.membership.clone(), done));
    }

    /// Builds the flush line from the collected timestamps, and asks every node to save it.
    pub(super) async fn apply_flush_vector(&mut self, databases: u16, collected: Collected, done: Done) {
        let applied = match (collected, self.state.clone()) {
            (Ok(answers), Some(mut state)) => {
                let wanted = |database: u8| u32::from(databases) >> database.min(16) & 1 == 1;
                for (node, reached) in answers {
                    let own = (0..DATABASES).map(|database| (database, node, reached.own));
                    let all = own.chain(reached.seen);
                    state.flush(all.filter(|(database, ..)| wanted(*database)));
                }
                self.adopt(state).await.map_err(|refusal| refusal.to_string())
            }
            (Err(why), _) => Err(why),
            (Ok(_), None) => Err(Refusal::NoClusterYet.to_string()),
        };
        self.broadcast(applied, done);
    }
}

/// Collects the responses of all reachable nodes and sends them to the driver.
async fn collect(
    members: Vec<Peer>,
    databases: u16,
    own: (NodeTag, Reached),
    membership: Weak<Membership>,
    done: Done,
) {
    let mut tasks = JoinSet::new();
    for member in members {
        tasks.spawn(boxed(async move { (member.id.tag(), ask_reach(member, databases).await) }));
    }
    let mut collected = Ok(vec![own]);
    for (node, answer) in tasks.join_all().await {
        match (&mut collected, answer) {
            (Ok(answers), Ok(Some(reached))) => answers.push((node, reached)),
            (Ok(_), Err(why)) => collected = Err(why),
            _ => {}
        }
    }
    // If the node is stopping, the caller learns of that when `done` is dropped.
    tell_driver(&membership, Command::Collected { databases, collected, done }).await;
}

/// Asks a node for the latest write timestamps that it has seen. Returns `None` if it has become unreachable.
async fn ask_reach(member: Peer, databases: u16) -> Result<Option<Reached>, String> {
    let mut why = String::new();
    for _ in 0..LATE_MAX {
        match ask(&member.link, Control::Reach(databases), REACH_TIMEOUT).await {
            Ok(Control::Reached(reached)) => {
                member.health.answered();
                return Ok(Some(reached));
            }
            Ok(Control::Refused(refusal)) => why = refusal.to_string(),
            Ok(_) => why = "unexpected response".to_owned(),
            Err(reason) => {
                member.health.late();
                why = reason;
            }
        }
        if !member.health.is_reachable() {
            return Ok(None);
        }
    }
    Err(format!("node {} did not report its latest writes ({why}); nothing changed", member.id))
}
