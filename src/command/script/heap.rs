//! Counts a script's Lua heap as part of its transaction's [footprint](crate::coordinator::transaction::footprint).
//!
//! Lua's allocator can refuse memory, but cannot wait for it. The heap is therefore charged whenever the script polls
//! its host, and may grow only moderately until the next poll. A script that needs more starts again with a reservation.

use crate::coordinator::transaction::open::Open;
use crate::runtime::env::lockstep::block_on;
use tokio::runtime::Handle;

/// The factor by which a heap may grow between two polls. A table that doubles briefly needs three times its size.
const GROWTH_MAX: usize = 3;

/// How a run gets memory for its heap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Growth {
    /// The heap grows in moderate steps. The run fails if it needs a larger step.
    Gradual,
    /// The run reserves this many bytes before it starts. The heap may then grow to the limit in one step.
    Reserved(usize),
}

/// The heap of the scripts that run in one job of a script thread.
pub struct Heap {
    growth: Growth,
    /// Whether the heap has been large enough to be charged.
    was_large: bool,
}

impl Heap {
    /// The heap of scripts that have not started.
    pub fn new(growth: Growth) -> Heap {
        Heap { growth, was_large: false }
    }

    /// Whether the interpreter should be discarded afterwards, so that its memory is freed.
    pub fn was_large(&self) -> bool {
        self.was_large
    }

    /// Blocks until `bytes` are charged or the transaction has failed. Returns the size to which the heap may grow.
    pub fn charge(&mut self, transaction: &Open, runtime: &Handle, bytes: usize) -> usize {
        let footprint = &transaction.footprint;
        let (charged, allowed) = match self.growth {
            Growth::Gradual => (bytes, GROWTH_MAX * bytes + footprint.uncharged_bytes()),
            Growth::Reserved(reserved) => (bytes.max(reserved), usize::MAX),
        };
        let usage = footprint.update(|usage| (usage.heap, usage.spare) = (bytes, charged - bytes));
        self.was_large |= charged >= footprint.uncharged_bytes();
        if footprint.owed_bytes() > 0 {
            block_on(runtime, transaction.charge_memory());
        }
        allowed.min(footprint.limit().saturating_sub(usage.bookkeeping + usage.drafts.memory))
    }
}
