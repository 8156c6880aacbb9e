//! A view of the most common objects in their [encoding](super::encode), like a listpack in Redis. A command
//! [selects](selection) the members that it reads, and an edit decodes only the [part] that it changes.
//!
//! # Contract
//! - A packed object is one [string], or a small collection of one kind whose members all have the key's expiry register.
//!   Both may have untracked increments, and a collection may end with the tombstone of a removal. No write has a request
//!   ID as its actor. Every other object has to be decoded.
//! - Every read and write gives the same result as on the decoded [`Object`].

pub mod part;
mod selection;
pub mod string;

use super::counter::Counted;
use super::digest::{Digest, of_members, of_sibling, of_string};
use super::encode::{
    COUNTER, ENTRY_BYTES, EXPIRES, FIELD_EXPIRY, INCREMENTS, LAST, NAMED, REGISTER, SAME_REGISTER, SIBLING_BYTES_MIN,
    VALUE, VERSION, VERSION_OF_MEMBERS, WRITER, entry, put_dot, read_entries, read_increments, read_lifetime,
};
use super::field_expiry::{FieldExpiry, earlier};
use super::gc::{ENTRIES_SPARE, gone};
use super::request::TRANSACTIONS;
use super::sum::Total;
use super::summary::Summary;
use super::tracked::{TRACKED, increment_dots, is_descriptive};
use super::{Object, Register, paged_bytes_min};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::util::codec::{Reader, put_u8, put_u64};
use bytes::Bytes;
use smallvec::SmallVec;
use std::cell::OnceCell;
use std::ops::Range;

/// The size of the length that precedes a name or a value.
const LENGTH_BYTES: usize = size_of::<u32>();

/// The bits of a sibling's first field that are not the index of its actor.
const BITS: u32 = LAST | NAMED | SAME_REGISTER | FIELD_EXPIRY;

/// The increments of one sibling, which few nodes have made.
type Increments = SmallVec<[Counted; 2]>;

/// An encoded object, and the positions of its siblings.
#[derive(Debug)]
pub struct Packed<B> {
    bytes: B,
    /// The position of the context entries.
    entries: Range<usize>,
    /// The siblings in the order of their dots. The first has a value, and so have all others except a last tombstone.
    slots: SmallVec<[Slot; 1]>,
    /// The number of siblings that have a value.
    count: usize,
    /// The collection type, or `None` for a string.
    kind: Option<Kind>,
    register: Register,
    fields: FieldTotals,
    /// The timestamp of the newest increment, or zero. The context does not cover increments.
    counted: Hlc,
    /// The sum of the siblings' digests, which a read does not need.
    digests: OnceCell<u128>,
}

/// What a reader needs from a packed string.
#[derive(Clone, Debug, PartialEq)]
pub struct PackedString {
    pub value: Bytes,
    pub register: Register,
    /// The timestamp of its write, or of its last increment.
    pub written: Hlc,
}

/// Where the fields of one sibling are in the encoding.
#[derive(Clone, Copy, Debug)]
struct Slot {
    hlc: Hlc,
    start: u32,
    /// The end of its expiry register. The bytes from here on do not depend on the rest of the object.
    tail: u32,
    name: u32,
    value: u32,
    end: u32,
    /// The index of its actor among the context entries.
    actor: u16,
    /// The highest byte of its first field.
    bits: u8,
    flags: u8,
}

impl Slot {
    #[inline(always)]
    fn has(&self, bit: u32) -> bool {
        u32::from(self.bits) << 24 & bit != 0
    }

    /// Whether it is a value whose digest depends only on its dot and on the key's register.
    #[inline(always)]
    fn is_plain(&self) -> bool {
        self.flags & (VALUE | INCREMENTS) == VALUE && !self.has(FIELD_EXPIRY)
    }

    /// The position of a member's kind, which its name and its value follow.
    fn body(&self) -> usize {
        self.name as usize - LENGTH_BYTES - 1
    }
}

/// A summary of the expiry registers of a hash's fields.
#[derive(Clone, Copy, Debug, Default)]
struct FieldTotals {
    /// The number of fields with a deadline. The two bounds are meaningless without any.
    expiring: usize,
    first_ms: u64,
    last_ms: u64,
    newest: Hlc,
}

impl FieldTotals {
    #[inline(always)]
    fn add(&mut self, register: FieldExpiry) {
        self.newest = self.newest.max(register.set);
        if let Some(at) = register.deadline() {
            self.first_ms = self.first().map_or(at, |first| first.min(at));
            self.last_ms = self.last_ms.max(at);
            self.expiring += 1;
        }
    }

    fn first(&self) -> Option<u64> {
        (self.expiring > 0).then_some(self.first_ms)
    }
}

/// The properties of a packed object that Merkle trees, key counters and the reaper need.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub digest: Digest,
    /// When the object expires, in Unix milliseconds.
    pub expiry: Option<u64>,
    /// When the key ceases to exist, because it expires or the last of its fields does.
    pub end: Option<u64>,
    /// The earliest deadline of any hash field.
    pub first_field_deadline: Option<u64>,
    highest: Hlc,
    has_tombstone: bool,
    /// How many more context entries the object has than siblings.
    spare_entries: usize,
}

impl Totals {
    /// Whether the object [may have garbage](super::Object::may_have_garbage).
    pub fn may_have_garbage(&self) -> bool {
        self.has_tombstone
            || self.expiry.is_some()
            || self.first_field_deadline.is_some()
            || self.spare_entries > ENTRIES_SPARE
    }

    /// The equivalent of [`Object::collectable_from`](super::Object::collectable_from).
    pub fn collectable_from(&self, drift_ms_max: u64) -> Hlc {
        let expiry =
            earlier(self.expiry, self.first_field_deadline).filter(|_| self.spare_entries == 0 && !self.has_tombstone);
        let whole = expiry.map_or(self.highest, |at| self.highest.max(gone(at, drift_ms_max)));
        self.first_field_deadline.map_or(whole, |at| whole.min(gone(at, drift_ms_max)))
    }
}

impl<'a> Packed<&'a [u8]> {
    /// Returns `None` if `bytes` is malformed or does not qualify as a packed object.
    #[inline]
    pub fn of(bytes: &'a [u8]) -> Option<Packed<&'a [u8]>> {
        Packed::with_sum(bytes, None)
    }

    /// Like [`Packed::of`], for a caller that may know the [sum](Packed::sum).
    #[inline]
    pub(super) fn with_sum(bytes: &'a [u8], sum: Option<u128>) -> Option<Packed<&'a [u8]>> {
        debug_assert!(
            sum.is_none() || Packed::of(bytes).is_none_or(|whole| whole.sum() == sum),
            "a known sum is right"
        );
        let digests = sum.map_or_else(OnceCell::new, OnceCell::from);
        let mut reader = Reader::new(bytes);
        let lifetime = match reader.u8().ok()? {
            VERSION if u32::try_from(bytes.len()).is_ok() => None,
            VERSION_OF_MEMBERS if bytes.len() < paged_bytes_min() => Some(read_lifetime(&mut reader).ok()?),
            _ => return None,
        };
        let encoded = read_entries(&mut reader).ok()?;
        let entries = bytes.len() - reader.remaining() - encoded.len() * ENTRY_BYTES..bytes.len() - reader.remaining();
        let siblings = reader.count(SIBLING_BYTES_MIN).ok()?;
        let mut scan = Scan { bytes, entries: encoded, fields: FieldTotals::default(), counted: Hlc(0) };
        let (first, register) = scan.sibling(bytes.len() - reader.remaining(), lifetime.is_some())?;
        let register =
            register.filter(|own| first.flags & VALUE != 0 && lifetime.is_none_or(|of_key| of_key == *own))?;
        let (kind, slots) = match lifetime {
            None => (None, (siblings == 1).then(|| SmallVec::from_buf([first]))?),
            Some(_) => (Some(Kind::of(bytes[first.body()])?), SmallVec::from_vec(scan.members(first, siblings)?)),
        };
        let (last, Scan { fields, counted, .. }) = (slots[siblings - 1], scan);
        let count = siblings - usize::from(last.flags & VALUE == 0);
        (last.end as usize == bytes.len() && encoded.is_sorted_by(|one, next| entry(one).0 < entry(next).0))
            .then(|| Packed { bytes, entries, slots, count, kind, register, fields, counted, digests })
    }

    /// The object as a string, which must be a slice of `owner`.
    #[inline]
    pub fn string(&self, owner: &Bytes) -> Option<PackedString> {
        let value = self.kind.is_none().then(|| self.shown_value(owner, &self.slots[0]))?;
        Some(PackedString { value, register: self.register, written: self.lowest().max(self.counted) })
    }

    /// Derives the [sum](Packed::sum) from that of another state of the collection, so that only the siblings that differ
    /// are hashed.
    pub fn derive_sum(&self, other: &Packed<&[u8]>) {
        if self.kind.and(other.kind).is_none() || self.register != other.register {
            return;
        }
        let has_same_actors = self.entries().map(|(actor, _)| actor).eq(other.entries().map(|(actor, _)| actor));
        let is_same = |old: &Slot, new: &Slot| match has_same_actors && old.is_plain() && new.is_plain() {
            true => (old.hlc, old.actor) == (new.hlc, new.actor),
            false => other.state(old) == self.state(new),
        };
        let (mut sum, mut olds) = (other.digests(), &other.slots[..]);
        for new in &self.slots {
            while let [old, later @ ..] = olds
                && old.hlc < new.hlc
            {
                (sum, olds) = (sum.wrapping_sub(other.digest_of(old)), later);
            }
            match olds {
                [old, later @ ..] if is_same(old, new) => olds = later,
                _ => sum = sum.wrapping_add(self.digest_of(new)),
            }
        }
        self.digests.get_or_init(|| olds.iter().fold(sum, |sum, old| sum.wrapping_sub(other.digest_of(old))));
    }
}

impl<B: AsRef<[u8]>> Packed<B> {
    /// The encoded object.
    pub fn bytes(&self) -> &[u8] {
        self.bytes.as_ref()
    }

    /// The collection type, or `None` for a string.
    pub fn kind(&self) -> Option<Kind> {
        self.kind
    }

    /// The expiry register of all its values.
    pub fn register(&self) -> Register {
        self.register
    }

    /// When the key or the first of its fields expires, in Unix milliseconds.
    #[inline]
    pub fn first_deadline(&self) -> Option<u64> {
        earlier(self.register.1, self.fields.first())
    }

    /// Whether a hash field has expired and is still stored.
    #[inline]
    pub fn has_expired_fields(&self, now_ms: u64) -> bool {
        self.fields.first().is_some_and(|at| at <= now_ms)
    }

    /// Whether a reader at `now_ms` sees any of its values.
    #[inline]
    pub fn is_live(&self, now_ms: u64) -> bool {
        self.end().is_none_or(|at| at > now_ms)
    }

    /// Whether this is a string that its dot alone identifies, because it has no increments.
    pub fn is_plain_string(&self) -> bool {
        self.kind.is_none() && self.slots[0].is_plain()
    }

    /// When the key ceases to exist, because it expires or the last of its fields does.
    #[inline]
    pub fn end(&self) -> Option<u64> {
        earlier(self.register.1, (self.fields.expiring == self.count).then_some(self.fields.last_ms))
    }

    /// The timestamp of the oldest sibling.
    pub fn lowest(&self) -> Hlc {
        self.slots[0].hlc
    }

    pub fn highest(&self) -> Hlc {
        self.entries().map(|(_, hlc)| hlc).fold(self.register.0.max(self.fields.newest).max(self.counted), Hlc::max)
    }

    #[inline]
    pub fn context(&self) -> Context {
        self.entries().collect()
    }

    pub fn dots(&self) -> impl Iterator<Item = Dot> {
        self.slots.iter().map(|slot| self.dot(slot))
    }

    /// The timestamp and writer of each sibling.
    pub fn writes(&self) -> impl Iterator<Item = (Hlc, NodeTag)> {
        self.slots.iter().map(|slot| (slot.hlc, self.writer(slot)))
    }

    /// The total size of the values.
    pub fn value_bytes(&self) -> usize {
        self.slots.iter().map(|slot| (slot.end - slot.value) as usize).sum()
    }

    pub fn field_deadline(&self, name: &[u8]) -> Option<u64> {
        self.field_expiry(self.members().iter().rfind(|slot| self.is_named(slot, name))?).deadline()
    }

    pub fn digest(&self, key: &StorageKey) -> Digest {
        match self.kind {
            Some(_) => of_members(self.digests(), self.register, key),
            None => of_string(self.dot(&self.slots[0]), self.register, &self.increments(&self.slots[0]), key),
        }
    }

    /// The sum of the siblings' digests, if this is a collection.
    pub fn sum(&self) -> Option<u128> {
        self.kind.map(|_| self.digests())
    }

    /// The equivalent of [`Summary::with_string_expiry`].
    pub fn summary(&self, key: &StorageKey) -> Summary {
        let ((set, at), mut seen) = (self.register, self.context());
        let set = if self.kind.is_some() { set } else { set.max(self.lowest()) };
        for slot in self.members().iter().filter(|slot| slot.flags & INCREMENTS != 0) {
            increment_dots(&self.increments(slot)).for_each(|dot| seen.add(dot));
        }
        Summary { digest: self.digest(key), seen, newest: (set, at) }
    }

    pub fn has_field_deadlines(&self) -> bool {
        self.fields.expiring > 0
    }

    /// Whether another copy has this object's whole context, and a lifetime that is at least as new.
    pub fn is_seen_by<V>(&self, other: &Object<V>) -> bool {
        (self.kind.is_none() || self.register <= other.lifetime)
            && self.entries().all(|(actor, hlc)| other.context.covers(&Dot { hlc, actor }))
    }

    pub fn totals(&self, key: &StorageKey) -> Totals {
        Totals {
            digest: self.digest(key),
            expiry: self.register.1,
            end: self.end(),
            first_field_deadline: self.fields.first(),
            highest: self.highest(),
            has_tombstone: self.count < self.slots.len(),
            spare_entries: self.entries().len().saturating_sub(self.slots.len()),
        }
    }

    /// Whether merging with `held` is certain to produce this object. Calls `unseen` with the timestamp and writer of
    /// each sibling that `held` does not cover. `is_base` promises that this object is an edit of a copy with the siblings
    /// of `held`, which therefore need not be compared.
    pub fn supersedes(&self, held: &Packed<B>, is_base: bool, mut unseen: impl FnMut(Hlc, NodeTag)) -> bool {
        let mut entries = self.entries();
        let is_seen = |(actor, hlc)| entries.any(|own| own.0 == actor && own.1 >= hlc);
        let (shares_register, seen, mut kept) = (self.register == held.register, held.context(), held.slots.iter());
        let stays = |slot: &Slot| {
            let dot = self.dot(slot);
            if !seen.covers(&dot) {
                unseen(slot.hlc, self.writer(slot));
                return true;
            }
            let is_older = |old: &Slot| {
                held.field_expiry(old) <= self.field_expiry(slot) && held.increments(old) == self.increments(slot)
            };
            match is_base {
                true => self.register >= held.register,
                false => shares_register && kept.find(|old| held.dot(old) == dot).is_some_and(is_older),
            }
        };
        self.kind == held.kind
            && (self.kind.is_none() || shares_register)
            && held.entries().all(is_seen)
            && self.slots.iter().all(stays)
    }

    #[inline]
    fn encoded_entries(&self) -> &[[u8; ENTRY_BYTES]] {
        self.bytes()[self.entries.clone()].as_chunks().0
    }

    #[inline]
    fn entries(&self) -> impl ExactSizeIterator<Item = (Actor, Hlc)> {
        self.encoded_entries().iter().map(entry)
    }

    #[inline]
    fn members(&self) -> &[Slot] {
        &self.slots[..self.count]
    }

    fn digests(&self) -> u128 {
        *self.digests.get_or_init(|| {
            let (mut rest, mut sum, register) = (&self.slots[..], 0u128, self.register);
            while let [first, others @ ..] = rest {
                (rest, sum) = (others, sum.wrapping_add(self.digest_of(first)));
                // Half of the hash depends only on the actor and the register, and is computed once for such a run.
                let actor = self.dot(first).actor;
                while let [next, others @ ..] = rest
                    && next.actor == first.actor
                    && next.is_plain()
                {
                    (rest, sum) = (others, sum.wrapping_add(of_sibling(Dot { hlc: next.hlc, actor }, register, &[])));
                }
            }
            sum
        })
    }

    #[inline(never)]
    fn digest_of(&self, slot: &Slot) -> u128 {
        let register = if slot.flags & VALUE != 0 { self.register } else { (slot.hlc, None) };
        of_sibling(self.dot(slot), register, &self.increments(slot))
            .wrapping_add(self.field_expiry(slot).digest(slot.hlc))
    }

    /// Everything about a sibling but its register.
    fn state(&self, slot: &Slot) -> (Dot, u8, bool, &[u8]) {
        let tail = &self.bytes()[slot.tail as usize..slot.end as usize];
        (self.dot(slot), slot.flags & !(REGISTER | EXPIRES), slot.has(FIELD_EXPIRY), tail)
    }

    /// A sibling's value including its increments, if it has any.
    #[inline]
    fn counted_value(&self, slot: &Slot) -> Option<Bytes> {
        let increments = (slot.flags & INCREMENTS != 0).then(|| self.increments(slot))?;
        Total::from_iter(increments.iter().map(|(_, _, sum)| sum)).added_to(self.kind, self.value(slot))
    }

    /// The value that a reader sees. Without increments, it is a slice of `owner`.
    #[inline]
    fn shown_value(&self, owner: &Bytes, slot: &Slot) -> Bytes {
        self.counted_value(slot).unwrap_or_else(|| owner.slice_ref(self.value(slot)))
    }

    #[inline(always)]
    fn dot(&self, slot: &Slot) -> Dot {
        Dot { hlc: slot.hlc, actor: entry(&self.encoded_entries()[usize::from(slot.actor)]).0 }
    }

    fn writer(&self, slot: &Slot) -> NodeTag {
        let own = self.bytes()[slot.tail as usize..].first_chunk().filter(|_| slot.flags & WRITER != 0);
        own.map_or_else(|| self.dot(slot).actor.node, |tag| NodeTag(u64::from_le_bytes(*tag)))
    }

    #[inline]
    fn increments(&self, slot: &Slot) -> Increments {
        if slot.flags & INCREMENTS == 0 {
            return Increments::new();
        }
        let start = slot.tail as usize + if slot.flags & WRITER != 0 { size_of::<NodeTag>() } else { 0 };
        read_increments(&mut Reader::new(&self.bytes()[start..])).expect("the scan has read them")
    }

    #[inline(always)]
    fn field_expiry(&self, slot: &Slot) -> FieldExpiry {
        if !slot.has(FIELD_EXPIRY) {
            return FieldExpiry::default();
        }
        let mut reader = Reader::new(&self.bytes()[slot.body() - FieldExpiry::BYTES..]);
        FieldExpiry::read(&mut reader, true).expect("the scan has read it")
    }

    #[inline(always)]
    fn name(&self, slot: &Slot) -> &[u8] {
        &self.bytes()[slot.name as usize..slot.value as usize - LENGTH_BYTES]
    }

    #[inline(always)]
    fn value(&self, slot: &Slot) -> &[u8] {
        &self.bytes()[slot.value as usize..slot.end as usize]
    }

    /// Names with a common prefix usually differ in their last byte, and list positions in their eighth. Checking those
    /// first avoids a call to `memcmp`.
    #[inline(always)]
    fn is_named(&self, slot: &Slot, name: &[u8]) -> bool {
        let is_same =
            |own: &[u8]| own.last() == name.last() && own.first_chunk::<8>() == name.first_chunk() && own == name;
        (slot.value - slot.name) as usize == name.len() + LENGTH_BYTES && is_same(self.name(slot))
    }

    /// The position of the next member with this name. Inlined, this loop would run out of registers.
    #[inline(never)]
    fn find(&self, name: &[u8], from: usize) -> Option<usize> {
        let (bytes, at) = (self.bytes(), if self.kind == Some(Kind::List) { 7 } else { name.len().saturating_sub(1) });
        let mut slots = self.members()[from..].iter();
        let found = match name.get(at) {
            Some(byte) => {
                slots.position(|slot| bytes.get(slot.name as usize + at) == Some(byte) && self.is_named(slot, name))
            }
            None => slots.position(|slot| self.is_named(slot, name)),
        };
        found.map(|found| from + found)
    }
}

/// Checks the siblings of an encoded object, and finds their [slots](Slot).
struct Scan<'a> {
    bytes: &'a [u8],
    entries: &'a [[u8; ENTRY_BYTES]],
    fields: FieldTotals,
    counted: Hlc,
}

impl Scan<'_> {
    /// Reads the siblings of a collection that follow the first, and returns all of them.
    #[inline(never)]
    fn members(&mut self, first: Slot, count: usize) -> Option<Vec<Slot>> {
        let (mut slots, kind, bytes, entries) =
            (Vec::with_capacity(count), self.bytes[first.body()], self.bytes, self.entries);
        let (mut at, mut last) = (first.end as usize, (first.hlc, first.actor));
        slots.push(first);
        for left in (0..count.checked_sub(1)?).rev() {
            if !usual_member(bytes, entries, at, kind)
                .is_some_and(|slot| push_after(&mut slots, slot, &mut last, &mut at))
            {
                let slot = self.other_sibling(at, kind, left == 0)?;
                push_after(&mut slots, slot, &mut last, &mut at).then_some(())?;
            }
        }
        Some(slots)
    }

    /// Reads a further member, or the tombstone that may be last.
    #[inline(never)]
    fn other_sibling(&mut self, at: usize, kind: u8, is_last: bool) -> Option<Slot> {
        let is_member = u32::from_le_bytes(*self.bytes.get(at..)?.first_chunk()?) & NAMED != 0;
        let (slot, register) = self.sibling(at, is_member)?;
        let is_valid = match is_member {
            true => slot.flags & VALUE != 0 && register.is_none() && self.bytes[slot.body()] == kind,
            false => is_last && slot.flags & !WRITER == 0 && register.is_some(),
        };
        is_valid.then_some(slot)
    }

    /// Reads a sibling and its register. The register is `None` if it is shared with the previous sibling.
    #[inline(always)]
    fn sibling(&mut self, start: usize, is_member: bool) -> Option<(Slot, Option<Register>)> {
        let (length, mut reader) = (self.bytes.len(), Reader::new(self.bytes.get(start..)?));
        let position = |reader: &Reader<'_>| (length - reader.remaining()) as u32;
        let head = reader.u32().ok().filter(|head| (head & NAMED != 0) == is_member)?;
        let actor = u16::try_from(head & !BITS).ok()?;
        let (Actor { node, .. }, last) = entry(self.entries.get(usize::from(actor))?);
        let hlc = if head & LAST != 0 { last } else { reader.u64().ok().map(Hlc).filter(|hlc| *hlc <= last)? };
        let own_register = if head & SAME_REGISTER == 0 { REGISTER | EXPIRES } else { 0 };
        let allowed = VALUE | WRITER | COUNTER | INCREMENTS | own_register;
        let flags = reader.u8().ok().filter(|flags| flags & !allowed == 0)?;
        let set = if flags & REGISTER != 0 { Hlc(reader.u64().ok()?) } else { hlc };
        let expiry = if flags & EXPIRES != 0 { Some(reader.u64().ok()?) } else { None };
        let tail = position(&reader);
        if flags & WRITER != 0 {
            reader.u64().ok().filter(|_| node == TRANSACTIONS)?;
        }
        if flags & INCREMENTS != 0 {
            let (newest, rest) = newest_untracked(reader.rest())?;
            (self.counted, reader) = (self.counted.max(newest), Reader::new(rest));
        }
        if head & FIELD_EXPIRY != 0 {
            self.fields.add(FieldExpiry::read(&mut reader, true).ok()?);
            reader.clone().u8().ok().filter(|kind| *kind == Kind::Hash as u8 && is_member)?;
        }
        let name_bytes = if is_member { reader.u8().and_then(|_| reader.bytes()).ok()?.len() } else { 0 };
        let name = position(&reader) - name_bytes as u32;
        let value_bytes = if flags & VALUE != 0 { reader.bytes().ok()?.len() } else { 0 };
        let (end, bits) = (position(&reader), (head >> 24) as u8);
        let slot =
            Slot { hlc, start: start as u32, tail, name, value: end - value_bytes as u32, end, actor, bits, flags };
        Some((slot, (own_register != 0).then_some((set, expiry))))
    }
}

/// Like [`Scan::sibling`], for a member that has no optional field but its writer. Nearly all members are of this form,
/// whose fixed layout takes a quarter of the instructions.
#[inline(always)]
fn usual_member(bytes: &[u8], entries: &[[u8; ENTRY_BYTES]], start: usize, kind: u8) -> Option<Slot> {
    let length_at = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..at + LENGTH_BYTES)?.first_chunk()?) as usize);
    let [a, b, c, d, hlc @ .., flags] = *bytes.get(start..start + 13)?.first_chunk::<13>()?;
    let (actor, hlc) = (u32::from_le_bytes([a, b, c, d]) ^ (NAMED | SAME_REGISTER), Hlc(u64::from_le_bytes(hlc)));
    // Any other bit makes the index too large.
    let (Actor { node, .. }, last) = entry(entries.get(actor as usize)?);
    let (tail, has_writer) = (start + 13, flags == VALUE | WRITER && node == TRANSACTIONS);
    let body = if has_writer { tail + size_of::<NodeTag>() } else { tail };
    if hlc > last || (flags != VALUE && !has_writer) || *bytes.get(body)? != kind {
        return None;
    }
    let name = body + 1 + LENGTH_BYTES;
    let value = name + length_at(body + 1)? + LENGTH_BYTES;
    let end = Some(value + length_at(value - LENGTH_BYTES)?).filter(|end| *end <= bytes.len())?;
    let [start, tail, name, value, end] = [start as u32, tail as u32, name as u32, value as u32, end as u32];
    Some(Slot { hlc, start, tail, name, value, end, actor: actor as u16, bits: d, flags })
}

/// Appends a slot and moves `at` to its end, unless its dot is not above the `last` one.
#[inline(always)]
fn push_after(slots: &mut Vec<Slot>, slot: Slot, last: &mut (Hlc, u16), at: &mut usize) -> bool {
    let is_ordered = slot.hlc > last.0 || (slot.hlc == last.0 && slot.actor > last.1);
    if is_ordered {
        (*last, *at) = ((slot.hlc, slot.actor), slot.end as usize);
        slots.push(slot);
    }
    is_ordered
}

/// Reads a sibling's increments. Returns their highest timestamp and the remaining bytes, unless any of them is
/// [tracked](super::tracked).
fn newest_untracked(bytes: &[u8]) -> Option<(Hlc, &[u8])> {
    let mut reader = Reader::new(bytes);
    let increments: Increments = read_increments(&mut reader).ok()?;
    let is_untracked = increments.iter().all(|(actor, ..)| actor.node != TRACKED && !is_descriptive(*actor));
    Some((increments.iter().map(|(_, hlc, _)| *hlc).max().filter(|_| is_untracked)?, reader.rest()))
}

/// Appends the fields that precede a sibling's [tail](Slot::tail). If `register` is `None`, it shares the previous
/// sibling's.
#[inline(always)]
fn put_head(out: &mut Vec<u8>, context: &Context, (dot, bits, flags): (Dot, u32, u8), register: Option<Register>) {
    put_dot(out, context, dot, bits | if register.is_none() { SAME_REGISTER } else { 0 });
    let (set, at) = register.map_or((None, None), |(set, at)| ((set != dot.hlc).then_some(set.0), at));
    put_u8(out, flags | set.map_or(0, |_| REGISTER) | at.map_or(0, |_| EXPIRES));
    set.into_iter().chain(at).for_each(|word| put_u64(out, word));
}
