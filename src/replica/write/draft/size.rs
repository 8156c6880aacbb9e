//! The size of drafts, which limits that of a transaction.

use crate::domain::object::Sibling;
use crate::domain::object::delta::{Delta, Removed};
use crate::domain::object::value::Held;

/// The size of drafts, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The memory that the drafts use.
    pub memory: usize,
    /// The size of the drafts once they are encoded as writes.
    pub encoded: usize,
}

impl Size {
    /// The size of data that takes about as much memory as its encoding.
    pub fn flat(bytes: usize) -> Size {
        Size { memory: bytes, encoded: bytes }
    }

    /// The sum of two sizes.
    pub fn plus(self, other: Size) -> Size {
        Size { memory: self.memory + other.memory, encoded: self.encoded + other.encoded }
    }

    /// The difference of two sizes.
    pub fn minus(self, other: Size) -> Size {
        Size { memory: self.memory - other.memory, encoded: self.encoded - other.encoded }
    }

    pub(super) fn of_delta(delta: &Delta) -> Size {
        let lists = delta.removed.capacity() * size_of::<Removed>()
            + delta.written.siblings.capacity() * size_of::<Sibling<Held>>();
        Size::flat(delta.encoded_bytes()).plus(Size { memory: size_of::<Delta>() + lists, encoded: 0 })
    }
}
