//! Reads copies of a large collection in pieces of bounded size, and aligns the pieces of several copies.
//!
//! Every node orders the members of a collection in the same way. Whether a member survives a merge depends only on
//! that member, the contexts and the newest expiry registers. Copies can therefore be merged one range of names at a
//! time, as in a merge join.
//!
//! # Contract
//! Merging the [parts](MergeJoin::next_parts) of each range, and the [pasts](Head::past), gives the same siblings as
//! merging the whole objects.

use super::Indexed;
use super::entry::{self, IndexEntry};
use crate::domain::causality::{Dot, Hlc, NodeTag};
use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Register, Sibling};
use crate::util::btree::{Entry, Key};
use crate::util::codec::{Damaged, Reader, put_u8, put_u64};
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// A larger collection is transferred in pieces. A piece ends once it takes this much memory.
pub fn whole_bytes_max() -> usize {
    inline_collection_bytes_max() * if is_simulated() { 1 } else { 4 }
}

/// Everything about a copy of a collection except its members.
#[derive(Clone, Debug, PartialEq)]
pub struct Head {
    pub kind: Kind,
    /// The summary of the whole copy.
    pub summary: Summary,
    /// A lower bound on the siblings' timestamps.
    pub lowest: Hlc,
    /// The context, the lifetime and the tombstones.
    pub past: Object<Held>,
}

impl Head {
    /// Appends the kind (u8), the summary, the lower bound (u64), and the `past` field with a length prefix.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_u8(out, self.kind as u8);
        self.summary.encode(out);
        put_u64(out, self.lowest.0);
        self.past.encode_piece(out);
    }

    pub fn read(reader: &mut Reader<'_>) -> Result<Head, Damaged> {
        let (kind, summary, lowest) = (read_kind(reader)?, Summary::read(reader)?, Hlc(reader.u64()?));
        Ok(Head { kind, summary, lowest, past: Object::<Bytes>::decode(&reader.shared()?)?.into_held() })
    }
}

fn read_kind(reader: &mut Reader<'_>) -> Result<Kind, Damaged> {
    Kind::of(reader.u8()?).ok_or(Damaged::Malformed("kind of a collection"))
}

/// All siblings of some consecutive names, in the order of the index.
#[derive(Clone, Debug)]
pub struct Piece {
    kind: Kind,
    entries: Vec<IndexEntry>,
    /// The offset of the next piece, if there is one.
    next: Option<u64>,
}

impl Piece {
    /// Encodes the kind (u8), the next offset (u64; 0: none), and then the members as in a page.
    pub fn encode(&self) -> Vec<u8> {
        let (mut out, mut before) = (vec![self.kind as u8], None);
        put_u64(&mut out, self.next.unwrap_or(0));
        self.entries.iter().for_each(|entry| entry.encode(before.replace(entry), &mut out));
        out
    }

    pub fn decode(bytes: &Bytes) -> Result<Piece, Damaged> {
        let (mut reader, mut entries) = (Reader::over(bytes), Vec::new());
        let (kind, next) = (read_kind(&mut reader)?, reader.u64()?);
        while reader.remaining() > 0 {
            entries.push(IndexEntry::read(&mut reader, entries.last())?);
        }
        Ok(Piece { kind, entries, next: (next > 0).then_some(next) })
    }
}

/// The newest member of each writer, and the hash fields that expire first and last.
#[derive(Default)]
pub(super) struct Sampler {
    newest: BTreeMap<NodeTag, IndexEntry>,
    first_to_end: Option<IndexEntry>,
    last_to_end: Option<IndexEntry>,
}

impl Sampler {
    pub(super) fn note(&mut self, entry: &IndexEntry) {
        if self.newest.get(&entry.writer).is_none_or(|newest| newest.dot < entry.dot) {
            self.newest.insert(entry.writer, entry.clone());
        }
        let end = entry.field_expiry().end();
        if end < self.first_to_end.as_ref().map_or(u64::MAX, |first| first.field_expiry().end()) {
            self.first_to_end = Some(entry.clone());
        }
        if self.last_to_end.as_ref().is_none_or(|last| end > last.field_expiry().end()) {
            self.last_to_end = Some(entry.clone());
        }
    }

    /// The [sample](Indexed::sample) of an index whose entries have all been noted.
    pub(super) fn sample(&self, indexed: &Indexed) -> Object<Held> {
        let mut sample = Object { lifetime: indexed.newest, ..indexed.past() };
        let ends = self.first_to_end.iter().zip(&self.last_to_end).flat_map(|(first, last)| [first, last]);
        let entries = self.newest.values().chain(ends);
        sample.siblings.extend(entries.map(|entry| entry.sibling(indexed.kind)).chain(indexed.rivals.iter().cloned()));
        sample.siblings.sort_unstable_by_key(|sibling| sibling.dot);
        sample.siblings.dedup_by_key(|sibling| sibling.dot);
        sample
    }
}

impl Indexed {
    /// Describes the collection without reading any member.
    pub fn head(&self, key: &StorageKey) -> Head {
        Head { kind: self.kind, summary: self.summary(key), lowest: self.lowest, past: self.past() }
    }

    /// Reads the names that start with `prefix`, after skipping `offset` of them. Only an [ordered](Kind::is_ordered)
    /// collection may have a prefix. Returns `None` if a page could not be read.
    pub fn piece(&self, prefix: &[u8], offset: u64) -> Option<Piece> {
        self.piece_within(prefix, offset, whole_bytes_max())
    }

    /// Like [`Indexed::piece`], for a piece that ends once it takes `bytes_max` of memory.
    pub fn piece_within(&self, prefix: &[u8], offset: u64, bytes_max: usize) -> Option<Piece> {
        let first = if prefix.is_empty() { 0 } else { self.members.rank(entry::key(self.kind, prefix)) };
        let (mut piece, mut bytes, mut end) = (Piece { kind: self.kind, entries: Vec::new(), next: None }, 0, offset);
        self.members.visit_while(first.saturating_add(offset as usize), |_, entry| {
            if !entry.name().starts_with(prefix) {
                return false;
            } else if bytes >= bytes_max {
                piece.next = Some(end);
                return false;
            }
            let rivals = self.rivals.named(entry.name()).iter();
            piece.entries.extend(rivals.map(IndexEntry::of).chain([entry.clone()]));
            (bytes, end) = (bytes + entry.bytes() + size_of::<IndexEntry>(), end + 1);
            true
        })?;
        self.unless_failed(piece)
    }

    /// An object with few members that has the same writers, tombstones and expiry as the whole. Visits every member.
    pub fn sample(&self) -> Option<Object<Held>> {
        let mut sampler = Sampler::default();
        self.members.for_each(|entry| sampler.note(entry))?;
        Some(sampler.sample(self))
    }
}

/// A member's position in the order of pieces.
fn position(member: &Sibling<Held>) -> Key<'_> {
    member.name.as_ref().map_or((0, &[]), |name| entry::key(name.kind, &name.name))
}

/// One of the copies in a [`MergeJoin`].
pub struct Input {
    /// The context, the newest register, and the members that have been read but not taken, in the order of pieces.
    buffered: Object<Held>,
    /// The counter tombstones, sorted by dot. Each joins the part in which another copy has its sibling.
    removed: Vec<Sibling<Held>>,
    /// The offset of the next piece, if there is one.
    next: Option<u64>,
}

impl Input {
    /// A copy whose members will be [fed](MergeJoin::feed) in pieces.
    pub fn in_pieces(head: &Head) -> Input {
        let buffered =
            Object { context: head.past.context.clone(), siblings: Vec::new(), lifetime: head.summary.newest };
        Input { buffered, removed: counter_tombstones(&head.past), next: Some(0) }
    }

    /// The members with a prefix of a copy that is in memory. `newest` comes from the copy's summary.
    pub fn whole(mut object: Object<Held>, newest: Register, prefix: &[u8]) -> Input {
        let removed = counter_tombstones(&object);
        object.siblings.retain(|sibling| sibling.name.as_ref().is_some_and(|name| name.name.starts_with(prefix)));
        object.siblings.sort_unstable_by(|one, other| position(one).cmp(&position(other)));
        Input { buffered: Object { lifetime: newest, ..object }, removed, next: None }
    }
}

fn counter_tombstones(object: &Object<Held>) -> Vec<Sibling<Held>> {
    object.siblings.iter().filter(|sibling| sibling.is_counter_tombstone()).cloned().collect()
}

/// Cuts several copies at the same names. It holds at most one piece of each.
pub struct MergeJoin(Vec<Input>);

impl MergeJoin {
    /// Starts at the first member.
    pub fn new(inputs: Vec<Input>) -> MergeJoin {
        MergeJoin(inputs)
    }

    /// The index of an input whose next piece is needed, and the offset of that piece.
    pub fn wanted(&self) -> Option<(usize, u64)> {
        let mut empty = self.0.iter().enumerate().filter(|(_, input)| input.buffered.siblings.is_empty());
        empty.find_map(|(at, input)| Some((at, input.next?)))
    }

    /// Supplies the [wanted](MergeJoin::wanted) piece.
    pub fn feed(&mut self, input: usize, Piece { kind, entries, next }: Piece) {
        self.0[input].buffered.siblings = entries.iter().map(|entry| entry.sibling(kind)).collect();
        self.0[input].next = next;
    }

    /// Returns each copy's part of the next range of names, or `None` at the end. No piece may be wanted.
    pub fn next_parts(&mut self) -> Option<Vec<Object<Held>>> {
        self.0.iter().find(|input| !input.buffered.siblings.is_empty())?;
        let ends =
            self.0.iter().filter(|input| input.next.is_some()).filter_map(|input| input.buffered.siblings.last());
        let end = ends.min_by_key(|last| position(last)).cloned();
        let is_in_range = |member: &Sibling<Held>| end.as_ref().is_none_or(|end| position(member) <= position(end));
        let part = |Input { buffered, .. }: &mut Input| {
            let count = buffered.siblings.partition_point(is_in_range);
            let mut siblings: Vec<_> = buffered.siblings.drain(..count).collect();
            siblings.sort_by_cached_key(|sibling| sibling.dot);
            Object { context: buffered.context.clone(), siblings, lifetime: buffered.lifetime }
        };
        let mut parts: Vec<Object<Held>> = self.0.iter_mut().map(part).collect();
        if self.0.iter().any(|input| !input.removed.is_empty()) {
            let dots: BTreeSet<Dot> = parts.iter().flat_map(|part| &part.siblings).map(|member| member.dot).collect();
            for (part, Input { removed, .. }) in parts.iter_mut().zip(&self.0) {
                let found = dots.iter().filter_map(|dot| removed.binary_search_by_key(dot, |one| one.dot).ok());
                part.siblings.extend(found.map(|at| removed[at].clone()));
                part.siblings.sort_by_key(|sibling| sibling.dot);
            }
        }
        Some(parts)
    }
}

impl<V: Clone> Object<V> {
    /// The context, the lifetime, the tombstones and any strings.
    pub fn without_members(&self) -> Object<V> {
        let siblings = self.siblings.iter().filter(|sibling| sibling.name.is_none()).cloned().collect();
        Object { context: self.context.clone(), siblings, lifetime: self.lifetime }
    }
}
