//! This node's part in [confirming an upgrade](crate::command::admin::upgrade): it follows the shared registers, and
//! raises the format of its directory when they say so.

use crate::command::Server;
use crate::command::admin::upgrade::{CONFIRMED_LEVEL, FORMAT_LEVEL, confirm_if_due, level_in};
use crate::coordinator::Coordinator;
use crate::membership::Membership;
use crate::peer::handshake::PROTOCOL_LEVEL;
use crate::runtime::env::{spawn, spawn_blocking};
use crate::storage::data_dir::DataDir;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinHandle;

const POLL: Duration = Duration::from_secs(1);

/// Tells the membership which level is confirmed, now and whenever that changes, and returns the task that raises the
/// format. Call this before clients or peers are served.
pub(super) fn follow(coordinator: &Coordinator, data_dir: Arc<DataDir>) -> JoinHandle<()> {
    let (membership, due) = (coordinator.membership().clone(), Arc::new(Notify::new()));
    if data_dir.has_raised_format() {
        membership.note_raised_format();
    }
    let task = spawn(raise_format(membership.clone(), data_dir, due.clone()));
    coordinator.registers.follow(Box::new(move |registers| {
        membership.confirm_level(level_in(registers, CONFIRMED_LEVEL));
        if level_in(registers, FORMAT_LEVEL) >= PROTOCOL_LEVEL {
            due.notify_one();
        }
    }));
    task
}

async fn raise_format(membership: Arc<Membership>, data_dir: Arc<DataDir>, due: Arc<Notify>) {
    due.notified().await;
    while !membership.has_raised_format() {
        let data_dir = data_dir.clone();
        let raised = spawn_blocking(move || data_dir.raise_format().map_err(|error| error.to_string())).await;
        match raised.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(()) => membership.note_raised_format(),
            Err(error) => {
                tracing::error!(%error, "could not raise the format of the data directory; will retry");
                tokio::time::sleep(POLL).await;
            }
        }
    }
}

/// Confirms the upgrade once it is due. It never returns, because the node may move to another cluster.
pub(super) async fn watch(server: Arc<Server>) {
    loop {
        tokio::time::sleep(POLL).await;
        confirm_if_due(&server).await;
    }
}
