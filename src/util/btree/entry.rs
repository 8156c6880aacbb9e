//! The interface that the entries of a B+ tree implement, and the key by which they are sorted.

use crate::util::codec::{Damaged, Reader};

/// The sort key of an entry: a number, then a name.
pub type Key<'a> = (u64, &'a [u8]);

pub trait Entry: Clone + Send + Sync + 'static {
    /// The first byte of leaf pages with this type of entry.
    const FORMAT: u8;
    /// The memory overhead beyond the entry's [bytes](Entry::bytes), including unused space in leaves and the
    /// allocator.
    const MEMORY_BYTES: usize;

    /// Returns the name, which must not change while the entry is in a map.
    fn name(&self) -> &[u8];

    /// Returns the approximate encoded size.
    fn bytes(&self) -> usize;

    /// Appends the encoded entry, which may refer to the previous one.
    fn encode(&self, before: Option<&Self>, out: &mut Vec<u8>);

    /// Decodes an entry, given the previous one.
    fn read(reader: &mut Reader<'_>, before: Option<&Self>) -> Result<Self, Damaged>;

    /// Skips an encoded entry. Returns its name, and whether it sets any field that later entries can refer to.
    fn skip<'a>(reader: &mut Reader<'a>) -> Result<(&'a [u8], bool), Damaged>;
}

/// A change to any number of entries, which keeps their names and sizes.
pub trait Transform<T>: std::fmt::Debug + Send + Sync {
    /// Whether the transform applies to an entry.
    fn changes(&self, entry: &T) -> bool;

    /// Changes an entry if the transform applies to it.
    fn apply(&self, entry: &mut T);
}
