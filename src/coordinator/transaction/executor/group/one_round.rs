//! Commits a group in one round, by letting the proposal carry the lock request.
//!
//! The first home node of the keys locks them only here, and runs the transaction on its own copies. Another home node
//! accepts the proposal only if it can lock the keys and has equal copies, and the executor votes after it.
//!
//! # Contract
//! - Any vote proves that a majority has locked equal copies, just as after a round of locking. Recovery therefore
//!   needs no case of its own.
//! - The lock is logged here before anything is sent.
//! - The transaction may have read stale copies, so no reply is valid without a commit. If both other nodes decline, the
//!   group aborts, and its caller repeats the transaction. The keys then take two rounds for a while.
//! - Undeclared keys with the same home nodes join the proposal. A group that turns out to need other keys, an fsync or a
//!   late reply first completes its locks.

use super::RunningGroup;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::voting::{Proposal, VOTE_TIME_MAX};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::summary::Summary;
use crate::domain::ring_config::Phase;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::{Conditional, Copies, Request, Response, Write, size_of_writes};
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::lock_round::{Locking, NotLocked};
use crate::dynamo::transaction::locked_key::{LockedKey, share};
use crate::storage::commit::store::Fsync;
use crate::util::codec::Reader;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The most keys of such a group. A larger one would have too much to repeat.
const KEYS_MAX: usize = 32;

/// What has become of a proposal that carries its lock request.
pub(super) enum Verdict {
    /// A majority has accepted it, and has fenced its keys.
    Committed,
    /// No node has accepted it, and none ever will.
    Declined,
    /// Only a recovery can tell.
    InDoubt,
}

impl RunningGroup {
    /// Whether no other node has been asked for the locks yet.
    pub fn is_locked_only_here(&self) -> bool {
        self.locked_here_ms.is_some()
    }

    /// Locks a new group's keys only at this node. Returns false if the group has to lock them as usual.
    pub async fn lock_only_here(&mut self, keys: &[StorageKey]) -> bool {
        let Some(homes) = self.common_homes(keys).map(Arc::new) else { return false };
        let (view, now_ms) = (&self.view, self.participant.replica.clock.now_ms());
        self.header.acceptors = homes.read.iter().map(|node| self.tag(*node)).collect();
        self.asked.insert(view.me as u16);
        self.participant.send_releases(view, |node| node == view.own().tag);
        self.locked_here_ms = self.lock_here(keys, homes).await.then_some(now_ms);
        self.is_locked_only_here()
    }

    /// Locks the optimistic keys of such a group here too, if they qualify. Returns false if they have changed since
    /// they were read. Only the commit shows whether they were current.
    pub async fn add_optimistic_keys(&mut self) -> bool {
        if !self.is_locked_only_here() || self.optimistic.is_empty() || self.optimistic.len() > KEYS_MAX {
            return true;
        }
        let all = Vec::from_iter(self.keys().cloned());
        let Some(homes) = self.common_homes(&all) else { return true };
        if !self.lock_here(&all[self.keys.len()..], Arc::new(homes)).await {
            return true;
        }
        std::mem::take(&mut self.optimistic).iter().all(|(key, read)| self.is_current(key, read))
    }

    async fn lock_here(&mut self, keys: &[StorageKey], homes: Arc<Homes>) -> bool {
        let (participant, view, me) = (self.participant.clone(), self.view.clone(), self.view.me as u16);
        let request = Request::Lock(self.header.clone(), keys.to_vec(), false);
        let response = participant.call(&view, me, request, participant.peers.request_timeout()).await;
        let Response::Copies(Copies { summaries, is_writable: true }) = response else { return false };
        if summaries.contains(&None) {
            return false;
        }
        for (key, summary) in keys.iter().zip(summaries) {
            let grants = [(me, summary.map(|summary| share(summary, None)))].into_iter().collect();
            self.keys.insert(key.clone(), LockedKey { homes: homes.clone(), host: me, hosted_bytes: 0, grants });
        }
        true
    }

    /// The three home nodes that all the keys share, if their group may be committed in one round.
    fn common_homes(&self, keys: &[StorageKey]) -> Option<Homes> {
        let (participant, view, now) = (&self.participant, &*self.view, Instant::now());
        let homes = self.homes(keys.first()?);
        let qualifies = |key: &StorageKey| {
            let policy = view.policies[usize::from(key.database())];
            (homes.read.len(), policy.r, policy.w, policy.dw) == (3, 2, 2, 0)
                && self.homes(key) == homes
                && !participant.locks.drafts.is_suspended(key.token(), now)
        };
        // A majority must include the node that runs the plain writes.
        let is_first_home = || {
            let may_be_first = |node: &&u16| participant.first_homes.may_be_first(view, &homes, **node);
            homes.read.iter().filter(may_be_first).eq([&(view.me as u16)])
        };
        // With fsyncs, the lock and the two votes would have to wait for one another.
        // If the only local peer declined, the group would have to wait for another region.
        let are_equally_near = homes.has_spare() || homes.count(|node| view.is_distant(node)) != 1;
        (view.phase == Phase::Stable
            && are_equally_near
            && homes.own_region.is_none()
            && keys.len() <= KEYS_MAX
            && participant.replica.store().fsync() != Fsync::Always
            && !participant.is_unsure()
            && keys.iter().all(qualifies)
            && is_first_home())
        .then_some(homes)
    }

    /// Whether the changes among some writes start from the locked copies. A write of another region may have arrived
    /// since, and equal copies would then not prove that a majority can apply them.
    pub(super) fn builds_on_locked_copies(&self, writes: &[Write]) -> bool {
        !self.view.has_regions()
            || writes.iter().all(|write| {
                let Some(changes) = write.start_of_changes() else { return true };
                let locked = self.keys[&write.key].copy_at(self.view.me as u16);
                locked.zip(Summary::read(&mut Reader::new(changes)).ok()).is_some_and(|(own, base)| own.includes(&base))
            })
    }

    /// Makes the group's keys take two rounds for a while.
    pub(super) fn suspend_one_round(&self) {
        let round_trip = self.participant.peers.round_trip();
        self.keys.keys().for_each(|key| self.participant.locks.drafts.suspend(key.token(), round_trip));
    }

    /// Locks the keys at the other home nodes too, together with further keys. The group can no longer commit if that
    /// fails, or if it has not read the current state.
    pub(super) async fn complete_locks(&mut self, more: &[StorageKey], locking: Locking) -> Result<(), NotLocked> {
        let (locked_ms, me) = (self.locked_here_ms.take().unwrap_or_default(), self.view.me as u16);
        let read = std::mem::take(&mut self.keys);
        let keys: Vec<StorageKey> = read.keys().chain(more).cloned().collect();
        let mut result = self.lock_at_homes(&keys, locking).await;
        let is_current =
            |(key, own): (&StorageKey, &LockedKey)| own.copy_at(me).is_some_and(|own| self.is_current(key, own));
        if result.is_ok()
            && (!read.iter().all(is_current)
                || self.participant.has_expired_since(&keys[..read.len()], locked_ms).await)
        {
            result = Err(NotLocked::TooFew(Failure::Aborted, false));
        }
        if result.is_err() {
            self.keys.extend(read);
            self.is_broken = true;
            self.suspend_one_round();
        }
        result
    }

    /// Proposes the writes to the other home nodes, and votes once one of them has accepted.
    pub(super) async fn propose_with_locks(&mut self, proposal: &Proposal) -> Verdict {
        let (participant, view, me) = (self.participant.clone(), self.view.clone(), self.view.me as u16);
        let base = |(key, locked): (&StorageKey, &LockedKey)| Some((key.clone(), locked.copy_at(me)?.digest));
        let request = Request::LockAndPropose(Box::new(Conditional {
            group: self.header.clone(),
            bases: self.keys.iter().filter_map(base).collect(),
            locked_ms: self.locked_here_ms.unwrap_or_default(),
            writes: proposal.writes.clone(),
            records: proposal.records.clone(),
        }));
        let is_peer = |node: &u16| *node != me && view.nodes[usize::from(*node)].is_reachable();
        let peers: Nodes = self.keys[0].homes.all().filter(is_peer).collect();
        self.asked.extend(&peers);
        participant.send_releases(&view, |_| true);
        let time = participant.peers.time_for(size_of_writes(&proposal.writes));
        let (mut calls, mut declined) = (Calls::new(&participant, &view, time).extended(VOTE_TIME_MAX), 0);
        calls.send_to_all(&peers, &request);
        while let Some((_, response)) = calls.next().await {
            if response == Response::Done || is_broken(Mutation::VotesWithoutAcceptance) {
                // The ledger already has the records.
                let vote = Request::Propose(self.header.clone(), proposal.writes.clone());
                let has_voted = participant.call(&view, me, vote, time).await == Response::Done;
                return if has_voted { Verdict::Committed } else { Verdict::InDoubt };
            }
            if let Response::Fenced(id) = response {
                participant.ledger.lock().fence(id.stream, id.number);
            }
            if response != Response::Refused {
                // A recovery is quicker than waiting for a node that may be down.
                calls.wait_only_for_stragglers(Duration::ZERO);
            }
            declined += usize::from(matches!(
                response,
                Response::Declined | Response::Queued | Response::Abstained | Response::Fenced(_)
            ));
        }
        self.suspend_one_round();
        if declined == peers.len() { Verdict::Declined } else { Verdict::InDoubt }
    }
}
