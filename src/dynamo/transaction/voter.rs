//! A home node's part in the groups of all executors: which locks it grants, and which votes it casts.
//!
//! A request first passes [admission]. A group then moves through these steps, any of which may be lost or repeated:
//!
//! | Step | What the driver does next |
//! |---|---|
//! | [`Voter::enqueue`] | Waits for the keys in the [lock table](crate::dynamo::lock_table) |
//! | [`Voter::grant`] | Logs the lock, and responds |
//! | [`Voter::stage`] | Logs the whole write that a patch stands for, and responds |
//! | [`Voter::vote`] | Fences the written keys, logs the vote, and responds |
//! | [`Voter::begin_applying`] | Merges the writes into its copies |
//! | [`Voter::finish_unlocking`], [`Voter::release`] | Takes the [`Next`] step |
//! | [`Voter::close`] | Unlocks the keys, and deletes the group's notes |
//!
//! The server's participant and the models in `compat-tests/simulation/` are the drivers.

pub mod admission;
pub mod granting;
pub mod accepting;
pub mod notes;
#[cfg(test)]
mod tests;

use super::abstention::{Abstention, Bars};
use super::votes::Votes;
use crate::dynamo::message::transaction::{Decision, GroupHeader, GroupId, Write};
use crate::dynamo::paxos::Acceptor;
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

/// One node's groups and votes. `H` is what the driver holds for each open group, such as its locks and memory.
///
/// A method that may open a group takes a function `hold`, which creates that value. Its argument says whether no other
/// group is open.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Voter<H> {
    /// The groups that hold locks or votes here.
    pub groups: BTreeMap<GroupId, Group<H>>,
    /// The executors whose earlier groups get no lock.
    pub bars: Bars,
    /// The groups that this node stays out of because it has lost data.
    pub abstention: Abstention,
    votes: Votes,
    /// The most recently released groups. A release can overtake a large request, which would otherwise reopen the
    /// group and leave it open until a recovery.
    released: VecDeque<GroupId>,
}

/// A group that is open at this node.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Group<H> {
    /// What a recovery needs to know about the group.
    pub header: GroupHeader,
    /// The driver's resources.
    pub held: H,
    /// The number of the group's last note.
    notes: u32,
    /// Whether a lock request was granted.
    has_lock: bool,
    /// Whether the group has asked to wait for its locks, whichever group holds them.
    waits_for_any: bool,
    has_open_proposal: bool,
    /// Whether this node is applying the writes, and will unlock the keys afterwards.
    is_unlocking: bool,
    /// Whether this node has applied the writes and unlocked the keys, so that only its vote is left.
    is_unlocked: bool,
    has_ended: bool,
}

impl<H> Group<H> {
    /// Whether the group has ended, so that this node only has to catch up.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Whether this node has accepted writes that may have been acknowledged, and has not applied them yet.
    pub fn has_open_proposal(&self) -> bool {
        self.has_open_proposal
    }
}

/// What the driver does next with a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub enum Next {
    /// Nothing; a later event ends the group.
    Wait,
    /// Unlock its keys. The vote stays until the release.
    Unlock,
    /// Fence its keys, catch up with a majority, and then close it.
    CatchUp,
    /// Call [`Voter::close`].
    Close,
}

/// What a closed group leaves for the driver to free.
pub struct Closed<H> {
    pub group: Group<H>,
    /// This node's vote, which may hold large writes.
    pub vote: Option<Acceptor<Decision>>,
    /// The numbers of the notes to delete.
    pub notes: RangeInclusive<u32>,
}

impl<H> Default for Voter<H> {
    fn default() -> Voter<H> {
        let (groups, bars, abstention, votes, released) = Default::default();
        Voter { groups, bars, abstention, votes, released }
    }
}

impl<H> Voter<H> {
    /// Whether a group's notes have to be fsynced. A recovery may have an older header than this node, and must not
    /// learn of a vote whose fsync is still running.
    pub fn needs_fsync(&self, header: &GroupHeader) -> bool {
        header.needs_fsync || self.groups.get(&header.id).is_some_and(|group| group.header.needs_fsync)
    }

    /// The writes that this node has accepted for an open group.
    pub fn accepted_writes(&self, id: GroupId) -> &[Write] {
        match self.votes.open.get(&id).and_then(|vote| vote.accepted.as_ref()) {
            Some((_, Decision::Commit(writes))) => writes,
            _ => &[],
        }
    }

    /// Returns a group, which is opened if necessary.
    pub fn open(&mut self, header: &GroupHeader, hold: impl FnOnce(bool) -> H) -> &mut Group<H> {
        let is_first = self.groups.is_empty();
        let group = self.groups.entry(header.id).or_insert_with(|| Group {
            header: header.clone(),
            held: hold(is_first),
            notes: 0,
            has_lock: false,
            waits_for_any: false,
            has_open_proposal: false,
            is_unlocking: false,
            is_unlocked: false,
            has_ended: false,
        });
        group.header.needs_fsync |= header.needs_fsync;
        group
    }
}
