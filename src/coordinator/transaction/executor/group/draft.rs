//! Commits a group as one [logged draft](crate::coordinator::transaction::participant::logged_drafts), in one round trip.
//!
//! The first home node of all the keys locks them only here, and runs the transactions on its own copies. Another home
//! node stores their writes if it has equal copies of every key that they have used. From there on, the
//! [rules](crate::dynamo::plain_write::draft) are those of a plain write.
//!
//! # Contract
//! - The transactions may have read stale copies, so no reply is valid without an acceptance.
//! - Undeclared keys join the draft if they have the same home nodes in the same order.
//! - The writes use this node's actor, which is safe only in a draft. A group that is refused, or turns out not to fit
//!   into one, therefore aborts. Its callers then run their transactions again, with locks.

use super::{Committed, Drafting, Replication, RunningGroup};
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::request::voted::gate::OpenKey;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::distribution::{Distribution, Learners};
use crate::coordinator::transaction::locks::LockSet;
use crate::coordinator::transaction::participant::logged_drafts::{note_key, second_offers, vote_in};
use crate::coordinator::transaction::participant::{Participant, QUEUE_WAIT};
use crate::coordinator::transaction::voting::{Proposal, Reply};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::value_patch::value_bytes_min;
use crate::domain::ring_config::Phase;
use crate::dynamo::first_home::Contact;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::{LoggedDraft, Request, Response, Write, encode, size_of_writes};
use crate::dynamo::plain_write::draft::{Draft, Event, Poll};
use crate::dynamo::quorum::draft::{Decision, Effect, Vote, Votes};
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::lock_round::NotLocked;
use crate::dynamo::transaction::locked_key::{LockedKey, share};
use crate::dynamo::transaction::queue::SHARED_KEYS_MAX;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::renewal::DRAFT_MARGIN_MS;
use crate::replica::write::workspace::Workspace;
use crate::runtime::offload;
use crate::storage::commit::batch::Batch;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

/// A draft that may have been offered. If it is dropped before its note is, this node keeps offering it.
struct Offered {
    participant: Arc<Participant>,
    draft: Arc<LoggedDraft>,
    /// Present until the draft is decided.
    epoch: Option<EpochGuard>,
    _keys: Vec<OpenKey>,
}

impl Drop for Offered {
    fn drop(&mut self) {
        if let Some(epoch) = self.epoch.take() {
            self.participant.replica.retire_all_actors();
            self.participant.ledger.end_draft(&self.draft.records, None);
            self.participant.lose_draft(LoggedDraft::clone(&self.draft), epoch);
        }
    }
}

impl RunningGroup {
    /// Whether the group commits as a draft.
    pub fn is_draft(&self) -> bool {
        self.drafting.is_some()
    }

    /// Locks a new group's keys only at this node. Returns false if the group has to lock them at a majority.
    pub async fn lock_for_draft(&mut self, keys: &[StorageKey]) -> bool {
        let Some(homes) = keys.first().map(|key| self.homes(key)).filter(|homes| self.may_draft(homes)) else {
            return false;
        };
        let (locks, locked_ms) = (LockSet::default(), self.participant.replica.clock.now_ms());
        self.header.acceptors = homes.read.iter().map(|node| self.tag(*node)).collect();
        self.drafting = Some(Drafting { locks, locked_ms, cutoff_ms: u64::MAX });
        match self.lock_here(keys, Arc::new(homes), QUEUE_WAIT).await {
            Ok(()) => self.workspace.write_as_draft(),
            Err(_) => (self.drafting, self.keys, self.header.acceptors) = Default::default(),
        }
        self.is_draft()
    }

    /// Whether this node can draft the keys that have these home nodes.
    fn may_draft(&self, homes: &Homes) -> bool {
        let (participant, view) = (&self.participant, &*self.view);
        let may_be_first = |node: &&u16| participant.first_homes.may_be_first(view, homes, **node);
        // If the only local peer refused, the group would have to wait for another region.
        let are_equally_near = homes.has_spare() || homes.count(|node| view.is_distant(node)) != 1;
        view.phase == Phase::Stable
            && homes.read.len() == 3
            && homes.own_region.is_none()
            && are_equally_near
            && participant.may_log_drafts()
            && self.has_room_in_backlog()
            && homes.read.iter().filter(may_be_first).eq([&(view.me as u16)])
    }

    /// Adds keys to a draft. They must have the same first home node, because rival drafts of a key could block it.
    pub(super) async fn lock_here(
        &mut self,
        keys: &[StorageKey],
        homes: Arc<Homes>,
        patience: Duration,
    ) -> Result<(), NotLocked> {
        const UNFIT: NotLocked = NotLocked::TooFew(Failure::Aborted, false);
        let (participant, now, me) = (&self.participant, Instant::now(), self.view.me as u16);
        let fits = |key: &StorageKey| {
            let policy = self.view.policy_of(key);
            (policy.r, policy.w, policy.dw) == (2, 2, 0)
                && self.homes(key) == *homes
                && !participant.locks.drafts.is_suspended(key.token(), now)
        };
        let are_fit = self.keys.len() + keys.len() <= SHARED_KEYS_MAX && keys.iter().all(fits);
        let drafting = self.drafting.as_mut().filter(|_| are_fit).ok_or(UNFIT)?;
        let tokens = Vec::from_iter(keys.iter().map(StorageKey::token));
        for lock in drafting.locks.request(&participant.locks, &tokens.into()) {
            // The draft of a plain write may hold a key for a round trip.
            let granted = timeout(patience + 2 * participant.peers.round_trip(), lock.granted()).await;
            granted.map_err(|_| NotLocked::Contended)?;
        }
        let (copies, deadline_ms) = participant.inspect_with_deadline(keys, drafting.locked_ms).await;
        drafting.cutoff_ms = drafting.cutoff_ms.min(deadline_ms.unwrap_or(u64::MAX));
        for (key, summary) in keys.iter().zip(copies.summaries) {
            let grants = [(me, Some(share(summary.ok_or(UNFIT)?, None)))].into_iter().collect();
            self.keys.insert(key.clone(), LockedKey { homes: homes.clone(), host: me, hosted_bytes: 0, grants });
        }
        Ok(())
    }

    /// Offers the draft, and stores it once it is accepted. Returns the home nodes that have missed it.
    pub(super) async fn commit_draft(
        &mut self,
        report_early: &mut (dyn FnMut(Committed) + Send),
    ) -> Result<Vec<NodeTag>, Failure> {
        let (participant, view) = (self.participant.clone(), self.view.clone());
        let workspace = std::mem::replace(&mut self.workspace, Workspace::new(&participant.replica));
        let (turn, voters) = (participant.first_homes.hold(), self.voters());
        let mut offered = self.log_draft(&workspace, &voters).await?;
        let (draft, id) = (offered.draft.clone(), self.header.id);
        let time = participant.peers.time_for(size_of_writes(&draft.writes));
        let mut calls = Calls::new(&participant, &view, time).extended(participant.peers.lock_wait_max());
        let effect = if draft.writes.is_empty() { Effect::None } else { Effect::Computes };
        let mut machine = Draft::new(effect, Votes::new(voters.iter().copied()));
        machine.step(Event::Logged);
        participant.own_groups.applies.lock().begin(id.timestamp);
        calls.send_to_all(&voters, &self.first_offer(&draft));
        let decision = self.decide(&draft, &mut machine, &mut calls).await;
        drop(turn);

        if decision != Decision::Commit || effect == Effect::None {
            let missed = if decision == Decision::Abandon { &self.header.acceptors[..] } else { &[] };
            participant.own_groups.note_applied(id, missed);
            if decision == Decision::Retry && offered.epoch.take().is_some() {
                return Err(self.withdraw_note(&draft).await);
            }
            return match (decision, effect) {
                (Decision::Commit, _) => Ok(Vec::new()),
                (Decision::Abandon, Effect::Computes) => Err(Failure::InDoubt),
                _ => Err(Failure::Aborted),
            };
        }
        let (is_logged, mut logged) = self.store(workspace, offered).await;
        self.has_written = true;
        self.publish().await;
        self.unlock_draft();
        // Only the note of a forwarded draft counts as this node's copy, because a recovery may withdraw any other.
        let is_kept = is_logged || !draft.records.is_empty() || is_broken(Mutation::RepliesBeforeStore);
        let has_copy = is_kept || timeout(participant.peers.straggler_wait(), &mut logged).await == Ok(Ok(true));
        if has_copy {
            report_early(Ok(Replication::Logged(id)));
        }
        let mut missed = self.replicate(&draft, &mut machine, calls).await;
        participant.own_groups.note_applied(id, &missed);
        let patience = if missed.is_empty() { Duration::ZERO } else { time };
        if !has_copy && (logged.is_terminated() || timeout(patience, logged).await != Ok(Ok(true))) {
            missed.push(view.own().tag);
        }
        Ok(missed)
    }

    pub(super) fn unlock_draft(&mut self) {
        self.drafting.iter_mut().for_each(|drafting| drafting.locks = LockSet::default());
    }

    fn contact(&self, node: u16) -> Contact {
        self.participant.first_homes.voter_contact(&self.view, node)
    }

    /// The nodes that get the first offer. An overdue one may be about to take over, so it is the last resort.
    fn voters(&self) -> Nodes {
        let contacts = Vec::from_iter(self.keys[0].homes.all().map(|node| (node, self.contact(node))));
        let best = contacts.iter().map(|(_, contact)| *contact).fold(Contact::Overdue, Contact::max);
        contacts.into_iter().filter(|(_, contact)| *contact == best).map(|(node, _)| node).collect()
    }

    /// Makes reads of the written keys wait, and logs the draft.
    async fn log_draft(&mut self, workspace: &Workspace, voters: &[u16]) -> Result<Offered, Failure> {
        let mut offered = self.open_draft(workspace, voters).ok_or(Failure::Aborted)?;
        let (participant, draft, mut batch) = (&self.participant, &*offered.draft, Batch::new());
        if draft.writes.is_empty() {
            return Ok(offered);
        }
        participant.put_note(&mut batch, note_key(draft), Some(encode(draft).into()));
        match timeout(participant.peers.straggler_wait(), participant.commit(batch, false)).await {
            Ok(Response::Done) => offered.epoch = Some(self.epoch.clone()),
            Ok(_) => {
                participant.ledger.end_draft(&draft.records, Some(false));
                return Err(Failure::Aborted);
            }
            Err(_) => return Err(self.withdraw_note(draft).await),
        }
        Ok(offered)
    }

    /// Returns `None` if the draft cannot be offered.
    fn open_draft(&mut self, workspace: &Workspace, voters: &[u16]) -> Option<Offered> {
        let (participant, me, now) = (&self.participant, self.view.me as u16, Instant::now());
        let (replica, cutoff_ms) = (&participant.replica, self.drafting.as_ref()?.cutoff_ms);
        if voters.is_empty() || self.is_broken || offload::is_large(0, workspace.size().encoded) {
            return None;
        }
        let writes = workspace.writes(replica).filter(|writes| !offload::is_large(0, size_of_writes(writes)))?;
        // If one voter failed and the offer reached the other too late, the draft would stay in doubt.
        let is_near_deadline = cutoff_ms < replica.clock.now_ms() + DRAFT_MARGIN_MS;
        if is_near_deadline && !writes.is_empty() && !is_broken(Mutation::DraftsNearDeadline) {
            return None;
        }
        let base = |key: &StorageKey| Some(self.keys.get(key)?.copy_at(me)?.digest);
        let mut keys = Vec::with_capacity(writes.len());
        for Write { key, .. } in &writes {
            // Keys of different databases can share a token, and then take the route with locks.
            keys.push(participant.locks.drafts.open(key.token(), now).ok()?.fenced());
            // Repair does not wait for the lock, and neither does a write during a network partition.
            replica.digest_as_home(key, 0).ok().filter(|own| Some(*own) == base(key))?;
        }
        let draft = Arc::new(LoggedDraft {
            id: self.header.id,
            last: replica.clock.last(),
            bases: self.keys.keys().map(|key| Some((key.clone(), base(key)?))).collect::<Option<_>>()?,
            cutoff_ms,
            records: if writes.is_empty() { Arc::default() } else { std::mem::take(&mut self.records).into() },
            writes: writes.into(),
        });
        participant.ledger.admit(&draft.records, None).ok()?;
        Some(Offered { participant: participant.clone(), draft, epoch: None, _keys: keys })
    }

    /// Voids a logged draft that no node has accepted, and returns the failure of its transactions.
    async fn withdraw_note(&self, draft: &LoggedDraft) -> Failure {
        let mut batch = Batch::new();
        self.participant.put_note(&mut batch, note_key(draft), None);
        let is_void = self.participant.void_drafts(batch, drop).await;
        self.participant.ledger.end_draft(&draft.records, is_void.then_some(false));
        if is_void { Failure::Aborted } else { Failure::InDoubt }
    }

    fn first_offer(&self, draft: &LoggedDraft) -> Request {
        let (replica, mut draft) = (&self.participant.replica, Box::new(draft.clone()));
        let patch = |write: &Write| (write.bytes() >= value_bytes_min()).then(|| replica.patch_write(write)).flatten();
        if draft.writes.iter().any(|write| write.bytes() >= value_bytes_min()) {
            draft.writes = draft.writes.iter().map(|write| patch(write).unwrap_or_else(|| write.clone())).collect();
        }
        // A client's next message must not overtake those of its transaction.
        Request::Offer(draft, self.messages.is_empty() && !self.view.has_regions())
    }

    /// Counts the votes, and offers the draft again while it is in doubt.
    async fn decide(&self, draft: &LoggedDraft, machine: &mut Draft, calls: &mut Calls<'_>) -> Decision {
        let (Participant { peers, first_homes, .. }, sent) = (&*self.participant, Instant::now());
        loop {
            let poll_at = Instant::now() + RETRY_PAUSE + peers.round_trip();
            let effects = match calls.next_before(poll_at).await {
                Some((node, response)) => {
                    self.note_response(node);
                    machine.step(Event::Voted(node, self.vote_in(draft, response)))
                }
                None if Instant::now() >= calls.deadline => machine.step(Event::Interrupted),
                None => {
                    sleep_until(poll_at).await;
                    machine.step(Event::Overdue);
                    let is_current = |node| self.contact(node) == Contact::Current;
                    let late = machine.votes().late_nodes(self.keys[0].homes.read.iter().copied(), is_current);
                    late.into_iter().for_each(|node| drop(machine.step(Event::Invited(node))));
                    machine.step(Event::Polled(Poll {
                        elapsed: sent.elapsed(),
                        limits: peers.limits(),
                        responds: &|node| self.contact(node) != Contact::Skipped,
                        may_go_unchecked: false,
                        cannot_call: first_homes.cannot_call(),
                        other_homes: 2,
                    }))
                }
            };
            if let Some(decision) = effects.decision {
                return decision;
            }
            if !effects.reoffers.is_empty() {
                let bases = self.keys.values().map(|locked| locked.copy_at(self.view.me as u16).cloned());
                calls.send_to_all(&effects.reoffers, &Request::OfferAgain(second_offers(&self.view, draft, bases)));
            }
        }
    }

    /// Like [`vote_in`], but also stops drafting a key whose copies keep differing.
    fn vote_in(&self, draft: &LoggedDraft, response: Response) -> Vote {
        let (gate, round_trip) = (&self.participant.locks.drafts, self.participant.peers.round_trip());
        if let Response::Differs(at) = response
            && let Some((key, _)) = draft.bases.get(at as usize)
            && gate.differs_again(key.token(), Instant::now(), round_trip)
        {
            gate.suspend(key.token(), round_trip);
        }
        if is_broken(Mutation::VotesWithoutAcceptance) { Vote::Accepted } else { vote_in(&response) }
    }

    /// Stores an accepted draft, and deletes its note. Returns whether its writes are logged now, and in the end.
    async fn store(&self, workspace: Workspace, mut offered: Offered) -> (bool, oneshot::Receiver<bool>) {
        let (participant, draft, mut batch) = (self.participant.clone(), offered.draft.clone(), Batch::new());
        participant.ledger.end_draft(&draft.records, Some(true));
        // A region's transactions share an actor, which must not become this node's own.
        let is_stored = match self.keys[0].homes.learners.is_empty() {
            true => workspace.apply(&participant.replica, &mut batch, participant.replica.clock.now_ms()).is_ok(),
            false => participant.merge_writes(self.scope, draft.writes.to_vec(), false).await == Response::Done,
        };
        let (epoch, (report, logged)) = (offered.epoch.take_if(|_| is_stored), oneshot::channel());
        if is_stored {
            participant.put_note(&mut batch, note_key(&draft), None);
        }
        self.participant.replica.submit(batch, false, move |result| {
            if result.is_err() {
                participant.replica.retire_all_actors();
                participant.lose_votes(&draft, false);
            }
            let _ = report.send(is_stored && result.is_ok());
            drop(epoch);
        });
        (is_stored && !self.keys[0].homes.learners.is_empty(), logged)
    }

    /// Sends a stored draft to the home nodes that have not accepted it, and returns those that still lack it.
    async fn replicate(&self, draft: &LoggedDraft, machine: &mut Draft, mut calls: Calls<'_>) -> Vec<NodeTag> {
        let (participant, view, homes) = (&self.participant, &*self.view, &self.keys[0].homes);
        let proposal = || Proposal::new(view, self.scope, draft.writes.clone(), Reply::WhenDecided);
        let has_learners = !homes.learners.is_empty();
        let learners = has_learners.then(|| Learners::send(participant, view, &self.header, &proposal())).flatten();
        calls.wait_only_for_stragglers(Duration::ZERO);
        while let Some((node, response)) = calls.next().await {
            machine.step(Event::Voted(node, self.vote_in(draft, response)));
        }
        let has_it = |node: u16| usize::from(node) == view.me || machine.votes().of(node) == Vote::Accepted;
        let mut missed = Vec::new();
        if !homes.all().all(has_it) {
            let proposal = proposal();
            let mut distribution = Distribution::new(participant, view, &self.header, &proposal);
            distribution.send_to_stragglers(has_it);
            missed = distribution.finish(0).await.0;
        }
        if let Some(mut learners) = learners {
            missed.extend(Box::pin(learners.finish()).await);
        }
        for node in &missed {
            draft.writes.iter().for_each(|write| participant.replica.note_missed(*node, &write.key));
        }
        missed
    }
}
