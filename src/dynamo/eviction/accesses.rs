//! The table in which a node records its clients' accesses to keys, for the LRU and LFU policies and `OBJECT FREQ`.
//!
//! Both policies reduce a key's accesses to one *score*, which is a time in Unix milliseconds. Under LRU, it is the time
//! of the last access. Under LFU, the weight of an access decays exponentially, and the score is the time at which the
//! total weight will have fallen to one. Scores need no periodic aging, and those of several nodes can be combined.
//!
//! # Contract
//! - The table is a set-associative cache with eight bytes per key. A full bucket drops its lowest score.
//! - Keys are identified by a fingerprint, so about one key in 100,000 shares the score of another.
//! - Under any other policy, the table has LFU scores for a random sample of the accesses. That finds the hot keys at a
//!   fraction of the cost.

use crate::config::value::EvictionPolicy;
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Under LFU, an access loses half of its weight in this time.
const HALF_LIFE_MS: f64 = 600_000.0;

/// On average, a sample has one of this many accesses, which then counts for all of them.
const SAMPLE_INTERVAL: u32 = 16;

/// The table's size while it has only a sample.
pub const SAMPLE_TABLE_BYTES: u64 = 1 << 20;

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

/// Whether this thread's next access belongs to the sample. The gaps are random, so that they do not follow a pattern in
/// the requests.
#[inline]
fn is_sampled() -> bool {
    thread_local! {
        static TO_SKIP: Cell<u32> = const { Cell::new(0) };
        static SAMPLES: Cell<u64> = const { Cell::new(0) };
    }
    if let Some(to_skip) = TO_SKIP.get().checked_sub(1) {
        TO_SKIP.set(to_skip);
        return false;
    }
    SAMPLES.set(SAMPLES.get() + 1);
    TO_SKIP.set(xxh3_64_with_seed(&[], SAMPLES.get()) as u32 % (2 * SAMPLE_INTERVAL - 1));
    true
}

/// The scores of the keys that this node's clients have used.
pub struct Accesses {
    /// Whether every access is recorded, rather than a sample.
    is_complete: AtomicBool,
    shards: Box<[Mutex<Shard>]>,
}

#[derive(Default)]
struct Shard {
    /// The measure of the eviction policy, or `None` for a sample.
    measure: Option<Measure>,
    buckets: Vec<Bucket>,
    /// The number of buckets to allocate, which is a power of two.
    capacity: usize,
}

impl Default for Accesses {
    fn default() -> Accesses {
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        let accesses = Accesses { is_complete: AtomicBool::new(false), shards };
        accesses.configure(None, SAMPLE_TABLE_BYTES);
        accesses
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
        self.is_complete.store(measure.is_some(), Relaxed);
    }

    /// Whether the next access has to be [recorded](Accesses::record).
    #[inline]
    pub fn wants_next(&self) -> bool {
        self.is_complete.load(Relaxed) || is_sampled()
    }

    /// Records one access to the key with this [hash](key_hash).
    pub fn record(&self, hash: u64, now_ms: u64) {
        let Shard { measure, buckets, capacity } = &mut *self.shard(hash).lock();
        let (measure, score) = match *measure {
            Some(measure) => (measure, now_ms),
            None => (Measure::Frequency, now_ms + HALF_LIFE_MS as u64 * u64::from(SAMPLE_INTERVAL.ilog2())),
        };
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
        *entry = (hash & !SCORE_MASK) | measure.combine(earlier, score).min(SCORE_MASK);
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
    fn resizing_keeps_the_scores_and_another_measure_frees_the_memory() {
        let accesses = table(Measure::Recency);
        for (round, bytes) in (1..).zip([BYTES, 4 * BYTES, BYTES]) {
            accesses.configure(Some(Measure::Recency), bytes);
            ((round - 1) * 1000..round * 1000).for_each(|number| accesses.record(hash(number), NOW_MS));
            assert!((0..round * 1000).all(|number| accesses.score(hash(number)) == NOW_MS));
        }
        accesses.configure(None, SAMPLE_TABLE_BYTES);
        assert_eq!((accesses.score(hash(0)), allocated(&accesses)), (0, 0));
    }

    #[test]
    fn a_sample_estimates_the_frequencies_of_alternating_keys() {
        let accesses = Accesses::default();
        for number in (0..64_000).filter(|_| accesses.wants_next()) {
            accesses.record(hash(number % 4), NOW_MS);
        }
        for number in 0..4 {
            let estimate = weight(accesses.score(hash(number)), NOW_MS);
            assert!((14_000.0..18_000.0).contains(&estimate), "{estimate}");
        }
    }
}
