//! The interface that the entries of a B+ tree implement, and the key by which they are sorted.

use crate::util::codec::{Damaged, Reader};

/// What entries are sorted by: a number, then a name.
pub type Key<'a> = (u64, &'a [u8]);

/// What a map holds.
pub trait Entry: Clone + Send + Sync + 'static {
    /// The first byte of its leaves.
    const FORMAT: u8;
    /// What it takes in memory beyond its [bytes](Entry::bytes), with the room that leaves and allocator leave free.
    const MEMORY_BYTES: usize;

    /// It does not change while the entry is in a map.
    fn name(&self) -> &[u8];

    /// About how many bytes it has in a page.
    fn bytes(&self) -> usize;

    /// Appends it; it may refer to the one before.
    fn encode(&self, before: Option<&Self>, out: &mut Vec<u8>);

    /// Reads one.
    fn read(reader: &mut Reader<'_>, before: Option<&Self>) -> Result<Self, Damaged>;
}
