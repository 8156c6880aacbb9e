//! Member patches: the form in which a [delta](super::delta) stores and sends a member that differs little from the one
//! that it replaces, such as an edited document or a block of a Bloom filter.
//!
//! ```text
//! u64     the sum of the hashes of the bases' dots
//! u32     the cost of rebuilding the members
//! u8      their kind; then their actor, writer and expiry register, as in a page
//! until the end, for each member in dot order:
//!   u8      flags: 1 it has a base; 2 its change lists bits; 4 and 8 as below
//!   varint  (4) the distance of its HLC from the previous member's; default: 1
//!   varint  (8) the length of its value; default: that of the previous member
//!   varint  the length of the prefix that its name shares with the previous one
//!   varint  the length of the rest of its name, followed by those bytes
//!   varint  the length of its change, followed by a diff or by the flipped bits
//! ```
//!
//! # Contract
//! A member's *base* is the newest sibling with its name before the delta, and the delta removes it. A dot identifies its
//! value, so [`Patches::apply`] yields exactly the writer's members or nothing.

use super::encode::{put_actor, put_register, read_actor, read_register};
use super::patch::patched_bytes_min;
use super::value::{Held, Value};
use super::{Name, Sibling};
use crate::domain::causality::{Dot, Hlc, NodeTag};
use crate::domain::collection::Kind;
use crate::util::codec::{Damaged, Reader, bit_diff, diff, put_u8, put_u32, put_u64, varint};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

const HAS_BASE: u8 = 1;
const BITS: u8 = 2;
const OWN_STEP: u8 = 4;
const OWN_LENGTH: u8 = 8;

/// The longest bitmap and the longest shared prefix. They bound the memory that a few bytes of a patch can ask for.
const BITMAP_BYTES_MAX: usize = 1024;
const PREFIX_BYTES_MAX: usize = 64;

/// Replaying a patched member takes about as long as replaying this many bytes of whole members, plus its value's length
/// divided by [`COPIED_PER_BYTE`].
const MEMBER_COST: usize = 32;
const COPIED_PER_BYTE: usize = 16;

/// The dot and the value of a base.
pub type Base = (Dot, Bytes);

/// Whether a patch may be much smaller than a member with such a value.
#[inline]
pub fn is_worthwhile(kind: Kind, value: &[u8]) -> bool {
    kind == Kind::Bloom || value.len() >= patched_bytes_min()
}

/// The name and the value of a sibling that may be patched.
#[inline]
pub(super) fn candidate(sibling: &Sibling<Held>) -> Option<(&Name, &[u8])> {
    let (name, value) = (sibling.name.as_ref()?, sibling.value.as_ref()?.at_hand()?);
    let is_plain = || !sibling.counter && sibling.increments.is_empty() && !sibling.field_expiry.is_set();
    (is_worthwhile(name.kind, value) && is_plain()).then_some((name, value))
}

fn hash(Dot { hlc, actor }: Dot) -> u64 {
    xxh3_64([hlc.0, actor.node.0, actor.actor_epoch.0].map(u64::to_le_bytes).as_flattened())
}

/// Encodes the patches of one delta.
#[derive(Default)]
pub(super) struct Encoder<'a> {
    previous: Option<&'a Sibling<Held>>,
    bases: u64,
    cost: usize,
    members: Vec<u8>,
    /// The buffer for one member's change.
    change: Vec<u8>,
}

impl<'a> Encoder<'a> {
    /// Adds the next member in dot order. Returns false if it has to be encoded whole.
    pub(super) fn push(&mut self, member: &'a Sibling<Held>, base: Option<(Dot, &[u8])>) -> bool {
        let shared = |one: &Sibling<Held>| (one.kind(), one.dot.actor, one.writer, one.expiry);
        let fits = self.previous.is_none_or(|previous| shared(previous) == shared(member));
        let Some((Name { kind, name }, new)) = candidate(member).filter(|_| fits) else { return false };
        let (old, is_bitmap) = (base.map_or(&[][..], |(_, old)| old), *kind == Kind::Bloom);
        self.change.clear();
        let is_small = match is_bitmap {
            true => new.len() <= BITMAP_BYTES_MAX && bit_diff::encode(old, new, &mut self.change),
            false => new.len() <= 2 * old.len() && diff::encode_far(old, new, &mut self.change),
        };
        if !is_small {
            return false;
        }
        let step = member.dot.hlc.0 - self.previous.map_or(0, |previous| previous.dot.hlc.0);
        let (last_name, last_length) =
            self.previous.and_then(candidate).map_or((&[][..], 0), |(name, value)| (&name.name[..], value.len()));
        let prefix = name.iter().zip(last_name).take(PREFIX_BYTES_MAX).take_while(|(a, b)| a == b).count();
        let flag = |bit: u8, is_on: bool| if is_on { bit } else { 0 };
        let flags = flag(HAS_BASE, base.is_some())
            | flag(BITS, is_bitmap)
            | flag(OWN_STEP, step != 1)
            | flag(OWN_LENGTH, new.len() != last_length);
        let out = &mut self.members;
        put_u8(out, flags);
        if flags & OWN_STEP != 0 {
            varint::put(out, step);
        }
        if flags & OWN_LENGTH != 0 {
            varint::put_length(out, new.len());
        }
        varint::put_length(out, prefix);
        varint::put_bytes(out, &name[prefix..]);
        varint::put_bytes(out, &self.change);
        self.bases = self.bases.wrapping_add(base.map_or(0, |(dot, _)| hash(dot)));
        self.cost += MEMBER_COST + new.len() / COPIED_PER_BYTE;
        self.previous = Some(member);
        true
    }

    /// Returns the encoding, unless no member was added.
    pub(super) fn finish(self) -> Option<Vec<u8>> {
        let (last, mut out) = (self.previous?, Vec::new());
        put_u64(&mut out, self.bases);
        put_u32(&mut out, u32::try_from(self.cost).unwrap_or(u32::MAX));
        put_u8(&mut out, last.kind()? as u8);
        put_actor(&mut out, &last.dot.actor);
        put_u64(&mut out, last.writer.0);
        put_register(&mut out, last.expiry);
        out.extend_from_slice(&self.members);
        Some(out)
    }
}

/// The cost of rebuilding the members of encoded patches, as the size of whole members that take as long to replay.
pub(super) fn cost(encoded: &[u8]) -> usize {
    Reader::new(encoded.get(size_of::<u64>()..).unwrap_or_default()).u32().unwrap_or_default() as usize
}

/// The decoded patches of one delta.
#[derive(Clone, Debug, Default)]
pub(super) struct Patches {
    bases: u64,
    patches: Vec<Patch>,
}

#[derive(Clone, Debug)]
struct Patch {
    /// The member, with its change in place of its value.
    member: Sibling<Held>,
    flags: u8,
    length: usize,
}

impl Patches {
    pub(super) fn decode(encoded: &Bytes) -> Result<Patches, Damaged> {
        let mut reader = Reader::new(encoded);
        let (bases, _cost) = (reader.u64()?, reader.u32()?);
        let kind = Kind::of(reader.u8()?).ok_or(Damaged::Malformed("kind of a member"))?;
        let (actor, writer, expiry) = (read_actor(&mut reader)?, NodeTag(reader.u64()?), read_register(&mut reader)?);
        let (mut hlc, mut length, mut name) = (0u64, 0, Bytes::new());
        let mut take = |rest: &mut &[u8]| {
            let flags = *rest.split_off_first()?;
            hlc = hlc.checked_add(if flags & OWN_STEP != 0 { varint::take(rest)? } else { 1 })?;
            if flags & OWN_LENGTH != 0 {
                length = varint::take_length(rest)?;
            }
            let prefix = varint::take_length(rest).filter(|prefix| *prefix <= PREFIX_BYTES_MAX)?;
            name = [name.get(..prefix)?, varint::take_bytes(rest)?].concat().into();
            let change = Held::Here(encoded.slice_ref(varint::take_bytes(rest)?));
            let member = Sibling::new(Dot { hlc: Hlc(hlc), actor }, writer, Some(change), None);
            Some(Patch {
                member: Sibling { name: Some(Name { kind, name: name.clone() }), expiry, ..member },
                flags,
                length,
            })
        };
        let (mut rest, mut patches) = (reader.rest(), Vec::new());
        while !rest.is_empty() {
            patches.push(take(&mut rest).ok_or(Damaged::Malformed("patch of a member"))?);
        }
        Ok(Patches { bases, patches })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.patches.is_empty()
    }

    /// The members. Their values are meaningless.
    pub(super) fn members(&self) -> impl Iterator<Item = &Sibling<Held>> {
        self.patches.iter().map(|patch| &patch.member)
    }

    /// Rebuilds the members, and returns each with its base. Returns `None` if `find` has other bases than the writer had.
    pub(super) fn apply(self, find: &dyn Fn(&Bytes) -> Option<Base>) -> Option<Vec<(Sibling<Held>, Option<Base>)>> {
        let (mut bases, mut members) = (0u64, Vec::with_capacity(self.patches.len()));
        for Patch { mut member, flags, length } in self.patches {
            let base = if flags & HAS_BASE != 0 { Some(find(&member.name.as_ref()?.name)?) } else { None };
            bases = bases.wrapping_add(base.as_ref().map_or(0, |(dot, _)| hash(*dot)));
            let (old, change) = (base.as_ref().map_or(&[][..], |(_, old)| old), member.value.as_ref()?.at_hand()?);
            let mut new = (length <= BITMAP_BYTES_MAX.max(2 * old.len())).then(|| Vec::with_capacity(length))?;
            match flags & BITS {
                0 => diff::apply(old, change, length, &mut new)?,
                _ => bit_diff::apply(old, change, length, &mut new)?,
            }
            member.value = Some(Held::Here(new.into()));
            members.push((member, base));
        }
        (bases == self.bases).then_some(members)
    }
}
