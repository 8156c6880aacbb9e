//! Divides the memory that a node may use among its budgets.
//!
//! # Contract
//! - A size that the configuration sets is used as it is.
//! - With default settings, [`Sizes::bound_bytes`] stays within any limit of 256 MiB or more.
//!
//! The section "Sizing memory" of `docs/sizing.md` gives the same formula to operators.

use super::allowed::allowed_bytes;
use crate::config::Config;

const MIB: u64 = 1 << 20;

/// The program itself, thread stacks, network buffers, and the buffers of flushes and compactions.
const FIXED_BYTES: u64 = 48 * MIB;

/// The lowest limit that `maxmemory` can set.
const ALLOWED_BYTES_MIN: u64 = 256 * MIB;

/// Each serving thread keeps freed memory of its own, so the default has at most one for this much of the limit.
const BYTES_PER_THREAD: u64 = 512 * MIB;

/// The most serving threads by default. More would wait for the committer, which is serial.
const THREADS_USUAL_MAX: u64 = 8;

/// The most that one request may hold on a large machine: the largest request plus the largest value.
pub const REQUEST_BYTES_USUAL: u64 = (1024 + 512) * MIB;

/// The memory budgets of a node, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The limit on the process.
    pub allowed_bytes: u64,
    /// Cached records, blocks and Bloom filters, including the allocator's overhead for them.
    pub cache_bytes: u64,
    /// Records that are not yet in an SSTable. Larger memtables take the rest from the cache.
    pub unflushed_bytes: u64,
    /// Writes that wait for their commit.
    pub queued_bytes: u64,
    /// The pages of large collections.
    pub index_bytes: u64,
    /// Large values in requests, replies and frames.
    pub large_value_bytes: u64,
}

impl Sizes {
    /// The budgets of this process.
    pub fn of(config: &Config) -> Sizes {
        let chosen = if config.maxmemory == 0 { u64::MAX } else { config.maxmemory.max(ALLOWED_BYTES_MIN) };
        Sizes::within(allowed_bytes().min(chosen), config)
    }

    /// The limit on the table in which the LRU and LFU policies record accesses.
    pub fn access_table_bytes(config: &Config) -> u64 {
        (config.disk_limit().min(Sizes::of(config).cache_bytes) / 8).max(MIB)
    }

    fn within(allowed_bytes: u64, config: &Config) -> Sizes {
        let set_or = |set: u64, default: u64| if set > 0 { set } else { default };
        // A size that suits most machines, scaled down for a small container.
        let usual = |mib: u64, share: u64| (mib * MIB).min(allowed_bytes / share);
        let cache_bytes = set_or(config.cache_bytes, allowed_bytes / 4);
        Sizes {
            allowed_bytes,
            cache_bytes,
            unflushed_bytes: set_or(4 * config.memtable_bytes, usual(96, 16)),
            queued_bytes: usual(32, 64),
            index_bytes: set_or(config.index_bytes, (cache_bytes / 2).max(usual(256, 8))),
            large_value_bytes: (cache_bytes / 2).max(usual(64, 8)),
        }
    }

    /// The default of `io-threads` for each of this many nodes on this machine.
    pub fn io_threads(&self, nodes: u16) -> u8 {
        self.threads_on(std::thread::available_parallelism().map_or(1, usize::from), nodes)
    }

    /// The other half of the cores is left to the kernel's networking, flushes and compaction.
    fn threads_on(&self, cores: usize, nodes: u16) -> u8 {
        ((cores as u64 / 2).min(self.allowed_bytes / BYTES_PER_THREAD) / u64::from(nodes)).clamp(1, THREADS_USUAL_MAX)
            as u8
    }

    /// The most that one request may hold: the part of the limit that remains after the other budgets.
    pub fn request_bytes(&self) -> u64 {
        let left = self.allowed_bytes.saturating_sub(self.shared_bytes());
        left.max(self.allowed_bytes / 8).min(REQUEST_BYTES_USUAL.max(self.large_value_bytes))
    }

    /// The most memory that the process needs, with one request that exceeds the budget for large values.
    pub fn bound_bytes(&self) -> u64 {
        self.shared_bytes() + self.request_bytes()
    }

    fn shared_bytes(&self) -> u64 {
        // Writes count twice: the allocator rounds each one up, and keeps freed memory for a second.
        let writes = 2 * (self.unflushed_bytes + self.queued_bytes);
        FIXED_BYTES + self.cache_bytes + writes + self.index_bytes + self.large_value_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_serving_threads_follow_the_cores_and_the_memory() {
        let threads = |cores, mib, nodes| Sizes::within(mib * MIB, &Config::default()).threads_on(cores, nodes);
        assert_eq!([1, 3, 4, 16, 64].map(|cores| threads(cores, 1 << 16, 1)), [1, 1, 2, 8, 8]);
        assert_eq!([256, 1023, 1024, 2048].map(|mib| threads(64, mib, 1)), [1, 1, 2, 4]);
        assert_eq!([3, 5, 9].map(|nodes| threads(16, 1 << 16, nodes)), [2, 1, 1]);
    }

    #[test]
    fn the_defaults_fit_every_limit_from_256_mib_on() {
        for allowed in (256..4096).chain([1 << 14, 1 << 20]).map(|mib| mib * MIB) {
            let sizes = Sizes::within(allowed, &Config::default());
            assert!(sizes.bound_bytes() <= allowed, "{sizes:?}");
        }
    }

    #[test]
    fn a_small_cache_on_a_large_machine_leaves_the_other_budgets_their_usual_size() {
        let sizes = Sizes::within(1 << 34, &Config { cache_bytes: 7, ..Config::default() });
        assert_eq!((sizes.cache_bytes, sizes.index_bytes, sizes.large_value_bytes), (7, 256 * MIB, 64 * MIB));
        assert_eq!((sizes.unflushed_bytes, sizes.request_bytes()), (96 * MIB, REQUEST_BYTES_USUAL));
    }
}
