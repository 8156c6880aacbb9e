//! Serves the transaction requests of executors and recoveries.

use super::Participant;
use super::groups::Purpose;
use crate::coordinator::transaction::calls::{Respond, spawn_work};
use crate::coordinator::transaction::scope::{Scope, homes_of};
use crate::domain::key::StorageKey;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, GroupId, Request, Response};
use crate::dynamo::transaction::voter::{Admission, Condition, Disk};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::exemptions::Exemption;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;

impl Participant {
    fn condition(&self, request: &Request) -> Condition {
        Condition {
            disk: self.disk(),
            is_rebuilding: self.replica.is_rebuilding(),
            is_unsure: self.is_unsure(),
            is_cut_off: match request {
                Request::Lock(_, keys, _) | Request::LockAndFetch(_, keys, ..) | Request::Reserve(_, keys) => {
                    self.first_homes.cannot_call_homes(keys)
                }

                Request::IsRunning(_) => self.first_homes.cannot_call(),
                _ => false,
            },
        }
    }

    /// Whether this node may vote on the draft of a group. All its keys have the same home nodes.
    pub(in crate::coordinator) fn admits_draft(&self, id: GroupId, key: &StorageKey) -> bool {
        let (disk, is_rebuilding, is_unsure) = (self.disk(), self.replica.is_rebuilding(), self.is_unsure());
        let is_cut_off = self.first_homes.cannot_call_homes([key]);
        self.state.lock().admits_draft(id, Condition { disk, is_rebuilding, is_unsure, is_cut_off })
    }

    /// Serves a request of an executor or of a recovering node.
    pub fn serve(self: &Arc<Self>, request: Request, respond: Respond) {
        tracing::trace!(node = %self.peers.glance().own().tag, ?request, "serving a step of a transaction");
        let (participant, condition) = (self.clone(), self.condition(&request));
        let admission = self.state.lock().admit(&request, condition, |keys| self.is_needed_for(keys));
        let compares = match admission {
            Admission::Serve => false,
            Admission::CompareFirst => true,
            Admission::Deny(response) => return respond(response),
            Admission::FenceAndAbstain(group, keys) => {
                let tokens = self.tokens(group, keys);
                let locks = self.state.lock().open(group, self.hold()).held.locks.request(&self.locks, &tokens);
                locks.iter().for_each(|lock| lock.fence(0));
                return respond(Response::Abstained);
            }
        };
        match request {
            Request::ListGroups => respond(self.list_groups()),
            Request::Bar(executors) => self.bar(&executors, respond),
            Request::Lock(group, keys, may_wait) => {
                self.lock(group, keys, may_wait, Purpose::Report { fetched: Vec::new(), compares }, respond)
            }
            Request::LockAndFetch(group, keys, may_wait, fetched) => {
                self.lock(group, keys, may_wait, Purpose::Report { fetched, compares }, respond)
            }
            Request::Reserve(group, keys) => self.lock(group, keys, true, Purpose::Reserve, respond),
            Request::Unused(never) => match never {},
            Request::Offer(..) => respond(Response::Declined),
            Request::OfferAgain(offer) => spawn_work(async move { respond(participant.vote_again(offer, None).await) }),
            Request::OfferChecked(id, offer) => {
                spawn_work(async move { respond(participant.vote_again(offer, Some(id)).await) })
            }
            Request::Distrust(node, until) => {
                spawn_work(async move { participant.distrust(node, until, respond).await })
            }
            Request::Vote(group, ballot, decision) => {
                let respond = if ballot == Ballot::default() { respond } else { self.qualify_promise(&group, respond) };
                self.vote(Batch::new(), group, ballot, decision, (false, &[]), respond)
            }
            Request::Propose(group, writes) => {
                self.vote(Batch::new(), group, Ballot::default(), Some(Decision::Commit(writes)), (true, &[]), respond)
            }
            Request::ProposeRecorded(group, writes, replies_early, records) => {
                // The executor votes last, so its fsync would still be running when the next group asks for its locks.
                let is_spare = group.needs_fsync && replies_early && self.has_spare_vote(&group);
                let batch = if is_spare { Batch::unhurried(0) } else { Batch::new() };
                let decision = Some(Decision::Commit(writes));
                self.vote(batch, group, Ballot::default(), decision, (replies_early, &records), respond)
            }
            Request::ApplyVote { id, positions, unlocks } => {
                spawn_work(async move { respond(participant.apply_vote(id, &positions, unlocks).await) })
            }
            Request::AwaitProposals => spawn_work(async move {
                respond(if participant.await_proposals().await { Response::Done } else { Response::Queued })
            }),
            Request::ListMissed(first, last) => {
                let limit = 2 * self.peers.request_timeout();
                spawn_work(async move { respond(participant.own_groups.list_missed(first..=last, limit).await) })
            }
            Request::Release(group, ending) => self.release(&group, ending),
            Request::IsRunning(id) => {
                let is_recovering =
                    self.state.lock().groups.get(&id).is_some_and(|entry| entry.held.is_being_recovered);
                let is_running = is_recovering || self.own_groups.is_running(id);
                respond(if is_running { Response::Done } else { Response::Refused })
            }
            Request::FindHolder(key) => {
                respond(self.holder(key.token(), None).map_or(Response::Refused, Response::Holder))
            }
            // Only other executors send steps, and the peer service passes those to the coordinator.
            Request::Run(..) => respond(Response::Refused),
            Request::Inspect(keys) => {
                spawn_work(async move { respond(Response::Copies(participant.inspect(&keys).await)) })
            }
            Request::Confirm(copies, read_ms) => spawn_work(async move {
                let is_stable = participant.peers.glance().other.is_none() && !condition.is_rebuilding;
                let is_confirmed = is_stable && participant.has_unlocked(&copies, read_ms).await;
                respond(if is_confirmed { Response::Done } else { Response::Declined })
            }),
            Request::InspectUnlocked(keys, known) => {
                spawn_work(async move { respond(participant.inspect_unlocked(&keys, &known).await) })
            }
            Request::Withdraw(withdrawals, keys) => {
                spawn_work(async move { respond(participant.withdraw(withdrawals, &keys).await) })
            }
            // A node that may have forgotten the group does not admit this request.
            Request::Remembers(_) => respond(Response::Done),
            Request::Stage(group, patches) => {
                spawn_work(async move { respond(participant.stage(&group, &patches).await) })
            }
            Request::Expand(patch) => spawn_work(async move { respond(participant.lend_expansion(&patch).await) }),
            Request::Fetch(keys) => spawn_work(async move { respond(participant.lend(&keys).await) }),
            Request::CatchUp(sources) => spawn_work(async move { respond(participant.catch_up_with(sources).await) }),
            Request::Apply(writes, sync) => {
                let scope = Scope::at(self.peers.glance().own().tag);
                spawn_work(async move { respond(participant.merge_writes(scope, writes, sync).await) })
            }
            Request::ApplyFor(group, writes, sync) => {
                spawn_work(async move { respond(participant.merge_writes(Scope::of(&group), writes, sync).await) })
            }
        }
    }
}

/// Finds the facts by which a node with a full or failed disk [admits](crate::dynamo::transaction::voter#admission)
/// groups. The keys that are locked here may use the disk's reserve, so that the groups that it has joined can end.
impl Participant {
    fn disk(&self) -> Disk {
        if self.replica.is_writable() {
            Disk::Writable
        } else if self.replica.is_stalled() {
            Disk::Stalled
        } else if self.replica.store().takes_removals() {
            Disk::Full
        } else {
            Disk::Failed
        }
    }

    /// Whether one of the keys has no writable majority without this node.
    fn is_needed_for(&self, keys: &[StorageKey]) -> bool {
        let view = self.peers.glance();
        let is_writable = |at: u16| {
            let node = view.node(at);
            node.is_in_service() && self.peers.membership.has_sound_disk(node.id)
        };
        !keys.iter().all(|key| homes_of(&view, key).has_majority(is_writable))
    }

    /// Lets those of the keys that are locked or have a lost draft use the reserve.
    /// Returns `None` if none needs it or may use it.
    pub(super) fn exempt_locked<'a>(&self, keys: impl Iterator<Item = &'a StorageKey>) -> Option<Exemption> {
        if self.replica.is_writable() || !self.replica.store().takes_removals() {
            return None;
        }
        let locked =
            keys.filter(|key| self.is_locked_in_any_region(key) || !self.locks.drafts.lost_votes_on(key).is_empty());
        let locked: BTreeSet<Bytes> = locked.map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        (!locked.is_empty()).then(|| self.replica.store().exempt(locked))
    }
}
