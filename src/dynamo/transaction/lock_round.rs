//! One attempt to lock a group's keys: decides which node to ask next, how long to wait, and whether the keys are locked.
//!
//! A group first asks all home nodes at once. If one of them reports a queue, a new group asks the nodes one after
//! another in the order of their ids, and waits at each. Groups that wait in the same order cannot deadlock. Keys that
//! are discovered later break that order, so the wait for them is bounded.
//!
//! A majority must include the node that runs the key's plain writes, so the group waits for any node that may be the
//! first home, until that node responds or counts as silent. It does not usually wait for the remaining nodes.

use super::homes::{Homes, Nodes, majority};
use super::locked_key::{LockedKey, LockedKeys, share};
use super::placement::Placement;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::{Copies, GroupHeader, Request, Response};
use bytes::Bytes;
use indexmap::map::Entry;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How a group waits for its locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Locking {
    /// Asks all nodes at once, and waits only where that cannot deadlock.
    #[default]
    Try,
    /// Waits at one node after another, for about this long at each.
    InOrder(Duration),
    /// Asks all nodes at once, and waits for about this long.
    Within(Duration),
}

impl Locking {
    /// How long the group stays in a node's queue.
    pub fn patience(self) -> Duration {
        if let Locking::InOrder(patience) | Locking::Within(patience) = self { patience } else { Duration::ZERO }
    }
}

/// Why keys were not locked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NotLocked {
    /// Other groups hold the keys.
    Contended,
    /// Too few home nodes took part. The flag says that one of them was up, but had lost data.
    TooFew(Failure, bool),
}

impl NotLocked {
    /// The failure that the client receives.
    pub fn failure(self) -> Failure {
        if let NotLocked::TooFew(failure, _) = self { failure } else { Failure::Busy }
    }
}

/// The failure of a transaction that has too few home nodes. During a ring change, the missing ones may be in the other
/// ring.
pub fn too_few(reachable: usize, needed: usize) -> Failure {
    Failure::NoReplicas { reachable: reachable.min(needed - 1) as u8, needed: needed as u8 }
}

/// The executor's knowledge of the nodes, which can change during a round.
pub struct Conditions<'a> {
    /// Whether a node may be running the plain writes of the keys that have these home nodes.
    pub may_be_first: &'a (dyn Fn(&Homes, u16) -> bool + Sync),
    /// Whether a node is up, and is not about to stop.
    pub is_in_service: &'a (dyn Fn(u16) -> bool + Sync),
    /// How long a node may stay silent before it is skipped. A node that has queued the request reports that regularly.
    pub silence_max: Duration,
    /// The time after which a request fails.
    pub timeout: Duration,
}

/// The keys of one attempt to lock, and the responses so far. Times are measured from the start of the round.
#[derive(Clone, Default)]
pub struct LockRound {
    /// The keys, with their grants.
    pub wanted: LockedKeys,
    /// The fetched copies, each with its node and its position in `wanted`.
    pub fetched: Vec<(u16, usize, Bytes)>,
    /// Whether the round waits briefly for the remaining nodes once it has its majorities.
    pub awaits_stragglers: bool,
    /// Whether the round only [reserves](Request::Reserve) the keys.
    pub only_reserves: bool,
    me: u16,
    locking: Locking,
    placement: Placement,
    /// The sets of `placement`, which the keys share.
    shared_homes: Vec<Arc<Homes>>,
    /// For each node, the keys whose copies are requested from it, as positions in that node's share.
    fetches: BTreeMap<u16, Vec<u32>>,
    last_asked: Option<u16>,
    pending: Nodes,
    asked_at: Duration,
    heard_at: Duration,
    /// The nodes that have granted the locks or abstained. In either case, plain writes wait at that node.
    locked_at: Nodes,
    is_granted: bool,
    is_contended: bool,
    /// Whether the copies of a key differ, and the executor has none. One home node would then have to catch up with
    /// another, over a link that may be broken, unless a further grant shows that a majority is current.
    are_others_apart: bool,
    has_lost_data: bool,
    /// Whether one of the nodes that were last waited for in vain is up.
    is_only_slow: bool,
    has_timed_out: bool,
    /// Whether a node has refused only this group, usually because a recovery has aborted it.
    is_declined: bool,
}

impl LockRound {
    /// Starts a round without keys for the executor `me`.
    pub fn new(me: u16, locking: Locking) -> LockRound {
        LockRound { me, locking, ..LockRound::default() }
    }

    /// Adds a key before any node is asked, and returns its home nodes unless it is a duplicate. `fetches` says whether
    /// they are also asked for their copies.
    pub fn add(
        &mut self,
        key: &StorageKey,
        homes: impl FnOnce() -> Homes,
        fetches: impl FnOnce(&Homes) -> bool,
    ) -> Option<&Homes> {
        let Entry::Vacant(entry) = self.wanted.entry(key.clone()) else { return None };
        let set = self.placement.add(entry.index(), homes());
        if set == self.shared_homes.len() {
            self.shared_homes.push(Arc::new(self.placement.homes[set].clone()));
        }
        let homes = self.shared_homes[set].clone();
        if fetches(&homes) {
            // Every majority includes one of these nodes.
            for node in homes.read.iter().take(majority(homes.read.len())) {
                self.fetches.entry(*node).or_default().push(self.placement.share(*node).len() as u32 - 1);
            }
        }
        entry.insert(LockedKey { homes, host: 0, hosted_bytes: 0, grants: Default::default() });
        Some(&self.shared_homes[set])
    }

    /// The home nodes of all keys, in the order in which they are asked.
    pub fn nodes(&self) -> impl ExactSizeIterator<Item = u16> {
        self.placement.shares.keys().copied()
    }

    /// The distinct sets of home nodes.
    pub fn homes(&self) -> &[Homes] {
        &self.placement.homes
    }

    pub fn request(&self, header: &GroupHeader, node: u16) -> Request {
        let keys = self.placement.share(node).iter().map(|at| self.wanted.keys()[*at as usize].clone()).collect();
        let may_wait = self.locking != Locking::Try;
        match self.fetches.get(&node) {
            _ if self.only_reserves => Request::Reserve(header.clone(), keys),
            Some(positions) => Request::LockAndFetch(header.clone(), keys, may_wait, positions.clone()),
            None => Request::Lock(header.clone(), keys, may_wait),
        }
    }

    /// The node that is due to be asked, if any.
    pub fn next_to_ask(&self, now: Duration, conditions: &Conditions) -> Option<u16> {
        let comes_first = |last| self.pending.contains(&last) && self.is_awaited(last, now, conditions);
        let must_wait = || matches!(self.locking, Locking::InOrder(_)) && self.last_asked.is_some_and(comes_first);
        self.first_unasked().filter(|_| !must_wait())
    }

    /// Records that the node from [`LockRound::next_to_ask`] has been sent its request.
    pub fn asked(&mut self, node: u16, now: Duration) {
        self.pending.push(node);
        (self.last_asked, self.asked_at, self.heard_at) = (Some(node), now, now);
    }

    /// Records that no response has arrived for a while. `is_down` is called for every pending node.
    pub fn waited(&mut self, is_down: impl Fn(u16) -> bool) {
        self.is_only_slow = self.pending.iter().filter(|node| !is_down(**node)).count() > 0;
    }

    /// Counts a response, and returns whether the node has to be asked again. An error ends the round.
    pub fn count(
        &mut self,
        from: u16,
        response: Response,
        now: Duration,
        conditions: &Conditions,
    ) -> Result<bool, NotLocked> {
        self.heard_at = now;
        // A node that was skipped may respond after all. Waiting in its queue with the locks of later nodes can deadlock.
        let breaks_order = || {
            matches!(self.locking, Locking::InOrder(_))
                && Some(from) != self.last_asked
                && self.is_awaited(from, now, conditions)
        };
        match response {
            Response::Queued if self.locking == Locking::Try => return Err(NotLocked::Contended),
            Response::Queued if now < self.asked_at + self.locking.patience() && !breaks_order() => return Ok(true),
            Response::Queued if self.may_be_first(from, conditions) => return Err(NotLocked::Contended),
            Response::Queued => self.is_contended = true,
            Response::Declined => self.is_declined = true,
            Response::Uncompared => self.locked_at.push(from),
            Response::Abstained => {
                self.has_lost_data = true;
                self.locked_at.push(from);
            }
            Response::Copies(copies) => self.count_grant(from, copies, Vec::new()),
            Response::CopiesAndObjects(copies, objects) => self.count_grant(from, copies, objects),
            _ => self.has_timed_out |= now >= self.asked_at + conditions.timeout,
        }
        self.pending.retain(|node| *node != from);
        Ok(false)
    }

    /// Whether no node is worth waiting for, once those that are due have been asked.
    pub fn is_over(&self, now: Duration, conditions: &Conditions) -> bool {
        let has_result = (self.is_granted || self.is_contended) && self.first_unasked().is_none();
        self.pending.is_empty()
            || (has_result && !self.pending.iter().any(|node| self.is_awaited(*node, now, conditions)))
    }

    /// The result of a round that is over or out of time.
    pub fn result(&self, conditions: &Conditions) -> Result<(), NotLocked> {
        let is_missing = |node: u16| !self.locked_at.contains(&node) && self.may_be_first(node, conditions);
        let failure = match self.wanted.values().find(|locked| !self.is_granted && !locked.is_granted()) {
            None if !self.nodes().any(is_missing) || is_broken(Mutation::LocksAtOneHome) => return Ok(()),
            None => return Err(NotLocked::Contended),
            Some(_) if self.is_contended => return Err(NotLocked::Contended),
            Some(_) if self.is_declined => Failure::Aborted,
            // Nodes that are merely slow must not cause a downgrade.
            Some(_) if self.is_only_slow && (self.has_timed_out || !self.pending.is_empty()) => Failure::Aborted,
            Some(key) => too_few(key.homes.count(|node| key.copy_at(node).is_some()), majority(key.homes.read.len())),
        };
        Err(NotLocked::TooFew(failure, self.has_lost_data))
    }

    fn first_unasked(&self) -> Option<u16> {
        self.nodes().find(|node| Some(*node) > self.last_asked)
    }

    fn is_awaited(&self, node: u16, now: Duration, conditions: &Conditions) -> bool {
        let is_useful = !self.is_granted || self.awaits_stragglers || self.are_others_apart || node == self.me;
        (is_useful && (conditions.is_in_service)(node) && now < self.heard_at + conditions.silence_max)
            || self.may_be_first(node, conditions)
    }

    fn may_be_first(&self, node: u16, conditions: &Conditions) -> bool {
        !is_broken(Mutation::LocksSkipSlowHomes)
            && self.placement.homes.iter().any(|homes| (conditions.may_be_first)(homes, node))
    }

    fn count_grant(&mut self, from: u16, copies: Copies, objects: Vec<Option<Bytes>>) {
        let positions = self.placement.share(from);
        for (at, summary) in positions.iter().zip(copies.summaries) {
            let locked = &mut self.wanted[*at as usize];
            let is_read = locked.homes.is_read(from);
            self.has_lost_data |= is_read && summary.is_none();
            let known = locked.grants.first().and_then(|(_, copy)| copy.as_ref());
            let copy = summary.filter(|_| is_read).map(|summary| share(summary, known));
            self.are_others_apart |= !locked.homes.is_read(self.me)
                && known.zip(copy.as_ref()).is_some_and(|(known, copy)| known.digest != copy.digest);
            locked.grants.push((from, copy));
        }
        for (at, object) in self.fetches.get(&from).into_iter().flatten().zip(objects) {
            self.fetched.extend(object.map(|object| (from, positions[*at as usize] as usize, object)));
        }
        self.locked_at.push(from);
        self.is_granted = self.wanted.values().all(LockedKey::is_granted);
    }
}

#[cfg(test)]
mod tests;
