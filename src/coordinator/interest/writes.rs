//! Finds out which keys a batch or a transaction has changed. Both guards report when they are dropped, so that a write
//! whose client has gone is reported too.

use super::Interests;
use crate::coordinator::caller::CallerState;
use crate::coordinator::request::placement::global_policy;
use crate::coordinator::transaction::open::Open;
use crate::domain::collection::EncodedReply;
use crate::domain::key::StorageKey;
use crate::dynamo::interest::Changes;
use crate::dynamo::message::operation::{EditResult, Edited, Failure, Operation, Outcome};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// The writes of a running batch.
pub struct BatchWrites<'a> {
    interests: &'a Interests,
    caller: Option<&'a CallerState>,
    transaction: Option<&'a Open>,
    /// The tracked writes, or `None` if no node was interested when the batch began.
    writes: Option<Vec<Write>>,
}

struct Write {
    position: usize,
    key: StorageKey,
    has_changed: bool,
    /// Whether every read will see the write once it has finished.
    is_settled: bool,
}

impl<'a> BatchWrites<'a> {
    /// Returns `None` if the batch only reads.
    #[inline]
    pub fn of(
        interests: &'a Interests,
        operations: &[Operation],
        caller: Option<&'a CallerState>,
        transaction: Option<&'a Open>,
    ) -> Option<BatchWrites<'a>> {
        let mut writes = operations.iter().enumerate().filter(|(_, operation)| !operation.kind.is_read()).peekable();
        writes.peek()?;
        let writes = interests.is_active.load(Relaxed).then(|| {
            let view = interests.peers.glance();
            let write = |(position, operation): (usize, &Operation)| Write {
                position,
                key: operation.key.clone(),
                has_changed: true,
                is_settled: global_policy(&view, operation).quorums_overlap(),
            };
            writes.map(write).collect()
        });
        Some(BatchWrites { interests, caller, transaction, writes })
    }

    /// Leaves out the writes that have changed nothing, and reports the others.
    #[inline]
    pub fn end(mut self, outcomes: &[Outcome]) {
        if self.writes.is_some() {
            outcomes.iter().enumerate().for_each(|(position, outcome)| self.note(position, outcome));
        }
    }

    /// Records the outcome of the operation at a position.
    #[inline]
    pub fn note(&mut self, position: usize, outcome: &Outcome) {
        let Some(writes) = &mut self.writes else { return };
        let Ok(at) = writes.binary_search_by_key(&position, |write| write.position) else { return };
        match outcome {
            Outcome::Raced | Outcome::Failed(Failure::WrongType | Failure::NoReplicas { .. }) => {
                writes[at].has_changed = false
            }
            Outcome::Edited(edited) => writes[at].has_changed = may_have_changed(edited),
            Outcome::Failed(_) => writes[at].is_settled = false,
            _ => {}
        }
    }

    /// Leaves out the operations after the first `count`, which have not run.
    pub fn keep_first(&mut self, count: usize) {
        match &mut self.writes {
            Some(writes) => writes.retain(|write| write.position < count),
            None if count == 0 => self.writes = Some(Vec::new()),
            None => {}
        }
    }

    /// Records that the commit of all writes has failed.
    pub fn unsettle(&mut self) {
        self.writes.iter_mut().flatten().for_each(|write| write.is_settled = false);
    }
}

impl Drop for BatchWrites<'_> {
    #[inline]
    fn drop(&mut self) {
        let mut changes = Changes { is_incomplete: self.writes.is_none(), ..Changes::default() };
        for Write { key, is_settled, .. } in self.writes.take().into_iter().flatten().filter(|write| write.has_changed)
        {
            changes.unsettled.extend((!is_settled).then(|| key.clone()));
            changes.keys.push(key);
        }
        match self.transaction {
            Some(open) => open.changes.lock().append(changes),
            None => self.interests.report_changes(changes, self.caller.map_or(0, CallerState::writer)),
        }
    }
}

/// Whether an edit may have changed its key. The outcome does not always say so, but a command that returns an error or
/// an empty reply has changed nothing.
fn may_have_changed(edited: &Edited) -> bool {
    let is_empty =
        |reply: &EncodedReply| matches!(reply.as_deref(), Err(_) | Ok(b"_\r\n" | b"$-1\r\n" | b"*-1\r\n" | b"*0\r\n"));
    match &edited.result {
        EditResult::Replies(replies) => !edited.context.entries().is_empty() && !replies.iter().all(is_empty),
        EditResult::Changed => true,
        EditResult::Unchanged => false,
    }
}

/// The writes of a transaction that is ending.
pub struct TransactionWrites {
    interests: Arc<Interests>,
    changes: Changes,
    writer: u64,
}

impl TransactionWrites {
    /// Takes the changes that a transaction has collected. Returns `None` if there are none.
    pub fn take(interests: &Arc<Interests>, open: &Open, caller: &CallerState) -> Option<TransactionWrites> {
        let changes = std::mem::take(&mut *open.changes.lock());
        let has_written = changes.is_incomplete || !changes.keys.is_empty();
        has_written.then(|| TransactionWrites { interests: interests.clone(), changes, writer: caller.writer() })
    }

    /// Marks the commit as failed. Other nodes may still complete it.
    pub fn unsettle(&mut self) {
        self.changes.unsettled.clone_from(&self.changes.keys);
    }
}

impl Drop for TransactionWrites {
    fn drop(&mut self) {
        self.interests.report_changes(std::mem::take(&mut self.changes), self.writer);
    }
}
