//! KEYS and RANDOMKEY, implemented as scans that run to completion.

use super::Scan;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::message::operation::Failure;
use crate::runtime::env::{boxed, random_u64};
use bytes::Bytes;
use std::sync::Arc;
use tokio::task::JoinSet;

/// The number of concurrent scans for one KEYS.
const SCANS: usize = 4;

/// A scan fails once this many of its steps have timed out in total.
const STEP_TRIES: u32 = 6;

/// The number of keys that a scan requests at a time after a step has timed out.
const KEYS_WHEN_SLOW: usize = 256;

/// Tracks a scan's failed steps, which determine its page size and whether it retries.
#[derive(Debug, Default)]
struct Retries {
    failed: u32,
}

impl Retries {
    fn keys_max(&self) -> usize {
        if self.failed == 0 { usize::MAX } else { KEYS_WHEN_SLOW }
    }

    /// Records a failed step, and returns whether to retry. A slow node may respond in time to a smaller request.
    fn allows_another(&mut self, failure: &Failure) -> bool {
        self.failed += 1;
        matches!(failure, Failure::ReadShort { .. }) && self.failed < STEP_TRIES
    }
}

/// A filter for keys.
pub type Wanted = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Scan {
    /// Returns the keys of a database that pass `keep`, in no particular order. Several scans run concurrently, and the
    /// whole result is held in memory.
    pub async fn keys(&self, keep: Arc<Wanted>) -> Result<Vec<Bytes>, Failure> {
        let wide = self.coordinator.view().ring.partitions().count() as usize / (SCANS * SCANS);
        let mut walkers = JoinSet::new();
        for part in self.cover.split(SCANS as u32) {
            let mut scan = self.over(part, 0).wide(wide);
            let keep = keep.clone();
            walkers.spawn(boxed(async move {
                let mut kept = Vec::new();
                let mut retries = Retries::default();
                while !scan.is_over() {
                    let scanned = match scan.step(retries.keys_max()).await {
                        Ok(scanned) => scanned,
                        Err(failure) => match retries.allows_another(&failure) {
                            true => continue,
                            false => return Err(failure),
                        },
                    };
                    let wanted = scanned.keys.iter().map(StorageKey::user_key).filter(|key| keep(key));
                    // The keys are copied, because a slice would keep its whole page alive.
                    kept.extend(wanted.map(Bytes::copy_from_slice));
                }
                Ok(kept)
            }));
        }
        let mut keys = Vec::new();
        while let Some(walked) = walkers.join_next().await {
            keys.append(&mut walked.map_err(|_| Failure::ReadShort { answered: 0, needed: 1 })??);
        }
        Ok(keys)
    }

    /// Returns a random live key in the scan's slots, or `None` if there is none. Every key can be chosen. Keys in
    /// the slots that this node stores are about equally likely; in other slots, a key that follows a large gap is more
    /// likely.
    pub async fn random_key(&self) -> Result<Option<Bytes>, Failure> {
        let [kind, place, token, which] = [random_u64(), random_u64(), random_u64(), random_u64()];
        let view = self.coordinator.view();
        let n = u64::from(view.policies[usize::from(self.database)].n);
        let is_kept_here = kind % 8 > 0 && kind / 8 % (view.nodes.len() as u64) < n;
        let weighed = || self.coordinator.replica.slot_of_key(self.database, &self.cover, place);
        let slot = if is_kept_here { weighed() } else { None };
        let slot = slot.or_else(|| self.cover.nth((place % u64::from(self.cover.count().max(1))) as u32));
        let Some(slot) = slot else { return Ok(None) };
        let from = Token::first_of(slot).0 | (token >> (64 - Token::SLOT_SHIFT));
        for from in [from, 0] {
            let mut scan = self.over(self.cover.clone(), from);
            while !scan.is_over() {
                let keys = scan.step(1).await?.keys;
                // Picks any of the next keys rather than the first, because tokens are unevenly spaced.
                if let Some(at) = which.checked_rem(keys.len() as u64) {
                    return Ok(Some(Bytes::copy_from_slice(keys[at as usize].user_key())));
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_that_times_out_retries_a_few_times_with_smaller_pages() {
        let (mut retries, slow) = (Retries::default(), Failure::ReadShort { answered: 1, needed: 2 });
        assert_eq!(retries.keys_max(), usize::MAX);
        for _ in 1..STEP_TRIES {
            assert!(retries.allows_another(&slow));
            assert_eq!(retries.keys_max(), KEYS_WHEN_SLOW);
        }
        assert!(!retries.allows_another(&slow));
        let gone = Failure::NoReplicas { reachable: 0, needed: 2 };
        assert!(!Retries::default().allows_another(&gone), "a retry would fail in the same way");
    }
}
