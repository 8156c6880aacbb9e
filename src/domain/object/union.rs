//! Concurrent HyperLogLogs. They are stored as ordinary siblings, and readers see their union.

use super::value::Value;
use super::{Object, Sibling};
use crate::domain::sketch::{self, Sketch};
use bytes::Bytes;

impl<V: Value> Sibling<V> {
    /// Whether this is a string that is short enough to be a sketch.
    pub(super) fn may_be_sketch(&self) -> bool {
        self.name.is_none() && self.value.as_ref().is_some_and(|value| value.bytes() <= sketch::BYTES_MAX)
    }

    /// The sketch in a string sibling.
    pub(super) fn sketch(&self) -> Option<Sketch> {
        Sketch::read(self.value.as_ref().filter(|_| self.may_be_sketch())?.at_hand()?).ok()
    }
}

impl<V: Value> Object<V> {
    /// The union of a sketch and the live sketches that differ from it. Returns `None` if there are none, or if `value`
    /// is not a sketch.
    pub fn union_with(&self, value: &[u8], now_ms: u64) -> Option<Bytes> {
        let mut union = (value.len() <= sketch::BYTES_MAX).then(|| Sketch::read(value))?.ok()?;
        let others = self.live(now_ms).filter(|other| other.value.as_ref().and_then(V::at_hand) != Some(value));
        let mut others = others.filter_map(Sibling::sketch).peekable();
        others.peek()?;
        others.for_each(|other| union.unite(&other));
        Some(union.bytes())
    }
}
