//! Counts a transaction's memory against the node's [budget](crate::runtime::memory_budget).
//!
//! # Contract
//! - The Lua heap, the locks, the drafts, the held messages and the commit share one limit, that of a single request.
//! - They are charged to the client's own holder, so a transaction never waits for an overdraft that its client has.
//! - Small transactions are not charged, and never wait.

use crate::dynamo::message::operation::Failure;
use crate::replica::write::workspace::Size;
use crate::runtime::memory_budget::{Holder, Share};
use parking_lot::Mutex;
use std::sync::Arc;

/// The largest commit. It has to fit into one frame.
pub const COMMIT_BYTES_MAX: usize = 480 << 20;

/// The memory that the lock on a key takes, in addition to the key's name.
pub const LOCK_BYTES: usize = 256;

/// A commit holds two extra copies of its writes: one in the frame or record, and one in the log's buffer.
const COMMIT_COPIES: usize = 2;

/// A transaction is charged once it uses the limit of one request divided by this.
const UNCHARGED_SHARE: usize = 64;

/// The most memory that is not charged, however large the node is.
const UNCHARGED_BYTES_MAX: usize = 8 << 20;

/// The memory that a transaction uses, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Usage {
    /// The Lua heap of the running script.
    pub heap: usize,
    /// The part of that script's reservation that it does not use. It is charged, but does not count toward the limit.
    pub spare: usize,
    /// The locks, and the messages that wait for the commit.
    pub bookkeeping: usize,
    /// The drafts of the written keys.
    pub drafts: Size,
    /// Whether the commit has begun.
    pub is_committing: bool,
}

impl Usage {
    fn bytes(self) -> usize {
        let commit = if self.is_committing { COMMIT_COPIES * self.drafts.encoded } else { 0 };
        self.heap + self.bookkeeping + self.drafts.memory + commit
    }

    /// Whether the usage stays within a limit now and during the commit, by which time the script has ended.
    pub fn fits(self, limit: usize) -> bool {
        let at_commit = Usage { heap: 0, is_committing: true, ..self };
        self.bytes().max(at_commit.bytes()) <= limit && self.drafts.encoded <= COMMIT_BYTES_MAX
    }
}

/// The memory account of one transaction.
pub struct Footprint {
    holder: Arc<Holder>,
    state: Mutex<(Usage, Option<Share>)>,
}

impl Footprint {
    /// An empty account.
    pub fn new(holder: Arc<Holder>) -> Footprint {
        Footprint { holder, state: Mutex::default() }
    }

    /// The most memory that the transaction may use.
    pub fn limit(&self) -> usize {
        self.holder.request_bytes_max() as usize
    }

    /// The memory that the transaction may use before it is charged. Charges also grow in steps of this size.
    pub fn uncharged_bytes(&self) -> usize {
        (self.limit() / UNCHARGED_SHARE).clamp(1, UNCHARGED_BYTES_MAX)
    }

    /// Updates the usage and returns it. Memory that is no longer used returns to the budget.
    pub fn update(&self, change: impl FnOnce(&mut Usage)) -> Usage {
        let (usage, share) = &mut *self.state.lock();
        change(usage);
        if let Some(share) = share {
            drop(share.part(share.bytes().saturating_sub(self.chargeable_bytes(*usage))));
        }
        *usage
    }

    fn chargeable_bytes(&self, usage: Usage) -> u64 {
        let bytes = usage.bytes() + usage.spare;
        (bytes - bytes % self.uncharged_bytes()) as u64
    }

    /// The bytes that are in use and still have to be charged.
    pub fn owed_bytes(&self) -> u64 {
        let (usage, share) = &*self.state.lock();
        self.chargeable_bytes(*usage).saturating_sub(share.as_ref().map_or(0, Share::bytes))
    }

    /// Waits until the budget has room for the bytes that are owed.
    pub(super) async fn reserve(&self) -> Result<(), Failure> {
        self.holder.ensure(self.owed_bytes()).await.map_err(|_| Failure::NoMemory)
    }

    /// Charges the bytes that are owed, even if that exceeds the budget.
    pub(super) fn charge(&self) {
        let more = self.holder.take(self.owed_bytes());
        match &mut self.state.lock().1 {
            Some(share) => share.join(more),
            empty => *empty = Some(more),
        }
    }

    /// Closes the account, and returns its share of the budget if it has ever been charged.
    pub(super) fn close(&self) -> Option<Share> {
        std::mem::take(&mut *self.state.lock()).1
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::memory_budget::Memory;
    use crate::runtime::memory_budget::policy::Lane;

    #[test]
    fn the_heap_and_the_commit_each_share_the_limit_with_the_drafts() {
        let usage = |heap, encoded| Usage { heap, drafts: Size { memory: 40, encoded }, ..Usage::default() };
        assert_eq!([usage(60, 30), usage(61, 30), usage(0, 31)].map(|usage| usage.fits(100)), [true, false, false]);
    }

    #[test]
    fn the_charge_follows_the_usage() {
        let memory = Memory::with_request_limit(1000, 6400);
        let footprint = Footprint::new(memory.holder(Lane::Client));
        for (heap, charged) in [(99, 0), (550, 500), (200, 200)] {
            footprint.update(|usage| usage.heap = heap);
            footprint.charge();
            assert_eq!(memory.stats().used_bytes, charged);
        }
        drop(footprint.close());
        assert_eq!(memory.stats().used_bytes, 0);
    }
}
