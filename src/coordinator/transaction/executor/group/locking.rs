//! Locks a group's keys at their home nodes, by driving a [`LockRound`]: either before they are used, or afterwards if
//! they are used optimistically.

use super::{QUEUED_MAX, RunningGroup, TIME_PER_KEY};
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::participant::Participant;
use crate::coordinator::transaction::scope::needs_spare;
use crate::domain::key::StorageKey;
use crate::domain::object::summary::Summary;
use crate::dynamo::first_home::Contact;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::Response;
use crate::dynamo::standing::Standing;
use crate::dynamo::transaction::homes::{Homes, are_spread, majority};
use crate::dynamo::transaction::lock_round::{Conditions, LockRound, Locking, NotLocked};
use crate::dynamo::transaction::locked_key::share;
use crate::dynamo::transaction::queue::SHARED_KEYS_MAX;
use crate::runtime::offload;
use bytes::Bytes;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How often a group checks whether the nodes that have not responded are still worth waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The most optimistic keys that are locked in one round.
const VALIDATED_AT_ONCE: usize = 32_768;

/// No speculation begins from this position in the group on. Each one may use up a position, and the remaining
/// positions are reserved for transactions.
const POSITIONS_MAX: u16 = u16::MAX / 2;

impl RunningGroup {
    /// Locks keys that the group does not hold yet. After an error, some nodes keep their locks until the group ends.
    pub async fn lock(&mut self, keys: &[StorageKey], locking: Locking) -> Result<(), NotLocked> {
        if self.is_draft() {
            return Box::pin(self.lock_here(keys, self.keys[0].homes.clone(), locking.patience())).await;
        }
        let own = self.keys.first().filter(|_| self.is_confined).map(|(_, locked)| &locked.homes.read);
        if own.is_some_and(|own| are_spread(keys.iter().map(|key| self.homes(key).read).chain([own.clone()]))) {
            return Err(NotLocked::TooFew(Failure::Aborted, false));
        }
        if self.scope.includes_first_region && self.keys.is_empty() {
            // This node cannot host a key that it is still receiving, and each attempt would block the first region.
            let Participant { replica, peers, .. } = &*self.participant;
            timeout(peers.request_timeout(), replica.loans.received(keys)).await.map_err(|_| NotLocked::Contended)?;
        }
        let mut round = self.plan_round(keys, locking);
        let silences = self.participant.first_homes.silences.load(Relaxed);
        // Locking in order would wait for one node's fsync after another. Reserved keys can be locked at all nodes at once.
        round.only_reserves =
            matches!(locking, Locking::InOrder(_)) && self.header.needs_fsync && !offload::is_large(keys.len(), 0);
        self.collect_with_spares(&mut round, keys, locking.patience()).await?;
        if round.only_reserves {
            round = self.plan_round(keys, Locking::Within(locking.patience()));
            self.collect_with_spares(&mut round, keys, locking.patience()).await?;
        }
        // A first home that has just fallen silent may have a draft in doubt, whose second offer is queued behind these
        // locks. Asking again lets that offer go first.
        let first_homes = &self.participant.first_homes;
        if first_homes.silences.load(Relaxed) != silences
            && !matches!(locking, Locking::Within(_))
            && !round.awaits_stragglers
            && round.nodes().any(|node| self.view.node(node).standing() >= Standing::Silent)
        {
            return Err(NotLocked::Contended);
        }
        self.choose_hosts(round.wanted.iter_mut()).await?;
        for (node, at, object) in round.fetched {
            if let Some((key, locked)) = round.wanted.get_index(at)
                && locked.is_newest_at(node)
                && !self.workspace.is_borrowed(key)
            {
                self.workspace.borrow(key.clone(), object);
            }
        }
        match self.keys.is_empty() {
            true => self.keys = round.wanted,
            false => self.keys.extend(round.wanted),
        }
        if self.full.is_empty() {
            self.keys_before_full = self.keys.len();
        }
        Ok(())
    }

    fn plan_round(&mut self, keys: &[StorageKey], locking: Locking) -> LockRound {
        let (view, me, may_fetch) = (&self.view, self.view.me as u16, self.keys.len() + keys.len() <= SHARED_KEYS_MAX);
        let mut round = LockRound::new(me, locking);
        round.wanted.reserve(keys.len());
        // Later messages could overtake a large request.
        round.awaits_stragglers = offload::is_large(keys.len(), 0);
        for key in keys {
            let fetches = |homes: &Homes| may_fetch && !homes.is_read(me) && !self.workspace.is_borrowed(key);
            let Some(homes) = round.add(key, || self.scope.homes(view, key), fetches) else { continue };
            let policy = view.policy_of(key);
            if self.header.acceptors.is_empty() {
                self.header.acceptors = homes.read.iter().map(|node| self.tag(*node)).collect();
            }
            self.header.needs_fsync |= policy.dw > 0;
            // With a low W, an acknowledged write may exist only at the slowest node.
            round.awaits_stragglers |= usize::from(policy.w) < majority(homes.read.len());
        }
        let is_acceptor = |node: &u16| self.header.acceptors.contains(&self.tag(*node));
        let are_acceptors =
            |homes: &Homes| homes.read.len() == self.header.acceptors.len() && homes.read.iter().all(is_acceptor);
        if !round.homes().iter().all(are_acceptors) {
            // Undeclared keys probably make their transaction spread, and a later fsync would cost a round trip.
            if self.may_write && matches!(locking, Locking::Within(_)) {
                self.require_fsync();
            }
            self.has_unsynced_witnesses |= !self.header.needs_fsync;
        }
        self.asked.extend(round.nodes());
        round
    }

    /// Runs a round, and repeats it with the spare voters if it has failed without them, or has found a full disk.
    async fn collect_with_spares(
        &mut self,
        round: &mut LockRound,
        keys: &[StorageKey],
        mut patience: Duration,
    ) -> Result<(), NotLocked> {
        loop {
            let result = self.collect_grants(round, patience).await;
            let lacks_room = |homes: &Homes| homes.has_spare() && homes.all().any(|node| self.full.contains(&node));
            match result {
                Ok(()) if self.may_write && !self.full.is_empty() && round.homes().iter().any(lacks_room) => {}
                Err(NotLocked::TooFew(..)) if round.homes().iter().any(Homes::has_spare) => {}
                result => return result,
            }
            (self.scope.asks_spares, patience) = (true, patience.max(QUEUED_MAX));
            *round = self.plan_round(keys, Locking::Within(patience));
        }
    }

    /// Sends the lock requests, and counts the responses until no node is worth waiting for.
    async fn collect_grants(&mut self, round: &mut LockRound, patience: Duration) -> Result<(), NotLocked> {
        let (Participant { peers, first_homes, .. }, view) = (&*self.participant, &*self.view);
        let (started, time_for_keys) = (Instant::now(), TIME_PER_KEY * round.wanted.len() as u32);
        let serves = |node: u16| view.node(node).is_in_service();
        // Other regions are asked too, but a local majority does not wait for them.
        let is_local = view.has_regions()
            && !round.awaits_stragglers
            && round.homes().iter().all(|homes| homes.has_majority(|node| !view.is_distant(node) && serves(node)));
        let is_local = AtomicBool::new(is_local);
        let conditions = Conditions {
            may_be_first: &|homes, node| first_homes.may_be_first(view, homes, node),
            is_in_service: &|node| serves(node) && !(is_local.load(Relaxed) && view.is_distant(node)),
            silence_max: peers.straggler_wait() + time_for_keys,
            timeout: peers.request_timeout() + time_for_keys,
        };
        let time = conditions.timeout + patience * round.nodes().len() as u32;
        let mut calls = Calls::new(&self.participant, view, time).extended(2 * conditions.timeout);
        while let mut now = started.elapsed()
            && started + now < calls.deadline
        {
            while let Some(node) = round.next_to_ask(now, &conditions) {
                calls.send(node, round.request(&self.header, node));
                now = started.elapsed();
                round.asked(node, now);
            }
            if round.is_over(now, &conditions) {
                break;
            }
            let Some((from, response)) = calls.next_before(started + now + POLL_INTERVAL).await else {
                let lacks_voter =
                    |homes: &Homes| homes.has_spare() && homes.all().any(|node| needs_spare(view.node(node)));
                if first_homes.cannot_call_homes(round.wanted.keys()) || round.homes().iter().any(lacks_voter) {
                    return Err(NotLocked::TooFew(Failure::Aborted, false));
                }
                round.waited(|node| first_homes.contact(view, node) == Contact::Skipped);
                continue;
            };
            self.note_response(from);
            if let Response::Copies(copies) | Response::CopiesAndObjects(copies, _) = &response {
                self.full.extend((!copies.is_writable).then_some(from));
                // Another node should take the place of one that is full or about to stop, even if it is distant.
                if self.full.contains(&from) || view.node(from).is_leaving() {
                    round.awaits_stragglers = true;
                    is_local.fetch_and(view.is_distant(from), Relaxed);
                }
            }
            if round.count(from, response, started.elapsed(), &conditions)? {
                calls.send(from, round.request(&self.header, from));
            }
        }
        round.result(&conditions)
    }
}

/// Optimistic keys, which save a script one round trip for each key that it has not declared.
///
/// A transaction may use this node's copy of a key without a lock. Before its turn ends, all such keys are locked in
/// batches. The transaction may commit only if none of those copies has changed or was out of date, which means that it
/// has read the same values as it would have with the locks. Where this node has no copy, the transaction may guess
/// that the key is absent.
impl RunningGroup {
    /// Makes the other hosts treat the next writes like those of a new transaction, so that they can be undone by
    /// themselves. Returns whether that is possible.
    pub fn begin_speculation(&mut self) -> bool {
        // The hosts can then no longer undo the transaction's earlier writes, so its failure must abort the whole
        // group.
        let splits = self.hosted_writer == Some(self.member);
        if (splits && self.has_kept_turn) || self.member >= POSITIONS_MAX || !self.full.is_empty() {
            return false;
        }
        self.is_closed |= splits;
        self.member += u16::from(splits);
        true
    }

    /// Undoes the writes at other hosts since the speculation began, and locks the keys that it has found. The caller
    /// has rolled back this node's workspace.
    pub async fn undo_speculation(&mut self, mut found: Vec<StorageKey>, patience: Duration) -> Result<(), NotLocked> {
        self.discarded.push(self.member);
        self.member += 1;
        self.optimistic.clear();
        found.iter().for_each(|key| self.workspace.return_borrowed(key));
        found.retain(|key| !self.keys.contains_key(key));
        found.sort_by_cached_key(StorageKey::token);
        for batch in found.chunks(VALIDATED_AT_ONCE) {
            self.lock(batch, Locking::Within(patience)).await?;
        }
        Ok(())
    }

    /// Lets the current transaction use keys without a lock, and returns those of which this node has no usable copy.
    /// With `may_guess`, the keys of other nodes count as absent. The second result is the earliest deadline after
    /// `after_ms` in this node's copies.
    pub async fn use_optimistically(
        &mut self,
        keys: Vec<StorageKey>,
        may_guess: bool,
        after_ms: u64,
    ) -> (Vec<StorageKey>, Option<u64>) {
        let is_local = |key: &StorageKey| self.homes(key).is_read(self.view.me as u16);
        let (local, mut others): (Vec<_>, Vec<_>) = keys.into_iter().partition(is_local);
        for key in others.extract_if(.., |_| may_guess) {
            // The group is closed because a wrong guess stays in the workspace, and no later transaction may see it.
            self.is_closed = true;
            self.workspace.borrow(key.clone(), Bytes::new());
            self.optimistic.insert(key, share(Summary::default(), None));
        }
        let (copies, deadline) = self.participant.inspect_with_deadline(&local, after_ms).await;
        for (key, summary) in local.into_iter().zip(copies.summaries) {
            match summary {
                Some(summary) => drop(self.optimistic.entry(key).or_insert(share(summary, None))),
                None => others.push(key),
            }
        }
        (others, deadline)
    }

    /// The earliest deadline after `after_ms` that the home nodes have reported for these locked keys.
    pub fn next_deadline(&self, keys: &[StorageKey], after_ms: u64) -> Option<u64> {
        let grants = keys.iter().filter_map(|key| self.keys.get(key)).flat_map(|locked| &locked.grants);
        grants.filter_map(|(_, copy)| copy.as_ref()?.newest.1).filter(|at_ms| *at_ms > after_ms).min()
    }

    /// Whether this node's clock has reached a deadline.
    pub fn has_passed(&self, at_ms: u64) -> bool {
        at_ms <= self.participant.replica.clock.now_ms()
    }

    /// Whether this node's time has proved wrong since it had this offset.
    pub fn is_time_corrected_since(&self, offset_ms: i64) -> bool {
        self.participant.replica.clock.time.is_corrected_since(offset_ms)
    }

    /// Locks the optimistic keys, and returns whether the transaction has read their current state.
    pub async fn validate(&mut self, patience: Duration) -> bool {
        let mut read: Vec<_> = std::mem::take(&mut self.optimistic).into_iter().collect();
        if read.len() > VALIDATED_AT_ONCE {
            // This lets the lock tables detect cheaply that the batches do not overlap.
            read.sort_by_cached_key(|(key, _)| key.token());
        }
        for batch in read.chunks(VALIDATED_AT_ONCE) {
            let keys: Vec<StorageKey> = batch.iter().map(|(key, _)| key.clone()).collect();
            let locking = Locking::Within(patience + (TIME_PER_KEY * keys.len() as u32).min(QUEUED_MAX));
            if self.lock(&keys, locking).await.is_err() || !batch.iter().all(|(key, read)| self.is_current(key, read)) {
                return false;
            }
        }
        true
    }

    pub(super) fn is_current(&self, key: &StorageKey, read: &Summary) -> bool {
        let locked = &self.keys[key];
        let is_unchanged = match self.workspace.is_borrowed(key) {
            true => locked.is_absent(),
            false => locked.copy_at(self.view.me as u16).is_some_and(|own| own.digest == read.digest),
        };
        is_unchanged
            && locked.grants.iter().flat_map(|(_, copy)| copy).all(|copy| read.includes(copy))
            && self.has_room(key)
    }
}
