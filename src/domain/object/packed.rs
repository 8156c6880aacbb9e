//! Zero-copy access to the most common objects, which are read and rewritten directly in their
//! [encoding](super::encode), as Redis does with a listpack.
//!
//! # Contract
//! - A packed object is one string, or a small collection of one kind whose members all have the key's expiry register.
//!   It contains no increments, no writes whose actor is a request ID, and no tombstones. Every other object has to be decoded.
//! - Every read and write gives the same result as on the decoded [`Object`].

use super::digest::{Digest, of_members, of_sibling, of_string};
use super::encode::{
    ENTRY_BYTES, EXPIRES, FIELD_EXPIRY, LAST, NAMED, REGISTER, SAME_REGISTER, SIBLING_BYTES_MIN, VALUE, VERSION,
    VERSION_OF_MEMBERS, WRITER, entry, member_bytes, put_dot, put_header, read_entries, read_lifetime,
};
use super::field_expiry::{FieldExpiry, earlier};
use super::gc::{ENTRIES_SPARE, gone};
use super::request::TRANSACTIONS;
use super::summary::Summary;
use super::{Object, Register, paged_bytes_min};
use crate::domain::causality::{Context, Dot, Hlc, NodeTag};
use crate::domain::collection::{Kind, Member};
use crate::domain::key::StorageKey;
use crate::util::codec::diff::Copies;
use crate::util::codec::{Reader, put_bytes, put_u8, put_u64};
use bytes::Bytes;
use smallvec::SmallVec;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// An upper bound on the size of an object's fixed fields plus the extra fields of its first sibling.
const HEADER_BYTES: usize = 45;

/// A view of an encoded object.
#[derive(Clone, Copy, Debug)]
pub struct Packed<'a> {
    bytes: &'a [u8],
    entries: &'a [[u8; ENTRY_BYTES]],
    siblings: &'a [u8],
    count: usize,
    /// The collection type, or `None` for a string.
    kind: Option<Kind>,
    register: Register,
    first: Dot,
    /// The sum of the object's members' digests.
    digests: u128,
    fields: FieldTotals,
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

/// The changes that [`Packed::put_members`] makes. No name appears twice.
pub struct PackedEdit<'a> {
    /// The type of the collection.
    pub kind: Kind,
    /// The members to write, with ascending dots, and their deadlines.
    pub puts: &'a [(Dot, Member, Option<u64>)],
    /// The new registers of existing hash fields.
    pub expiries: &'a [(Bytes, FieldExpiry)],
}

/// A view of an encoded sibling.
#[derive(Clone, Copy, Debug)]
pub struct PackedSibling<'a> {
    /// The write that made the sibling.
    pub dot: Dot,
    /// The node that created the dot.
    pub writer: NodeTag,
    /// The member's name, which is empty for a string.
    pub name: &'a [u8],
    /// The sibling's value.
    pub value: &'a [u8],
    /// A hash field's own expiry.
    pub field_expiry: FieldExpiry,
    /// Kind, name and value, encoded.
    body: &'a [u8],
}

/// The siblings that are still to be read.
struct Siblings<'a> {
    reader: Reader<'a>,
    entries: &'a [[u8; ENTRY_BYTES]],
    is_named: bool,
}

impl<'a> Iterator for Siblings<'a> {
    type Item = PackedSibling<'a>;

    // Inlining lets the compiler skip the fields that a caller does not use.
    #[inline(always)]
    fn next(&mut self) -> Option<PackedSibling<'a>> {
        Some(read_sibling(&mut self.reader, self.entries, self.is_named)?.0)
    }
}

/// The properties of a packed object that Merkle trees, key counters and the reaper need.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    /// The object's digest.
    pub digest: Digest,
    /// When the object expires, in Unix milliseconds.
    pub expiry: Option<u64>,
    /// When the key ceases to exist, because it expires or the last of its fields does.
    pub end: Option<u64>,
    /// The earliest deadline of any hash field.
    pub first_field_deadline: Option<u64>,
    highest: Hlc,
    /// How many more context entries the object has than siblings.
    spare_entries: usize,
}

impl Totals {
    /// Whether the object [may have garbage](super::Object::may_have_garbage).
    pub fn may_have_garbage(&self) -> bool {
        self.expiry.is_some() || self.first_field_deadline.is_some() || self.spare_entries > ENTRIES_SPARE
    }

    /// The equivalent of [`Object::collectable_from`](super::Object::collectable_from).
    pub fn collectable_from(&self, drift_ms_max: u64) -> Hlc {
        let expiry = earlier(self.expiry, self.first_field_deadline).filter(|_| self.spare_entries == 0);
        let whole = expiry.map_or(self.highest, |at| self.highest.max(gone(at, drift_ms_max)));
        self.first_field_deadline.map_or(whole, |at| whole.min(gone(at, drift_ms_max)))
    }

    /// The totals of an object that was just written, whose highest timestamp is therefore in its context.
    fn written(digest: Digest, expiry: Option<u64>, context: &Context, siblings: usize) -> Totals {
        let spare_entries = context.entries().len().saturating_sub(siblings);
        Totals { digest, expiry, end: expiry, first_field_deadline: None, highest: context.highest(), spare_entries }
    }
}

impl<'a> Packed<'a> {
    /// Returns `None` if `bytes` is malformed or does not qualify as a packed object.
    pub fn of(bytes: &'a [u8]) -> Option<Packed<'a>> {
        let mut reader = Reader::new(bytes);
        let lifetime = match reader.u8().ok()? {
            VERSION => None,
            VERSION_OF_MEMBERS if bytes.len() < paged_bytes_min() => Some(read_lifetime(&mut reader).ok()?),
            _ => return None,
        };
        let entries = read_entries(&mut reader).ok()?;
        let count = reader.count(SIBLING_BYTES_MIN).ok().filter(|count| *count > 0)?;
        let siblings = reader.clone().rest();
        let (first, Some(register)) = read_sibling(&mut reader, entries, lifetime.is_some())? else { return None };
        let (mut kind, mut digests, mut fields) = (None, 0, FieldTotals::default());
        if lifetime.is_some() {
            (kind, digests) = (Some(Kind::of(first.body[0])?), of_member(first.dot, register, first.field_expiry));
            fields.add(first.field_expiry);
            let mut last = first.dot;
            for _ in 1..count {
                let (member, None) = read_sibling(&mut reader, entries, true)? else { return None };
                last = Some(member.dot).filter(|dot| *dot > last && member.body[0] == first.body[0])?;
                digests = digests.wrapping_add(of_sibling(last, register, &[]));
                if member.field_expiry.is_set() {
                    digests = digests.wrapping_add(member.field_expiry.digest(last.hlc));
                    fields.add(member.field_expiry);
                }
            }
        }
        let is_uniform = lifetime.map_or(count == 1, |lifetime| lifetime == register);
        let is_sound = reader.remaining() == 0 && entries.is_sorted_by(|one, next| entry(one).0 < entry(next).0);
        (is_uniform && is_sound).then_some(Packed {
            bytes,
            entries,
            siblings,
            count,
            kind,
            register,
            first: first.dot,
            digests,
            fields,
        })
    }

    /// The encoded object.
    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// The collection type, or `None` for a string.
    pub fn kind(&self) -> Option<Kind> {
        self.kind
    }

    /// The expiry register of all its siblings.
    pub fn register(&self) -> Register {
        self.register
    }

    /// The earliest deadline of any hash field.
    pub fn first_field_deadline(&self) -> Option<u64> {
        self.fields.first()
    }

    /// When the key or the first of its fields expires, in Unix milliseconds.
    #[inline]
    pub fn first_deadline(&self) -> Option<u64> {
        earlier(self.register.1, self.fields.first())
    }

    /// When the key ceases to exist, because it expires or the last of its fields does.
    pub fn end(&self) -> Option<u64> {
        earlier(self.register.1, (self.fields.expiring == self.count).then_some(self.fields.last_ms))
    }

    /// The timestamp of the oldest sibling.
    pub fn lowest(&self) -> Hlc {
        self.first.hlc
    }

    /// The highest HLC in the object.
    pub fn highest(&self) -> Hlc {
        self.entries.iter().map(|bytes| entry(bytes).1).fold(self.register.0.max(self.fields.newest), Hlc::max)
    }

    /// The object's context.
    #[inline]
    pub fn context(&self) -> Context {
        self.entries.iter().map(entry).collect()
    }

    /// Whether the object's context covers a dot.
    #[inline]
    pub fn covers(&self, dot: Dot) -> bool {
        self.entries.iter().map(entry).any(|(actor, hlc)| actor == dot.actor && hlc >= dot.hlc)
    }

    /// The object's siblings, sorted by dot.
    #[inline]
    pub fn siblings(&self) -> impl Iterator<Item = PackedSibling<'a>> + use<'a> {
        Siblings { reader: Reader::new(self.siblings), entries: self.entries, is_named: self.kind.is_some() }
    }

    /// The object's digest under a key.
    pub fn digest(&self, key: &StorageKey) -> Digest {
        match self.kind {
            Some(_) => of_members(self.digests, self.register, key),
            None => of_string(self.first, self.register, key),
        }
    }

    /// The equivalent of [`Summary::with_string_expiry`].
    pub fn summary(&self, key: &StorageKey) -> Summary {
        let (set, at) = self.register;
        let set = if self.kind.is_some() { set } else { set.max(self.first.hlc) };
        Summary { digest: self.digest(key), seen: self.context(), newest: (set, at) }
    }

    /// Whether another copy has this object's whole context, and a lifetime that is at least as new.
    pub fn is_seen_by<V>(&self, other: &Object<V>) -> bool {
        (self.kind.is_none() || self.register <= other.lifetime)
            && self.entries.iter().map(entry).all(|(actor, hlc)| other.context.covers(&Dot { hlc, actor }))
    }

    /// The object's totals under a key.
    pub fn totals(&self, key: &StorageKey) -> Totals {
        let spare_entries = self.entries.len().saturating_sub(self.count);
        Totals {
            digest: self.digest(key),
            expiry: self.register.1,
            end: self.end(),
            first_field_deadline: self.fields.first(),
            highest: self.highest(),
            spare_entries,
        }
    }

    /// Whether merging with `held` is certain to produce this object. Calls `unseen` with the timestamp and writer of
    /// each sibling that `held` does not cover. `is_base` promises that this object is an edit of a copy with the siblings
    /// of `held`, which therefore need not be compared.
    pub fn supersedes(&self, held: &Packed<'_>, is_base: bool, mut unseen: impl FnMut(Hlc, NodeTag)) -> bool {
        let mut entries = self.entries.iter().map(entry);
        let is_seen = |(actor, hlc)| entries.any(|own| own.0 == actor && own.1 >= hlc);
        let shares_register = self.register == held.register;
        let mut kept = held.siblings();
        let stays = |sibling: PackedSibling<'_>| {
            if held.covers(sibling.dot) {
                return shares_register
                    && (is_base
                        || kept.any(|kept| kept.dot == sibling.dot && kept.field_expiry <= sibling.field_expiry));
            }
            unseen(sibling.dot.hlc, sibling.writer);
            true
        };
        self.kind == held.kind
            && (self.kind.is_none() || shares_register)
            && held.entries.iter().map(entry).all(is_seen)
            && self.siblings().all(stays)
    }

    /// The most bytes that [`Packed::put_members`] appends.
    pub fn bytes_with(&self, edit: &PackedEdit<'_>) -> usize {
        let puts = edit.puts.iter().map(|(_, Member { name, value }, deadline)| {
            member_bytes(name.len() + value.len() + deadline.map_or(0, |_| FieldExpiry::BYTES), &[])
        });
        let added = puts.sum::<usize>() + edit.expiries.len() * FieldExpiry::BYTES;
        HEADER_BYTES + (self.entries.len() + 1) * ENTRY_BYTES + self.siblings.len() + added
    }

    /// Appends this collection to `out`, with the written members replacing any siblings of the same names. The new
    /// timestamps must be above [`Packed::highest`], and `context` must be the object's context plus those timestamps.
    /// The parts of the encoding that stay the same are added to `copies`.
    pub fn put_members(
        &self,
        key: &StorageKey,
        &PackedEdit { kind, puts, expiries }: &PackedEdit<'_>,
        context: &Context,
        out: &mut Vec<u8>,
        mut copies: Option<&mut Copies>,
    ) -> Totals {
        let start = out.len();
        put_header(out, Some(self.register), context, 0);
        let (header_end, mut count, mut digests) = (out.len(), 0u32, self.digests);
        let mut fields = FieldTotals::default();
        let begin_member = |out: &mut Vec<u8>, origin, field_expiry: FieldExpiry, is_first: bool| {
            let bits = if field_expiry.is_set() { NAMED | FIELD_EXPIRY } else { NAMED };
            begin_sibling(out, context, origin, bits, is_first.then_some(self.register));
            field_expiry.encode(out);
        };
        let mut copy = |out: &mut Vec<u8>, run: Range<usize>| {
            if let Some(copies) = &mut copies {
                copies.push(run.clone(), out.len() - start);
            }
            out.extend_from_slice(&self.bytes[run]);
        };
        // A sibling refers to its actor by position, which a new actor may shift.
        let has_same_actors = context.entries().len() == self.entries.len();
        let mut end = self.bytes.len() - self.siblings.len();
        // Neighbours whose encodings stay the same are copied together.
        let (mut reader, mut run) = (Reader::new(self.siblings), end..end);
        while let Some((old, register)) = read_sibling(&mut reader, self.entries, true) {
            let from = std::mem::replace(&mut end, self.bytes.len() - reader.remaining());
            if puts.iter().any(|(_, member, _)| is_same_name(&member.name, old.name)) {
                digests = digests.wrapping_sub(of_member(old.dot, self.register, old.field_expiry));
                copy(out, std::mem::replace(&mut run, end..end));
                continue;
            }
            // The timestamp of an actor's last write is only in the context, which may have advanced.
            let is_last = Reader::new(&self.bytes[from..]).u32().is_ok_and(|bits| bits & LAST != 0);
            let mut is_same = has_same_actors && !is_last && register.is_some() == (count == 0);
            let mut field_expiry = old.field_expiry;
            if let Some((_, new)) = expiries.iter().find(|(name, _)| is_same_name(name, old.name)) {
                digests = digests.wrapping_sub(field_expiry.digest(old.dot.hlc)).wrapping_add(new.digest(old.dot.hlc));
                (field_expiry, is_same) = (*new, false);
            }
            if is_same {
                run.end = end;
            } else {
                copy(out, std::mem::replace(&mut run, end - old.body.len()..end));
                begin_member(out, (old.dot, old.writer), field_expiry, count == 0);
            }
            fields.add(field_expiry);
            count += 1;
        }
        copy(out, run);
        for (dot, Member { name, value }, deadline) in puts {
            let field_expiry = FieldExpiry::initial(dot.hlc, *deadline);
            digests = digests.wrapping_add(of_member(*dot, self.register, field_expiry));
            begin_member(out, (*dot, dot.actor.node), field_expiry, count == 0);
            fields.add(field_expiry);
            count += 1;
            put_u8(out, kind as u8);
            put_bytes(out, name);
            put_bytes(out, value);
        }
        out[header_end - size_of::<u32>()..header_end].copy_from_slice(&count.to_le_bytes());
        let totals = Totals::written(of_members(digests, self.register, key), self.register.1, context, count as usize);
        let end = earlier(self.register.1, (fields.expiring == count as usize).then_some(fields.last_ms));
        Totals { end, first_field_deadline: fields.first(), ..totals }
    }

    /// The value and deadline of the newest member with the given name.
    pub fn member(&self, name: &[u8]) -> Option<(&'a [u8], Option<u64>)> {
        self.siblings()
            .filter(|sibling| is_same_name(sibling.name, name))
            .map(|sibling| (sibling.value, sibling.field_expiry.deadline()))
            .last()
    }

    /// Alternating names and values, or `None` if a name may have several siblings.
    pub fn pairs(&self) -> Option<SmallVec<[&'a [u8]; 32]>> {
        let (mut pairs, mut hashes) = (SmallVec::new(), SmallVec::<[u64; 16]>::new());
        for PackedSibling { name, value, .. } in self.siblings() {
            hashes.push(xxh3_64(name));
            pairs.push(name);
            pairs.push(value);
        }
        hashes.sort_unstable();
        hashes.is_sorted_by(|one, next| one < next).then_some(pairs)
    }
}

/// The most bytes that [`put_string`] appends.
pub fn string_bytes(value: &[u8], context: &Context) -> usize {
    HEADER_BYTES + context.entries().len() * ENTRY_BYTES + value.len()
}

/// Appends an object with one string, whose dot is the newest in the context.
pub fn put_string(
    key: &StorageKey,
    (dot, value, expiry): (Dot, &[u8], Option<u64>),
    context: &Context,
    out: &mut Vec<u8>,
) -> Totals {
    put_header(out, None, context, 1);
    begin_sibling(out, context, (dot, dot.actor.node), 0, Some((dot.hlc, expiry)));
    put_bytes(out, value);
    Totals::written(of_string(dot, (dot.hlc, expiry), key), expiry, context, 1)
}

/// The digest of a member.
#[inline]
fn of_member(dot: Dot, register: Register, field_expiry: FieldExpiry) -> u128 {
    of_sibling(dot, register, &[]).wrapping_add(field_expiry.digest(dot.hlc))
}

/// Names with a common prefix usually differ in their last byte, so checking it first avoids a call to `memcmp`.
#[inline]
fn is_same_name(one: &[u8], other: &[u8]) -> bool {
    one.last() == other.last() && one == other
}

/// Appends the fields that precede a sibling's body. If `register` is `None`, it shares the previous sibling's.
#[inline(always)]
fn begin_sibling(
    out: &mut Vec<u8>,
    context: &Context,
    (dot, writer): (Dot, NodeTag),
    bits: u32,
    register: Option<Register>,
) {
    put_dot(out, context, dot, bits | if register.is_none() { SAME_REGISTER } else { 0 });
    let flags = if writer == dot.actor.node { VALUE } else { VALUE | WRITER };
    if let Some((set, at)) = register {
        let set = (set != dot.hlc).then_some(set.0);
        put_u8(out, flags | set.map_or(0, |_| REGISTER) | at.map_or(0, |_| EXPIRES));
        set.into_iter().chain(at).for_each(|word| put_u64(out, word));
    } else {
        put_u8(out, flags);
    }
    if flags & WRITER != 0 {
        put_u64(out, writer.0);
    }
}

/// Reads a sibling and its register. The register is `None` if it is shared with the previous sibling.
#[inline(always)]
fn read_sibling<'a>(
    reader: &mut Reader<'a>,
    entries: &[[u8; ENTRY_BYTES]],
    is_named: bool,
) -> Option<(PackedSibling<'a>, Option<Register>)> {
    let at = reader.u32().ok().filter(|at| (at & NAMED != 0) == is_named)?;
    let (actor, last) = entry(entries.get((at & !(LAST | NAMED | SAME_REGISTER | FIELD_EXPIRY)) as usize)?);
    let hlc = if at & LAST != 0 { last } else { reader.u64().ok().map(Hlc).filter(|hlc| *hlc <= last)? };
    let mut writer = actor.node;
    let register = match (at & SAME_REGISTER != 0, reader.u8().ok()?) {
        (true, VALUE) => None,
        (true, flags) if flags == VALUE | WRITER && actor.node == TRANSACTIONS => {
            writer = NodeTag(reader.u64().ok()?);
            None
        }
        (false, flags) if flags & !(REGISTER | EXPIRES | WRITER) == VALUE => {
            let set = if flags & REGISTER != 0 { Hlc(reader.u64().ok()?) } else { hlc };
            let expiry = if flags & EXPIRES != 0 { Some(reader.u64().ok()?) } else { None };
            if flags & WRITER != 0 {
                writer = reader.u64().ok().map(NodeTag).filter(|_| actor.node == TRANSACTIONS)?;
            }
            Some((set, expiry))
        }
        _ => return None,
    };
    let field_expiry = FieldExpiry::read(reader, at & FIELD_EXPIRY != 0).ok()?;
    let rest = reader.clone().rest();
    if field_expiry.is_set() && !(is_named && rest.first() == Some(&(Kind::Hash as u8))) {
        return None;
    }
    let name = if is_named { reader.u8().and_then(|_| reader.bytes()).ok()? } else { &[] };
    let value = reader.bytes().ok()?;
    let body = &rest[..rest.len() - reader.remaining()];
    Some((PackedSibling { dot: Dot { hlc, actor }, writer, name, value, field_expiry, body }, register))
}
