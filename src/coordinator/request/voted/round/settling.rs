//! Settles a draft that is [in doubt](crate::dynamo::quorum::draft), by offering it again to the nodes that respond.

use super::{Round, missing_vote};
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::request::placement::{homes, voter_count};
use crate::coordinator::request::remote_writes::Evidence;
use crate::coordinator::request::voted::gate::Records;
use crate::coordinator::request::voted::proposal::Proposal;
use crate::coordinator::request::waits::Cause;
use crate::coordinator::transaction::locks::Lock;
use crate::domain::causality::Dot;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::summary::Summary;
use crate::dynamo::first_home::Contact;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::failover::Request;
use crate::dynamo::message::transaction::{NewState, Reoffer, Write, decode};
use crate::dynamo::plain_write::draft::{Event, Poll};
use crate::dynamo::quorum::draft::TRACEABLE_VOTERS_MAX;
use crate::peer::link::CallError;
use crate::runtime::env::boxed;
use crate::util::codec::Reader;
use bytes::Bytes;
use futures_util::future::join_all;
use std::sync::Arc;
use tokio::time::sleep;

impl Round {
    /// Starts to settle the drafts that are still open after a pause. If a draft's only voter fails, no response arrives
    /// that would start the settling.
    pub(super) fn settle_if_unanswered(self: &Arc<Self>) {
        let round = Arc::downgrade(self);
        self.runtime.spawn(boxed(async move {
            sleep(RETRY_PAUSE).await;
            round.upgrade().inspect(|round| round.step_all(Event::Overdue));
        }));
    }

    /// Starts the task that polls the draft at a position.
    pub(super) fn start_settling(self: &Arc<Self>, at: u32) {
        let round = self.clone();
        self.runtime.spawn(boxed(async move {
            round.settle(at).await;
        }));
    }

    /// Calls a function on a proposal, unless it has been decided.
    fn if_open<T>(&self, at: u32, visit: impl FnOnce(&mut Proposal) -> T) -> Option<T> {
        Some(&mut self.state.lock().proposals[at as usize]).filter(|proposal| proposal.draft.is_open()).map(visit)
    }

    /// Polls a draft until it is decided.
    async fn settle(self: &Arc<Self>, at: u32) -> Option<()> {
        let (coordinator, view) = (&self.coordinator, &*self.view);
        sleep(RETRY_PAUSE + coordinator.peers.round_trip()).await;
        let (key, policy) = self.if_open(at, |proposal| (proposal.key.clone(), proposal.policy))?;
        let _fence = self.fence_renewal(at);
        let own = coordinator.participant.inspect(std::slice::from_ref(&key)).await.summaries.pop().flatten();
        // A large draft usually needs no second offer, but only more time.
        let mut body = None;
        let link = |node: u16| view.node(node).link.as_ref();
        loop {
            self.invite_late_nodes(at)?;
            let effects = {
                let votes = self.if_open(at, |proposal| proposal.draft.votes().clone())?;
                let responds = |node: &u16| coordinator.first_homes.voter_contact(view, *node) != Contact::Skipped;
                let responsive = Vec::from_iter(votes.nodes().filter(responds));
                let poll = Poll {
                    elapsed: self.sent.elapsed(),
                    limits: coordinator.peers.limits(),
                    responds: &|node| responsive.contains(&node),
                    may_go_unchecked: coordinator.membership().for_redis(view, key.database(), policy).sloppy
                        && view.nodes.len() > usize::from(policy.n),
                    cannot_call: coordinator.first_homes.cannot_call(),
                    other_homes: homes(view, &key, policy.n).count() - 1,
                };
                self.step(at, Event::Polled(poll))
            };
            for node in effects.reoffers {
                if body.is_none() {
                    let offer = self.if_open(at, |proposal| self.reoffer(proposal, own.clone())).flatten();
                    body = offer.map(|offer| offer.body());
                }
                let round = self.clone();
                let done = move |result| round.voted_again(at, node, result);
                match body.as_ref().zip(link(node)) {
                    Some((body, link)) => {
                        link.call(body.clone(), coordinator.peers.time_for(body.len()), Box::new(done))
                    }
                    None => {
                        self.step(at, Event::Interrupted);
                        done(Err(CallError::NotSent));
                    }
                }
            }
            if effects.claims {
                let is_granted = self.claim(at).await?;
                self.step(at, Event::Claimed(is_granted));
            }
            self.if_open(at, |_| ())?;
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Logs and adds the home nodes that got no first offer, if they are needed. Returns `None` if the draft is decided.
    fn invite_late_nodes(self: &Arc<Self>, at: u32) -> Option<()> {
        let (view, mut records) = (&*self.view, Records::default());
        let is_current = |node| self.coordinator.first_homes.voter_contact(view, node) == Contact::Current;
        let invited = self.if_open(at, |proposal| {
            let late = proposal.draft.votes().late_nodes(homes(view, &proposal.key, proposal.policy.n), is_current);
            records.add(&proposal.vote(view, late.iter().copied()));
            late
        })?;
        if !invited.is_empty() && self.try_log(&records) == Some(true) {
            invited.into_iter().for_each(|node| drop(self.step(at, Event::Invited(node))));
        }
        Some(())
    }

    /// Keeps reads from finding a key expired at this node while a silent voter may have accepted its renewal.
    fn fence_renewal(&self, at: u32) -> Option<Lock> {
        let (key, cutoff_ms) = self.if_open(at, |proposal| (proposal.key.token(), proposal.cutoff_ms))?;
        let settled_by_ms = self.coordinator.now_ms() + 2 * self.coordinator.lock_wait_max().as_millis() as u64;
        let cutoff_ms = cutoff_ms.filter(|at_ms| *at_ms < settled_by_ms)?;
        let lock = self.coordinator.locks.request(Owner::Transaction, vec![key]);
        lock.fence(cutoff_ms);
        Some(lock)
    }

    /// The second offer of a draft, given the summary of this node's stored copy.
    fn reoffer(&self, proposal: &Proposal, own: Option<Summary>) -> Option<Request> {
        let mut dots = Vec::new();
        for evidence in proposal.operations.iter().filter_map(|queued| Evidence::of(queued.outcome.as_ref()?)) {
            dots.extend(evidence.context.entries().iter().map(|&(actor, hlc)| (true, Dot { hlc, actor })));
            dots.extend(evidence.entry.map(|entry| (false, Dot { hlc: entry.hlc, actor: entry.actor })));
        }
        let is_new = |(_, dot): &(bool, Dot)| dot.actor.node == self.view.own().tag && dot.hlc > self.started;
        let (is_dot, mark) = dots.into_iter().filter(is_new).max().unzip();
        // Repair may have changed the copy. It is then a valid base only if it has brought the draft itself.
        let base =
            own.filter(|own| own.digest == proposal.offer.base || mark.is_some_and(|mark| own.seen.covers(&mark)));
        let (key, state) =
            (proposal.key.clone(), proposal.offer.complete_state(&self.coordinator.replica, &proposal.key)?);
        let locks_both_voters = voter_count(&self.view, key.database()) <= TRACEABLE_VOTERS_MAX;
        let is_regional = self.view.is_regional(self.view.policy_of(&key));
        // The writes of other regions change the copy at any time, and do not conflict with the draft.
        let seen = (base.is_none() && is_regional).then(|| seen_by(&key, &state)).flatten();
        let offer = Box::new(Reoffer {
            write: Write { key, state, gc_watermark: self.gc_watermark },
            is_traceable: is_dot == Some(true)
                && locks_both_voters
                && base.as_ref().is_some_and(|base| base.digest == proposal.offer.base),
            base: base.or(seen).unwrap_or_default(),
            mark,
            records: proposal.records.clone(),
            sync: proposal.policy.dw > 0,
        });
        Some(match proposal.cutoff_ms {
            Some(cutoff_ms) => Request::ReofferUntil(offer, cutoff_ms),
            None => Request::Reoffer(offer),
        })
    }

    fn voted_again(self: &Arc<Self>, at: u32, node: u16, result: Result<Bytes, CallError>) {
        let vote = result.as_ref().ok().and_then(|body| decode(body)).unwrap_or(missing_vote(&result));
        let cause = Cause::Peer(self.view.node(node).tag, None);
        self.event(&[at], &[cause], &mut |_| Event::Voted(node, vote));
    }

    /// Whether the origins of all forwarded writes in a draft are still waiting, and will not repeat them.
    async fn claim(&self, at: u32) -> Option<bool> {
        let tickets =
            |proposal: &mut Proposal| proposal.operations.iter().filter_map(|one| one.ticket.clone()).collect();
        let tickets: Vec<_> = self.if_open(at, tickets)?;
        let claims: Vec<_> = tickets.iter().map(|ticket| ticket.claim(&self.coordinator.peers)).collect();
        Some(!join_all(claims).await.contains(&false))
    }
}

/// The writes that a draft has seen, according to its own state.
fn seen_by(key: &StorageKey, state: &NewState) -> Option<Summary> {
    match state {
        NewState::Object(object) => Some(Summary::of(&Object::<Bytes>::decode(object).ok()?, key)),
        NewState::Changes(changes) => Summary::read(&mut Reader::new(changes)).ok(),
    }
}
