//! Votes on a group at a home node, and applies the writes of that vote once they are committed.

use super::notes::{Note, note_key};
use super::{Entry, Participant};
use crate::coordinator::transaction::calls::{Respond, homes_of};
use crate::coordinator::transaction::locks::LockSet;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, GroupHeader, GroupId, Record, Response, Write, encode};
use crate::dynamo::paxos::Acceptor;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use std::sync::Arc;

impl Participant {
    /// Votes as an acceptor or a witness. `replies_early` says that the writes may be acknowledged before they are
    /// applied.
    pub(super) fn vote(
        &self,
        group: GroupHeader,
        ballot: Ballot,
        decision: Option<Decision>,
        (replies_early, records): (bool, &[Record]),
        respond: Respond,
    ) {
        // The writes may be large, so they are encoded before the state is locked.
        let accepted = |decision| Acceptor { promised: ballot, accepted: Some((ballot, decision)) };
        let note = decision.clone().map(|decision| encode(&Note::Vote(group.clone(), accepted(decision))));
        let memory = self.charge_group(group.id, note.as_ref().map_or(0, Vec::len));
        let mut state = self.state.lock();
        if let Some(is_committed) = state.votes.ended(group.id, self.replica.gc_watermark()) {
            return respond(Response::Ended(is_committed));
        }
        if memory.is_some() && ballot == Ballot::default() && state.released.contains(&group.id) {
            return respond(Response::Refused);
        }
        // A late recovery must not abort a forgotten group, because a node that missed its release would drop the records.
        if ballot.round > 0 && self.ledger.lock().is_committed(group.id) {
            return respond(Response::Ended(true));
        }
        if let Err(fenced) = self.ledger.admit(records, Some(group.id)) {
            return respond(Response::Fenced(fenced));
        }
        let had_accepted = state.votes.open.get(&group.id).is_some_and(|acceptor| acceptor.accepted.is_some());
        let response = state.votes.vote(group.id, ballot, decision.clone());
        let entry = self.open_group(&mut state, &group);
        if matches!(response, Response::Outbid(_)) {
            return respond(response);
        }
        entry.memory.extend(memory.filter(|_| !had_accepted));
        // A group that does not reply early may continue in place, so it needs its fences even if its commit has no
        // writes.
        if let Some(Decision::Commit(writes)) = &decision
            && !(replies_early && writes.is_empty())
            && !entry.is_unlocked
        {
            self.fence(entry, writes);
            entry.has_open_proposal |= replies_early;
            if is_broken(Mutation::UnlocksAtVote) {
                entry.locks = LockSet::default();
            }
        }
        let promise = || encode(&Note::Vote(group.clone(), state.votes.open[&group.id].clone()));
        self.log(note_key(group.id, 0), note.unwrap_or_else(promise), group.needs_fsync, response, respond);
    }

    /// Makes reads wait for a group, and locks the written keys whose lock request has not arrived. A large group is
    /// never acknowledged early, so its keys are not checked.
    pub(super) fn fence(&self, entry: &mut Entry, writes: &[Write]) {
        if !offload::is_large(writes.len(), 0) {
            let view = self.peers.glance();
            let is_missing = |key: &&StorageKey| {
                entry.locks.get(key.token()).is_none()
                    && homes_of(&view, key).all().any(|home| usize::from(home) == view.me)
            };
            let missing: Vec<Token> =
                writes.iter().map(|write| &write.key).filter(is_missing).map(StorageKey::token).collect();
            if !missing.is_empty() {
                entry.locks.request(&self.locks, &missing.into());
            }
        }
        if !is_broken(Mutation::VoteWithoutFence) {
            entry.locks.fence();
        }
    }

    /// Applies writes that this node has accepted from their executor.
    pub(super) async fn apply_vote(self: &Arc<Self>, id: GroupId, positions: &[u32], unlocks: bool) -> Response {
        offload::begin_if(offload::is_large(positions.len(), 0)).await;
        let (accepted, sync) = {
            let state = &mut *self.state.lock();
            let (Some(entry), Some(accepted)) = (state.groups.get_mut(&id), state.votes.proposed_writes(id)) else {
                return Response::NoVote;
            };
            entry.is_unlocking = unlocks;
            (accepted.clone(), entry.group.needs_fsync)
        };
        let writes: Option<Vec<Write>> = positions.iter().map(|at| accepted.get(*at as usize).cloned()).collect();
        let response = match writes {
            // An empty batch would wait for all earlier ones.
            Some(writes) if writes.is_empty() => Response::Done,
            Some(writes) => self.merge_writes(writes, false).await,
            None => Response::NoVote,
        };
        if unlocks {
            self.finish_unlocking(id, response == Response::Done);
        }
        // The vote covers the writes until they are fsynced, so the next group's lock can share this fsync.
        if sync && response == Response::Done { self.commit(Batch::new(), true).await } else { response }
    }

    fn finish_unlocking(self: &Arc<Self>, id: GroupId, is_applied: bool) {
        let mut state = self.state.lock();
        let Some(entry) = state.groups.get_mut(&id) else { return };
        entry.is_unlocking = false;
        match (is_applied, entry.has_ended) {
            (true, false) => {
                (entry.is_unlocked, entry.has_open_proposal) = (true, false);
                (entry.locks, entry.keys) = (LockSet::default(), Vec::new());
                self.settled.notify_waiters();
            }
            (true, true) => self.close_group(&mut state, id),
            (false, true) => self.start_resolving(entry),
            (false, false) => {}
        }
    }
}
