//! Delta records: the changes to a large collection, stored after its record so that the record is not rewritten for
//! each change.
//!
//! # Contract
//! - A record and the delta blocks that follow it are together equivalent to the rewritten record ([`replay`]).
//! - The blocks form a hash chain: each holds the hash of its predecessor. A block that was written after a different
//!   predecessor is ignored, as are all blocks after it.
//!
//! ```text
//! 0     format version: 7
//! 1..9  xxh3_64 of the record or the previous block, u64
//! 9..   deltas until the end, each:
//!         u64   the epoch of this node's actor for the key
//!         list  removed siblings: HLC u64, node tag u64, epoch u64; then u8 1 and a piece (its name), or u8 0 (tombstone)
//!         piece an object: the new context and lifetime, and the siblings that were written
//! end   CRC32 of all preceding bytes (`codec::seal`)
//! ```
//!
//! A sibling that a delta both removes and writes has been incremented or given a deadline. A delta may also be an
//! [`ExpiryRewrite`].
//!
//! Other replicas receive only the changes ([`encode_changes`]):
//!
//! ```text
//!       the `Summary` of the object that the changes were applied to
//!       until the end, for each change: the list and the piece, as above
//! ```

use super::expiry_rewrite::ExpiryRewrite;
use super::record::Record;
use super::summary::Summary;
use super::value::Held;
use super::{Object, Sibling};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::util::codec::{self, Damaged, Reader, put_bytes, put_count, put_flag, put_u8, put_u64};
use bytes::Bytes;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

const VERSION: u8 = 7;
const HEADER_BYTES: usize = 9;
const DOT_BYTES: usize = 24;

/// Enough capacity for a summary with three actors.
const SUMMARY_BYTES: usize = 128;

/// If more than `1 / CHANGED_PART_MIN` of the siblings have changed, a delta saves little over the whole object.
const CHANGED_PART_MIN: usize = 4;

/// One change to a large collection.
#[derive(Clone, Debug, PartialEq)]
pub struct Delta {
    /// The epoch of this node's actor for the key, or zero if it has none.
    pub actor_epoch: Hlc,
    /// The siblings that are gone.
    pub removed: Vec<Removed>,
    /// The new context and lifetime, and the siblings that were written.
    pub written: Object<Held>,
}

/// A sibling that a delta removes.
#[derive(Clone, Debug, PartialEq)]
pub struct Removed {
    /// The sibling's dot.
    pub dot: Dot,
    /// The member's name, or `None` for a tombstone.
    pub name: Option<Bytes>,
}

impl Removed {
    /// Describes the removal of `sibling`.
    pub fn of<V>(sibling: &Sibling<V>) -> Removed {
        Removed { dot: sibling.dot, name: sibling.name.as_ref().map(|name| name.name.clone()) }
    }
}

fn put_dot(out: &mut Vec<u8>, Dot { hlc, actor }: &Dot) {
    [hlc.0, actor.node.0, actor.actor_epoch.0].into_iter().for_each(|word| put_u64(out, word));
}

fn read_dot(reader: &mut Reader<'_>) -> Result<Dot, Damaged> {
    let (hlc, node, actor_epoch) = (reader.u64()?, reader.u64()?, reader.u64()?);
    Ok(Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(node), actor_epoch: Hlc(actor_epoch) } })
}

fn read_removed(reader: &mut Reader<'_>) -> Result<Vec<Removed>, Damaged> {
    let removed = (0..reader.count(DOT_BYTES)?).map(|_| {
        let dot = read_dot(reader)?;
        let name = if reader.flag()? { Some(reader.shared()?) } else { None };
        Ok(Removed { dot, name })
    });
    removed.collect()
}

/// Encodes changes to one key for other replicas, with a summary of the object that they were applied to.
pub fn encode_changes(before: &Summary, changes: &[Delta]) -> Bytes {
    let mut out = Vec::with_capacity(changes.iter().map(Delta::encoded_bytes).sum::<usize>() + SUMMARY_BYTES);
    before.encode(&mut out);
    changes.iter().for_each(|delta| delta.encode(&mut out));
    Bytes::from(out)
}

/// Decodes the output of [`encode_changes`].
pub fn read_changes(bytes: &Bytes) -> Result<(Summary, Vec<Delta>), Damaged> {
    let mut reader = Reader::over(bytes);
    let before = Summary::read(&mut reader)?;
    let mut changes = Vec::new();
    while reader.remaining() > 0 {
        let removed = read_removed(&mut reader)?;
        let written = Object::<Bytes>::decode(&reader.shared()?)?.into_held();
        changes.push(Delta { actor_epoch: Hlc::default(), removed, written });
    }
    Ok((before, changes))
}

/// Cuts the output of [`encode_changes`] into its summary and runs of whole deltas, each of about `slice_bytes`. Each
/// run comes with the context of its last delta.
pub fn split_changes(bytes: &Bytes, slice_bytes: usize) -> Result<(Summary, Vec<(Bytes, Context)>), Damaged> {
    let mut reader = Reader::over(bytes);
    let before = Summary::read(&mut reader)?;
    let (mut slices, mut start) = (Vec::new(), bytes.len() - reader.remaining());
    while reader.remaining() > 0 {
        read_removed(&mut reader)?;
        let (written, end) = (reader.shared()?, bytes.len() - reader.remaining());
        if end - start >= slice_bytes || end == bytes.len() {
            slices.push((bytes.slice(start..end), Object::<Bytes>::decode(&written)?.context));
            start = end;
        }
    }
    Ok((before, slices))
}

impl Delta {
    /// The rewrite that this delta stands for, if any.
    pub(super) fn expiry_rewrite(&self) -> Option<ExpiryRewrite> {
        ExpiryRewrite::from_marker(self.removed.first()?.dot, self.written.lifetime)
    }

    /// The approximate size of the delta's encoding.
    pub fn encoded_bytes(&self) -> usize {
        let removed = |one: &Removed| DOT_BYTES + 5 + one.name.as_ref().map_or(0, Bytes::len);
        self.written.encoded_bytes() + self.removed.iter().map(removed).sum::<usize>()
    }

    /// Computes the delta from `before` to `after`. Returns `None` unless the change is limited to a few members, in
    /// which case the whole object must be sent.
    pub fn between(before: &Object<Held>, after: &Object<Held>) -> Option<Delta> {
        let expiry_changed =
            before.lifetime != after.lifetime || before.deadlines().newest() != after.deadlines().newest();
        if expiry_changed || !after.has_members() {
            return None;
        }
        fn others<'a>(all: &'a Object<Held>, known: &'a Object<Held>) -> impl Iterator<Item = &'a Sibling<Held>> {
            let mut known = known.siblings.iter().peekable();
            all.siblings.iter().filter(move |sibling| {
                while known.next_if(|other| other.dot < sibling.dot).is_some() {}
                known.peek() != Some(sibling)
            })
        }
        let removed: Vec<Removed> = others(before, after).map(Removed::of).collect();
        let siblings: Vec<Sibling<Held>> = others(after, before).cloned().collect();
        if (removed.len() + siblings.len()) * CHANGED_PART_MIN > after.siblings.len() {
            return None;
        }
        let written = Object { context: after.context.clone(), siblings, lifetime: after.lifetime };
        Some(Delta { actor_epoch: Hlc::default(), removed, written })
    }

    /// Appends the encoded delta, without the actor epoch.
    fn encode(&self, out: &mut Vec<u8>) {
        put_count(out, self.removed.len());
        for Removed { dot, name } in &self.removed {
            put_dot(out, dot);
            put_flag(out, name.is_some());
            name.iter().for_each(|name| put_bytes(out, name));
        }
        self.written.encode_piece(out);
    }
}

impl Object<Held> {
    /// Returns a copy with `changes` applied, which the caller should merge into this object. This replica must have
    /// seen the state that the changes were based on. Unlike an index, this accepts any changes, however the key has
    /// changed since.
    pub fn changed_by(&self, changes: Vec<Delta>) -> Object<Held> {
        let mut copy = self.clone();
        // The last write or removal of each sibling. They are applied together, because each pass visits all members.
        let mut pending = BTreeMap::new();
        for Delta { removed, written, .. } in changes {
            if written.lifetime > copy.lifetime {
                copy.replace_siblings(std::mem::take(&mut pending));
                // The writer has put the new expiry into the members that were alive, but has not sent them.
                let (deadlines, set) = (copy.deadlines(), written.lifetime.0);
                let is_due = |one: &&mut Sibling<Held>| one.name.is_some() && deadlines.is_key_live(one, set.ms());
                copy.siblings.iter_mut().filter(is_due).for_each(|one| one.expiry = one.expiry.max(written.lifetime));
                copy.lifetime = written.lifetime;
            }
            pending.extend(removed.iter().map(|one| (one.dot, None)));
            pending.extend(written.siblings.into_iter().map(|one| (one.dot, Some(one))));
            copy.context.join(&written.context);
        }
        copy.replace_siblings(pending);
        copy.siblings.sort_unstable_by_key(|sibling| sibling.dot);
        copy
    }

    fn replace_siblings(&mut self, replacements: BTreeMap<Dot, Option<Sibling<Held>>>) {
        self.siblings.retain(|one| !replacements.contains_key(&one.dot));
        self.siblings.extend(replacements.into_values().flatten());
    }
}

/// A block of deltas that is being filled.
#[derive(Clone, Debug)]
pub struct Block {
    body: Vec<u8>,
}

impl Block {
    /// Creates an empty block that follows the record or block whose [`hash`] is `before`.
    pub fn behind(before: u64) -> Block {
        let mut body = Vec::new();
        put_u8(&mut body, VERSION);
        put_u64(&mut body, before);
        Block { body }
    }

    /// Reopens a stored block for appending. Returns `None` if it is damaged.
    pub fn resume(sealed: &[u8]) -> Option<Block> {
        let body = codec::unseal(sealed).ok().filter(|body| body.len() >= HEADER_BYTES && body[0] == VERSION)?;
        Some(Block { body: body.to_vec() })
    }

    /// Turns this into the empty block that follows it, and keeps the buffer.
    pub fn advance(&mut self) {
        codec::seal_behind(&mut self.body, 0);
        let before = hash(&self.body);
        self.body.clear();
        self.body.shrink_to(super::paged_bytes_min());
        put_u8(&mut self.body, VERSION);
        put_u64(&mut self.body, before);
    }

    /// The [`hash`] of the preceding record or block.
    pub fn before(&self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|at| self.body[1 + at]))
    }

    /// Adds a change.
    pub fn push(&mut self, delta: &Delta) {
        put_u64(&mut self.body, delta.actor_epoch.0);
        delta.encode(&mut self.body);
    }

    /// How many bytes of deltas the block has.
    pub fn delta_bytes(&self) -> usize {
        self.body.len() - HEADER_BYTES
    }

    /// The block as it is stored.
    pub fn sealed(&self) -> Vec<u8> {
        self.sealed_behind(&[])
    }

    /// Returns `head` followed by the sealed block. The checksum does not cover `head`.
    pub fn sealed_behind(&self, head: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::with_capacity(head.len() + self.body.len() + 4);
        sealed.extend_from_slice(head);
        sealed.extend_from_slice(&self.body);
        codec::seal_behind(&mut sealed, head.len());
        sealed
    }
}

/// The hash by which a block refers to the preceding record or block.
pub fn hash(before: &[u8]) -> u64 {
    xxh3_64(before)
}

/// Whether `block` follows the record or block whose [`hash`] is `before`.
pub fn is_behind(block: &[u8], before: u64) -> bool {
    is_block(block) && block.get(1..HEADER_BYTES) == Some(&before.to_le_bytes()[..])
}

/// Whether `bytes` starts with the format version of a block.
pub fn is_block(bytes: &[u8]) -> bool {
    bytes.first() == Some(&VERSION)
}

/// The deltas of a block.
pub fn read_block(block: &Bytes) -> Result<Vec<Delta>, Damaged> {
    let mut reader = Reader::within(codec::unseal(block)?, block);
    reader.slice(HEADER_BYTES)?;
    let mut deltas = Vec::new();
    while reader.remaining() > 0 {
        let (actor_epoch, removed) = (Hlc(reader.u64()?), read_removed(&mut reader)?);
        deltas.push(Delta { actor_epoch, removed, written: Object::decode(&reader.shared()?)? });
    }
    Ok(deltas)
}

/// Applies the delta blocks that follow a record, and returns the updated record.
pub fn replay(mut record: Record, blocks: &[Bytes]) -> Result<Record, Damaged> {
    if blocks.is_empty() {
        return Ok(record);
    }
    // Every write (`Some`) and removal (`None`) of a sibling, in order.
    let mut events: Vec<(Dot, Option<Sibling<Held>>)> = Vec::new();
    let written = |sibling: Sibling<Held>| (sibling.dot, Some(sibling));
    events.extend(std::mem::take(&mut record.object.siblings).into_iter().map(written));
    for block in blocks {
        for delta in read_block(block)? {
            if let Some(rewrite) = delta.expiry_rewrite() {
                let members =
                    events.iter_mut().filter_map(|(_, sibling)| sibling.as_mut()).filter(|one| one.name.is_some());
                members.for_each(|member| member.expiry = rewrite.applied_to(member.expiry));
            }
            events.extend(delta.removed.into_iter().map(|removed| (removed.dot, None)));
            events.extend(delta.written.siblings.into_iter().map(written));
            record.actor_epoch = (delta.actor_epoch != Hlc::default()).then_some(delta.actor_epoch);
            (record.object.context, record.object.lifetime) = (delta.written.context, delta.written.lifetime);
        }
    }
    // The last event for each dot wins. Sorting is cheap because most events are already in dot order.
    events.sort_by_key(|(dot, _)| *dot);
    events.dedup_by(|later, kept| {
        let is_same = later.0 == kept.0;
        if is_same {
            std::mem::swap(later, kept);
        }
        is_same
    });
    record.object.siblings = events.into_iter().filter_map(|(_, sibling)| sibling).collect();
    Ok(record)
}
