//! Concurrent HyperLogLogs. They are stored as ordinary siblings, and readers see their union.
//!
//! They share the key's expiry, as the members of a collection do. An addition inherits the register of the sketch that it
//! replaces, and a merge gives the newest register to all sketches.

use super::lifetime::Deadlines;
use super::value::Value;
use super::{Object, Register, Sibling};
use crate::domain::causality::Hlc;
use crate::domain::sketch::{self, Sketch};
use bytes::Bytes;

impl<V: Value> Sibling<V> {
    /// Whether this is a string that is short enough to be a sketch.
    pub(super) fn may_be_sketch(&self) -> bool {
        self.name.is_none() && self.value.as_ref().is_some_and(|value| value.bytes() <= sketch::BYTES_MAX)
    }

    /// Whether this is a string that starts like a sketch.
    #[inline]
    fn looks_like_sketch(&self) -> bool {
        self.may_be_sketch() && self.value.as_ref().and_then(V::at_hand).is_some_and(sketch::has_header)
    }

    pub(super) fn sketch(&self) -> Option<Sketch> {
        Sketch::read(self.value.as_ref().filter(|_| self.may_be_sketch())?.at_hand()?).ok()
    }
}

impl<V: Value> Object<V> {
    /// The register for a sketch that replaces the key's value without changing its expiry. A new key's is just above its
    /// history, so that it clears no expiry that another region has set since.
    pub(super) fn inherited_expiry(&self, now_ms: u64) -> Register {
        self.shown(now_ms).map_or_else(|| (Hlc(self.highest().0.saturating_add(1)), None), |shown| shown.expiry)
    }

    /// The newest register that the sketches share. One that `SET` has written with its value belongs only to that.
    pub(super) fn sketch_expiry(&self) -> Option<Register> {
        let shared =
            self.siblings.iter().filter(|sibling| sibling.looks_like_sketch() && sibling.expiry.0 != sibling.dot.hlc);
        shared.map(|sibling| sibling.expiry).max()
    }

    /// Writes a register into the sketches to which it applies.
    pub(super) fn expire_sketches(&mut self, register: Register) {
        let applies =
            |sibling: &&mut Sibling<V>| sibling.looks_like_sketch() && Deadlines::by(register).overrides(sibling);
        self.siblings.iter_mut().filter(applies).for_each(|sibling| sibling.expiry = register);
    }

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
