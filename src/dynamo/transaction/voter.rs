//! A home node's part in the groups of all executors: which locks it grants, and which votes it casts.
//!
//! A request first passes [admission](#admission). A group then moves through these steps, any of which may be lost or
//! repeated:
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
//!
//! # Admission
//! A node that is not healthy serves only some requests. The first row that applies wins.
//!
//! | The node | Lock | A group's draft | Executor's vote | Recovery's vote |
//! |---|---|---|---|---|
//! | [has lost data](crate::dynamo::transaction::abstention) | fences, and abstains | declines | abstains | abstains |
//! | has a stalled disk | refuses | declines | refuses | refuses |
//! | is cut off | refuses | declines | as its disk allows | serves |
//! | has a failed disk | only in open groups | declines | only in open groups | serves |
//! | has a full disk | in open groups, or if it is needed | declines | only in open groups | serves |
//! | [is unsure](crate::dynamo::transaction::reboot) | compares its copies first | declines | serves | serves |
//!
//! A node may unlock a key only when its copy has the group's write. If it joined groups whose writes it then refused,
//! their locks would pile up, and block reads, garbage collection and ring changes until it had space again. A full node
//! is *needed* if the other home nodes have no writable majority. Such a group can still read its keys and free space.
//!
//! A node that is stalled or cut off cannot finish its own groups. It denies running them, so that others recover them.

#[cfg(test)]
mod tests;

use super::abstention::{Abstention, Bars};
use super::votes::Votes;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::ledger::Ledger;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{
    Decision, Ending, GroupHeader, GroupId, Record, Request, RequestId, Response, Write,
};
use crate::dynamo::paxos::Acceptor;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The number of released groups that a node remembers.
const RELEASED_MAX: usize = 4096;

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

/// What a node's disk can store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Disk {
    /// Everything.
    #[default]
    Writable,
    /// Only notes, removals, and the writes of locked keys.
    Full,
    /// Nothing; writes fail at once.
    Failed,
    /// Nothing; writes do not return.
    Stalled,
}

/// The health of this node. The default is a healthy one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Condition {
    pub disk: Disk,
    /// Whether it is copying lost data from other nodes.
    pub is_rebuilding: bool,
    /// Whether a power failure may have taken the end of its log.
    pub is_unsure: bool,
    /// Whether it cannot reach a majority.
    pub is_cut_off: bool,
}

/// What the driver does with a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Admission<'a> {
    /// Serve it.
    Serve,
    /// Serve it, but catch up with the other home nodes before the lock is granted.
    CompareFirst,
    /// Open the group, fence these keys, and respond [`Response::Abstained`]. This node may become their first home
    /// while the group is still running.
    FenceAndAbstain(&'a GroupHeader, &'a [StorageKey]),
    /// Send this response, and change nothing.
    Deny(Response),
}

impl<H> Voter<H> {
    /// Decides whether to serve a request. `is_needed` says whether one of some keys has no writable majority without
    /// this node.
    pub fn admit<'a>(
        &self,
        request: &'a Request,
        Condition { disk, is_rebuilding, is_unsure, is_cut_off }: Condition,
        is_needed: impl FnOnce(&[StorageKey]) -> bool,
    ) -> Admission<'a> {
        const REFUSE: Admission<'_> = Admission::Deny(Response::Refused);
        let abstains = |group: &GroupHeader| self.abstention.covers(group.id, is_rebuilding);
        let may_join = |group: &GroupHeader| disk == Disk::Writable || self.groups.contains_key(&group.id);
        let is_stalled = disk == Disk::Stalled;
        match request {
            Request::Lock(group, keys, _) | Request::LockAndFetch(group, keys, ..) | Request::Reserve(group, keys) => {
                if abstains(group) {
                    Admission::FenceAndAbstain(group, keys)
                } else if is_stalled || is_cut_off || !(may_join(group) || (disk == Disk::Full && is_needed(keys))) {
                    REFUSE
                } else if is_unsure {
                    Admission::CompareFirst
                } else {
                    Admission::Serve
                }
            }

            Request::Vote(group, ..) | Request::Propose(group, _) | Request::ProposeRecorded(group, ..) => {
                let is_recovery = matches!(request, Request::Vote(_, ballot, _) if *ballot != Ballot::default());
                if abstains(group) {
                    Admission::Deny(Response::Abstained)
                } else if is_stalled || !(is_recovery || may_join(group)) {
                    REFUSE
                } else {
                    Admission::Serve
                }
            }
            Request::Stage(group, _) if is_stalled || abstains(group) => REFUSE,
            Request::IsRunning(_) if is_stalled || is_cut_off => REFUSE,
            Request::Apply(..)
            | Request::ApplyFor(..)
            | Request::ApplyVote { .. }
            | Request::CatchUp(_)
            | Request::Bar(_)
                if is_stalled =>
            {
                REFUSE
            }
            // This node's list of groups proves nothing if it may have lost locks itself.
            Request::Bar(_) if is_unsure || self.abstention == Abstention::FromAll => {
                Admission::Deny(Response::Abstained)
            }
            Request::Remembers(id) if is_unsure && self.groups.get(id).is_none_or(|group| !group.has_lock) => {
                Admission::Deny(Response::Abstained)
            }
            _ => Admission::Serve,
        }
    }

    /// Whether this node may vote on the draft of a group.
    pub fn admits_draft(
        &self,
        id: GroupId,
        Condition { disk, is_rebuilding, is_unsure, is_cut_off }: Condition,
    ) -> bool {
        !self.abstention.covers(id, is_rebuilding) && disk == Disk::Writable && !is_unsure && !is_cut_off
    }

    /// Bars executors, and returns their open groups. The driver fsyncs a note for each executor before it responds.
    pub fn bar(&mut self, executors: &[NodeTag]) -> Vec<GroupId> {
        executors.iter().for_each(|executor| self.bars.add(*executor));
        self.groups.keys().copied().filter(|id| executors.contains(&id.executor)).collect()
    }
}

#[derive(Clone, Copy, Debug)]
pub struct LockRequest<'a> {
    pub header: &'a GroupHeader,
    /// Whether the group waits for any holder, because it locks the nodes in order.
    pub may_wait: bool,
    /// Whether the request is so large that the group's release can have overtaken it.
    pub is_large: bool,
}

/// Why a request does not join the lock queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotQueued {
    /// The group needs no locks any more.
    Ended,
    /// The group is [barred](crate::dynamo::transaction::abstention::Bars).
    Barred,
}

/// Decides whether a group may wait for its locks, and whether it gets them once it is first in line.
impl<H> Voter<H> {
    /// Lets a request join the lock queues, and returns its group's resources.
    pub fn enqueue(
        &mut self,
        LockRequest { header, may_wait, is_large }: LockRequest<'_>,
        gc_watermark: Hlc,
        hold: impl FnOnce(bool) -> H,
    ) -> Result<&mut H, NotQueued> {
        if (is_large && self.released.contains(&header.id)) || self.votes.ended(header.id, gc_watermark).is_some() {
            return Err(NotQueued::Ended);
        }
        if self.bars.contains(header.id) {
            return Err(NotQueued::Barred);
        }
        let group = self.open(header, hold);
        if group.is_unlocked {
            return Err(NotQueued::Ended);
        }
        group.waits_for_any |= may_wait;
        Ok(&mut group.held)
    }

    /// The groups that this node has not voted on, and that may therefore still be waiting for locks.
    pub fn locking_groups(&self) -> impl Iterator<Item = &Group<H>> {
        self.groups.values().filter(|group| !self.votes.open.contains_key(&group.header.id))
    }

    /// Whether a group that asks all nodes at once could deadlock by waiting for the groups that it `overlaps`. It may
    /// wait for groups that have voted, because those have all their locks, and for younger groups that follow the same
    /// rule (wait-die). `id` is `None` for a group that has not started yet.
    pub fn could_deadlock(&self, id: Option<GroupId>, overlaps: impl Fn(&H) -> bool) -> bool {
        self.locking_groups().any(|other| {
            let gives_way = id.is_some_and(|id| other.header.id >= id) && !other.waits_for_any;
            !gives_way && overlaps(&other.held)
        })
    }

    /// Grants a request that is first in line for all its keys, unless its group has ended. Returns the number of the
    /// lock's note and the group's resources.
    pub fn grant(&mut self, id: GroupId) -> Option<(u32, &mut H)> {
        let group = self.groups.get_mut(&id).filter(|group| !group.has_ended && !group.is_unlocked)?;
        (group.notes, group.has_lock) = (group.notes + 1, true);
        Some((group.notes, &mut group.held))
    }

    /// Lets a running group log the write that one of its patches stands for. Returns the number of that note and the
    /// group's resources.
    pub fn stage(&mut self, id: GroupId) -> Option<(u32, &mut H)> {
        let group = self.groups.get_mut(&id).filter(|group| !group.has_ended && !group.is_unlocked)?;
        group.notes += 1;
        Some((group.notes, &mut group.held))
    }
}

/// Access to the node's [`Ledger`], which the server shares with plain writes.
pub trait Records {
    /// See [`Ledger::admit`].
    fn add(&mut self, group: GroupId, records: &[Record]) -> Result<(), RequestId>;
    /// See [`Ledger::end_group`].
    fn end(&mut self, group: GroupId, is_committed: bool);
    /// See [`Ledger::is_committed`].
    fn show_commit(&self, group: GroupId) -> bool;
}

impl Records for Ledger {
    fn add(&mut self, group: GroupId, records: &[Record]) -> Result<(), RequestId> {
        if records.is_empty() { Ok(()) } else { self.admit(records, Some(group)) }
    }

    fn end(&mut self, group: GroupId, is_committed: bool) {
        self.end_group(group, is_committed);
    }

    fn show_commit(&self, group: GroupId) -> bool {
        self.is_committed(group)
    }
}

#[derive(Clone, Copy, Debug)]
pub struct VoteRequest<'a> {
    pub header: &'a GroupHeader,
    /// The proposer's ballot. The executor uses the default one.
    pub ballot: Ballot,
    /// The proposed decision, or `None` in a prepare phase.
    pub decision: Option<&'a Decision>,
    /// Whether the writes may be acknowledged before they are applied.
    pub replies_early: bool,
    /// The forwarded requests that take effect with the writes.
    pub records: &'a [Record],
    /// Whether the request is so large that the group's release can have overtaken it.
    pub is_large: bool,
}

/// A vote that the driver has to [log](Voter::vote_note) before it responds.
#[derive(Debug)]
pub struct Cast<'a, H> {
    pub response: Response,
    /// The group's resources.
    pub held: &'a mut H,
    /// Whether this node had accepted a decision before.
    pub had_accepted: bool,
    /// The writes whose keys must be locked, even if their lock request was lost.
    pub writes: &'a [Write],
    /// Whether reads have to wait for all the group's locks from now on.
    pub fences: bool,
}

/// Casts a node's vote as an acceptor or a witness, and tracks the writes of that vote until they are applied.
/// Once a group has ended, decides when the node may unlock and forget it.
impl<H> Voter<H> {
    /// Votes on a group. An error is a response that needs no logging.
    pub fn vote<'a>(
        &'a mut self,
        VoteRequest { header, ballot, decision, replies_early, records, is_large }: VoteRequest<'a>,
        gc_watermark: Hlc,
        ledger: &mut impl Records,
        hold: impl FnOnce(bool) -> H,
    ) -> Result<Cast<'a, H>, Response> {
        let id = header.id;
        if let Some(is_committed) = self.votes.ended(id, gc_watermark) {
            return Err(Response::Ended(is_committed));
        }
        if is_large && ballot == Ballot::default() && self.released.contains(&id) {
            return Err(Response::Refused);
        }
        // A late recovery must not abort a forgotten group, because a node that missed its release would drop the records.
        if ballot.round > 0 && ledger.show_commit(id) {
            return Err(Response::Ended(true));
        }
        ledger.add(id, records).map_err(Response::Fenced)?;
        let had_accepted = self.votes.open.get(&id).is_some_and(|acceptor| acceptor.accepted.is_some());
        let response = self.votes.vote(id, ballot, decision.cloned());
        let group = self.open(header, hold);
        if matches!(response, Response::Outbid(_)) {
            return Err(response);
        }
        let mut cast = Cast { response, held: &mut group.held, had_accepted, writes: &[], fences: false };
        // A group that does not reply early may continue in place, so it needs its fences even if its commit has no
        // writes.
        if let Some(Decision::Commit(writes)) = decision
            && !(replies_early && writes.is_empty())
            && !group.is_unlocked
        {
            group.has_open_proposal |= replies_early;
            (cast.writes, cast.fences) = (&writes[..], !is_broken(Mutation::VoteWithoutFence));
        }
        Ok(cast)
    }

    /// The note that records this node's vote on a group.
    pub fn vote_note(&self, header: &GroupHeader) -> Note {
        Note::Vote(header.clone(), self.votes.open.get(&header.id).cloned().unwrap_or_default())
    }

    /// Whether this node has voted on a group that has not ended, and whose writes may therefore be partly applied.
    pub fn has_open_votes(&self) -> bool {
        self.groups.iter().any(|(id, group)| !group.has_ended && self.votes.open.contains_key(id))
    }

    /// Returns the writes that this node has accepted from a group's executor, and whether they need an fsync. With
    /// `unlocks`, the driver has to call [`Voter::finish_unlocking`] afterwards.
    pub fn begin_applying(&mut self, id: GroupId, unlocks: bool) -> Option<(Arc<[Write]>, bool)> {
        let (group, writes) = (self.groups.get_mut(&id)?, self.votes.proposed_writes(id)?);
        group.is_unlocking = unlocks;
        Some((writes.clone(), group.header.needs_fsync))
    }

    /// Records whether the writes were applied. A node that lacks them keeps its locks.
    pub fn finish_unlocking(&mut self, id: GroupId, is_applied: bool) -> Next {
        let Some(group) = self.groups.get_mut(&id) else { return Next::Wait };
        group.is_unlocking = false;
        match (is_applied, group.has_ended) {
            (true, false) => {
                (group.is_unlocked, group.has_open_proposal) = (true, false);
                Next::Unlock
            }
            (true, true) => Next::Close,
            (false, true) => Next::CatchUp,
            (false, false) => Next::Wait,
        }
    }

    /// Records that a group has ended. Also returns the outcome that the node `me` has to log in place of its vote.
    pub fn release(
        &mut self,
        (header, ending): (&GroupHeader, &Ending),
        me: NodeTag,
        gc_watermark: Hlc,
        records: &mut impl Records,
    ) -> (Next, Option<Note>) {
        let (id, mut outcome) = (header.id, None);
        // An executor releases a group that it has proposed only after the commit.
        records.end(id, *ending != Ending::Recovered { is_committed: false });
        self.released.truncate(RELEASED_MAX - 1);
        self.released.push_front(id);
        if let Ending::Recovered { is_committed } = *ending
            && header.acceptors.contains(&me)
            && self.votes.ended(id, gc_watermark).is_none()
            && !is_broken(Mutation::OutcomeForgotten)
        {
            self.votes.open.remove(&id);
            self.votes.recovered.insert(id, is_committed);
            outcome = Some(Note::Recovered(id, is_committed));
        }
        let Some(group) = self.groups.get_mut(&id) else { return (Next::Wait, outcome) };
        group.has_ended = true;
        let has_writes = matches!(ending, Ending::Executed { missed } if !missed.contains(&me));
        let may_lack_writes = !has_writes && group.has_lock && !group.is_unlocked;
        let next = match may_lack_writes && !is_broken(Mutation::UnlocksWithoutCatchUp) {
            true if group.is_unlocking => Next::Wait,
            true => Next::CatchUp,
            false => Next::Close,
        };
        (next, outcome)
    }

    /// Forgets a group, except for an outcome that a recovery has decided.
    pub fn close(&mut self, id: GroupId) -> Option<Closed<H>> {
        let (group, vote) = (self.groups.remove(&id)?, self.votes.open.remove(&id));
        Some(Closed { notes: u32::from(vote.is_none())..=group.notes, group, vote })
    }

    /// Forgets the outcomes that no node can ask for any more, and returns their groups.
    pub fn collect_garbage(&mut self, gc_watermark: Hlc) -> Vec<GroupId> {
        self.votes.collect_garbage(gc_watermark)
    }
}

/// A logged record, from which a voter is restored after a restart. The notes of a group are numbered: 0 is its vote or
/// outcome, and each later one is a lock or a staged write.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Note {
    Vote(GroupHeader, Acceptor<Decision>),
    /// Whether a recovery has committed a group.
    Recovered(GroupId, bool),
    /// The keys of one granted lock request.
    Lock(GroupHeader, Arc<[StorageKey]>),
    /// This node has lost data.
    Abstains,
    /// An executor is barred.
    Barred(NodeTag),
    /// A patch, and the write that it stands for.
    Staged(GroupHeader, Write, Write),
}

/// What the driver has to add to a group's resources. It locks and fences the keys again.
#[derive(Debug)]
pub enum Restored<'a, H> {
    /// The keys of a granted lock.
    Lock(&'a mut H, GroupHeader, Arc<[StorageKey]>),
    /// The keys of accepted writes.
    Writes(&'a mut H, GroupHeader, Arc<[Write]>),
    /// A patch, and the write that it stands for.
    Staged(&'a mut H, Write, Write),
}

impl<H> Voter<H> {
    /// Restores one note. Those of a group must come in the order of their numbers.
    pub fn restore(&mut self, number: u32, note: Note, hold: impl FnOnce(bool) -> H) -> Option<Restored<'_, H>> {
        match note {
            Note::Lock(..) if is_broken(Mutation::LocksNotLogged) => {}
            Note::Vote(..) if is_broken(Mutation::VotesNotLogged) => {}
            Note::Abstains if is_broken(Mutation::VotesAfterLoss) => {}
            Note::Lock(header, keys) => {
                let group = self.open(&header, hold);
                (group.notes, group.has_lock) = (number, true);
                return Some(Restored::Lock(&mut group.held, header, keys));
            }
            Note::Vote(header, acceptor) => {
                self.votes.open.insert(header.id, acceptor.clone());
                let group = self.open(&header, hold);
                if let Some((_, Decision::Commit(writes))) = acceptor.accepted {
                    group.has_open_proposal = !writes.is_empty();
                    return Some(Restored::Writes(&mut group.held, header, writes));
                }
            }
            Note::Staged(..) if is_broken(Mutation::StagedWritesNotLogged) => {}
            Note::Staged(header, patch, whole) => {
                let group = self.open(&header, hold);
                group.notes = number;
                return Some(Restored::Staged(&mut group.held, patch, whole));
            }
            Note::Recovered(id, is_committed) => drop(self.votes.recovered.insert(id, is_committed)),
            Note::Abstains => self.abstention = Abstention::FromAll,
            Note::Barred(executor) => self.bars.add(executor),
        }
        None
    }
}
