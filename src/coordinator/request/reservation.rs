//! What a client's batch has to wait for before it starts: memory and a permit if it is large, the barriers and the write gate.

use super::large_write_limiter::{LargeWritePermit, is_large, written_bytes};
use crate::coordinator::backlog::is_written_to;
use crate::coordinator::barrier::Guard;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::message::operation::{Failure, Operation};
use crate::peer::outbox::Size;
use crate::runtime::memory_budget::Holder;
use crate::runtime::offload;
use crate::util::grace_period::Section;
use std::time::Duration;

/// The memory that a batch needs for its writes. Edits of large documents run one after another, and each needs its old
/// and its new text. That part is an estimate, so it never makes a batch too large.
#[inline]
pub fn reserved_bytes(coordinator: &Coordinator, operations: &[Operation]) -> usize {
    let rebuilt = operations.iter().map(|Operation { key, kind, .. }| coordinator.replica.rebuilt_bytes(key, kind));
    let rebuilt = rebuilt.max().filter(|bytes| offload::is_large(0, *bytes)).unwrap_or_default();
    written_bytes(operations).max((2 * rebuilt).min(coordinator.memory.request_bytes_max() as usize))
}

/// The resources that a batch holds while it runs.
#[derive(Default)]
pub struct Reservation<'a> {
    /// The time that the batch may take.
    pub allowed: Duration,
    /// Whether the batch may have waited for its permit or at the gate.
    pub has_waited: bool,
    memory: Option<&'a Holder>,
    permit: Option<LargeWritePermit<'a>>,
    _write: Option<Section<'a>>,
    _commit: Option<(Guard, Guard)>,
    _command: Option<Section<'a>>,
}

impl<'a> Reservation<'a> {
    /// Waits until a batch may start.
    #[inline]
    pub async fn reserve(
        coordinator: &'a Coordinator,
        operations: &[Operation],
        caller: Caller<'a>,
        in_transaction: bool,
    ) -> Result<Reservation<'a>, Failure> {
        let written = reserved_bytes(coordinator, operations);
        let memory = caller.read_budget.map(|read_budget| &*read_budget.holder).filter(|_| is_large(written));
        // Reserve memory first, so that a batch never waits for memory while it holds a permit.
        if let Some(holder) = memory
            && (written as u64 > holder.request_bytes_max() || holder.ensure(written as u64).await.is_err())
        {
            return Err(Failure::NoMemory);
        }
        let mut reserved =
            Reservation { allowed: coordinator.peers.time_for(written), memory, ..Reservation::default() };
        // A transaction has passed this barrier when it began, and a caller without a state is part of another command.
        let barriers = &coordinator.participant.barriers;
        if !in_transaction && caller.state.is_some() {
            reserved.has_waited = barriers.commands.is_closed();
            reserved._command = Some(barriers.commands.enter().await);
        }
        // A transaction takes no permit, because the batches that hold the permits may be waiting for it. It passes the
        // write gate when it commits.
        if in_transaction || operations.iter().all(|operation| operation.kind.is_read()) {
            return Ok(reserved);
        }
        reserved.permit = coordinator.large_writes.take(written).await;
        if reserved.permit.is_some() {
            // The store or a link may have fallen behind while this batch waited.
            let writes = || operations.iter().filter(|operation| !operation.kind.is_read());
            coordinator
                .writable(Size::Long, |view, to| writes().any(|write| is_written_to(view, &write.key, to)))
                .await;
            reserved.has_waited = true;
        }
        if coordinator.needs_exclusion(operations.iter()) {
            let guard = barriers.commits.guard().await;
            (reserved._commit, reserved.has_waited) = (Some((coordinator.write_gate.commit().await, guard)), true);
        } else if let Some(write) = coordinator.write_gate.try_write() {
            reserved._write = Some(write);
        } else {
            (reserved._write, reserved.has_waited) = (Some(coordinator.write_gate.write().await), true);
        }
        Ok(reserved)
    }

    /// Releases everything after the batch has run for this long.
    #[inline]
    pub fn release(self, took: Duration) {
        self.memory.inspect(|holder| holder.give_back());
        self.permit.into_iter().for_each(|permit| permit.ended(took, self.allowed));
    }
}
