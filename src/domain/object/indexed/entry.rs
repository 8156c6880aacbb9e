//! An index entry: how an index represents and orders a member, in memory and in a page.
//!
//! ```text
//! u8    flags: 1, 2 and 4: its actor, writer and expiry register (respectively) differ from the previous member's;
//!       8: it has increments; 16: it is a counter; 32: it is a hash field with its own expiry register
//! u64   the dot's HLC
//! (1)   the actor: node tag u64, epoch u64
//! (2)   the writer's tag u64
//! (4)   the register: HLC u64; absolute Unix milliseconds u64, 0: none
//! (8)   list of increments, as in an object
//! (32)  the field's register, in the same form
//! u32   the length of its name; then a piece: name and value
//! ```
//! An entry of the score tree consists of only the last line, with the value that readers see. In a hash's deadline tree,
//! that value is empty.

use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
use crate::domain::collection::{Kind, Member};
use crate::domain::object::digest::of_sibling;
use crate::domain::object::encode::{
    member_bytes, put_actor, put_increments, put_register, read_actor, read_increments, read_register,
};
use crate::domain::object::field_expiry::FieldExpiry;
use crate::domain::object::member_patch::is_worthwhile;
use crate::domain::object::sum::Sum;
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Name, Register, Sibling};
use crate::util::btree::{Entry, Key};
use crate::util::codec::small_bytes::build;
use crate::util::codec::{Damaged, Reader, put_bytes, put_count, put_u8, put_u64};
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

/// The length of the name hashes that are stored in pages.
pub(super) const HASH_BITS: u32 = f64::MANTISSA_DIGITS;

const OWN_ACTOR: u8 = 1;
const OWN_WRITER: u8 = 2;
const OWN_REGISTER: u8 = 4;
const ADDED: u8 = 8;
const COUNTER: u8 = 16;
const FIELD_EXPIRY: u8 = 32;

/// A member's sort key, which is the same on every node. Ordered types sort by name, and the others by its hash.
pub(super) fn key(kind: Kind, name: &[u8]) -> Key<'_> {
    let number = match kind.is_ordered() {
        true => u64::from_be_bytes(std::array::from_fn(|at| name.get(at).copied().unwrap_or_default())),
        false => xxh3_64(name) >> (u64::BITS - HASH_BITS),
    };
    (number, name)
}

/// A name and its value in one buffer, which is either a copy or part of a page. A slice of the original request, frame
/// or block would keep all of it in memory.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Pair {
    bytes: Bytes,
    name_bytes: usize,
}

impl Pair {
    pub(super) fn new(name: &[u8], value: &[u8]) -> Pair {
        let bytes = build(name.len() + value.len(), |out| {
            out.extend_from_slice(name);
            out.extend_from_slice(value);
        });
        Pair { bytes, name_bytes: name.len() }
    }

    pub(super) fn value(&self) -> &[u8] {
        &self.bytes[self.name_bytes..]
    }

    pub(super) fn member(&self) -> Member {
        Member { name: self.bytes.slice(..self.name_bytes), value: self.bytes.slice(self.name_bytes..) }
    }
}

impl Entry for Pair {
    const FORMAT: u8 = 6;
    const MEMORY_BYTES: usize = 60;

    fn name(&self) -> &[u8] {
        &self.bytes[..self.name_bytes]
    }

    fn bytes(&self) -> usize {
        16 + self.bytes.len()
    }

    fn encode(&self, _: Option<&Pair>, out: &mut Vec<u8>) {
        put_count(out, self.name_bytes);
        put_bytes(out, &self.bytes);
    }

    fn read(reader: &mut Reader<'_>, _: Option<&Pair>) -> Result<Pair, Damaged> {
        let (name_bytes, bytes) = (reader.u32()? as usize, reader.shared()?);
        (name_bytes <= bytes.len()).then_some(Pair { bytes, name_bytes }).ok_or(Damaged::Malformed("length of a name"))
    }

    #[inline]
    fn skip<'a>(reader: &mut Reader<'a>) -> Result<(&'a [u8], bool), Damaged> {
        let name_bytes = reader.u32()? as usize;
        Ok((reader.bytes()?.get(..name_bytes).ok_or(Damaged::Malformed("length of a name"))?, false))
    }
}

/// A compact form of a member's sibling, with the rarely used fields boxed.
#[derive(Clone, Debug)]
pub(super) struct IndexEntry {
    pub(super) dot: Dot,
    pub(super) writer: NodeTag,
    pub(super) expiry: Register,
    /// The name and the value, excluding increments.
    pub(super) pair: Pair,
    extras: Option<Box<Extras>>,
}

#[derive(Clone, Debug, Default)]
struct Extras {
    increments: Vec<(Actor, Hlc, Sum)>,
    counter: bool,
    field_expiry: FieldExpiry,
}

impl Extras {
    fn is_counted(&self) -> bool {
        self.counter || !self.increments.is_empty()
    }

    fn flags(&self) -> u8 {
        let flag = |bit: u8, is_on: bool| if is_on { bit } else { 0 };
        flag(ADDED, self.is_counted()) | flag(COUNTER, self.counter) | flag(FIELD_EXPIRY, self.field_expiry.is_set())
    }
}

impl Entry for IndexEntry {
    const FORMAT: u8 = 5;
    const MEMORY_BYTES: usize = 180;

    fn name(&self) -> &[u8] {
        self.pair.name()
    }

    fn bytes(&self) -> usize {
        self.encoded_bytes()
    }

    fn encode(&self, before: Option<&IndexEntry>, out: &mut Vec<u8>) {
        let flag = |bit: u8, is_on: bool| if is_on { bit } else { 0 };
        let flags = flag(OWN_ACTOR, before.is_none_or(|before| before.dot.actor != self.dot.actor))
            | flag(OWN_WRITER, before.is_none_or(|before| before.writer != self.writer))
            | flag(OWN_REGISTER, before.is_none_or(|before| before.expiry != self.expiry))
            | self.extras.as_deref().map_or(0, Extras::flags);
        put_u8(out, flags);
        put_u64(out, self.dot.hlc.0);
        if flags & OWN_ACTOR != 0 {
            put_actor(out, &self.dot.actor);
        }
        if flags & OWN_WRITER != 0 {
            put_u64(out, self.writer.0);
        }
        if flags & OWN_REGISTER != 0 {
            put_register(out, self.expiry);
        }
        if flags & ADDED != 0 {
            put_increments(out, self.increments());
        }
        self.field_expiry().encode(out);
        self.pair.encode(None, out);
    }

    fn read(reader: &mut Reader<'_>, before: Option<&IndexEntry>) -> Result<IndexEntry, Damaged> {
        let (flags, hlc) = (reader.u8()?, Hlc(reader.u64()?));
        let before = || before.ok_or(Damaged::Malformed("first member of a page"));
        let actor = if flags & OWN_ACTOR != 0 { read_actor(reader)? } else { before()?.dot.actor };
        let writer = if flags & OWN_WRITER != 0 { NodeTag(reader.u64()?) } else { before()?.writer };
        let expiry = if flags & OWN_REGISTER != 0 { read_register(reader)? } else { before()?.expiry };
        let increments = (flags & ADDED != 0).then(|| read_increments::<Vec<_>>(reader)).transpose()?;
        let extras = increments
            .map(|increments| Box::new(Extras { increments, counter: flags & COUNTER != 0, ..Extras::default() }));
        let field_expiry = FieldExpiry::read(reader, flags & FIELD_EXPIRY != 0)?;
        Ok(IndexEntry { dot: Dot { hlc, actor }, writer, expiry, pair: Pair::read(reader, None)?, extras }
            .expiring(field_expiry))
    }

    #[inline]
    fn skip<'a>(reader: &mut Reader<'a>) -> Result<(&'a [u8], bool), Damaged> {
        let (flags, _hlc) = (reader.u8()?, reader.u64()?);
        if flags != 0 {
            (flags & OWN_ACTOR != 0).then(|| read_actor(reader)).transpose()?;
            (flags & OWN_WRITER != 0).then(|| reader.u64()).transpose()?;
            (flags & OWN_REGISTER != 0).then(|| read_register(reader)).transpose()?;
            (flags & ADDED != 0).then(|| read_increments::<Vec<_>>(reader)).transpose()?;
            FieldExpiry::read(reader, flags & FIELD_EXPIRY != 0)?;
        }
        Ok((Pair::skip(reader)?.0, flags & (OWN_ACTOR | OWN_WRITER | OWN_REGISTER) != 0))
    }
}

impl IndexEntry {
    /// A member that was just written.
    pub(super) fn new(dot: Dot, writer: NodeTag, expiry: Register, name: &[u8], value: &[u8]) -> IndexEntry {
        IndexEntry { dot, writer, expiry, pair: Pair::new(name, value), extras: None }
    }

    /// Gives a hash field this register, if it is set.
    #[inline]
    pub(super) fn expiring(mut self, field_expiry: FieldExpiry) -> IndexEntry {
        if field_expiry.is_set() {
            self.extras.get_or_insert_default().field_expiry = field_expiry;
        }
        self
    }

    #[inline]
    pub(super) fn field_expiry(&self) -> FieldExpiry {
        self.extras.as_ref().map_or_else(FieldExpiry::default, |extras| extras.field_expiry)
    }

    pub(super) fn of(sibling: &Sibling<Held>) -> IndexEntry {
        let Sibling { dot, writer, value, name, expiry, field_expiry, increments, counter } = sibling;
        let name = name.as_ref().map_or(&[][..], |name| &name.name);
        let value = value.as_ref().and_then(Held::at_hand).unwrap_or_default();
        let extras =
            || Box::new(Extras { increments: increments.clone(), counter: *counter, field_expiry: *field_expiry });
        IndexEntry {
            extras: (*counter || !increments.is_empty() || field_expiry.is_set()).then(extras),
            ..IndexEntry::new(*dot, *writer, *expiry, name, value)
        }
    }

    pub(super) fn sibling(&self, kind: Kind) -> Sibling<Held> {
        let Member { name, value } = self.pair.member();
        Sibling {
            dot: self.dot,
            writer: self.writer,
            value: Some(Held::Here(value)),
            name: Some(Name { kind, name }),
            expiry: self.expiry,
            field_expiry: self.field_expiry(),
            increments: self.increments().to_vec(),
            counter: self.extras.as_ref().is_some_and(|extras| extras.counter),
        }
    }

    /// The value, if the member that replaces this one may be a patch against it.
    #[inline]
    pub(super) fn patch_base(&self, kind: Kind) -> Option<Bytes> {
        is_worthwhile(kind, self.pair.value()).then(|| self.pair.member().value)
    }

    pub(super) fn into_name(self) -> Bytes {
        let Pair { mut bytes, name_bytes } = self.pair;
        bytes.truncate(name_bytes);
        bytes
    }

    /// Whether the member has no increments and is not a counter.
    pub(super) fn is_plain(&self) -> bool {
        !self.extras.as_deref().is_some_and(Extras::is_counted)
    }

    pub(super) fn increments(&self) -> &[(Actor, Hlc, Sum)] {
        self.extras.as_ref().map_or(&[], |extras| &extras.increments)
    }

    /// The digest of the equivalent sibling.
    pub(super) fn digest(&self) -> u128 {
        self.digest_with(self.expiry)
    }

    /// The digest that the sibling would have with another register for the key's expiry.
    pub(super) fn digest_with(&self, expiry: Register) -> u128 {
        of_sibling(self.dot, expiry, self.increments()).wrapping_add(self.field_expiry().digest(self.dot.hlc))
    }

    /// The estimated encoded length of the equivalent sibling.
    pub(super) fn encoded_bytes(&self) -> usize {
        member_bytes(self.pair.bytes.len() + self.field_expiry().encoded_bytes(), self.increments())
    }
}
