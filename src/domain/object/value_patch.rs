//! Value patches: the form in which a transaction proposes a small edit of a large string or document.
//!
//! A value patch takes the place of an [encoded object](super::encode) in a write. It stands for a *state*, which is an
//! encoded object or encoded [changes](super::changes), and holds that state with a diff in place of its largest value.
//! Unlike a [patch](super::patch), it needs only the previous value, whatever else the receiver's copy has seen.
//!
//! ```text
//! u8     4, which is not the version of any object
//! u32    the length of the state
//! u64    its xxh3_64
//! u8     1 if it holds changes, and 0 for an object
//! piece  its bytes before the value
//! piece  a diff from the previous value
//! piece  its bytes after the value
//! ```
//!
//! # Contract
//! [`ValuePatch::apply`] returns exactly the sender's bytes or nothing.

use super::Object;
use super::changes::read_changes;
use super::value::Value;
use crate::util::codec::{Reader, diff, put_bytes, put_count, put_flag, put_u8, put_u64};
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

const MARKER: u8 = 4;

/// The smallest value that is patched. A patch can cost its transaction a round trip, which a smaller one does not repay.
#[inline]
pub fn value_bytes_min() -> usize {
    if is_simulated() { 64 } else { 64 << 10 }
}

#[derive(Clone, Copy, Debug)]
pub struct ValuePatch<'a> {
    pub state_bytes: usize,
    hash: u64,
    pub is_changes: bool,
    /// The state's bytes before the value.
    pub head: &'a [u8],
    diff: &'a [u8],
    tail: &'a [u8],
}

impl<'a> ValuePatch<'a> {
    /// Encodes the patch from a previous value to a state. Returns `None` if it would save little.
    pub fn between(old: &[u8], state: &Bytes, is_changes: bool) -> Option<Bytes> {
        let objects = match is_changes {
            true => read_changes(state).ok()?.1.into_iter().map(|delta| delta.written).collect(),
            false => vec![Object::<Bytes>::decode(state).ok()?.into_held()],
        };
        let siblings = objects.iter().flat_map(|object| &object.siblings);
        let values = siblings.filter_map(|sibling| Some((sibling.value.as_ref()?.at_hand()?, sibling.name.is_some())));
        let (new, is_member) = values.max_by_key(|(value, _)| value.len())?;
        // Decoding copies no value, so its address gives its position.
        let start = new.as_ptr().addr().checked_sub(state.as_ptr().addr())?;
        let (head, tail) = (state.get(..start)?, state.get(start + new.len()..)?);
        let (mut change, encode) = (Vec::new(), if is_member { diff::encode_far } else { diff::encode });
        if !(old.len() / 2..=2 * old.len()).contains(&new.len()) || !encode(old, new, &mut change) {
            return None;
        }
        let mut patch = Vec::new();
        put_u8(&mut patch, MARKER);
        put_count(&mut patch, state.len());
        put_u64(&mut patch, xxh3_64(state));
        put_flag(&mut patch, is_changes);
        [head, &change[..], tail].into_iter().for_each(|piece| put_bytes(&mut patch, piece));
        Some(patch.into())
    }

    /// Returns `None` if the bytes are not a value patch.
    #[inline]
    pub fn read(bytes: &'a [u8]) -> Option<ValuePatch<'a>> {
        let mut reader = Reader::new(bytes.strip_prefix(&[MARKER])?);
        let (state_bytes, hash, is_changes) = (reader.u32().ok()? as usize, reader.u64().ok()?, reader.flag().ok()?);
        let (head, diff, tail) = (reader.bytes().ok()?, reader.bytes().ok()?, reader.bytes().ok()?);
        Some(ValuePatch { state_bytes, hash, is_changes, head, diff, tail })
    }

    /// The state, or `None` if the patch was made from another value than `old`.
    pub fn apply(&self, old: &[u8]) -> Option<Bytes> {
        // The claimed length must not decide how much memory is allocated.
        let bytes = self.state_bytes.min(self.head.len() + 2 * old.len() + self.tail.len());
        let mut state = Vec::with_capacity(bytes);
        state.extend_from_slice(self.head);
        diff::apply(old, self.diff, bytes, &mut state)?;
        state.extend_from_slice(self.tail);
        (xxh3_64(&state) == self.hash).then(|| state.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::object::Sibling;

    #[test]
    fn a_patch_yields_the_exact_state_or_nothing() {
        let old: Vec<u8> = (0..10_000u32).flat_map(u32::to_le_bytes).collect();
        let dot = Dot { hlc: Hlc(5), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(5) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from([&old[..], b"more"].concat())), None));
        let (state, other) = (object.to_bytes(), vec![7; old.len()]);
        let encoded = ValuePatch::between(&old, &state, false).unwrap();
        assert!(encoded.len() < 200, "{} bytes", encoded.len());
        let patch = ValuePatch::read(&encoded).unwrap();
        assert_eq!([&old[..], &old[1..], &other[..]].map(|base| patch.apply(base)), [Some(state.clone()), None, None]);
        assert!((0..encoded.len()).all(|end| ValuePatch::read(&encoded[..end]).is_none()));
        assert!(ValuePatch::read(&state).is_none() && ValuePatch::between(&other, &state, false).is_none());
    }
}
