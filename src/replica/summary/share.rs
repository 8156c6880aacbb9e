//! What one record contributes to the summaries, and how a change to it is encoded as a
//! [note](crate::storage::derived).

use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::packed::Totals;
use crate::domain::object::value::Value;
use crate::dynamo::merkle::sum::Sum;
use crate::dynamo::merkle::tree::{LEAF_BITS, Run, SLOT_LEAVES};
use crate::dynamo::message::keys::State;
use crate::util::codec::{Damaged, Reader};

/// The time of something that does not happen.
pub(super) const NEVER: u64 = u64::MAX;

/// A record's contribution to the counts and to the [due index](super::due_index).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::replica) struct KeyState {
    /// Whether the key has a value, expired or not.
    pub is_key: bool,
    /// Whether one of its values has an expiry.
    pub expires: bool,
    pub is_tombstone: bool,
    /// When the key ends, when its first hash field expires, and the GC watermark from which it has other garbage. The
    /// first is the same for every form of an object, because `DBSIZE` depends on it.
    pub times: [u64; 3],
}

impl Default for KeyState {
    fn default() -> KeyState {
        KeyState { is_key: false, expires: false, is_tombstone: false, times: [NEVER; 3] }
    }
}

impl KeyState {
    #[inline]
    fn living(expires: bool, end: Option<u64>, field: Option<u64>, collectable: Option<Hlc>) -> KeyState {
        let (end, field) = (end.unwrap_or(NEVER), field.unwrap_or(NEVER));
        // The reaper visits a key after its first deadline anyway.
        let garbage = collectable.filter(|from| from.ms() < end.min(field)).map_or(NEVER, |from| from.0);
        KeyState { is_key: true, expires, is_tombstone: false, times: [end, field, garbage] }
    }

    /// Whether the key or one of its fields has expired or will expire.
    pub fn lapses(&self) -> bool {
        self.times[..2] != [NEVER; 2]
    }

    #[inline]
    fn flags(&self) -> u8 {
        let [end, field, garbage] = self.times;
        u8::from(self.is_key)
            | u8::from(self.expires) << 1
            | u8::from(self.is_tombstone) << 2
            | u8::from(end != NEVER) << 3
            | u8::from(field != NEVER) << 4
            | u8::from(garbage != NEVER) << 5
    }

    fn read(flags: u8, reader: &mut Reader<'_>) -> Result<KeyState, Damaged> {
        let has = |bit: u8| flags >> bit & 1 == 1;
        let mut time = |bit| if has(bit) { reader.u64() } else { Ok(NEVER) };
        Ok(KeyState { is_key: has(0), expires: has(1), is_tombstone: has(2), times: [time(3)?, time(4)?, time(5)?] })
    }
}

/// One record's contribution to all summaries. The default is that of an absent record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::replica) struct Share {
    pub state: KeyState,
    pub digest: Digest,
}

impl Share {
    pub fn of<V: Value>(key: &StorageKey, object: &Object<V>) -> Share {
        Share::with(object, object.digest(key))
    }

    /// The share of an object with this digest. `sample` must include the members that expire first and last.
    pub fn with<V: Value>(sample: &Object<V>, digest: Digest) -> Share {
        let is_key = sample.has_value();
        let end = is_key.then(|| State::until_ms_of(sample));
        let collectable = sample.may_have_garbage().then(|| sample.collectable_from(0));
        let state = KeyState::living(sample.has_expiry(), end, sample.first_field_deadline(), collectable);
        Share { state: KeyState { is_key, is_tombstone: !is_key && !sample.siblings.is_empty(), ..state }, digest }
    }

    #[inline]
    pub fn of_packed(totals: &Totals) -> Share {
        let collectable = totals.may_have_garbage().then(|| totals.collectable_from(0));
        let state = KeyState::living(totals.expiry.is_some(), totals.end, totals.first_field_deadline, collectable);
        Share { state, digest: totals.digest }
    }

    pub fn of_index(key: &StorageKey, index: &Indexed) -> Share {
        let state = KeyState::living(
            index.expiry().is_some(),
            index.end(),
            index.first_field_deadline(),
            index.collectable_from(),
        );
        Share { state, digest: index.digest(key) }
    }
}

/// What a write changes in the summaries.
#[derive(Debug, PartialEq)]
pub(super) struct Change<'a> {
    pub database: u8,
    pub leaf: u32,
    /// The amount to add to that Merkle leaf.
    pub sum: Sum,
    pub before: KeyState,
    pub after: KeyState,
    /// The storage key. It is empty if neither state has a due time.
    pub key: &'a [u8],
}

impl<'a> Change<'a> {
    #[inline]
    pub fn new(key: &'a StorageKey, before: &Share, after: &Share) -> Change<'a> {
        let mut sum = Sum::of(after.digest);
        sum.take_away(Sum::of(before.digest));
        let (before, after) = (before.state, after.state);
        let name = if before.times == [NEVER; 3] && after.times == [NEVER; 3] { &[] } else { key.as_bytes() };
        Change { database: key.database(), leaf: Run::leaf_of(key.token()), sum, before, after, key: name }
    }

    pub fn slot(&self) -> u16 {
        (self.leaf as usize / SLOT_LEAVES) as u16
    }

    /// Encodes the leaf and database (24 bits), the count (i8), the flags of both states, the hash (u128), the times that
    /// the flags announce, and the key.
    #[inline]
    pub fn encode(&self, out: &mut Vec<u8>) {
        out.reserve(70 + self.key.len());
        let [low, middle, high, _] = (self.leaf << 4 | u32::from(self.database)).to_le_bytes();
        out.extend_from_slice(&[low, middle, high, self.sum.count as u8, self.before.flags(), self.after.flags()]);
        out.extend_from_slice(&self.sum.hash().to_le_bytes());
        if !self.key.is_empty() {
            let times = self.before.times.iter().chain(&self.after.times).filter(|time| **time != NEVER);
            times.for_each(|time| out.extend_from_slice(&time.to_le_bytes()));
            out.extend_from_slice(self.key);
        }
    }

    pub fn decode(note: &'a [u8]) -> Result<Change<'a>, Damaged> {
        let mut reader = Reader::new(note);
        let [low, middle, high, count, before, after] = reader.array()?;
        let leaf =
            Run::new(LEAF_BITS, u32::from_le_bytes([low, middle, high, 0]) >> 4).ok_or(Damaged::Malformed("leaf"))?;
        let sum = Sum::from_hash(u128::from_le_bytes(reader.array()?), count as i8 as u64);
        let (before, after) = (KeyState::read(before, &mut reader)?, KeyState::read(after, &mut reader)?);
        Ok(Change { database: low & 15, leaf: leaf.index, sum, before, after, key: reader.rest() })
    }
}
