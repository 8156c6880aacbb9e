//! Runs a group's operations on the drafts of their keys.
//!
//! The draft of a key lives at one of its home nodes, the key's *host*. That is the executor whenever possible. The
//! host first catches up with the other nodes that have granted the lock, so it has every committed write. Each
//! operation at another host costs a round trip, so the executor *borrows* small copies and hosts them itself.

use super::RunningGroup;
use crate::coordinator::Coordinator;
use crate::coordinator::request::large_write_limiter::written_bytes;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::drafts::is_deferred;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::summary::Summary;
use crate::dynamo::message::forward;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::message::transaction::{Request, Response, Source, Step, Write};
use crate::dynamo::transaction::homes::majority;
use crate::dynamo::transaction::lock_round::NotLocked;
use crate::dynamo::transaction::locked_key::LockedKey;
use crate::peer::frame::PROGRESS_MAX;
use crate::replica::write::workspace::Workspace;
use crate::util::codec::Reader;
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most copies that are borrowed in one request.
const BORROWED_AT_ONCE: usize = 512;

impl RunningGroup {
    /// Chooses a host for each key, and has it catch up with the other copies. Enough other nodes catch up to make a
    /// majority, because the group may read a plain write that is still in flight, and no later read may miss that
    /// write.
    pub(super) async fn choose_hosts(
        &self,
        keys: impl Iterator<Item = (&StorageKey, &mut LockedKey)>,
    ) -> Result<(), NotLocked> {
        const ABORTED: NotLocked = NotLocked::TooFew(Failure::Aborted, false);
        let (mut sources, mut lagging_hosts) = (BTreeMap::<u16, Vec<Source>>::new(), BTreeSet::new());
        for (key, locked) in keys {
            locked.ignore_leaving_nodes(|node| self.view.node(node).is_leaving());
            let homes = || locked.homes.read.iter().copied();
            let current = homes().filter(|node| locked.is_newest_at(*node));
            let mut candidates = [self.view.me as u16].into_iter().chain(current).chain(homes());
            locked.host = candidates.find(|node| locked.copy_at(*node).is_some()).ok_or(ABORTED)?;
            let copies = || locked.grants.iter().filter_map(|(node, copy)| Some((*node, copy.as_deref()?)));
            let mut lagging: SmallVec<[_; 3]> =
                copies().filter(|(_, own)| copies().any(|(_, other)| !own.includes(other))).collect();
            lagging.sort_by_key(|(node, _)| *node != locked.host);
            let missing = majority(locked.homes.read.len()).saturating_sub(copies().count() - lagging.len());
            for (rank, (node, own)) in lagging.into_iter().enumerate() {
                if is_broken(Mutation::DraftFromStaleCopy)
                    || (node != locked.host && (rank >= missing || is_broken(Mutation::ChangesOnLoneCopy)))
                {
                    break;
                }
                lagging_hosts.extend((node == locked.host).then_some(node));
                for (other, summary) in copies().filter(|(_, other)| !own.includes(other)) {
                    let source = Source { key: key.clone(), node: self.tag(other), summary: summary.clone() };
                    sources.entry(node).or_default().push(source);
                }
            }
        }
        if sources.is_empty() {
            return Ok(());
        }
        let ahead = sources.values().flatten().map(|source| source.node);
        let nodes = Vec::from_iter(ahead.chain(sources.keys().map(|node| self.tag(*node))).collect::<BTreeSet<_>>());
        let absent = self.participant.first_homes.absent_for(sources.values().flatten().map(|source| &source.key));
        match self.participant.first_homes.unless_replaced(&nodes, absent, self.catch_up(sources, |_| false)).await {
            // Another attempt finds a majority without the node that has failed.
            None => Err(NotLocked::Contended),
            Some(failed) if failed.iter().any(|node| lagging_hosts.contains(node)) => Err(ABORTED),
            Some(_) => Ok(()),
        }
    }

    /// Asks nodes to catch up, and returns those that still lag. Stops early once `is_enough` accepts that list.
    async fn catch_up(&self, sources: BTreeMap<u16, Vec<Source>>, is_enough: impl Fn(&[u16]) -> bool) -> Vec<u16> {
        let mut lagging: Vec<u16> = sources.keys().copied().collect();
        if !lagging.is_empty() {
            let peers = &self.participant.peers;
            let mut calls = match self.scope.includes_first_region {
                // The first region must not wait for a long transfer, which continues after the group has aborted.
                true => Calls::new(&self.participant, &self.view, 3 * peers.straggler_wait()),
                false => Calls::new(&self.participant, &self.view, 2 * peers.request_timeout()).extended(PROGRESS_MAX),
            };
            sources.into_iter().for_each(|(node, sources)| calls.send(node, Request::CatchUp(sources)));
            while !is_enough(&lagging)
                && let Some((from, response)) = calls.next().await
            {
                lagging.retain(|node| *node != from || response != Response::Done);
            }
        }
        lagging
    }

    /// Runs operations on keys that the group covers. If a host fails, the group can no longer commit.
    pub async fn run(
        &mut self,
        coordinator: &Arc<Coordinator>,
        operations: &[Operation],
        read_budget: Option<&Arc<ReadBudget>>,
        now_ms: u64,
    ) -> Vec<Outcome> {
        let (view, me) = (self.view.clone(), self.view.me as u16);
        if operations.iter().all(|operation| self.host(&operation.key) == me) {
            return coordinator.run_on_drafts(&mut self.workspace, operations, read_budget, now_ms).await;
        }
        let mut shares: BTreeMap<u16, (Vec<usize>, Vec<Operation>)> = BTreeMap::new();
        let mut outcomes = vec![Outcome::Failed(Failure::Aborted); operations.len()];
        for (at, operation) in operations.iter().enumerate() {
            if is_deferred(&operation.kind, read_budget) {
                outcomes[at] = Outcome::Deferred;
                continue;
            }
            let host = self.host(&operation.key);
            if host != me {
                self.count_hosted(operation);
            }
            let (places, share) = shares.entry(host).or_default();
            places.push(at);
            share.push(operation.clone());
        }
        let time = coordinator.peers.time_for(written_bytes(operations));
        let mut calls = Calls::new(&coordinator.participant, &view, time).extended(PROGRESS_MAX);
        let own = shares.remove(&me);
        for (host, (_, share)) in &shares {
            // A host deletes an expired key even if the operation only reads it.
            let has_expired =
                |key| self.next_deadline(std::slice::from_ref(key), 0).is_some_and(|at_ms| at_ms <= now_ms);
            let writes = share.iter().any(|operation| !operation.kind.is_read() || has_expired(&operation.key));
            self.hosts.entry(*host).or_default().1 |= writes;
            let body = Bytes::from(forward::request_body(share.iter())).slice(2..);
            calls.send(*host, self.step(*host, Some(body), now_ms));
        }
        if let Some((places, share)) = own {
            let ran = coordinator.run_on_drafts(&mut self.workspace, &share, read_budget, now_ms).await;
            places.into_iter().zip(ran).for_each(|(at, outcome)| outcomes[at] = outcome);
        }
        let mut may_borrow = None;
        while let Some((from, Response::Outcomes(body))) = calls.next().await
            && let Ok(ran) = forward::read_answer(&body, shares[&from].0.len())
            && let Some((places, share)) = shares.remove(&from)
        {
            may_borrow = self.slow_lenders.remove(&from).or(may_borrow);
            // This is how a host reports a read for which it had no memory.
            let is_left_out = |outcome: &Outcome| matches!(outcome, Outcome::Failed(Failure::NotHome));
            let left_out =
                if ran.iter().all(is_left_out) { Outcome::Failed(Failure::NoMemory) } else { Outcome::Deferred };
            for ((at, operation), outcome) in places.into_iter().zip(share).zip(ran) {
                outcomes[at] = match read_budget {
                    _ if is_left_out(&outcome) => left_out.clone(),
                    Some(read_budget) => read_budget.take_in_outcome(outcome, operation.kind.is_read()),
                    None => outcome,
                };
            }
        }
        self.is_broken |= !shares.is_empty();
        if let Some(bytes_max) = may_borrow.filter(|_| !self.is_broken) {
            Box::pin(self.borrow_copies(bytes_max)).await;
        }
        outcomes
    }

    /// This node's workspace.
    pub fn workspace(&mut self) -> &mut Workspace {
        &mut self.workspace
    }

    /// Whether this node holds the draft of a key that the group covers.
    pub fn is_hosted_here(&self, key: &StorageKey) -> bool {
        usize::from(self.host(key)) == self.view.me
    }

    /// The node that holds the draft of a key.
    fn host(&self, key: &StorageKey) -> u16 {
        let locked = self.keys.get(key).filter(|_| !self.workspace.is_borrowed(key));
        locked.map_or(self.view.me as u16, |locked| locked.host)
    }

    fn count_hosted(&mut self, Operation { key, kind, .. }: &Operation) {
        if kind.is_read() {
            return;
        }
        self.hosted_writer = Some(self.member);
        let bytes = &mut self.keys[key].hosted_bytes;
        if kind.overwrites() {
            self.hosted_bytes -= std::mem::take(bytes);
        }
        // Every write counts at least one byte, because zero means that the key has no draft.
        let added = kind.written_bytes().max(1);
        *bytes += added;
        self.hosted_bytes += added;
    }

    fn step(&mut self, host: u16, operations: Option<Bytes>, now_ms: u64) -> Request {
        let (next, _) = self.hosts.entry(host).or_default();
        let number = std::mem::replace(next, *next + 1);
        let step = Step { number, member: self.member, discarded: self.discarded.clone(), now_ms, operations };
        Request::Run(self.header.id, step)
    }

    /// Borrows the small copies of the group's keys that have no drafts yet, until the workspace has reached
    /// `bytes_max`. A host that does not respond is asked again after it has run an operation, because each of its keys
    /// would otherwise cost a round trip.
    pub async fn borrow_copies(&mut self, bytes_max: usize) {
        let mut shares: BTreeMap<u16, Vec<StorageKey>> = BTreeMap::new();
        for (key, locked) in &self.keys {
            let can_lend = self.view.node(locked.host).link.is_some();
            if !can_lend || locked.hosted_bytes > 0 || self.workspace.is_borrowed(key) {
                continue;
            }
            match locked.is_absent() {
                true => self.workspace.borrow(key.clone(), Bytes::new()),
                false => shares.entry(locked.host).or_default().push(key.clone()),
            }
        }
        let mut batches: BTreeMap<u16, _> =
            shares.iter().map(|(host, keys)| (*host, keys.chunks(BORROWED_AT_ONCE))).collect();
        while self.workspace.size().memory < bytes_max {
            let mut asked: BTreeMap<u16, &[StorageKey]> =
                batches.iter_mut().filter_map(|(host, batches)| Some((*host, batches.next()?))).collect();
            if asked.is_empty() {
                return;
            }
            let mut calls = Calls::new(&self.participant, &self.view, self.participant.peers.request_timeout())
                .extended(PROGRESS_MAX);
            asked.iter().for_each(|(host, keys)| calls.send(*host, Request::Fetch(keys.to_vec())));
            while let Some((host, response)) = calls.next().await {
                let Response::Objects(copies) = response else { continue };
                for (key, copy) in asked.remove(&host).unwrap_or_default().iter().zip(copies) {
                    copy.into_iter().for_each(|copy| self.workspace.borrow(key.clone(), copy));
                }
            }
            for host in asked.into_keys() {
                batches.remove(&host);
                self.slow_lenders.insert(host, bytes_max);
            }
        }
    }

    /// The writes of all hosts.
    pub(super) async fn collect_writes(&mut self) -> Option<Vec<Write>> {
        let workspace = std::mem::replace(&mut self.workspace, Workspace::new(&self.participant.replica));
        let mut writes = workspace.into_writes(&self.participant.replica).filter(|_| !self.is_broken)?;
        self.participant.make_patches(self.header.id, &mut writes);
        let hosts: Vec<u16> =
            self.hosts.iter().filter(|(_, (_, has_writes))| *has_writes).map(|(host, _)| *host).collect();
        if !hosts.is_empty() {
            let (participant, view) = (self.participant.clone(), self.view.clone());
            let mut calls =
                Calls::new(&participant, &view, participant.peers.time_for(self.hosted_bytes)).extended(PROGRESS_MAX);
            hosts.iter().for_each(|host| calls.send(*host, self.step(*host, None, 0)));
            for _ in hosts {
                let (_, Response::Writes(more)) = calls.next().await? else { return None };
                writes.extend(more);
            }
        }
        Some(writes)
    }

    /// Makes a majority able to apply each write. Deltas are useless without their base state, and the host may fail.
    pub(super) async fn spread_bases(&self, writes: &[Write]) -> Option<()> {
        let (mut sources, mut doubtful) = (BTreeMap::<u16, Vec<Source>>::new(), Vec::new());
        for write in writes.iter().filter(|_| !is_broken(Mutation::ChangesOnLoneCopy)) {
            let (key, Some(changes)) = (&write.key, write.start_of_changes()) else { continue };
            let (before, locked) = (Summary::read(&mut Reader::new(changes)).ok()?, self.keys.get(key)?);
            let has_it = |node| node == locked.host || locked.copy_at(node).is_some_and(|copy| copy.includes(&before));
            if locked.homes.count(has_it) < majority(locked.homes.read.len()) {
                let source = Source { key: key.clone(), node: self.tag(locked.host), summary: before.clone() };
                let lagging = locked.homes.read.iter().filter(|node| !has_it(**node));
                lagging.for_each(|node| sources.entry(*node).or_default().push(source.clone()));
                doubtful.push(locked);
            }
        }
        let is_enough = |lagging: &[u16]| {
            let has_it = |locked: &LockedKey, node| node == locked.host || !lagging.contains(&node);
            doubtful
                .iter()
                .all(|locked| locked.homes.count(|node| has_it(locked, node)) >= majority(locked.homes.read.len()))
        };
        is_enough(&self.catch_up(sources, is_enough).await).then_some(())
    }
}
