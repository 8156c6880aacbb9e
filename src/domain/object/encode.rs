//! The encoding of an object, which is the same on disk and between nodes.
//!
//! ```text
//! 0     format version: 1, or 2 for an object that has members, or an expiry that was set for members
//! piece (version 2) always empty, because an object is the whole collection
//! u64   (version 2) the HLC of the key's expiry register; 0: never set
//! u64   (version 2) its absolute Unix milliseconds; 0: no expiry
//! list  context entries, sorted by actor, 24 bytes each: node tag u64, epoch u64, HLC u64
//! list  siblings, sorted by dot, each:
//!         u32   index of the context entry that holds its actor. Highest bit: the dot's HLC equals that entry's.
//!               In version 2, the next bit: the sibling is a member; the bit after that: its expiry register equals
//!               that of the previous sibling; the fourth bit: it is a hash field with its own expiry register
//!         u64   (if the highest bit is clear) the dot's HLC
//!         u8    flags: 1 has a value, 2 has its own register HLC, 4 expires, 8 has its own writer, 16 counter,
//!               32 increments, 64 the value is in a blob file (records only), 128 only the value's length is given
//!               (metadata only)
//!         u64   (flag 2) the expiry register's HLC; default: the dot's HLC
//!         u64   (flag 4) absolute Unix milliseconds
//!         u64   (flag 8) the writer's tag; default: the actor's node
//!         list  (flag 32) increments of 32 bytes: node tag u64, epoch u64, HLC u64, sum i64. If the HLC's highest bit
//!               is set, the last field is a length, and the sum follows as decimal text
//!         u64×2 (fourth bit) the HLC of the field's register, and its absolute Unix milliseconds; 0: no deadline
//!         u8    (members) kind: 1 hash field, 2 set member, 3 sorted-set member, 4 list element, 5 stream record,
//!               6 JSON document, 7 part of a Bloom filter; then a piece, its name
//!         piece (flag 1) the value; with flag 64: u64 file number, u64 offset in that file, u32 length, u32 CRC32 of
//!               the value; with flag 128: u32 length; with both (an edited value in blob files): the fields of flag 64, a
//!               list of the same fields for each diff in a blob, a piece with one more diff, and the u32 final length
//! ```
//! Integers, lists and pieces (length-prefixed byte strings) are encoded by [`crate::util::codec`]. The container
//! supplies the checksum: a record's CRC on disk, and a frame's CRC on the wire.

use super::field_expiry::FieldExpiry;
use super::sum::Sum;
use super::value::{Held, KINDS, Value};
use super::{Name, Object, Register, Sibling};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::collection::Kind;
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_i64, put_u8, put_u32, put_u64};
use crate::util::decimal::Decimal;
use bytes::Bytes;
use std::ops::Range;

pub(super) const VERSION: u8 = 1;
pub(super) const VERSION_OF_MEMBERS: u8 = 2;

pub(super) const VALUE: u8 = 1;
pub(super) const REGISTER: u8 = 2;
pub(super) const EXPIRES: u8 = 4;
pub(super) const WRITER: u8 = 8;
pub(super) const COUNTER: u8 = 16;
pub(super) const INCREMENTS: u8 = 32;

/// Set if the sibling is its actor's last write to the key, which is nearly always the case.
pub(super) const LAST: u32 = 1 << 31;

/// Set if the sibling is a member (version 2 only).
pub(super) const NAMED: u32 = 1 << 30;

/// Set if the sibling has the same expiry register as the previous one (version 2 only).
pub(super) const SAME_REGISTER: u32 = 1 << 29;
/// Set if the sibling has a [`FieldExpiry`] (version 2 only).
pub(super) const FIELD_EXPIRY: u32 = 1 << 28;

pub(super) const ENTRY_BYTES: usize = 24;
pub(super) const SIBLING_BYTES_MIN: usize = 5;
const INCREMENT_BYTES: usize = 32;

/// Set in the timestamp of an increment whose sum is a decimal. No clock reaches this bit before the year 6000.
const DECIMAL: u64 = 1 << 63;

impl<V: Value> Object<V> {
    /// Encodes the object into a buffer of its own.
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(self.encoded_bytes());
        self.encode(&mut bytes);
        bytes.into()
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        let has_members = self.lifetime != Register::default() || self.has_members();
        put_header(out, has_members.then_some(self.lifetime), &self.context, self.siblings.len());
        let mut before = None;
        for sibling in &self.siblings {
            sibling.encode(&self.context, before, out);
            before = Some(sibling.expiry).filter(|_| has_members);
        }
    }

    /// Appends the encoded object with a length prefix.
    pub fn encode_piece(&self, out: &mut Vec<u8>) {
        out.reserve(4 + self.encoded_bytes());
        put_count(out, 0);
        let from = out.len();
        self.encode(out);
        let bytes = (out.len() - from) as u32;
        out[from - 4..from].copy_from_slice(&bytes.to_le_bytes());
    }

    /// Estimates the encoded length, for reserving capacity.
    pub fn encoded_bytes(&self) -> usize {
        let values: usize = self.siblings.iter().map(Sibling::encoded_bytes).sum();
        29 + self.context.entries().len() * ENTRY_BYTES + values
    }

    /// Reads an object; its values are slices of `bytes`.
    pub fn decode(bytes: &Bytes) -> Result<Object<V>, Damaged> {
        Object::read_last(Reader::over(bytes))
    }

    /// Reads an object, and fails if any bytes follow it.
    pub(super) fn read_last(mut reader: Reader<'_>) -> Result<Object<V>, Damaged> {
        let (has_members, lifetime) = match reader.u8()? {
            VERSION => (false, Register::default()),
            VERSION_OF_MEMBERS => (true, read_lifetime(&mut reader)?),
            _ => return Err(Damaged::Malformed("version of an object")),
        };
        let context = read_entries(&mut reader)?.iter().map(entry).collect();
        let count = reader.count(SIBLING_BYTES_MIN)?;
        let mut siblings: Vec<Sibling<V>> = Vec::with_capacity(count);
        for _ in 0..count {
            Sibling::read(&context, has_members, &mut reader, &mut siblings)?;
        }
        reader.finish()?;
        Ok(Object { context, siblings, lifetime })
    }
}

/// The siblings in the encoding of a collection, decoded one at a time.
pub(super) struct Siblings<'a> {
    bytes: &'a Bytes,
    context: Context,
    count: usize,
    /// The position of the first sibling.
    first: usize,
}

impl<'a> Siblings<'a> {
    /// Splits the encoding of a collection into an object without siblings, and the siblings.
    pub(super) fn of(bytes: &'a Bytes) -> Result<(Object<Held>, Siblings<'a>), Damaged> {
        let mut reader = Reader::over(bytes);
        if reader.u8()? != VERSION_OF_MEMBERS {
            return Err(Damaged::Malformed("version of a collection"));
        }
        let lifetime = read_lifetime(&mut reader)?;
        let context: Context = read_entries(&mut reader)?.iter().map(entry).collect();
        let count = reader.count(SIBLING_BYTES_MIN)?;
        let empty = Object { context: context.clone(), siblings: Vec::new(), lifetime };
        Ok((empty, Siblings { bytes, context, count, first: bytes.len() - reader.remaining() }))
    }

    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Passes each sibling to `see`, with the positions of its bytes. Fails where [`Object::decode`] would.
    pub(super) fn for_each(&self, mut see: impl FnMut(&Sibling<Held>, Range<usize>)) -> Result<(), Damaged> {
        let (mut reader, mut last) = (self.reader_at(self.first), Vec::with_capacity(2));
        for _ in 0..self.count {
            let from = self.bytes.len() - reader.remaining();
            Sibling::read(&self.context, true, &mut reader, &mut last)?;
            if last.len() > 1 {
                last.swap_remove(0);
            }
            see(&last[0], from..self.bytes.len() - reader.remaining());
        }
        reader.finish()
    }

    /// Decodes the sibling at offset `at`. `register_at` is the offset of the sibling that stores its expiry register,
    /// and may equal `at`.
    pub(super) fn at(&self, at: usize, register_at: usize) -> Result<Sibling<Held>, Damaged> {
        let mut read = Vec::with_capacity(2);
        if register_at != at {
            Sibling::read(&self.context, true, &mut self.reader_at(register_at), &mut read)?;
        }
        Sibling::read(&self.context, true, &mut self.reader_at(at), &mut read)?;
        Ok(read.swap_remove(read.len() - 1))
    }

    fn reader_at(&self, at: usize) -> Reader<'a> {
        Reader::within(&self.bytes[at..], self.bytes)
    }
}

/// Like [`Object::has_members`], but for an encoded object. Decoding stops at the first member.
pub(super) fn has_members(mut reader: Reader<'_>) -> Result<bool, Damaged> {
    if reader.u8()? != VERSION_OF_MEMBERS {
        return Ok(false);
    }
    read_lifetime(&mut reader)?;
    let (context, mut siblings) = (read_entries(&mut reader)?.iter().map(entry).collect(), Vec::<Sibling>::new());
    for _ in 0..reader.count(SIBLING_BYTES_MIN)? {
        Sibling::read(&context, true, &mut reader, &mut siblings)?;
        if siblings.last().is_some_and(|sibling| sibling.name.is_some()) {
            return Ok(true);
        }
    }
    Ok(false)
}

impl<V: Value> Sibling<V> {
    /// Estimates the encoded length.
    pub(super) fn encoded_bytes(&self) -> usize {
        let value = self.value.as_ref().map_or(0, V::encoded_bytes);
        match &self.name {
            Some(name) => member_bytes(name.name.len() + value + self.field_expiry.encoded_bytes(), &self.increments),
            None => 32 + increments_bytes(&self.increments) + value,
        }
    }

    /// `before` is the previous sibling's register, if the format allows sharing it.
    pub(super) fn encode(&self, context: &Context, before: Option<Register>, out: &mut Vec<u8>) {
        self.encode_head(context, before, out);
        if let Some(Name { kind, name }) = &self.name {
            put_u8(out, *kind as u8);
            put_bytes(out, name);
        }
        if let Some(value) = &self.value {
            value.put(out);
        }
    }

    /// Appends the fields that precede the name and the value.
    #[inline]
    pub(super) fn encode_head(&self, context: &Context, before: Option<Register>, out: &mut Vec<u8>) {
        let is_same = before == Some(self.expiry);
        let bits = if self.name.is_some() { NAMED } else { 0 } | if is_same { SAME_REGISTER } else { 0 };
        put_dot(out, context, self.dot, bits | if self.field_expiry.is_set() { FIELD_EXPIRY } else { 0 });
        let own_register = !is_same && self.expiry.0 != self.dot.hlc;
        let other_writer = self.writer != self.dot.actor.node;
        let flag = |bit: u8, on: bool| if on { bit } else { 0 };
        put_u8(
            out,
            flag(VALUE, self.value.is_some())
                | self.value.as_ref().map_or(0, V::kind)
                | flag(REGISTER, own_register)
                | flag(EXPIRES, !is_same && self.expiry.1.is_some())
                | flag(WRITER, other_writer)
                | flag(COUNTER, self.counter)
                | flag(INCREMENTS, !self.increments.is_empty()),
        );
        if own_register {
            put_u64(out, self.expiry.0.0);
        }
        if let Some(at) = self.expiry.1.filter(|_| !is_same) {
            put_u64(out, at);
        }
        if other_writer {
            put_u64(out, self.writer.0);
        }
        if !self.increments.is_empty() {
            put_increments(out, &self.increments);
        }
        self.field_expiry.encode(out);
    }

    /// Decodes one sibling and appends it to `siblings`.
    #[inline]
    fn read(
        context: &Context,
        has_members: bool,
        reader: &mut Reader<'_>,
        siblings: &mut Vec<Sibling<V>>,
    ) -> Result<(), Damaged> {
        let before = siblings.last();
        let at = reader.u32()?;
        let bits = if has_members { LAST | NAMED | SAME_REGISTER | FIELD_EXPIRY } else { LAST };
        let (actor, last) =
            context.entries().get((at & !bits) as usize).ok_or(Damaged::Malformed("sibling without its actor"))?;
        let hlc = if at & LAST != 0 { *last } else { Hlc(reader.u64()?) };
        let dot = Dot { hlc, actor: *actor };
        if hlc > *last || before.is_some_and(|before| before.dot >= dot) {
            return Err(Damaged::Malformed("order of siblings"));
        }
        let flags = reader.u8()?;
        let register = if flags & REGISTER != 0 { Hlc(reader.u64()?) } else { dot.hlc };
        let expires = if flags & EXPIRES != 0 { Some(reader.u64()?) } else { None };
        let expiry = match before {
            Some(before) if has_members && at & SAME_REGISTER != 0 => before.expiry,
            _ => (register, expires),
        };
        let writer = if flags & WRITER != 0 { NodeTag(reader.u64()?) } else { actor.node };
        let increments = if flags & INCREMENTS != 0 { read_increments(reader)? } else { Vec::new() };
        let field_expiry = FieldExpiry::read(reader, at & FIELD_EXPIRY != 0)?;
        let name = if has_members && at & NAMED != 0 { Some(read_name(reader)?) } else { None };
        if field_expiry.is_set() && name.as_ref().is_none_or(|name| name.kind != Kind::Hash) {
            return Err(Damaged::Malformed("field expiry outside a hash"));
        }
        let value = if flags & VALUE != 0 { Some(V::read(reader, flags & KINDS)?) } else { None };
        let counter = flags & COUNTER != 0;
        siblings.push(Sibling { dot, writer, value, name, expiry, field_expiry, increments, counter });
        Ok(())
    }
}

/// Appends everything that precedes the first sibling. Passing a `lifetime` selects version 2.
pub(super) fn put_header(out: &mut Vec<u8>, lifetime: Option<Register>, context: &Context, siblings: usize) {
    match lifetime {
        Some(lifetime) => {
            put_u8(out, VERSION_OF_MEMBERS);
            put_bytes(out, &[]);
            put_register(out, lifetime);
        }
        None => put_u8(out, VERSION),
    }
    put_context(out, context);
    put_count(out, siblings);
}

#[inline]
pub(super) fn put_context(out: &mut Vec<u8>, context: &Context) {
    put_count(out, context.entries().len());
    for (actor, hlc) in context.entries() {
        out.extend_from_slice([actor.node.0, actor.actor_epoch.0, hlc.0].map(u64::to_le_bytes).as_flattened());
    }
}

/// Appends the fields that precede a sibling's flags.
#[inline(always)]
pub(super) fn put_dot(out: &mut Vec<u8>, context: &Context, dot: Dot, bits: u32) {
    // The context covers every sibling's dot, so its actor is there.
    let at = context.position(&dot.actor).unwrap_or(usize::MAX);
    if context.entries().get(at).is_some_and(|(_, hlc)| *hlc == dot.hlc) {
        put_u32(out, at as u32 | bits | LAST);
    } else {
        put_u32(out, at as u32 | bits);
        put_u64(out, dot.hlc.0);
    }
}

/// Reads the context entries without decoding them.
#[inline]
pub(super) fn read_entries<'a>(reader: &mut Reader<'a>) -> Result<&'a [[u8; ENTRY_BYTES]], Damaged> {
    let entries = reader.count(ENTRY_BYTES)?;
    Ok(reader.slice(entries * ENTRY_BYTES)?.as_chunks().0)
}

#[inline]
pub(super) fn entry(bytes: &[u8; ENTRY_BYTES]) -> (Actor, Hlc) {
    let word = |at: usize| u64::from_le_bytes(bytes.as_chunks().0[at]);
    (Actor { node: NodeTag(word(0)), actor_epoch: Hlc(word(1)) }, Hlc(word(2)))
}

/// Estimates the encoded length of a member whose name and value total `bytes`.
#[inline]
pub fn member_bytes(bytes: usize, increments: &[(Actor, Hlc, Sum)]) -> usize {
    22 + bytes + increments_bytes(increments)
}

#[inline]
pub(super) fn increments_bytes(increments: &[(Actor, Hlc, Sum)]) -> usize {
    increments.iter().map(|(_, _, sum)| INCREMENT_BYTES + sum.digits().len()).sum()
}

/// Reads the header fields that only version 2 has.
pub(super) fn read_lifetime(reader: &mut Reader<'_>) -> Result<Register, Damaged> {
    if !reader.bytes()?.is_empty() {
        return Err(Damaged::Malformed("page of a collection"));
    }
    read_register(reader)
}

pub(super) fn put_register(out: &mut Vec<u8>, (set, at): Register) {
    put_u64(out, set.0);
    put_u64(out, at.unwrap_or_default());
}

pub(super) fn read_register(reader: &mut Reader<'_>) -> Result<Register, Damaged> {
    let set = Hlc(reader.u64()?);
    let at = reader.u64()?;
    Ok((set, (at != 0).then_some(at)))
}

fn read_name(reader: &mut Reader<'_>) -> Result<Name, Damaged> {
    let kind = Kind::of(reader.u8()?).ok_or(Damaged::Malformed("kind of a member"))?;
    Ok(Name { kind, name: reader.shared()? })
}

pub(super) fn put_increments(out: &mut Vec<u8>, increments: &[(Actor, Hlc, Sum)]) {
    put_count(out, increments.len());
    for (actor, hlc, sum) in increments {
        put_actor(out, actor);
        if let Sum::Integer(sum) = sum {
            put_u64(out, hlc.0);
            put_i64(out, *sum);
        } else {
            put_u64(out, hlc.0 | DECIMAL);
            put_u64(out, sum.digits().len() as u64);
            out.extend_from_slice(sum.digits());
        }
    }
}

pub(super) fn read_increments<C: FromIterator<(Actor, Hlc, Sum)>>(reader: &mut Reader<'_>) -> Result<C, Damaged> {
    let count = reader.count(INCREMENT_BYTES)?;
    let read = |_| {
        let (actor, hlc, number) = (read_actor(reader)?, reader.u64()?, reader.i64()?);
        if hlc & DECIMAL == 0 {
            return Ok((actor, Hlc(hlc), Sum::Integer(number)));
        }
        let sum = Decimal::parse(reader.slice(number as usize)?).ok_or(Damaged::Malformed("sum of increments"))?;
        Ok((actor, Hlc(hlc & !DECIMAL), Sum::Decimal(sum)))
    };
    (0..count).map(read).collect()
}

pub(super) fn put_actor(out: &mut Vec<u8>, actor: &Actor) {
    put_u64(out, actor.node.0);
    put_u64(out, actor.actor_epoch.0);
}

pub(super) fn read_actor(reader: &mut Reader<'_>) -> Result<Actor, Damaged> {
    Ok(Actor { node: NodeTag(reader.u64()?), actor_epoch: Hlc(reader.u64()?) })
}
