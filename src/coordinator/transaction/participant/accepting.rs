//! Votes on a group at a home node, and applies the writes of that vote once they are committed.

use super::notes::note_key;
use super::{Held, Participant, State};
use crate::coordinator::ledger::SharedLedger;
use crate::coordinator::transaction::calls::Respond;
use crate::coordinator::transaction::locks::LockSet;
use crate::coordinator::transaction::scope::{Scope, spare_token};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, GroupHeader, GroupId, Record, RequestId, Response, Write, encode};
use crate::dynamo::paxos::Acceptor;
use crate::dynamo::transaction::homes::majority;
use crate::dynamo::transaction::voter::accepting::{Cast, Records, VoteRequest};
use crate::dynamo::transaction::voter::notes::Note;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use std::sync::Arc;

/// How long applied writes wait to share an fsync. The group stays open meanwhile, so this is well below the time after
/// which the executor gives up on a node, a recovery asks about the group, or a snapshot stops waiting for commits.
const SHARED_FSYNC_WAIT_MS: u8 = 20;

impl Records for &SharedLedger {
    fn add(&mut self, group: GroupId, records: &[Record]) -> Result<(), RequestId> {
        self.admit(records, Some(group))
    }

    fn end(&mut self, group: GroupId, is_committed: bool) {
        self.lock().end_group(group, is_committed);
    }

    fn show_commit(&self, group: GroupId) -> bool {
        self.lock().is_committed(group)
    }
}

impl Participant {
    /// Votes as an acceptor or a witness. `replies_early` says that the writes may be acknowledged before they are
    /// applied. The vote is logged in `batch`.
    pub(super) fn vote(
        &self,
        batch: Batch,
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
        let may_lose_vote = replies_early && self.is_mere_witness(&group, decision.as_ref());
        let mut state = self.state.lock();
        let (decision, is_large) = (decision.as_ref(), memory.is_some());
        let request = VoteRequest { header: &group, ballot, decision, replies_early, records, is_large };
        let Cast { response, held, had_accepted, writes, fences } =
            match state.vote(request, self.replica.gc_watermark(), &mut &*self.ledger, self.hold()) {
                Ok(cast) => cast,
                Err(response) => return respond(response),
            };
        held.memory.extend(memory.filter(|_| !had_accepted));
        self.lock_written(&group, held, writes);
        if fences {
            held.locks.fence();
            if is_broken(Mutation::UnlocksAtVote) {
                held.locks = LockSet::default();
            }
        }
        let promise = || encode(&state.vote_note(&group));
        self.log_in(
            batch,
            note_key(group.id, 0),
            note.unwrap_or_else(promise),
            state.needs_fsync(&group) && !may_lose_vote,
            response,
            respond,
        );
    }

    /// Whether this node's vote only fences the group's keys, because it is no acceptor and does not count toward a DW.
    /// After a power failure, the group's fsynced lock fences them instead.
    fn is_mere_witness(&self, group: &GroupHeader, decision: Option<&Decision>) -> bool {
        let (true, Some(Decision::Commit(writes))) = (group.needs_fsync, decision) else { return false };
        let view = self.peers.glance();
        (!group.acceptors.contains(&view.own().tag) || is_broken(Mutation::AcceptorSkipsFsync))
            && writes.iter().all(|write| view.policies[usize::from(write.key.database())].dw == 0)
    }

    /// Whether this node is the group's executor, and the other acceptors will probably decide without its vote.
    pub(super) fn has_spare_vote(&self, group: &GroupHeader) -> bool {
        let view = self.peers.glance();
        let is_near = |at: &usize| *at != view.me && view.nodes[*at].is_in_service() && !view.is_distant(*at as u16);
        let others = group.acceptors.iter().filter_map(|tag| view.index_of_tag(*tag)).filter(is_near);
        group.id.executor == view.own().tag && others.count() >= majority(group.acceptors.len())
    }

    /// Locks the written keys whose lock request has not arrived. A large group is never acknowledged early, so its keys
    /// are not checked.
    pub(super) fn lock_written(&self, group: &GroupHeader, held: &mut Held, writes: &[Write]) {
        if !offload::is_large(writes.len(), 0) {
            let view = self.peers.glance();
            let scope = Scope::of(group);
            let is_missing = |key: &&StorageKey| {
                [key.token(), spare_token(key)].iter().all(|token| held.locks.get(*token).is_none())
                    && scope.homes(&view, key).all().any(|home| usize::from(home) == view.me)
            };
            let missing = scope.lock_tokens(&view, writes.iter().map(|write| &write.key).filter(is_missing));
            if !missing.is_empty() {
                held.locks.request(&self.locks, &missing.into());
            }
        }
    }

    /// Applies writes that this node has accepted from their executor.
    pub(super) async fn apply_vote(self: &Arc<Self>, id: GroupId, positions: &[u32], unlocks: bool) -> Response {
        offload::begin_if(offload::is_large(positions.len(), 0)).await;
        let begin =
            |state: &mut State| Some((state.begin_applying(id, unlocks)?, Scope::of(&state.groups.get(&id)?.header)));
        let Some(((accepted, sync), scope)) = begin(&mut self.state.lock()) else { return Response::NoVote };
        let writes: Option<Vec<Write>> = positions.iter().map(|at| accepted.get(*at as usize).cloned()).collect();
        let response = match writes {
            // An empty batch would wait for all earlier ones.
            Some(writes) if writes.is_empty() => Response::Done,
            Some(writes) => self.merge_writes(scope, writes, false).await,
            None => Response::NoVote,
        };
        if unlocks {
            self.finish_unlocking(id, response == Response::Done);
        }
        // The acceptors' votes cover the writes until they are fsynced, so the next group's lock can share this fsync.
        if !sync || response != Response::Done || (unlocks && positions.is_empty()) {
            return response;
        }
        // A snapshot pauses all writes until the open groups have ended.
        let may_wait = unlocks && !self.write_gate.is_closed();
        let batch = if may_wait { Batch::unhurried(SHARED_FSYNC_WAIT_MS) } else { Batch::new() };
        self.commit(batch, !(may_wait && is_broken(Mutation::SharedFsyncSkipped))).await
    }

    /// Unlocks the keys of a group that stays open, if this node has its writes.
    pub(in crate::coordinator::transaction) fn finish_unlocking(self: &Arc<Self>, id: GroupId, is_applied: bool) {
        let mut state = self.state.lock();
        let next = state.finish_unlocking(id, is_applied);
        self.proceed(&mut state, id, next);
    }
}
