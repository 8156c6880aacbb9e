//! Savepoints, which let a script start again while its transaction keeps its locks and its earlier writes.
//!
//! A script within an `EXEC` also uses one to *speculate*: it reads undeclared keys optimistically, and they are locked
//! in batches. If one of those reads was stale, the script is rolled back and runs again with the keys locked.

use super::{MANY_KEYS, Open, State};
use crate::runtime::offload;
use std::sync::atomic::Ordering::Relaxed;

/// A state to which a transaction can return. Only its latest savepoint is valid.
#[derive(Clone, Copy)]
pub struct Savepoint {
    messages: usize,
    discovered: usize,
}

impl Open {
    /// Sets a savepoint for the writes to this node's workspace. Returns `None` if the transaction writes in place.
    pub fn savepoint(&self) -> Option<Savepoint> {
        self.state.try_lock().ok()?.workspace()?.set_savepoint();
        Some(Savepoint { messages: self.messages.lock().len(), discovered: self.discovered_count() })
    }

    /// Undoes the messages and the writes to this node's workspace since a savepoint, which stays valid.
    pub async fn roll_back(&self, savepoint: Savepoint) {
        let state = &mut *self.state.lock().await;
        offload::begin_if(state.is_large()).await;
        if let Some(workspace) = state.workspace() {
            workspace.roll_back();
        }
        let freed: usize =
            self.messages.lock().drain(savepoint.messages..).map(|(message, _)| super::held_bytes(&message)).sum();
        let drafts = state.size();
        self.footprint
            .update(|usage| (usage.drafts, usage.bookkeeping) = (drafts, usage.bookkeeping.saturating_sub(freed)));
    }

    /// Starts to speculate. Returns `None` on a single node, and if the next writes could not be undone.
    pub async fn begin_speculation(&self) -> Option<Savepoint> {
        let is_possible = match &mut *self.state.lock().await {
            State::Member(turn, _) => turn.group().begin_speculation(),
            _ => false,
        };
        is_possible.then(|| self.savepoint())?.inspect(|_| self.is_speculating.store(true, Relaxed))
    }

    /// Whether a stale read only stops the running script, instead of failing the transaction.
    pub fn is_speculating(&self) -> bool {
        self.is_speculating.load(Relaxed)
    }

    /// Stops speculating, once the script has ended and its reads were [checked](Open::confirm_reads). Returns whether
    /// it has to run again, in which case it has been rolled back and the keys that it found are locked.
    pub async fn end_speculation(&self, savepoint: Savepoint) -> bool {
        self.is_speculating.store(false, Relaxed);
        if self.failure().is_some() || !self.has_stale_reads.swap(false, Relaxed) {
            return false;
        }
        self.roll_back(savepoint).await;
        let State::Member(turn, _) = &mut *self.state.lock().await else { return false };
        let (group, found) = (turn.group(), self.discovered.lock()[savepoint.discovered..].to_vec());
        let borrows = found.len() > MANY_KEYS;
        if let Err(refusal) = Box::pin(group.undo_speculation(found, self.kind.patience())).await {
            self.fail(self.failure_to_lock(refusal));
            return false;
        }
        if borrows {
            Box::pin(group.borrow_copies(self.footprint.limit() / 8)).await;
        }
        true
    }
}
