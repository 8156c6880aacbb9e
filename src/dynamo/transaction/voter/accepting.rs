//! Casts a node's vote as an acceptor or a witness, and tracks the writes of that vote until they are applied.
//! Once a group has ended, decides when the node may unlock and forget it.

use super::notes::Note;
use super::{Closed, Next, Voter};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::ledger::Ledger;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, Ending, GroupHeader, GroupId, Record, RequestId, Response, Write};
use std::sync::Arc;

/// The number of released groups that a node remembers.
const RELEASED_MAX: usize = 4096;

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
        let may_lack_writes = ending.may_have_missed(me) && group.has_lock && !group.is_unlocked;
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
