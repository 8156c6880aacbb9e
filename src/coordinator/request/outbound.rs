//! The outgoing messages of one step of a batch: a frame for each peer, read repairs, and forwarded operations. They
//! are collected under the batch's lock and sent after it is released.

use super::catch_up::Waiting;
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::data::Requests;
use crate::dynamo::message::operation::{Operation, Outcome};
use crate::dynamo::quorum::repair::Repair;
use crate::dynamo::quorum::{get, put};
use crate::replica::write::Stored;
use crate::replica::write::increment::Reading;
use crate::storage::commit::unsynced::UnsyncedReads;
use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;

/// The placeholder position of an operation that has not been added to the batch yet.
pub const UNPLACED: u32 = u32::MAX;

/// An operation whose quorum read has finished.
#[derive(Debug)]
pub struct Ready {
    /// The position of its continuation in the batch.
    pub at: u32,
    pub operation: Operation,
    /// How the operation continues.
    pub next: Next,
}

/// The step that follows a quorum read.
#[derive(Debug)]
pub enum Next {
    /// Evaluate and store the write.
    Write {
        /// What was read; `None` if the other replicas know no more than this node.
        reading: Option<Reading>,
        /// The digest of the state that all these replicas had, if they agreed.
        agreed: Option<Digest>,
    },
    /// Read the values, because the metadata differed.
    ReadWhole,
    /// Answer a read that began at this Unix time from this node's copy and the others, once its key is unlocked.
    Answer(Option<Object>, u64),
    /// Return this outcome once a quorum has the state that it was computed from.
    Confirm(Outcome),
    /// The read has found an expired value, and runs again as a transaction that deletes it.
    DeleteExpired,
}

/// A write that a replica has refused, because its timestamp is not above that replica's watermark.
pub struct Behind {
    /// The position of the next attempt in the batch.
    pub at: u32,
    pub key: StorageKey,
    /// The quorum machine of the last attempt.
    pub machine: put::Put,
    /// What was sent.
    pub written: Stored,
    /// How many more new timestamps the write may get after this one.
    pub timestamps_left: u8,
}

/// The result of a read that some of its replicas lack.
pub struct ReadRepair {
    /// The position of the read in the batch.
    pub at: u32,
    pub key: StorageKey,
    /// The encoded result.
    pub object: Bytes,
    pub digest: Digest,
    pub gc_watermark: Hlc,
    /// The nodes that lack the result.
    pub stale: get::Asks,
    pub machine: Mutex<Repair>,
}

/// The requests to send to one peer.
#[derive(Default)]
pub struct Frame {
    pub requests: Requests,
    /// The position of each request's operation in the batch.
    pub ops: Vec<u32>,
    /// Whether one of its operations could still try another node, so that the call should time out early.
    pub hurry: bool,
    /// Whether some operation in it is a read.
    pub reads: bool,
}

/// Everything a step sends, gathered while the lock is held.
#[derive(Default)]
pub struct Outbound {
    /// A frame for each peer.
    pub frames: SmallVec<[(u16, Frame); 2]>,
    /// The reads that have found stale replicas.
    pub repairs: Vec<ReadRepair>,
    /// The positions of the operations to forward, for each coordinator.
    pub away: Vec<(u16, Vec<u32>)>,
    /// The operations to run on drafts, with their positions.
    pub drafts: Vec<(u32, Operation)>,
    /// Operations whose quorum reads have finished.
    pub ready: Vec<Ready>,
    /// Writes that need a new timestamp.
    pub behind: Vec<Behind>,
    /// Operations on collections that must wait for this node or another one to catch up.
    pub catch_ups: Vec<Waiting>,
    /// The positions of the quorum reads whose local copies are not fsynced yet.
    pub unsynced: Vec<(u32, UnsyncedReads)>,
}

impl Outbound {
    /// Whether there is nothing to do.
    pub fn is_empty(&self) -> bool {
        self.frames.is_empty()
            && self.repairs.is_empty()
            && self.away.is_empty()
            && self.drafts.is_empty()
            && self.ready.is_empty()
            && self.behind.is_empty()
            && self.catch_ups.is_empty()
            && self.unsynced.is_empty()
    }

    /// Whether a peer gets a frame.
    pub fn has_frame(&self, node: u16) -> bool {
        self.frames.iter().any(|(to, _)| *to == node)
    }

    /// Continues an operation whose quorum read has finished.
    pub fn continue_with(&mut self, operation: Operation, next: Next) {
        self.ready.push(Ready { at: UNPLACED, operation, next });
    }

    /// Forwards an operation to another coordinator.
    pub fn forward(&mut self, node: u16, at: u32) {
        match self.away.iter_mut().find(|(to, _)| *to == node) {
            Some((_, ops)) => ops.push(at),
            None => self.away.push((node, vec![at])),
        }
    }

    /// Reserves space for `more` operations, assuming that they resemble the batch's first one in size and destination.
    pub fn reserve(&mut self, more: usize) {
        for (_, frame) in &mut self.frames {
            frame.requests.reserve(more);
            frame.ops.reserve(more);
        }
    }

    pub fn frame(&mut self, node: u16) -> &mut Frame {
        let at = self.frames.iter().position(|(to, _)| *to == node).unwrap_or_else(|| {
            self.frames.push((node, Frame::default()));
            self.frames.len() - 1
        });
        &mut self.frames[at].1
    }

    /// Requests a peer's whole copy of a key, even if this node has the same one.
    pub fn read_whole(&mut self, node: u16, key: &StorageKey, at: u32) {
        let frame = self.frame(node);
        frame.requests.read(key, Digest::default());
        frame.ops.push(at);
    }
}
