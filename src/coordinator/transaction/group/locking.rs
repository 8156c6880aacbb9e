//! Locks a group's keys at their home nodes.
//!
//! A group first asks all home nodes at once. If one of them reports a queue, a new group asks the nodes one after
//! another in the order of their ids, and waits at each. Groups that wait in the same order cannot deadlock. Keys that
//! are discovered later break that order, so the wait for them is bounded.
//!
//! A majority must include the node that runs the key's plain writes, so the group waits for any node that may be the
//! first home, until that node responds or counts as silent. It does not usually wait for the remaining nodes.

use super::locked_key::{LockedKey, LockedKeys, share};
use super::{Locking, NotLocked, QUEUED_MAX, RunningGroup, TIME_PER_KEY, too_few};
use crate::coordinator::Coordinator;
use crate::coordinator::transaction::calls::{Calls, homes_of};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::{Copies, GroupHeader, Request, Response};
use crate::dynamo::transaction::homes::{Nodes, majority};
use crate::dynamo::transaction::placement::Placement;
use crate::runtime::offload;
use bytes::Bytes;
use indexmap::map::Entry;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often a group checks whether the nodes that have not responded are still worth waiting for.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A group with more keys than this fetches no copies with its locks.
const FETCHED_KEYS_MAX: usize = 512;

/// The keys of one attempt to lock, and the responses so far.
#[derive(Default)]
struct Round {
    wanted: LockedKeys,
    placement: Placement,
    /// The nodes that have granted the locks or abstained. In either case, plain writes wait at that node.
    locked_at: Nodes,
    /// For each node, the keys whose copies are requested from it, as positions in that node's share.
    fetches: BTreeMap<u16, Vec<u32>>,
    /// The fetched copies, each with its node and its position in `wanted`.
    fetched: Vec<(u16, usize, Bytes)>,
    /// Whether the round waits briefly for the remaining nodes once it has its majorities.
    awaits_stragglers: bool,
    is_granted: bool,
    is_contended: bool,
    has_lost_data: bool,
    /// Whether a node that is up has not responded in time.
    has_slow_node: bool,
}

impl Round {
    fn request(&self, header: &GroupHeader, node: u16, may_wait: bool) -> Request {
        let keys = self.placement.share(node).iter().map(|at| self.wanted.keys()[*at as usize].clone()).collect();
        match self.fetches.get(&node) {
            Some(positions) => Request::LockAndFetch(header.clone(), keys, may_wait, positions.clone()),
            None => Request::Lock(header.clone(), keys, may_wait),
        }
    }

    fn count_grant(&mut self, from: u16, copies: Copies, objects: Vec<Option<Bytes>>) {
        let positions = self.placement.share(from);
        for (at, summary) in positions.iter().zip(copies.summaries) {
            let locked = &mut self.wanted[*at as usize];
            let is_read = locked.homes.read.contains(&from);
            self.has_lost_data |= is_read && summary.is_none();
            let known = locked.grants.first().and_then(|(_, copy)| copy.as_ref());
            let copy = summary.filter(|_| is_read).map(|summary| share(summary, known));
            locked.grants.push((from, copy));
        }
        for (at, object) in self.fetches.get(&from).into_iter().flatten().zip(objects) {
            self.fetched.extend(object.map(|object| (from, positions[*at as usize] as usize, object)));
        }
        self.locked_at.push(from);
        self.is_granted = self.wanted.values().all(LockedKey::is_granted);
    }

    /// The reason for the refusal, if some key lacks a majority.
    fn refusal(&self) -> Option<NotLocked> {
        let locked = self.wanted.values().find(|locked| !self.is_granted && !locked.is_granted())?;
        let reachable = locked.homes.count(|node| locked.copy_at(node).is_some());
        // Nodes that are merely slow must not cause a downgrade.
        let failure =
            if self.has_slow_node { Failure::Aborted } else { too_few(reachable, majority(locked.homes.read.len())) };
        Some(if self.is_contended { NotLocked::Contended } else { NotLocked::TooFew(failure, self.has_lost_data) })
    }
}

impl RunningGroup {
    /// Locks keys that the group does not hold yet. After an error, some nodes keep their locks until the group ends.
    pub async fn lock(
        &mut self,
        coordinator: &Arc<Coordinator>,
        keys: &[StorageKey],
        locking: Locking,
    ) -> Result<(), NotLocked> {
        let may_fetch = self.keys.len() + keys.len() <= FETCHED_KEYS_MAX;
        let mut round = self.plan_round(keys, may_fetch);
        self.collect_grants(coordinator, &mut round, locking).await?;
        if let Some(refusal) = round.refusal() {
            return Err(refusal);
        }
        let is_missing = |node: &u16| !round.locked_at.contains(node) && self.may_be_first(coordinator, &round, *node);
        if round.placement.shares.keys().any(is_missing) && !is_broken(Mutation::LocksAtOneHome) {
            return Err(NotLocked::Contended);
        }
        self.choose_hosts(coordinator, round.wanted.iter_mut())
            .await
            .map_err(|failure| NotLocked::TooFew(failure, false))?;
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
        Ok(())
    }

    fn plan_round(&mut self, keys: &[StorageKey], may_fetch: bool) -> Round {
        let (view, mut round, mut shared_homes) = (&self.view, Round::default(), Vec::new());
        round.wanted.reserve(keys.len());
        round.is_granted = keys.is_empty();
        // Later messages could overtake a large request.
        round.awaits_stragglers = offload::is_large(keys.len(), 0);
        for key in keys {
            let Entry::Vacant(entry) = round.wanted.entry(key.clone()) else { continue };
            let set = round.placement.add(entry.index(), homes_of(view, key));
            if set == shared_homes.len() {
                shared_homes.push(Arc::new(round.placement.homes[set].clone()));
            }
            let (homes, policy) = (shared_homes[set].clone(), view.policies[usize::from(key.database())]);
            if self.header.acceptors.is_empty() {
                self.header.acceptors = homes.read.iter().map(|node| view.nodes[usize::from(*node)].tag).collect();
            }
            self.header.needs_fsync |= policy.dw > 0;
            // With a low W, an acknowledged write may exist only at the slowest node.
            round.awaits_stragglers |= usize::from(policy.w) < majority(homes.read.len());
            if may_fetch && !homes.read.contains(&(view.me as u16)) && !self.workspace.is_borrowed(key) {
                // Every majority includes one of these nodes.
                for node in homes.read.iter().take(majority(homes.read.len())) {
                    round.fetches.entry(*node).or_default().push(round.placement.share(*node).len() as u32 - 1);
                }
            }
            entry.insert(LockedKey { homes, host: 0, hosted_bytes: 0, grants: SmallVec::new() });
        }
        self.asked.extend(round.placement.shares.keys());
        round
    }

    fn may_be_first(&self, coordinator: &Coordinator, round: &Round, node: u16) -> bool {
        !is_broken(Mutation::LocksSkipSlowHomes)
            && round.placement.homes.iter().any(|homes| coordinator.first_homes.may_be_first(&self.view, homes, node))
    }

    /// Sends the lock requests, and counts the responses until no node is worth waiting for.
    async fn collect_grants(
        &mut self,
        coordinator: &Arc<Coordinator>,
        round: &mut Round,
        locking: Locking,
    ) -> Result<(), NotLocked> {
        let view = self.view.clone();
        let patience = match locking {
            Locking::Try => Duration::ZERO,
            Locking::InOrder => QUEUED_MAX + 30 * coordinator.membership.round_trip(),
            Locking::Within(patience) => patience,
        };
        let (nodes, may_wait): (Nodes, _) = (round.placement.shares.keys().copied().collect(), locking != Locking::Try);
        let time_for_keys = TIME_PER_KEY * round.wanted.len() as u32;
        let time = coordinator.request_timeout() + time_for_keys;
        let mut calls = Calls::new(coordinator, &view, time + patience * nodes.len() as u32).extended(2 * time);
        let (mut unasked, mut last) = (nodes.into_iter().peekable(), None::<u16>);
        let (mut asked_at, mut is_only_slow, mut has_timed_out) = (Instant::now(), false, false);
        let mut heard_at = asked_at;
        while Instant::now() < calls.deadline {
            // A node that has queued the request reports that regularly, so a node that stays silent for longer is
            // skipped.
            let is_awaited = |node: u16, heard_at: Instant| {
                let is_useful = !round.is_granted || round.awaits_stragglers || usize::from(node) == view.me;
                (is_useful
                    && view.nodes[usize::from(node)].is_in_service()
                    && heard_at.elapsed() < coordinator.straggler_wait() + time_for_keys)
                    || self.may_be_first(coordinator, round, node)
            };
            while let Some(node) =
                unasked.next_if(|_| locking != Locking::InOrder || last.is_none_or(|last| !is_awaited(last, heard_at)))
            {
                calls.send(node, round.request(&self.header, node, may_wait));
                asked_at = Instant::now();
                (heard_at, last) = (asked_at, Some(node));
            }
            let has_result = (round.is_granted || round.is_contended) && unasked.peek().is_none();
            if calls.pending.is_empty() || (has_result && !calls.pending.iter().any(|node| is_awaited(*node, heard_at)))
            {
                break;
            }
            let Some((from, response)) = calls.next_before(Instant::now() + POLL_INTERVAL).await else {
                is_only_slow =
                    calls.pending.iter().filter(|node| !coordinator.first_homes.is_skipped(&view, **node)).count() > 0;
                continue;
            };
            heard_at = Instant::now();
            if let Response::Copies(copies) | Response::CopiesAndObjects(copies, _) = &response {
                self.full.extend((!copies.is_writable).then_some(from));
                // Another node should take the place of one that is full or about to stop.
                round.awaits_stragglers |= self.full.contains(&from) || view.nodes[usize::from(from)].is_leaving();
            }
            match response {
                Response::Queued if locking == Locking::Try => return Err(NotLocked::Contended),
                Response::Queued if asked_at.elapsed() < patience => {
                    calls.send(from, round.request(&self.header, from, may_wait));
                    continue;
                }
                Response::Queued if self.may_be_first(coordinator, round, from) => return Err(NotLocked::Contended),
                Response::Queued => round.is_contended = true,
                Response::Abstained => {
                    round.has_lost_data = true;
                    round.locked_at.push(from);
                }
                Response::Copies(copies) => round.count_grant(from, copies, Vec::new()),
                Response::CopiesAndObjects(copies, objects) => round.count_grant(from, copies, objects),
                _ => has_timed_out |= asked_at.elapsed() >= time,
            }
            last = last.filter(|node| *node != from);
        }
        round.has_slow_node = is_only_slow && (has_timed_out || !calls.pending.is_empty());
        Ok(())
    }
}
