//! Eviction: decides when a node deletes keys to stay within `maxdisk`, which keys, and how much it slows writers meanwhile.
//!
//! A delete frees no space until its table has been compacted, so a loop on the disk usage would empty the store. Eviction
//! therefore works in *rounds*. A round estimates the live data from a sample, deletes the keys whose rank lies below a
//! *cutoff*, and then compacts everything.
//!
//! # Contract
//! - Nothing is evicted while the live data is below the target, however much garbage the disk holds.
//! - A key has the same rank on all its home nodes, so nodes that evict at the same time choose the same keys.
//! - If tombstones that cannot be collected fill the store, it outgrows the limit instead of being compacted continuously.

pub mod accesses;

use crate::config::value::EvictionPolicy;
use crate::domain::causality::Hlc;

/// The disk usage at which a round starts, and the usage that it aims for, as percentages of the limit.
const START_PERCENT: u64 = 85;
const TARGET_PERCENT: u64 = 60;

/// Where the throttling of writers begins and peaks, in percent of the limit above the usage that starts a round.
const SLOWDOWN_PERCENTS: [u64; 2] = [10, 35];

/// The write rates at the two [`SLOWDOWN_PERCENTS`], in bytes per second.
const SLOWDOWN_RATES: [f64; 2] = [128e6, 128e3];

/// The properties of a live key that eviction uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The timestamp of the key's last write.
    pub written: u64,
    /// The [score](accesses) of its accesses through all nodes, or 0 if none is known.
    pub score: u64,
    /// When the key expires, in Unix milliseconds.
    pub expiry: Option<u64>,
    /// A hash of the key's version.
    pub hash: u64,
    /// The key's size before compression.
    pub bytes: u64,
}

/// Keys with a lower rank are evicted first.
pub type Rank = (u64, u64);

impl Usage {
    /// The key's eviction rank, or `None` if the policy never evicts it.
    pub fn rank(&self, policy: EvictionPolicy) -> Option<Rank> {
        use EvictionPolicy::*;
        let first = match policy {
            NoEviction => return None,
            _ if policy.is_volatile() && self.expiry.is_none() => return None,
            AllKeysLru | AllKeysLfu | VolatileLru | VolatileLfu => self.written.max(Hlc::from_ms(self.score).0),
            VolatileTtl => self.expiry?,
            AllKeysRandom | VolatileRandom => 0,
        };
        Some((first, self.hash))
    }
}

/// The state that a node keeps between eviction rounds.
#[derive(Debug, Default)]
pub struct Rounds {
    /// The mean size of the keys that survived the last round. A sample can miss a few huge keys.
    bytes_per_key: u64,
    /// The disk usage after the last round if that round evicted nothing; otherwise 0.
    fruitless_bytes: u64,
    /// The disk usage that the last round could not free, while garbage collection is stalled; otherwise 0.
    pinned_bytes: u64,
}

fn percent(limit: u64, percent: u64) -> u64 {
    limit / 100 * percent
}

impl Rounds {
    /// Whether a round should start.
    pub fn is_due(&self, disk_bytes: u64, limit: u64) -> bool {
        // If nothing can be evicted, the store must grow by a quarter before it is compacted again.
        let after_fruitless =
            if self.fruitless_bytes >= percent(limit, START_PERCENT) { self.fruitless_bytes / 4 * 5 } else { 0 };
        disk_bytes >= self.threshold(limit).max(after_fruitless)
    }

    /// The disk usage at which a round has enough to free: a fifth of what it rewrites.
    pub fn threshold(&self, limit: u64) -> u64 {
        percent(limit, START_PERCENT).max(self.pinned_bytes / 4 * 5)
    }

    /// Sets the disk usage that no round can free until garbage collection resumes.
    pub fn set_pinned(&mut self, bytes: u64) {
        self.pinned_bytes = bytes;
    }

    /// The highest rank to evict; `None` if compaction is enough. `keys` is the number of live keys.
    pub fn cutoff(
        &self,
        sample: &[Usage],
        policy: EvictionPolicy,
        (keys, disk_bytes): (u64, u64),
        limit: u64,
    ) -> Option<Rank> {
        let sampled: u64 = sample.iter().map(|usage| usage.bytes).sum();
        let live =
            sampled.checked_div(sample.len() as u64)?.max(self.bytes_per_key).saturating_mul(keys).min(disk_bytes);
        let excess = live.checked_sub(percent(limit, TARGET_PERCENT)).filter(|excess| *excess > 0)?;
        let mut left = (u128::from(sampled) * u128::from(excess) / u128::from(live)) as u64;
        let mut ranked: Vec<(Rank, u64)> =
            sample.iter().filter_map(|usage| Some((usage.rank(policy)?, usage.bytes))).collect();
        ranked.sort_unstable();
        let last = ranked.into_iter().find(|(_, bytes)| {
            left = left.saturating_sub(*bytes);
            left == 0
        });
        Some(last.map_or((u64::MAX, u64::MAX), |(rank, _)| rank))
    }

    /// Records the end of a round, with the number and total size of the keys that survived it.
    pub fn end(&mut self, has_evicted: bool, (keys, bytes): (u64, u64), disk_bytes: u64) {
        self.bytes_per_key = bytes.checked_div(keys).unwrap_or(0);
        self.fruitless_bytes = if has_evicted { 0 } else { disk_bytes };
    }
}

/// The limit to use for the [cutoff](Rounds::cutoff) while tombstones cannot be collected, so that they and the live data
/// together meet the target. Evicting makes more tombstones, so the live data always keeps a quarter of its share.
pub fn live_limit(limit: u64, tombstone_bytes: u64) -> u64 {
    limit.saturating_sub(tombstone_bytes / TARGET_PERCENT * 100).max(limit / 4)
}

/// The maximum write rate for clients, in bytes per second, during a round that began at a disk usage of `start_bytes`.
/// Returns `None` if there is no limit. `threshold` is that of [`Rounds::threshold`].
pub fn write_rate(disk_bytes: u64, start_bytes: u64, threshold: u64, limit: u64) -> Option<u64> {
    let [from, to] = SLOWDOWN_PERCENTS.map(|share| percent(limit, share));
    // If the store is far over the limit, for example because the limit was lowered, writers are throttled only as it
    // grows further.
    let base = if start_bytes > 2 * limit { start_bytes } else { threshold };
    let pressure = (disk_bytes.checked_sub(base + from)? as f64 / (to - from).max(1) as f64).min(1.0);
    Some((SLOWDOWN_RATES[0] * (SLOWDOWN_RATES[1] / SLOWDOWN_RATES[0]).powf(pressure * pressure)) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use EvictionPolicy::*;

    /// A thousand keys of 1,000 bytes, of which every second one expires. Later writes expire sooner.
    fn keys() -> Vec<Usage> {
        let expiry = |n: u64| n.is_multiple_of(2).then_some(5000 - n);
        (0..1000)
            .map(|n| Usage { written: n, score: 0, expiry: expiry(n), hash: n * 7919 % 1000, bytes: 1000 })
            .collect()
    }

    fn evicted(policy: EvictionPolicy, disk_bytes: u64, limit: u64) -> Vec<u64> {
        let cutoff = Rounds::default().cutoff(&keys(), policy, (1000, disk_bytes), limit);
        let is_evicted = |usage: &Usage| usage.rank(policy).is_some_and(|rank| Some(rank) <= cutoff);
        keys().into_iter().filter(is_evicted).map(|usage| usage.written).collect()
    }

    #[test]
    fn a_round_evicts_down_to_the_target_in_the_order_of_its_policy() {
        assert_eq!(evicted(AllKeysLru, 1_000_000, 1_000_000), Vec::from_iter(0..400));
        assert_eq!(evicted(VolatileLru, 1_000_000, 1_000_000), Vec::from_iter((0..800).step_by(2)));
        assert_eq!(evicted(VolatileTtl, 1_000_000, 1_000_000), Vec::from_iter((200..1000).step_by(2)));
        assert_eq!(evicted(AllKeysRandom, 1_000_000, 1_000_000).len(), 400);
        assert_eq!(evicted(VolatileRandom, 1_000_000, 100_000).len(), 500);
        assert!(evicted(NoEviction, 1_000_000, 100_000).is_empty());
    }

    #[test]
    fn tombstones_that_cannot_be_collected_count_towards_the_target() {
        let kept =
            |tombstone_bytes| 1000 - evicted(AllKeysLru, 2_000_000, live_limit(1_000_000, tombstone_bytes)).len();
        assert_eq!([0, 300_000, 900_000].map(kept), [600, 300, 150]);
    }

    #[test]
    fn a_store_full_of_tombstones_grows_between_rounds_without_slowing_writers() {
        let mut rounds = Rounds::default();
        rounds.set_pinned(600);
        assert_eq!(rounds.threshold(1000), 850);
        rounds.set_pinned(1200);
        assert!(!rounds.is_due(1499, 1000) && rounds.is_due(1500, 1000));
        assert_eq!(write_rate(1550, 1500, rounds.threshold(1000), 1000), None);
    }

    #[test]
    fn garbage_on_the_disk_causes_no_eviction() {
        assert!(evicted(AllKeysLru, 50_000_000, 2_000_000).is_empty());
    }

    #[test]
    fn a_store_without_evictable_keys_is_not_compacted_again_and_again() {
        let mut rounds = Rounds::default();
        assert!(!rounds.is_due(840, 1000) && rounds.is_due(2000, 1000));
        rounds.end(false, (1, 2000), 2000);
        assert!(!rounds.is_due(2400, 1000) && rounds.is_due(2500, 1000));
    }
}
