//! The state of a transaction between locking its keys and releasing them.

use super::locks::Lock;
use crate::dynamo::message::operation::Failure;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::workspace::Workspace;
use tokio::sync::oneshot;

/// A transaction that holds its locks.
pub struct Open {
    /// Its keys.
    pub _lock: Lock,
    /// Its writes so far, for which ring changes and garbage collection wait. `None` if they go directly to the store.
    pub workspace: Option<(Workspace, EpochGuard)>,
    /// The commit of a workspace that it has given up.
    pub early_commit: Option<Commit>,
}

/// Writes that are visible, but may not be in the log yet.
pub struct Commit {
    /// Fires when the store has committed them, or failed to.
    pub(super) stored: oneshot::Receiver<Result<(), Failure>>,
    /// Whether the transaction made more writes afterwards.
    pub(super) is_partial: bool,
}

impl Commit {
    /// Waits until the transaction may be acknowledged.
    pub async fn done(self) -> Result<(), Failure> {
        match self.stored.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(failure)) if !self.is_partial => Err(failure),
            _ => Err(Failure::WriteUnsure { acknowledged: 0, needed: 1 }),
        }
    }
}
