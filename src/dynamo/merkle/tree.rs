//! A Merkle tree over tokens that summarizes one node's copies of one database.
//!
//! Only the leaves and the sum of each slot are stored. The sum of any other range is computed by adding its parts, so
//! a write has no inner nodes to update, and the tree works for any partition count Q.
//!
//! # Invariants
//! - A leaf is the sum of everything that was added and not removed, in any order and from any thread.
//! - A slot's `total` is the sum of its leaves. Both change under the slot's lock.

use super::sum::Sum;
use crate::domain::key::{SLOTS, Token};

use crate::util::codec::{Damaged, Reader, put_u16};
use crate::util::prefetch::prefetch;
use parking_lot::Mutex;
use std::mem::offset_of;
use std::ops::Range;
use std::sync::OnceLock;

/// The number of leading token bits that select a leaf.
pub const LEAF_BITS: u8 = 18;

/// The number of leading token bits that select a slot.
pub const SLOT_BITS: u8 = 14;

/// Leaves in a slot.
pub const SLOT_LEAVES: usize = 1 << (LEAF_BITS - SLOT_BITS);

/// The slots that are allocated together.
const BLOCK_SLOTS: usize = 128;

/// A node of the tree: the tokens whose first `bits` bits are `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Run {
    /// The prefix length, at most [`LEAF_BITS`].
    pub bits: u8,
    /// The prefix, which is below 2^bits.
    pub index: u32,
}

impl Run {
    /// Returns `None` if `bits` exceeds [`LEAF_BITS`], or `index` does not fit in `bits` bits.
    pub fn new(bits: u8, index: u32) -> Option<Run> {
        (bits <= LEAF_BITS && index < 1 << bits).then_some(Run { bits, index })
    }

    /// The leaf a token lies in.
    pub fn leaf_of(token: Token) -> u32 {
        (token.0 >> (64 - u32::from(LEAF_BITS))) as u32
    }

    /// The half-open range of storage keys in `count` adjacent leaves. An upper bound of `None` means unbounded.
    pub fn range_of_leaves(first: u32, count: u32) -> ([u8; 8], Option<[u8; 8]>) {
        let edge = |leaf: u32| (u64::from(leaf) << (64 - u32::from(LEAF_BITS))).to_be_bytes();
        let next = first + count;
        (edge(first), (next < 1 << LEAF_BITS).then(|| edge(next)))
    }
}

/// The fields that every change touches come first, so that they are next to the lock in memory.
#[derive(Clone, Default)]
#[repr(C)]
struct Slot {
    /// A wrapping count of the changes to this slot.
    changes: u32,
    total: Sum,
    leaves: [Sum; SLOT_LEAVES],
}

type Block = Box<[Mutex<Slot>]>;

/// One database's tree. It takes up to 7 MiB, which a few hundred keys already need.
pub struct Tree {
    /// Each is allocated on its first change, because a flush in a transaction writes one key to every database.
    blocks: Box<[OnceLock<Block>]>,
}

impl Default for Tree {
    fn default() -> Tree {
        Tree { blocks: (0..usize::from(SLOTS) / BLOCK_SLOTS).map(|_| OnceLock::new()).collect() }
    }
}

impl Tree {
    /// Returns `None` for a slot that is certain to be empty.
    #[inline]
    fn slot(&self, number: usize) -> Option<&Mutex<Slot>> {
        Some(&self.blocks[number / BLOCK_SLOTS].get()?[number % BLOCK_SLOTS])
    }

    #[inline]
    fn slot_to_change(&self, number: usize) -> &Mutex<Slot> {
        let allocate = || (0..BLOCK_SLOTS).map(|_| Mutex::default()).collect();
        &self.blocks[number / BLOCK_SLOTS].get_or_init(allocate)[number % BLOCK_SLOTS]
    }

    /// Those of some slots that may hold anything, with their numbers.
    fn slots(&self, numbers: Range<usize>) -> impl Iterator<Item = (usize, &Mutex<Slot>)> {
        numbers.filter_map(|number| Some((number, self.slot(number)?)))
    }

    /// Adds the difference between a new and an old sum to a leaf.
    pub fn add(&self, leaf: u32, difference: Sum) {
        if difference == Sum::default() {
            return;
        }
        let slot = &mut *self.slot_to_change(leaf as usize / SLOT_LEAVES).lock();
        slot.total.add(difference);
        slot.leaves[leaf as usize % SLOT_LEAVES].add(difference);
        slot.changes = slot.changes.wrapping_add(1);
    }

    /// Prefetches the memory that a change at `token` will touch.
    pub fn prefetch(&self, token: Token) {
        let Some(slot) = self.slot(usize::from(token.slot())) else { return };
        let leaves = slot.data_ptr().wrapping_byte_add(offset_of!(Slot, leaves)).cast::<Sum>();
        prefetch(slot, size_of_val(slot) - size_of::<[Sum; SLOT_LEAVES]>());
        prefetch(leaves.wrapping_add(Run::leaf_of(token) as usize % SLOT_LEAVES), size_of::<Sum>());
    }

    /// The sum of a run.
    pub fn sum(&self, run: Run) -> Sum {
        let mut sum = Sum::default();
        let index = run.index as usize;
        if run.bits <= SLOT_BITS {
            let slots = 1 << (SLOT_BITS - run.bits);
            self.slots(index * slots..(index + 1) * slots).for_each(|(_, slot)| sum.add(slot.lock().total));
        } else {
            let leaves = 1 << (LEAF_BITS - run.bits);
            let first = index * leaves;
            let Some(slot) = self.slot(first / SLOT_LEAVES).map(Mutex::lock) else { return sum };
            slot.leaves[first % SLOT_LEAVES..][..leaves].iter().for_each(|leaf| sum.add(*leaf));
        }
        sum
    }

    /// The low 64 bits of a leaf's hash.
    #[inline]
    pub fn leaf_hash(&self, leaf: u32) -> u64 {
        let slot = self.slot(leaf as usize / SLOT_LEAVES);
        slot.map_or_else(Sum::default, |slot| slot.lock().leaves[leaf as usize % SLOT_LEAVES]).hash() as u64
    }

    /// Like [`Tree::leaf_hash`], for all leaves of that leaf's slot at one instant.
    pub fn slot_hashes(&self, leaf: u32) -> [u64; SLOT_LEAVES] {
        self.leaves(leaf as usize / SLOT_LEAVES).map(|sum| sum.hash() as u64)
    }

    fn leaves(&self, slot: usize) -> [Sum; SLOT_LEAVES] {
        self.slot(slot).map_or_else(Default::default, |slot| slot.lock().leaves)
    }

    /// The change count of a leaf's slot, to pass to [`Tree::correct`].
    pub fn changes(&self, leaf: u32) -> u32 {
        self.slot(leaf as usize / SLOT_LEAVES).map_or(0, |slot| slot.lock().changes)
    }

    /// Replaces a leaf with a recomputed sum, unless its slot has changed since [`Tree::changes`]. Returns whether it
    /// did.
    pub fn correct(&self, leaf: u32, changes: u32, counted: Sum) -> bool {
        let mut slot = self.slot_to_change(leaf as usize / SLOT_LEAVES).lock();
        if slot.changes != changes {
            return false;
        }
        let wrong = std::mem::replace(&mut slot.leaves[leaf as usize % SLOT_LEAVES], counted);
        slot.total.take_away(wrong);
        slot.total.add(counted);
        true
    }

    /// The first nonempty leaf at or after `from`.
    pub fn next_held(&self, from: u32) -> Option<u32> {
        self.slots(from as usize / SLOT_LEAVES..usize::from(SLOTS)).find_map(|(number, slot)| {
            let slot = Some(slot.lock()).filter(|slot| slot.total != Sum::default())?;
            let mut leaves = ((number * SLOT_LEAVES) as u32..).zip(&slot.leaves);
            leaves.find(|(leaf, sum)| *leaf >= from && **sum != Sum::default()).map(|(leaf, _)| leaf)
        })
    }

    /// The nonempty leaves, in ascending order.
    pub fn leaves_held(&self) -> Vec<u32> {
        let held = |(number, slot): (usize, &Mutex<Slot>)| {
            let leaves = slot.lock().leaves;
            let held = move |place: &usize| leaves[*place] != Sum::default();
            (0..SLOT_LEAVES).filter(held).map(move |place| (number * SLOT_LEAVES + place) as u32)
        };
        self.slots(0..usize::from(SLOTS)).flat_map(held).collect()
    }

    pub fn clear(&self) {
        self.slots(0..usize::from(SLOTS)).for_each(|(_, slot)| *slot.lock() = Slot::default());
    }

    /// Appends a bitmap of a slot's nonempty leaves (u16), and their sums.
    pub fn encode_slot(&self, slot: u16, out: &mut Vec<u8>) {
        let leaves = self.leaves(usize::from(slot));
        let held = || leaves.iter().enumerate().filter(|(_, leaf)| **leaf != Sum::default());
        put_u16(out, held().map(|(at, _)| 1 << at).sum());
        held().for_each(|(_, leaf)| leaf.encode(out));
    }

    /// Adds the leaves of an encoded slot.
    pub fn add_slot(&self, slot: u16, reader: &mut Reader<'_>) -> Result<(), Damaged> {
        let held = reader.u16()?;
        for at in (0..SLOT_LEAVES).filter(|at| held >> at & 1 == 1) {
            self.add((usize::from(slot) * SLOT_LEAVES + at) as u32, Sum::read(reader)?);
        }
        Ok(())
    }
}
