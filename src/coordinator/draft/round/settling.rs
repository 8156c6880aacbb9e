//! Settles a draft that is [in doubt](crate::dynamo::draft::votes), by offering it again to the nodes that respond.

use super::{OWN_DISK, Round, State, note_of};
use crate::coordinator::draft::proposal::{Author, Proposal, Setting};
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::request::waits::Cause;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::locks::Lock;
use crate::coordinator::transaction::participant::comparing::voters;
use crate::coordinator::transaction::participant::lost_drafts::round_note_key;
use crate::coordinator::transaction::participant::second_offers::{second_offers, vote_in};
use crate::domain::object::summary::Summary;
use crate::dynamo::draft::proposer::{Event, Poll};
use crate::dynamo::draft::votes::Vote;
use crate::dynamo::first_home::Contact;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::transaction::{LoggedDraft, Request, size_of_writes};
use crate::runtime::env::boxed;
use crate::storage::commit::batch::Batch;
use futures_util::future::join_all;
use std::sync::Arc;
use tokio::time::{Instant, sleep, sleep_until, timeout};

impl<A: Author> Round<A> {
    /// Starts to settle the drafts that are still open after a pause. If a draft's only voter fails, no response arrives
    /// that would start the settling.
    pub(super) fn settle_if_unanswered(self: &Arc<Self>) {
        let round = Arc::downgrade(self);
        self.runtime.spawn(boxed(async move {
            sleep(RETRY_PAUSE).await;
            round.upgrade().inspect(|round| round.step_all(OWN_DISK, Event::Overdue));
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
    fn if_open<T>(&self, at: u32, visit: impl FnOnce(&Proposal<A>) -> T) -> Option<T> {
        Some(&self.state.lock().proposals[at as usize]).filter(|proposal| proposal.machine.is_open()).map(visit)
    }

    fn contact(&self, node: u16) -> Contact {
        self.setting.participant.first_homes.voter_contact(&self.setting.view, node)
    }

    /// Polls a draft until it is decided, and then waits for the votes on its second offers.
    async fn settle(self: &Arc<Self>, at: u32) -> Option<()> {
        let Setting { participant, view, .. } = &self.setting;
        sleep(RETRY_PAUSE + participant.peers.round_trip()).await;
        let draft = self.if_open(at, |proposal| proposal.draft.clone())?;
        let time = participant.peers.time_for(size_of_writes(&draft.writes));
        let mut calls = Calls::new(participant, view, time).extended(participant.peers.lock_wait_max());
        self.poll(at, &draft, &mut calls).await;
        while self.count_vote(at, &mut calls, None).await {}
        for node in std::mem::take(&mut calls.pending) {
            self.step(at, Event::Voted(node, Vote::Unknown));
        }
        Some(())
    }

    /// Returns once the draft is decided.
    async fn poll(self: &Arc<Self>, at: u32, draft: &LoggedDraft, calls: &mut Calls<'_>) -> Option<()> {
        let Setting { participant, view, .. } = &self.setting;
        let (_fence, key) = (self.fence_renewal(draft), &draft.bases[0].0);
        let keys = Vec::from_iter(draft.bases.iter().map(|(key, _)| key.clone()));
        let (copies, homes) = (participant.inspect(&keys).await.summaries, voters(view, key));
        // A large draft usually needs no second offer, but only more time.
        let mut request = None;
        while Instant::now() < calls.deadline {
            self.invite_late_nodes(at, &homes).await?;
            let responsive =
                Vec::from_iter(homes.iter().copied().filter(|node| self.contact(*node) != Contact::Skipped));
            let tickets = self.if_open(at, |proposal| proposal.author.claims(&self.setting, key))?;
            let poll = Poll {
                elapsed: self.sent.elapsed(),
                limits: participant.peers.limits(),
                responds: &|node| responsive.contains(&node),
                may_go_unchecked: tickets.is_some(),
                cannot_call: participant.first_homes.cannot_call(),
                other_homes: homes.len() - 1,
            };
            let effects = self.step(at, Event::Polled(poll));
            if !effects.reoffers.is_empty() {
                request = request.or_else(|| self.second_offer(at, &copies));
                match &request {
                    Some(request) => calls.send_to_all(&effects.reoffers, request),
                    None => {
                        calls.pending.extend(effects.reoffers);
                        calls.deadline = Instant::now();
                    }
                }
            }
            if effects.claims {
                let claims = Vec::from_iter(tickets.iter().flatten().map(|ticket| ticket.claim(&participant.peers)));
                let is_granted = !join_all(claims).await.contains(&false);
                self.step(at, Event::Claimed(is_granted));
            }
            let next_poll = Instant::now() + RETRY_PAUSE;
            while self.count_vote(at, calls, Some(next_poll)).await {}
            self.if_open(at, |_| ())?;
            sleep_until(next_poll).await;
        }
        self.step(at, Event::Interrupted);
        Some(())
    }

    /// Counts the next vote on a second offer. Returns false if none arrives in time.
    async fn count_vote(self: &Arc<Self>, at: u32, calls: &mut Calls<'_>, until: Option<Instant>) -> bool {
        let Some((node, response)) = calls.next_before(until.unwrap_or(calls.deadline)).await else { return false };
        let cause = Cause::Peer(self.setting.view.node(node).tag, None);
        self.event(&[at], &[cause], &mut |_| Event::Voted(node, vote_in(&response)));
        true
    }

    /// Adds the home nodes that got no first offer, if they are needed. Returns `None` if the draft is decided.
    async fn invite_late_nodes(self: &Arc<Self>, at: u32, homes: &[u16]) -> Option<()> {
        let is_current = |node| self.contact(node) == Contact::Current;
        let late =
            self.if_open(at, |proposal| proposal.machine.votes().late_nodes(homes.iter().copied(), is_current))?;
        if late.is_empty() {
            return Some(());
        }
        // The note must no longer say that any node has got no offer.
        let (participant, mut batch) = (&self.setting.participant, Batch::background());
        {
            let State { proposals, note_key, .. } = &mut *self.state.lock();
            let (old, new) = (note_key.as_mut()?, round_note_key(self.number, &[]));
            if *old != new {
                participant.put_note(&mut batch, new.clone(), note_of(proposals));
                participant.put_note(&mut batch, std::mem::replace(old, new), None);
            }
            drop(batch);
        }
        let logged = timeout(participant.peers.request_timeout(), participant.replica.commit(Batch::new(), self.sync));
        if logged.await.is_ok_and(|result| result.is_ok()) {
            late.into_iter().for_each(|node| drop(self.step(at, Event::Invited(node))));
        }
        Some(())
    }

    /// Keeps reads from finding a key expired at this node while a silent voter may have accepted its renewal. A
    /// transaction has fenced its keys anyway.
    fn fence_renewal(&self, draft: &LoggedDraft) -> Option<Lock> {
        let participant = &self.setting.participant;
        let settled_by_ms =
            participant.replica.clock.now_ms() + 2 * participant.peers.lock_wait_max().as_millis() as u64;
        (draft.cutoff_ms < settled_by_ms && !A::IS_TRANSACTION).then(|| {
            let lock = participant.locks.request(Owner::Transaction, vec![draft.bases[0].0.token()]);
            lock.fence(draft.cutoff_ms);
            lock
        })
    }

    /// The second offer of a draft, given the summaries of this node's stored copies.
    fn second_offer(&self, at: u32, copies: &[Option<Summary>]) -> Option<Request> {
        let Setting { participant, view, .. } = &self.setting;
        let whole = |Proposal { author, draft, .. }: &Proposal<A>| {
            Some(LoggedDraft { writes: author.whole_writes(&participant.replica, draft)?, ..draft.clone() })
        };
        Some(Request::OfferAgain(second_offers(view, &self.if_open(at, whole)??, copies.iter().cloned())))
    }
}
