//! The table in which a node records its clients' accesses to keys, for the LRU and LFU policies.
//!
//! Both policies reduce a key's accesses to one *score*, which is a time in Unix milliseconds. Under LRU, it is the time
//! of the last access. Under LFU, the weight of an access decays exponentially, and the score is the time at which the
//! total weight will have fallen to one. Scores need no periodic aging, and those of several nodes can be combined.
//!
//! # Contract
//! - The table is a set-associative cache with eight bytes per key. A full bucket drops its lowest score.
//! - Keys are identified by a fingerprint, so about one key in 100,000 shares the score of another.

use crate::config::value::EvictionPolicy;
use parking_lot::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Under LFU, an access loses half of its weight in this time.
const HALF_LIFE_MS: f64 = 600_000.0;

/// Each shard is allocated on its first use, so that no command waits for the whole table.
const SHARDS: usize = 1024;

/// The bits of an entry that hold the score. The others hold the fingerprint.
const SCORE_MASK: u64 = (1 << 44) - 1;

type Bucket = [u64; 8];

/// What a score measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// How recently a key was used.
    Recency,
    /// How often a key was used.
    Frequency,
}

impl Measure {
    /// Returns the measure of a policy, or `None` if the policy ignores accesses.
    pub fn of(policy: EvictionPolicy) -> Option<Measure> {
        match policy {
            EvictionPolicy::AllKeysLru | EvictionPolicy::VolatileLru => Some(Measure::Recency),
            EvictionPolicy::AllKeysLfu | EvictionPolicy::VolatileLfu => Some(Measure::Frequency),
            _ => None,
        }
    }

    /// Combines the scores of two sets of accesses. A single access scores its own time, and an empty set scores 0.
    pub fn combine(self, first: u64, second: u64) -> u64 {
        let (low, high) = (first.min(second), first.max(second));
        if self == Measure::Recency || low == 0 {
            return high;
        }
        high.saturating_add((HALF_LIFE_MS * (1.0 + weight(low, high)).log2()).round() as u64)
    }
}

/// Converts an LFU score to the decayed number of accesses at a given time.
pub fn weight(score: u64, at_ms: u64) -> f64 {
    ((score as f64 - at_ms as f64) / HALF_LIFE_MS).exp2()
}

/// Returns the hash that identifies a key of a stored database in the tables of all nodes.
pub fn key_hash(database: u8, key: &[u8]) -> u64 {
    xxh3_64_with_seed(key, database.into())
}

/// The scores of the keys that this node's clients have used.
pub struct Accesses {
    is_on: AtomicBool,
    shards: Box<[Mutex<Shard>]>,
}

#[derive(Default)]
struct Shard {
    measure: Option<Measure>,
    buckets: Vec<Bucket>,
    /// The number of buckets to allocate, which is a power of two.
    capacity: usize,
}

impl Default for Accesses {
    fn default() -> Accesses {
        Accesses { is_on: AtomicBool::new(false), shards: (0..SHARDS).map(|_| Mutex::default()).collect() }
    }
}

impl Accesses {
    /// Sets the measure and the size of the table. Only a change of the measure discards scores and frees memory.
    pub fn configure(&self, measure: Option<Measure>, bytes_max: u64) {
        for mut shard in self.shards.iter().map(Mutex::lock) {
            if shard.measure != measure {
                *shard = Shard { measure, ..Shard::default() };
            }
            shard.capacity = 1 << (bytes_max as usize / SHARDS / size_of::<Bucket>()).max(1).ilog2();
        }
        self.is_on.store(measure.is_some(), Relaxed);
    }

    /// Whether accesses are being recorded.
    #[inline]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Relaxed)
    }

    /// Records one access to the key with this [hash](key_hash).
    pub fn record(&self, hash: u64, now_ms: u64) {
        let Shard { measure: Some(measure), buckets, capacity } = &mut *self.shard(hash).lock() else { return };
        if buckets.is_empty() {
            *buckets = vec![Bucket::default(); *capacity];
        } else if buckets.len() < *capacity {
            // An entry does not store the hash bits that select its bucket in the larger table, so the entry is copied
            // to every bucket that it could belong to.
            *buckets = buckets.repeat(*capacity / buckets.len());
        }
        let index = bucket_index(hash, buckets);
        let own_or_lowest =
            buckets[index].iter_mut().min_by_key(|entry| (!matches(**entry, hash), **entry & SCORE_MASK));
        let entry = own_or_lowest.expect("a bucket has entries");
        let earlier = if matches(*entry, hash) { *entry & SCORE_MASK } else { 0 };
        *entry = (hash & !SCORE_MASK) | measure.combine(earlier, now_ms).min(SCORE_MASK);
    }

    /// Returns the score of the key with this [hash](key_hash), or 0 if no access is known.
    pub fn score(&self, hash: u64) -> u64 {
        let shard = self.shard(hash).lock();
        let entries = shard.buckets.get(bucket_index(hash, &shard.buckets)).into_iter().flatten();
        entries.filter(|entry| matches(**entry, hash)).map(|entry| entry & SCORE_MASK).max().unwrap_or(0)
    }

    fn shard(&self, hash: u64) -> &Mutex<Shard> {
        &self.shards[hash as usize % SHARDS]
    }
}

fn bucket_index(hash: u64, buckets: &[Bucket]) -> usize {
    (hash as usize / SHARDS) & buckets.len().saturating_sub(1)
}

fn matches(entry: u64, hash: u64) -> bool {
    (entry ^ hash) <= SCORE_MASK
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;
    const BYTES: u64 = 128 << 10;

    fn table(measure: Measure) -> Accesses {
        let accesses = Accesses::default();
        accesses.configure(Some(measure), BYTES);
        accesses
    }

    fn hash(number: u64) -> u64 {
        key_hash(0, &number.to_le_bytes())
    }

    fn allocated(accesses: &Accesses) -> u64 {
        accesses.shards.iter().map(|shard| (shard.lock().buckets.capacity() * size_of::<Bucket>()) as u64).sum()
    }

    #[test]
    fn a_full_table_keeps_its_size_and_the_latest_accesses() {
        let accesses = table(Measure::Recency);
        (0..100_000).for_each(|number| accesses.record(hash(number), NOW_MS + number));
        assert!((99_000..100_000).all(|number| accesses.score(hash(number)) == NOW_MS + number));
        assert!((0..1000).all(|number| accesses.score(hash(number)) == 0));
        assert_eq!(allocated(&accesses), BYTES);
    }

    #[test]
    fn a_scan_does_not_displace_frequently_used_keys() {
        let accesses = table(Measure::Frequency);
        (0..3000).for_each(|number| accesses.record(hash(number % 1000), NOW_MS));
        (1000..100_000).for_each(|number| accesses.record(hash(number), NOW_MS + number));
        assert!((0..1000).all(|number| weight(accesses.score(hash(number)), NOW_MS) > 2.9));
    }

    #[test]
    fn frequencies_add_up_across_nodes_and_decay() {
        let score = |count| (0..count).fold(0, |score, _| Measure::Frequency.combine(score, NOW_MS));
        let total = Measure::Frequency.combine(score(300), score(100));
        assert_eq!([NOW_MS, NOW_MS + HALF_LIFE_MS as u64].map(|at| weight(total, at).round()), [400.0, 200.0]);
    }

    #[test]
    fn resizing_keeps_the_scores_and_turning_off_frees_the_memory() {
        let accesses = table(Measure::Recency);
        for (round, bytes) in (1..).zip([BYTES, 4 * BYTES, BYTES]) {
            accesses.configure(Some(Measure::Recency), bytes);
            ((round - 1) * 1000..round * 1000).for_each(|number| accesses.record(hash(number), NOW_MS));
            assert!((0..round * 1000).all(|number| accesses.score(hash(number)) == NOW_MS));
        }
        accesses.configure(None, 0);
        accesses.record(hash(0), NOW_MS);
        assert_eq!((accesses.is_on(), accesses.score(hash(0)), allocated(&accesses)), (false, 0, 0));
    }
}
