//! The locked commit: plain operations that run as a [transaction](crate::coordinator::transaction). Each file serves one
//! reason for that.
//!
//! # Contract
//! - Only the operations of Redis commands take this route. Backups and `DYN.*` commands choose their own quorums and
//!   versions, and a transaction would check no condition of a write.
//! - The caller holds no locks, so it cannot wait for itself.

pub mod chunked_write;
pub(super) mod heavy;
pub(super) mod ordered_write;

use super::dispatch::Dispatch;
use super::op::Op;
use crate::dynamo::message::operation::{Operation, OperationKind, Outcome};
use crate::dynamo::plain_write::attempts::{Event, Need};

impl Dispatch<'_> {
    /// Leaves an operation to a transaction. The scheduler sends the steps of a sequence again, one by one.
    pub(super) fn isolate(&mut self, operation: Operation) -> Op {
        if matches!(operation.kind, OperationKind::Sequence(_)) {
            return Op::over(operation.key, Outcome::Raced);
        }
        self.ctx.coordinator.stats.transaction_writes.add(1);
        self.order.isolated.insert(operation.key.token());
        Op::again(operation, Event::Needs(Need::Transaction))
    }
}
