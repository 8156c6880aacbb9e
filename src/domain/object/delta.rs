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
//!         u32   (optional) 2³² − 1, and a piece with member patches; the rest omits those members and their bases
//!         list  removed siblings: HLC u64, node tag u64, epoch u64; then u8 1 and a piece (its name), or u8 0 (tombstone)
//!         piece an object: the new context and lifetime, and the siblings that were written
//! end   CRC32 of all preceding bytes (`codec::seal`)
//! ```
//!
//! A sibling that a delta both removes and writes has been incremented or given a deadline. A delta may also be an
//! [`ExpiryRewrite`].
//!
//! Other replicas receive the deltas as [changes](super::changes).

use super::encode::{put_actor, read_actor};
use super::member_patch::{self, Base, Encoder, Patches, candidate};
use super::record::Record;
use super::value::{Held, Value};
use super::{Object, Register, Sibling};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::util::codec::{self, Damaged, Reader, put_bytes, put_count, put_flag, put_u8, put_u32, put_u64};
use bytes::Bytes;
use foldhash::HashMap;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use xxhash_rust::xxh3::xxh3_64;

const VERSION: u8 = 7;
const HEADER_BYTES: usize = 9;
const DOT_BYTES: usize = 24;

/// Marks a delta with [member patches](member_patch). No list of removed siblings has this length.
const PATCHED: u32 = u32::MAX;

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

#[derive(Clone, Debug, PartialEq)]
pub struct Removed {
    pub dot: Dot,
    /// The member's name, or `None` for a tombstone. For a counter tombstone, it is the hash of the former name.
    pub name: Option<Bytes>,
    /// The member's value, if it was the only sibling of its name and may be the base of a patch. It is never encoded.
    pub value: Option<Bytes>,
}

impl Removed {
    pub fn of<V>(sibling: &Sibling<V>) -> Removed {
        let name = sibling.name.as_ref().map(|name| name.name.clone());
        let hash =
            || sibling.is_counter_tombstone().then(|| Bytes::copy_from_slice(&sibling.name_hash().to_le_bytes()));
        Removed { dot: sibling.dot, name: name.or_else(hash), value: None }
    }
}

/// No write has this actor.
const RESERVED: Actor = Actor { node: NodeTag(u64::MAX), actor_epoch: Hlc(u64::MAX) };

/// The rule by which a new expiry is written into the members. It skips those that expire before `from_ms`.
///
/// A node logs the rule instead of the members that it changes. Its delta has the new register as its lifetime, and
/// removes one dot of a reserved actor, whose timestamp is [`ExpiryRewrite::from_ms`]. It is never sent to other nodes.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryRewrite {
    pub(super) register: Register,
    /// The earliest expiry time that the rule applies to, in Unix milliseconds.
    pub(super) from_ms: u64,
}

impl ExpiryRewrite {
    /// The register that a member has afterwards.
    pub(super) fn applied_to(self, own: Register) -> Register {
        if own.1.is_none_or(|at| at >= self.from_ms) { self.register } else { own }
    }

    /// The dot that marks the rewrite's delta.
    pub(super) fn marker(self) -> Dot {
        Dot { hlc: Hlc(self.from_ms), actor: RESERVED }
    }
}

fn read_removed(reader: &mut Reader<'_>) -> Result<Vec<Removed>, Damaged> {
    let removed = (0..reader.count(DOT_BYTES)?).map(|_| {
        let dot = Dot { hlc: Hlc(reader.u64()?), actor: read_actor(reader)? };
        let name = if reader.flag()? { Some(reader.shared()?) } else { None };
        Ok(Removed { dot, name, value: None })
    });
    removed.collect()
}

/// Skips a delta that has no patches, and returns its encoded object.
pub(super) fn skip(reader: &mut Reader<'_>) -> Result<Bytes, Damaged> {
    read_removed(reader)?;
    reader.shared()
}

/// A decoded delta whose patched members, if it has any, have yet to be rebuilt.
#[derive(Clone, Debug)]
pub struct PatchedDelta {
    /// The delta without the patched members and their bases.
    rest: Delta,
    patches: Patches,
}

impl PatchedDelta {
    pub(super) fn read(reader: &mut Reader<'_>, actor_epoch: Hlc) -> Result<PatchedDelta, Damaged> {
        let patches =
            if reader.take_marker(PATCHED) { Patches::decode(&reader.shared()?)? } else { Patches::default() };
        let (removed, written) = (read_removed(reader)?, Object::<Held>::decode(&reader.shared()?)?);
        if !patches.members().all(|member| written.context.covers(&member.dot)) {
            return Err(Damaged::Malformed("patch outside its context"));
        }
        Ok(PatchedDelta { rest: Delta { actor_epoch, removed, written }, patches })
    }

    pub fn has_patches(&self) -> bool {
        !self.patches.is_empty()
    }

    /// The new context and lifetime, and the siblings that are not patched.
    pub fn unpatched(&self) -> &Object<Held> {
        &self.rest.written
    }

    /// All written siblings, in no particular order. The values of the patched ones are meaningless.
    pub fn siblings(&self) -> impl Iterator<Item = &Sibling<Held>> {
        self.rest.written.siblings.iter().chain(self.patches.members())
    }

    /// The timestamp of the delta's newest write.
    pub fn newest(&self) -> Hlc {
        self.patches.members().map(|member| member.dot.hlc).fold(self.rest.written.newest(), Hlc::max)
    }

    /// Drops the patches if a copy with this context has seen their members, and has therefore removed their bases.
    pub(super) fn without_seen(self, seen: &Context) -> PatchedDelta {
        let is_seen = self.patches.members().all(|member| seen.covers(&member.dot));
        if is_seen { PatchedDelta { patches: Patches::default(), ..self } } else { self }
    }

    /// Rebuilds the patched members. `find` returns the newest sibling of a name. Returns `None` if a base is missing.
    pub fn resolve(self, find: &dyn Fn(&Bytes) -> Option<Base>) -> Option<Delta> {
        let PatchedDelta { rest: mut delta, patches } = self;
        if patches.is_empty() {
            return Some(delta);
        }
        for (member, base) in patches.apply(find)? {
            delta.removed.extend(base.map(|(dot, _)| Removed { dot, ..Removed::of(&member) }));
            delta.written.siblings.push(member);
        }
        delta.written.siblings.sort_by_key(|sibling| sibling.dot);
        delta.written.siblings.is_sorted_by(|one, next| one.dot < next.dot).then_some(delta)
    }
}

impl Delta {
    /// The rewrite that this delta stands for, if any.
    pub(super) fn expiry_rewrite(&self) -> Option<ExpiryRewrite> {
        let marker = self.removed.first().filter(|one| one.dot.actor == RESERVED)?.dot;
        Some(ExpiryRewrite { register: self.written.lifetime, from_ms: marker.hlc.0 })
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
        let siblings = others(after, before).cloned().collect();
        let written = Object { context: after.context.clone(), siblings, lifetime: after.lifetime };
        Delta::if_small(others(before, after).map(Removed::of).collect(), written, after.siblings.len())
    }

    /// The delta that leads to an object with `siblings` siblings, unless it changes a large share of them.
    pub(super) fn if_small(removed: Vec<Removed>, written: Object<Held>, siblings: usize) -> Option<Delta> {
        let is_small = (removed.len() + written.siblings.len()) * CHANGED_PART_MIN <= siblings;
        is_small.then(|| Delta { actor_epoch: Hlc::default(), removed, written })
    }

    /// Takes over the effect of the next delta, if that only replaces the one member that this delta has written. Returns
    /// whether it has, in which case the next delta must be dropped.
    pub fn absorb(&mut self, next: &Delta) -> bool {
        let ([own], [removed], [new]) = (&self.written.siblings[..], &next.removed[..], &next.written.siblings[..])
        else {
            return false;
        };
        let replaces = own.name.is_some()
            && own.name == new.name
            && own.dot == removed.dot
            && self.written.lifetime == next.written.lifetime;
        if replaces {
            (self.actor_epoch, self.written) = (next.actor_epoch, next.written.clone());
        }
        replaces
    }

    /// A cheap test that rules out patches for most deltas.
    pub fn may_have_patches(&self) -> bool {
        self.written.siblings.iter().any(|sibling| candidate(sibling).is_some())
    }

    /// Like [`Delta::encode`], but uses patches where they are much smaller. Returns their [cost](patch_cost).
    pub(super) fn encode_patched(&self, out: &mut Vec<u8>) -> usize {
        let Some((patches, rest)) = self.may_have_patches().then(|| self.split_off_patches()).flatten() else {
            self.encode(out);
            return 0;
        };
        put_u32(out, PATCHED);
        put_bytes(out, &patches);
        rest.encode(out);
        member_patch::cost(&patches)
    }

    /// Returns the encoded patches and the rest of the delta, unless no member has a small patch.
    fn split_off_patches(&self) -> Option<(Vec<u8>, Delta)> {
        let mut bases: HashMap<&Bytes, (Dot, &[u8])> = HashMap::default();
        bases.extend(
            self.removed.iter().filter_map(|one| Some((one.name.as_ref()?, (one.dot, &one.value.as_ref()?[..])))),
        );
        let (mut encoder, mut used, mut siblings) = (Encoder::default(), Vec::new(), Vec::new());
        for sibling in &self.written.siblings {
            let base = sibling.name.as_ref().and_then(|name| bases.remove(&name.name));
            // A sibling that keeps its dot stays whole, because a replica that has seen the dot skips its patch.
            if base.is_none_or(|(dot, _)| dot != sibling.dot) && encoder.push(sibling, base) {
                used.extend(base.map(|(dot, _)| dot));
            } else {
                siblings.push(sibling.clone());
            }
        }
        let patches = encoder.finish()?;
        used.sort_unstable();
        let removed = self.removed.iter().filter(|one| used.binary_search(&one.dot).is_err()).cloned().collect();
        let written = Object { context: self.written.context.clone(), siblings, lifetime: self.written.lifetime };
        Some((patches, Delta { actor_epoch: self.actor_epoch, removed, written }))
    }

    /// Appends the encoded delta, without the actor epoch.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_count(out, self.removed.len());
        for Removed { dot, name, .. } in &self.removed {
            put_u64(out, dot.hlc.0);
            put_actor(out, &dot.actor);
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
    /// The running checksum of the body, which is sealed again after every change.
    checksum: crc32fast::Hasher,
}

impl Block {
    /// Creates an empty block that follows the record or block whose [`hash`] is `before`.
    pub fn behind(before: u64) -> Block {
        let mut body = Vec::new();
        put_u8(&mut body, VERSION);
        put_u64(&mut body, before);
        Block::of(body)
    }

    fn of(body: Vec<u8>) -> Block {
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&body);
        Block { body, checksum }
    }

    /// Reopens a stored block for appending. Returns `None` if it is damaged.
    pub fn resume(sealed: &[u8]) -> Option<Block> {
        let body = codec::unseal(sealed).ok().filter(|body| body.len() >= HEADER_BYTES && body[0] == VERSION)?;
        Some(Block::of(body.to_vec()))
    }

    /// Turns this into the empty block that follows it, and keeps the buffer. `sealed` is this block's stored form.
    pub fn advance(&mut self, sealed: &[u8]) {
        self.body.clear();
        self.body.shrink_to(super::paged_bytes_min());
        put_u8(&mut self.body, VERSION);
        put_u64(&mut self.body, hash(sealed));
        *self = Block::of(std::mem::take(&mut self.body));
    }

    /// The [`hash`] of the preceding record or block.
    pub fn before(&self) -> u64 {
        u64::from_le_bytes(std::array::from_fn(|at| self.body[1 + at]))
    }

    /// Adds a change that an index has just made, and returns the [cost](patch_cost) of its patches.
    pub fn push(&mut self, delta: &Delta) -> usize {
        let start = self.body.len();
        put_u64(&mut self.body, delta.actor_epoch.0);
        let cost = delta.encode_patched(&mut self.body);
        self.checksum.update(&self.body[start..]);
        cost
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
        put_u32(&mut sealed, self.checksum.clone().finalize());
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

pub fn read_block(block: &Bytes) -> Result<Vec<PatchedDelta>, Damaged> {
    let mut reader = Reader::within(codec::unseal(block)?, block);
    reader.slice(HEADER_BYTES)?;
    let mut deltas = Vec::new();
    while reader.remaining() > 0 {
        let actor_epoch = Hlc(reader.u64()?);
        deltas.push(PatchedDelta::read(&mut reader, actor_epoch)?);
    }
    Ok(deltas)
}

/// The cost of rebuilding the patched members of a block, as the size of whole members that take as long to replay.
pub fn patch_cost(block: &Bytes) -> usize {
    let mut reader = Reader::within(block.get(HEADER_BYTES..).unwrap_or_default(), block);
    let mut next = || {
        reader.u64()?;
        let cost = if reader.take_marker(PATCHED) { member_patch::cost(reader.bytes()?) } else { 0 };
        skip(&mut reader).map(|_| cost)
    };
    std::iter::from_fn(|| next().ok()).sum()
}

/// The siblings of a record during a [`replay`].
struct Replayed {
    by_dot: BTreeMap<Dot, Sibling<Held>>,
    /// The members' names and dots, newest first. Only patches need them.
    by_name: Option<BTreeSet<NameKey>>,
}

/// `None` sorts before all dots of a name.
type NameKey = (Bytes, Option<Reverse<Dot>>);

fn name_key(sibling: &Sibling<Held>) -> Option<NameKey> {
    Some((sibling.name.as_ref()?.name.clone(), Some(Reverse(sibling.dot))))
}

impl Replayed {
    fn resolve(&mut self, delta: PatchedDelta) -> Option<Delta> {
        if delta.has_patches() && self.by_name.is_none() {
            self.by_name = Some(self.by_dot.values().filter_map(name_key).collect());
        }
        delta.resolve(&|name| {
            let (_, newest) =
                self.by_name.as_ref()?.range((name.clone(), None)..).next().filter(|(own, _)| own == name)?;
            let base = self.by_dot.get(&newest.as_ref()?.0)?;
            Some((base.dot, base.value.clone()?.shared()?))
        })
    }

    fn remove(&mut self, dot: &Dot) {
        if let (Some(sibling), Some(by_name)) = (self.by_dot.remove(dot), &mut self.by_name)
            && let Some(key) = name_key(&sibling)
        {
            by_name.remove(&key);
        }
    }

    fn insert(&mut self, sibling: Sibling<Held>) {
        self.by_name.iter_mut().for_each(|by_name| by_name.extend(name_key(&sibling)));
        self.by_dot.insert(sibling.dot, sibling);
    }
}

/// Applies the delta blocks that follow a record, and returns the updated record.
pub fn replay(mut record: Record, blocks: &[Bytes]) -> Result<Record, Damaged> {
    if blocks.is_empty() {
        return Ok(record);
    }
    let by_dot = std::mem::take(&mut record.object.siblings).into_iter().map(|one| (one.dot, one)).collect();
    let mut siblings = Replayed { by_dot, by_name: None };
    for block in blocks {
        for delta in read_block(block)? {
            let delta = siblings.resolve(delta).ok_or(Damaged::Malformed("base of a patch"))?;
            if let Some(rewrite) = delta.expiry_rewrite() {
                let members = siblings.by_dot.values_mut().filter(|one| one.name.is_some());
                members.for_each(|member| member.expiry = rewrite.applied_to(member.expiry));
            }
            delta.removed.iter().for_each(|removed| siblings.remove(&removed.dot));
            delta.written.siblings.into_iter().for_each(|sibling| siblings.insert(sibling));
            record.actor_epoch = (delta.actor_epoch != Hlc::default()).then_some(delta.actor_epoch);
            (record.object.context, record.object.lifetime) = (delta.written.context, delta.written.lifetime);
        }
    }
    record.object.siblings = siblings.by_dot.into_values().collect();
    Ok(record)
}
