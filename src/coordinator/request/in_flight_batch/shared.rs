//! Lets the operations of a [shared batch](crate::coordinator::request::shared_batch) leave it one by one.

use super::{InFlightBatch, State};
use crate::coordinator::request::op::Ended;
use crate::coordinator::request::remote_writes::RemoteWrite;
use crate::coordinator::request::waits::Waits;

/// An operation that has left its batch.
pub struct Finished {
    pub ended: Ended,
    /// What WAIT needs to know about it, unless another node has forwarded it.
    pub write: Option<RemoteWrite>,
    pub waits: Waits,
}

impl State {
    /// Whether a member is decided, and needs none of the outstanding read repairs.
    pub(super) fn may_leave(&self, at: u32) -> bool {
        let op = &self.ops[self.continuation(at as usize)];
        op.is_decided() && !op.is_repairing
    }
}

impl InFlightBatch {
    /// Passes each operation that has finished since the last call to `take`, with its position and under the batch's
    /// lock. Returns whether any operation is left.
    pub(in crate::coordinator::request) fn take_finished(&self, mut take: impl FnMut(usize, Finished)) -> bool {
        let mut state = self.state.lock();
        let (mut members, waits) = (std::mem::take(&mut state.members), state.waited.waits(self.sent.get().copied()));
        members.retain(|at| {
            let stays = !state.may_leave(*at);
            if !stays {
                let last = state.continuation(*at as usize);
                let op = &mut state.ops[last];
                let write = if self.ticket.is_none() { op.take_remote_write() } else { None };
                take(*at as usize, Finished { ended: op.take(), write, waits });
            }
            stays
        });
        state.members = members;
        !state.members.is_empty()
    }
}
