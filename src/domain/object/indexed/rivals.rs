//! The rivals of an index: siblings that share their name with a newer sibling, because both were written concurrently.
//!
//! They stay in memory and in the root record until their members are written again. Most collections have none. The
//! same structure holds the [counter tombstones](super::counters).

use crate::domain::causality::Dot;
use crate::domain::object::Sibling;
use crate::domain::object::delta::Removed;
use crate::domain::object::value::Held;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

type ByName = BTreeMap<Bytes, Vec<Sibling<Held>>>;

/// After a network partition, every block of a Bloom filter may have a rival, and a write must not copy them all.
const SHARDS: u64 = 2048;

fn shard_of(name: &[u8]) -> u64 {
    xxh3_64(name) % SHARDS
}

/// Rivals by name, in no particular order. Clones share each shard until it is changed.
#[derive(Clone, Debug, Default)]
pub(super) struct Rivals {
    /// No shard is empty.
    shards: Arc<BTreeMap<u64, Arc<ByName>>>,
    memory_bytes: usize,
}

fn memory_of(rival: &Sibling<Held>) -> usize {
    size_of_val(rival) + rival.encoded_bytes()
}

impl Rivals {
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shards.is_empty()
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &Bytes> {
        self.shards.values().flat_map(|shard| shard.keys())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Sibling<Held>> {
        self.shards.values().flat_map(|shard| shard.values().flatten())
    }

    #[inline]
    pub(super) fn named(&self, name: &[u8]) -> &[Sibling<Held>] {
        if self.is_empty() {
            return &[];
        }
        self.shards.get(&shard_of(name)).and_then(|shard| shard.get(name)).map_or(&[], Vec::as_slice)
    }

    pub(super) fn push(&mut self, rival: Sibling<Held>) {
        self.memory_bytes += memory_of(&rival);
        let name = Removed::of(&rival).name.unwrap_or_default();
        let shard = Arc::make_mut(&mut self.shards).entry(shard_of(&name)).or_default();
        Arc::make_mut(shard).entry(name).or_insert_with(|| Vec::with_capacity(1)).push(rival);
    }

    pub(super) fn remove(&mut self, name: &[u8], dot: Dot) -> Option<Sibling<Held>> {
        let at = self.named(name).iter().position(|rival| rival.dot == dot)?;
        let (shards, shard) = (Arc::make_mut(&mut self.shards), shard_of(name));
        let by_name = Arc::make_mut(shards.get_mut(&shard)?);
        let rival = by_name.get_mut(name)?.swap_remove(at);
        if by_name.get(name)?.is_empty() {
            by_name.remove(name);
        }
        if by_name.is_empty() {
            shards.remove(&shard);
        }
        self.memory_bytes -= memory_of(&rival);
        Some(rival)
    }

    pub(super) fn remove_newest(&mut self, name: &[u8]) -> Option<Sibling<Held>> {
        let newest = self.named(name).iter().map(|rival| rival.dot).max()?;
        self.remove(name, newest)
    }
}

impl FromIterator<Sibling<Held>> for Rivals {
    fn from_iter<I: IntoIterator<Item = Sibling<Held>>>(siblings: I) -> Rivals {
        let mut rivals = Rivals::default();
        siblings.into_iter().for_each(|rival| rivals.push(rival));
        rivals
    }
}
