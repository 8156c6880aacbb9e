//! Remembers that every node has been upgraded.
//!
//! A node learns a peer's release only from its handshake, so it cannot tell whether an unreachable peer still runs the
//! previous one. After its own upgrade, it assumes so until it has been connected to all nodes at once.

use super::error::StartError;
use crate::membership::Membership;
use crate::peer::handshake::PROTOCOL_LEVEL;
use crate::runtime::env::{spawn, spawn_blocking};
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::absent_if_damaged;
use crate::util::simulated::is_simulated;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

/// The file with the protocol level that unreachable nodes are assumed to have.
const FILE: &str = "upgraded";
const LEVEL: [u8; 4] = PROTOCOL_LEVEL.to_be_bytes();

const POLL: Duration = Duration::from_millis(100);

/// Whether this node was upgraded, and has not yet seen that all others were. Call it before the node joins a cluster.
pub(super) fn is_unconfirmed(data_dir: &DataDir, is_newcomer: bool) -> Result<bool, StartError> {
    if is_simulated() || absent_if_damaged(data_dir.read_checksummed(FILE))?.is_some_and(|level| level == LEVEL) {
        return Ok(false);
    }
    if is_newcomer {
        data_dir.write_checksummed(FILE, &LEVEL)?;
    }
    Ok(!is_newcomer)
}

/// Marks the upgrade as unconfirmed, and starts the task that confirms it.
pub(super) fn confirm(membership: Arc<Membership>, data_dir: Arc<DataDir>) -> JoinHandle<()> {
    membership.set_upgrade_unconfirmed(true);
    spawn(async move {
        while membership.node_awaiting_upgrade().is_some() {
            tokio::time::sleep(POLL).await;
        }
        membership.set_upgrade_unconfirmed(false);
        if let Ok(Err(error)) = spawn_blocking(move || data_dir.write_checksummed(FILE, &LEVEL)).await {
            tracing::warn!(%error, "could not record that every node is upgraded; will check again at the next start");
        }
    })
}
