//! A key and its value in one shared allocation. A key without a value represents a removal (tombstone).

use std::fmt::{Debug, Formatter};

use crate::domain::object::record;
use crate::util::codec::diff::Copies;
use bytes::Bytes;
use std::sync::Arc;
use xxhash_rust::xxh3::xxh3_64;

use crate::util::codec::small_bytes::share;

/// A key and its value; or a key that is removed.
#[derive(Clone)]
pub struct KeyValue {
    pub(super) whole: Bytes,
    pub(super) key_bytes: u32,
    pub(super) has_value: bool,
    pub(super) splice: Option<Arc<Splice>>,
}

/// What the log needs in order to store an edit as a diff, without reading either value.
pub(super) struct Splice {
    pub base: Bytes,
    /// The ranges that the new value shares with the base.
    pub copies: Copies,
    /// The xxh3_64 of the new value. By the time of its commit, that value may have left the CPU's cache.
    pub hash: u64,
}

/// A smaller string or collection takes less time to log whole than to compare with its previous value.
pub(super) const DIFFED_RECORD_BYTES_MIN: usize = 2 << 10;

impl PartialEq for KeyValue {
    fn eq(&self, other: &KeyValue) -> bool {
        (self.key(), self.value()) == (other.key(), other.value())
    }
}

impl Eq for KeyValue {}

impl KeyValue {
    /// Wraps a buffer whose first `key_bytes` are the key. Panics if the buffer is shorter, or the key reaches 4 GiB.
    pub fn new(whole: Bytes, key_bytes: usize) -> KeyValue {
        assert!(key_bytes <= whole.len() && key_bytes <= u32::MAX as usize, "the key length is out of range");
        KeyValue { whole, key_bytes: key_bytes as u32, has_value: true, splice: None }
    }

    /// Records which ranges of its object a record has copied from `old`, so that the log need not search for them.
    pub fn spliced_from(mut self, old: &Bytes, copies: &Copies) -> KeyValue {
        let diffed = self.value().filter(|new| new.len() >= DIFFED_RECORD_BYTES_MIN && copies.bytes() > new.len() / 2);
        let splice =
            |new| Splice { base: old.clone(), copies: copies.shifted(record::HEADER_BYTES), hash: xxh3_64(new) };
        self.splice = diffed.map(|new| Arc::new(splice(new)));
        self
    }

    /// How many of its bytes the log probably need not write.
    pub(super) fn unchanged_bytes(&self) -> usize {
        self.splice.as_ref().map_or(0, |splice| splice.copies.bytes())
    }

    pub fn copied(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> KeyValue {
        KeyValue::new(share([key.as_ref(), value.as_ref()].concat()), key.as_ref().len())
    }

    /// Creates a tombstone with a copy of the key.
    pub fn removed(key: impl AsRef<[u8]>) -> KeyValue {
        KeyValue { has_value: false, ..KeyValue::copied(key, []) }
    }

    pub fn key(&self) -> &[u8] {
        &self.whole[..self.key_bytes as usize]
    }

    /// The value; `None` if the key is removed.
    pub fn value(&self) -> Option<&[u8]> {
        self.has_value.then(|| &self.whole[self.key_bytes as usize..])
    }

    pub fn shared_key(&self) -> Bytes {
        self.whole.slice(..self.key_bytes as usize)
    }

    pub fn shared_value(&self) -> Option<Bytes> {
        self.has_value.then(|| self.whole.slice(self.key_bytes as usize..))
    }

    /// Whether this is the only reference to the buffer.
    pub(super) fn is_unshared(&self) -> bool {
        self.whole.is_unique()
    }

    /// Whether both refer to the same memory, as opposed to having equal contents.
    pub(super) fn is_same_piece(&self, other: &KeyValue) -> bool {
        self.whole.as_ptr() == other.whole.as_ptr() && self.whole.len() == other.whole.len()
    }

    /// Returns the combined length of the key and the value.
    pub fn bytes(&self) -> usize {
        self.whole.len()
    }
}

impl Debug for KeyValue {
    fn fmt(&self, out: &mut Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:?}: {:?}", self.shared_key(), self.shared_value())
    }
}
