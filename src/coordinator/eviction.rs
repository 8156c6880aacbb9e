//! Drives [eviction](crate::dynamo::eviction).
//!
//! # Contract
//! - An eviction is an ordinary delete at W. Anti-entropy would undo a local removal.
//! - It deletes only the version that was chosen, so a fresh write survives, and a collection is evicted completely or
//!   not at all.
//! - It never refuses a write. While eviction is not keeping up with the writes, it delays each batch of writes for at
//!   most a second.

mod rounds;

use super::peers::Peers;
use crate::domain::key::StorageKey;
use crate::dynamo::eviction::accesses::{Accesses, Measure, key_hash};
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::transaction::{decode, encode};
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The longest delay of one batch of writes.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// The state that eviction shares with clients.
pub struct Eviction {
    peers: Peers,
    /// The keys that this node has evicted.
    pub evicted: AtomicU64,
    /// The keys that this node's clients have used.
    pub accesses: Accesses,
    /// Whether the settings allow keys to be evicted.
    pub(super) is_enabled: AtomicBool,
    /// Whether garbage collection is stalled, and the last round has left more than `maxdisk`.
    pub(super) is_over_limit: AtomicBool,
    /// The bytes per second that clients may write; 0 stands for no limit.
    write_rate: AtomicU64,
    /// The time by which the writes so far would have finished at `write_rate`.
    paid_at: Mutex<Option<Instant>>,
}

impl Eviction {
    pub(super) fn new(peers: Peers) -> Eviction {
        let (evicted, accesses, is_enabled, is_over_limit, write_rate, paid_at) = Default::default();
        Eviction { peers, evicted, accesses, is_enabled, is_over_limit, write_rate, paid_at }
    }

    /// Whether writes have to be [delayed](Eviction::delay).
    #[inline]
    pub fn is_behind(&self) -> bool {
        self.write_rate.load(Relaxed) > 0
    }

    /// Waits until a client may write this many bytes.
    pub async fn delay(&self, bytes: usize) {
        let (now, rate) = (Instant::now(), self.write_rate.load(Relaxed));
        let until = {
            let mut paid_at = self.paid_at.lock();
            let cost = if rate == 0 { Duration::ZERO } else { Duration::from_secs_f64(bytes as f64 / rate as f64) };
            let until = (paid_at.map_or(now, |at| at.max(now)) + cost).min(now + DELAY_MAX);
            *paid_at.insert(until)
        };
        // A timer takes at least a millisecond, which would be a far lower limit for small writes.
        if until > now + Duration::from_millis(2) {
            sleep_until(until).await;
        }
    }

    /// Returns the combined score of each key, in the same order.
    ///
    /// A node records only the [accesses](crate::dynamo::eviction::accesses) of its own clients, so a read causes no
    /// extra message. The accesses through a node that does not respond within the request timeout are left out.
    pub async fn access_scores(&self, keys: &[&StorageKey], measure: Measure) -> Vec<u64> {
        if keys.is_empty() {
            return Vec::new();
        }
        let hashes: Vec<u64> = keys.iter().map(|key| key_hash(key.database(), key.user_key())).collect();
        let body = [vec![DATA, RequestKind::Accesses as u8], encode(&hashes)].concat();
        let responses = self.peers.ask_others(|| body.clone());
        let mut scores = self.own_access_scores(&hashes);
        for response in responses {
            let Ok(Some(response)) = response.await else { continue };
            for (score, other) in scores.iter_mut().zip(decode::<Vec<u64>>(&response).unwrap_or_default()) {
                *score = measure.combine(*score, other);
            }
        }
        scores
    }

    /// Returns the scores that this node has recorded for the keys with these hashes.
    pub(super) fn own_access_scores(&self, hashes: &[u64]) -> Vec<u64> {
        hashes.iter().map(|hash| self.accesses.score(*hash)).collect()
    }
}
