//! Writes whose later acknowledgements do not reach their batch, because they were forwarded or ran on a draft. WAIT
//! has to ask the home nodes about them.

use super::evidence::Evidence;
use crate::coordinator::Coordinator;
use crate::domain::key::StorageKey;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed};

/// One acknowledged write.
pub struct RemoteWrite {
    key: StorageKey,
    evidence: Evidence,
    /// The number of replicas that are known to have it.
    holders: AtomicU8,
    is_everywhere: AtomicBool,
}

impl RemoteWrite {
    /// A write that `w` replicas have acknowledged.
    pub fn new(key: StorageKey, evidence: Evidence, w: u8) -> RemoteWrite {
        RemoteWrite { key, evidence, holders: w.into(), is_everywhere: false.into() }
    }
}

/// One connection's writes of one batch.
pub struct RemoteWrites {
    pub coordinator: Arc<Coordinator>,
    pub writes: SmallVec<[RemoteWrite; 1]>,
}

impl RemoteWrites {
    /// The lowest number of replicas, besides the first, that have one of the writes.
    pub fn acknowledged(&self) -> Option<usize> {
        self.writes.iter().map(|write| usize::from(write.holders.load(Relaxed)).saturating_sub(1)).min()
    }

    /// Whether that number is final.
    pub fn is_settled(&self) -> bool {
        self.writes.iter().all(|write| write.is_everywhere.load(Relaxed))
    }

    /// Checks which home nodes have received the writes by now.
    pub async fn confirm(&self) {
        for write in &self.writes {
            if !write.is_everywhere.load(Relaxed) {
                let (holders, homes) = self.coordinator.holders(&write.key, &write.evidence).await;
                write.holders.fetch_max(holders, Relaxed);
                write.is_everywhere.store(holders >= homes, Relaxed);
            }
        }
    }
}
