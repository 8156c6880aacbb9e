//! Drives a scan over all keys of a database ([`crate::dynamo::scan`]).
//!
//! # Contract
//! - [`Scan::step`] queries the next few partitions, and returns the live keys in the range that all queried nodes have
//!   covered. The first step estimates from the local key density how many partitions it needs, so an empty database is
//!   scanned in one step. After a step that finds little, the next queries twice as many partitions; after pages that
//!   end early, it queries fewer.
//! - A key on which the replicas disagree is read at R before it is returned.
//! - A scan in a transaction sees that transaction's writes and flushes.
//! - In a step, home nodes skip the slots in which they have no key, so other databases and deleted keys cost little.
//! - A step is bounded: its pages limit its keys and bytes, and `request-timeout-ms` limits the listing and,
//!   separately, the reads. In a cluster that has ever been flushed or swapped, a listing that too few nodes answer is
//!   retried for up to half of that time.

pub mod count;
mod isolation;
pub(super) mod local_keys;

use super::caller::CallerState;
use super::peers::RETRY_PAUSE;
use super::request::placement::{among_voters, candidates_in, read_quorum, readable, typical_us, with_r};
use super::snapshot::{Snapshot, flush_digest};
use super::transaction::flush_record;
use super::transaction::open::Open;
use super::{Caller, Coordinator};
use crate::domain::causality::Hlc;
use crate::domain::key::{SLOTS, Slots, StorageKey, Token};
use crate::domain::policy::Policy;
use crate::dynamo::message::keys::{KeysPage, KeysRequest};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::quorum::get::{Asks, Get, Wanted, quickest_first};
use crate::dynamo::scan::Position;
use crate::dynamo::scan::merge::{Found, Merged, NodePage, merge};
use crate::dynamo::scan::page::PAGE_KEYS;
use crate::dynamo::scan::range_quorum::{RangeQuorum, RangeRequest};
use crate::dynamo::scan::slot_ranges::{PartitionRange, SlotRanges, joined};
use crate::membership::view::View;
use crate::runtime::env::{boxed, random_u64};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// How many keys are read in one batch when copies differ.
const READS_MAX: usize = 512;

/// The minimum number of keys requested for a page. With fewer, the frame would cost more than its keys.
const PAGE_KEYS_MIN: u32 = 16;

/// The number of concurrent scans for one KEYS.
const SCANS: usize = 4;

/// A scan fails once this many of its steps have timed out in total.
const STEP_TRIES: u32 = 6;

/// The number of keys that a scan requests at a time after a step has timed out.
const KEYS_WHEN_SLOW: usize = 256;

/// A scan through the keys of a database, in the order of their tokens.
pub struct Scan {
    coordinator: Arc<Coordinator>,
    database: u8,
    r: Option<u8>,
    cover: SlotRanges,
    /// All keys before this position have been returned; `None` once the scan has finished.
    at: Option<Position>,
    /// Roughly how many partitions to query next. With `None`, this is estimated from the local keys.
    window: Option<usize>,
    snapshot: Option<Arc<Snapshot>>,
    transaction: Option<Arc<Open>>,
}

/// The result of one step of a scan.
#[derive(Debug, Default)]
pub struct ScanResult {
    /// The live keys, in the order of their tokens.
    pub keys: Vec<StorageKey>,
    /// The number of keys examined, including deleted and expired ones.
    pub looked: usize,
}

impl Scan {
    /// Creates a scan of the slots in `cover`, starting at the token `from`. `r` overrides the database's R.
    pub fn new(coordinator: &Arc<Coordinator>, database: u8, r: Option<u8>, cover: SlotRanges, from: u64) -> Scan {
        let coordinator = coordinator.clone();
        let at = Some(Position::token(from));
        Scan { coordinator, database, r, cover, at, window: None, snapshot: None, transaction: None }
    }

    /// Makes the scan part of the connection's open transaction, if it has one.
    pub fn of_caller(self, caller: &CallerState) -> Scan {
        Scan { transaction: caller.transaction(), ..self }
    }

    /// Sets the number of partitions that the first step queries.
    pub fn wide(mut self, partitions: usize) -> Scan {
        self.window = Some(partitions.max(1));
        self
    }

    /// Starts at a position, which may lie among the keys of one token.
    pub fn starting_at(self, position: Position) -> Scan {
        Scan { at: Some(position), ..self }
    }

    /// Makes the scan read a snapshot, if one is given.
    pub fn in_snapshot(self, snapshot: Option<Arc<Snapshot>>) -> Scan {
        Scan { snapshot, ..self }
    }

    /// The position from which the scan continues, or `None` once it has finished.
    pub fn position(&self) -> Option<&Position> {
        self.at.as_ref()
    }

    /// The token from which to continue. It is 0 once the scan has finished, and `None` between two keys of one token.
    pub fn cursor(&self) -> Option<u64> {
        self.at.as_ref().map_or(Some(0), Position::as_token)
    }

    /// Whether all keys have been returned.
    pub fn is_over(&self) -> bool {
        self.at.is_none()
    }

    /// Advances by about `keys_max` keys. After an error, the scan keeps its position and continues in small steps.
    pub async fn step(&mut self, keys_max: usize) -> Result<ScanResult, Failure> {
        let Some(before) = self.at.clone() else { return Ok(ScanResult::default()) };
        let merged = if self.is_flushed() {
            self.at = None;
            Merged { until: None, keys: Vec::new(), looked: 0 }
        } else {
            self.advance(keys_max, self.snapshot.is_none()).await?
        };
        self.resolve(merged, &before).await.inspect_err(|_| (self.at, self.window) = (Some(before), Some(1)))
    }

    /// Whether the scan's transaction has flushed its database.
    fn is_flushed(&self) -> bool {
        self.transaction.as_ref().is_some_and(|open| open.flushed() >> self.database & 1 == 1)
    }

    /// The keys within the scan's slots that its transaction may have written.
    async fn own_keys(&self) -> BTreeSet<StorageKey> {
        let Some(open) = &self.transaction else { return BTreeSet::new() };
        let is_covered = |key: &StorageKey| {
            key.database() == self.database
                && self.cover.runs().iter().any(|run| (run.first..=run.last).contains(&key.token().slot()))
                && !(self.is_flushed() && flush_record::is_record(key))
        };
        open.written_keys().await.into_iter().filter(is_covered).collect()
    }

    /// As [`Scan::step`], but does not read the keys on which the replicas disagree. It skips no slots, so that a
    /// key that one replica lacks still has a digest.
    pub async fn list(&mut self, keys_max: usize) -> Result<Merged, Failure> {
        self.advance(keys_max, false).await
    }

    async fn advance(&mut self, keys_max: usize, is_sparse: bool) -> Result<Merged, Failure> {
        let Some(at) = self.at.clone() else { return Ok(Merged { until: None, keys: Vec::new(), looked: 0 }) };
        // The epoch is entered before the ring is read, so that a ring change waits for the scans that use the old
        // ring.
        let _epoch = self.coordinator.replica.in_flight.enter();
        let view = self.snapshot.as_ref().map_or_else(|| self.coordinator.view(), |snapshot| snapshot.view.clone());
        let partitions = view.ring.partitions();
        let keys_max = u32::try_from(keys_max).unwrap_or(u32::MAX).clamp(PAGE_KEYS_MIN, PAGE_KEYS);
        let mut ahead = self.cover.ahead(&at, partitions).peekable();
        let window = self.window.replace(1);
        let partition_ranges: Vec<PartitionRange> = match window {
            Some(partitions) => ahead.by_ref().take(partitions).collect(),
            None => {
                let last = self.coordinator.replica.slot_after(self.database, at.slot(), u64::from(keys_max));
                // The partitions that this node does not store are about as full as those that it has counted.
                let is_stored = |range: &PartitionRange| {
                    view.read_homes_in(range.partition, self.database).contains(&(view.me as u16))
                };
                let counted = self.cover.ahead(&at, partitions).take_while(|range| range.slots.first <= last);
                let count = counted.filter(|range| last == SLOTS - 1 || is_stored(range)).count();
                ahead.by_ref().take(count.max(1)).collect()
            }
        };
        let end = ahead.peek().map(|next| Position::before(next.slots.range().0.to_vec().into()));
        let asked = partition_ranges.len();
        let (coordinator, database) = (&self.coordinator, self.database);
        self.check_not_lost(&partition_ranges)?;
        let pages = match &self.snapshot {
            Some(snapshot) => snapshot.pages(database, &at, &partition_ranges, keys_max).await?,
            None => self.pages(&view, &at, &partition_ranges, keys_max, is_sparse).await?,
        };
        let flush_digest = flush_digest(&coordinator.replica, self.snapshot.as_deref(), database);
        let merged = merge(pages, flush_digest, coordinator.now_ms());
        self.snapshot.iter().for_each(|snapshot| snapshot.note_listed(&merged.keys));
        let next = match &merged.until {
            Some(until) if *until <= at => return Err(Failure::ReadShort { answered: 0, needed: 1 }),
            Some(until) => Some(until.clone()),
            None => end,
        };
        self.window = Some(match &next {
            Some(next) if partition_ranges.last().is_some_and(|last| next.slot() <= last.slots.last) => {
                partition_ranges.iter().filter(|range| range.slots.last < next.slot()).count().max(1)
            }
            _ => asked * 2,
        });
        self.at = next;
        Ok(merged)
    }

    /// Completes a step that began at `from`: reads the keys on which the copies do not agree, and those of the scan's transaction.
    async fn resolve(&self, merged: Merged, from: &Position) -> Result<ScanResult, Failure> {
        let _epoch = self.coordinator.replica.in_flight.enter();
        let mut own = self.own_keys().await;
        own.retain(|key| {
            from.as_bytes() <= key.as_bytes()
                && self.at.as_ref().is_none_or(|until| key.as_bytes() < &until.as_bytes()[..])
        });
        let (mut keys, mut unsure) = (Vec::with_capacity(merged.keys.len()), Vec::new());
        for (key, found) in merged.keys.into_iter().filter(|(key, _)| !own.contains(key)) {
            if found == Found::Unsure { unsure.push(key) } else { keys.push(key) }
        }
        if !unsure.is_empty() || !own.is_empty() {
            keys.extend(self.live_among(unsure, None).await?);
            let within = self.transaction.clone().map(CallerState::within);
            keys.extend(self.live_among(own.into_iter().collect(), within.as_ref()).await?);
            keys.sort();
        }
        Ok(ScanResult { keys, looked: merged.looked })
    }

    /// Reads keys, in the transaction of `state` if that is given, and returns those that exist.
    async fn live_among(
        &self,
        mut unread: Vec<StorageKey>,
        state: Option<&CallerState>,
    ) -> Result<Vec<StorageKey>, Failure> {
        let (read_budget, mut live) = (self.coordinator.read_budget(), Vec::new());
        while !unread.is_empty() {
            let read = unread.split_off(unread.len().saturating_sub(READS_MAX));
            let probe = |key: &StorageKey| Operation { r: self.r, ..Operation::new(key.clone(), OperationKind::Probe) };
            let (probes, caller) = (
                read.iter().map(probe).collect(),
                Caller { state, read_budget: Some(&read_budget), ..Caller::default() },
            );
            let outcomes = match (&self.snapshot, state) {
                (Some(snapshot), None) => snapshot.read(probes, &read_budget).await,
                _ => self.coordinator.run_part(probes, caller).await.0,
            };
            let (now_ms, asked, mut deferred) = (self.coordinator.now_ms(), read.len(), 0);
            for (key, outcome) in read.into_iter().zip(outcomes) {
                match outcome {
                    Outcome::GotMetadata(head) => live.extend(head.shown(now_ms).map(|_| key)),
                    Outcome::Got(object) => live.extend(object.shown(now_ms).map(|_| key)),
                    Outcome::Failed(Failure::MissedReset { .. }) => unread.push(key),
                    Outcome::Deferred => {
                        deferred += 1;
                        unread.push(key);
                    }
                    Outcome::Failed(failure) => return Err(failure),
                    _ => return Err(Failure::ForwardLost),
                }
            }
            if deferred > 0 && !read_budget.widen(deferred < asked).await {
                return Err(Failure::NoMemory);
            }
        }
        Ok(live)
    }

    /// Fails if data was lost in one of these ranges, and no operator has accepted that yet.
    fn check_not_lost(&self, ranges: &[PartitionRange]) -> Result<(), Failure> {
        let lost = self.coordinator.replica.lost_slots_in(self.database, ranges.iter().map(|range| range.slots));
        lost.map_or(Ok(()), |slots| Err(Failure::DataLost { slots }))
    }

    /// Fetches a page of keys from each node in the read quorums of these ranges.
    async fn pages(
        &self,
        view: &View,
        from: &Position,
        ranges: &[PartitionRange],
        keys_max: u32,
        is_sparse: bool,
    ) -> Result<Vec<NodePage>, Failure> {
        let database = self.database;
        let slots_of = |asked: &RangeRequest| joined(slots(asked, ranges).into_iter());
        // A fallback node lacks most keys, and each of those would have to be read.
        let may_skip = |asked: &RangeRequest| is_sparse && !asked.from_fallback;
        let ask = |asked: RangeRequest, limit| {
            let (slots, is_sparse) = (slots_of(&asked), may_skip(&asked));
            let request = KeysRequest { database, from: from.as_bytes().clone(), keys_max, slots, is_sparse };
            let (coordinator, link) = (self.coordinator.clone(), view.node(asked.node).link.clone());
            async move {
                match link {
                    Some(link) => KeysPage::read(&link.ask(request.into_body(), limit).await.ok()?).ok()?,
                    None => timeout(limit, coordinator.local_keys.list(request)).await.ok()?,
                }
            }
        };
        let deadline = Instant::now() + self.coordinator.request_timeout() / 2;
        // After a flush or swap, peers decline this node's requests until they have seen that it knows of it.
        let may_be_declined = || self.coordinator.membership().resets.digest() != 0 && Instant::now() < deadline;
        let pages = loop {
            match self.survey(view, ranges, &ask).await {
                Err(Failure::ReadShort { .. }) if may_be_declined() => sleep(RETRY_PAUSE).await,
                surveyed => break surveyed?,
            }
        };
        let pages = pages.into_iter().map(|(asked, page)| {
            let sparse = if may_skip(&asked) { slots_of(&asked) } else { Vec::new() };
            NodePage { page, from_fallback: asked.from_fallback, sparse }
        });
        Ok(pages.collect())
    }

    /// A new scan of the same database.
    fn over(&self, cover: SlotRanges, from: u64) -> Scan {
        Scan {
            transaction: self.transaction.clone(),
            snapshot: self.snapshot.clone(),
            ..Scan::new(&self.coordinator, self.database, self.r, cover, from)
        }
    }

    /// Queries each range of the database until R nodes have responded, including at least one home node, by driving a
    /// [`RangeQuorum`]. `ask` sends one request with a timeout, and yields `None` if the node refuses or fails. Returns each
    /// response with its request.
    ///
    /// Until the nodes have compared their data after a restart, it also asks the remaining home nodes that keep up. One of
    /// them may have lost a key in a power failure while another has yet to receive it.
    async fn survey<A, F>(
        &self,
        view: &View,
        partition_ranges: &[PartitionRange],
        ask: impl Fn(RangeRequest, Duration) -> F,
    ) -> Result<Vec<(RangeRequest, A)>, Failure>
    where
        A: Send + 'static,
        F: Future<Output = Option<A>> + Send + 'static,
    {
        let deadline = Instant::now() + self.coordinator.request_timeout();
        let policy = among_voters(view, with_r(view.policy(self.database), self.r));
        let policy = self.coordinator.membership().for_redis(view, self.database, policy);
        let (mut survey, asks_all) = (RangeQuorum::default(), self.coordinator.stability.status().in_round);
        for partition_range in partition_ranges {
            let (mut get, mut asks) = start(view, self.database, policy, partition_range)?;
            if asks_all
                && policy.quorums_overlap()
                && get.reachable_homes().all(|node| !view.is_distant(node) && view.node(node).standing().keeps_up())
            {
                (policy.r..policy.n).for_each(|_| asks.extend(get.hedge()));
            }
            survey.add((get, asks));
        }
        let mut asked = JoinSet::new();
        let mut answers = Vec::new();
        loop {
            for question in survey.requests() {
                let left = deadline.saturating_duration_since(Instant::now());
                // Leave time to try another node, if there is one.
                let timeout = if question.has_spare { left * 2 / 5 } else { left };
                let answer = ask(question.clone(), timeout);
                asked.spawn(boxed(async move { (question, answer.await) }));
            }
            match asked.join_next().await {
                Some(Ok((question, Some(answer)))) => {
                    survey.answered(&question);
                    answers.push((question, answer));
                }
                Some(Ok((question, None))) => survey.failed(&question),
                // The task has panicked or was cancelled, so its request stays unanswered.
                Some(Err(_)) => {}
                None => break,
            }
        }
        match survey.missed() {
            Some((answered, needed)) => Err(Failure::ReadShort { answered, needed }),
            None => Ok(answers),
        }
    }
}

/// The slots that a request covers.
fn slots(question: &RangeRequest, partition_ranges: &[PartitionRange]) -> Vec<Slots> {
    question.partition_ranges.iter().map(|at| partition_ranges[*at].slots).collect()
}

fn start(view: &View, database: u8, policy: Policy, range: &PartitionRange) -> Result<(Get, Asks), Failure> {
    let mut candidates = readable(view, candidates_in(view, (range.partition, database), policy, &[]));
    if !candidates.iter().any(|candidate| candidate.home && candidate.reachable) {
        return Err(Failure::NoReplicas { reachable: 0, needed: policy.r });
    }
    let me = view.me as u16;
    quickest_first(&mut candidates, me, |node| typical_us(view, node), |_| false);
    // This machine merges no objects, so the GC watermark does not matter.
    let r = read_quorum(view, &candidates, policy);
    let wanted = Wanted { n: policy.n, r, sloppy: policy.sloppy, conflict: policy.conflict, gc_watermark: Hlc(0) };
    Get::start(me, candidates, wanted)
        .map_err(|few| Failure::NoReplicas { reachable: few.reachable, needed: few.needed })
}

/// Tracks a scan's failed steps, which determine its page size and whether it retries.
#[derive(Debug, Default)]
struct Retries {
    failed: u32,
}

impl Retries {
    fn keys_max(&self) -> usize {
        if self.failed == 0 { usize::MAX } else { KEYS_WHEN_SLOW }
    }

    /// Records a failed step, and returns whether to retry. A slow node may respond in time to a smaller request.
    fn allows_another(&mut self, failure: &Failure) -> bool {
        self.failed += 1;
        matches!(failure, Failure::ReadShort { .. }) && self.failed < STEP_TRIES
    }
}

pub type KeyFilter = dyn Fn(&[u8]) -> bool + Send + Sync;

/// KEYS and RANDOMKEY, implemented as scans that run to completion.
impl Scan {
    /// Returns the keys of a database that pass `keep`, in no particular order. Several scans run concurrently, and the
    /// whole result is held in memory.
    pub async fn keys(&self, keep: Arc<KeyFilter>) -> Result<Vec<Bytes>, Failure> {
        let wide = self.coordinator.view().ring.partitions().count() as usize / (SCANS * SCANS);
        let mut walkers = JoinSet::new();
        for part in self.cover.split(SCANS as u32) {
            let mut scan = self.over(part, 0).wide(wide);
            let keep = keep.clone();
            walkers.spawn(boxed(async move {
                let mut kept = Vec::new();
                let mut retries = Retries::default();
                while !scan.is_over() {
                    let scanned = match scan.step(retries.keys_max()).await {
                        Ok(scanned) => scanned,
                        Err(failure) => match retries.allows_another(&failure) {
                            true => continue,
                            false => return Err(failure),
                        },
                    };
                    let wanted = scanned.keys.iter().map(StorageKey::user_key).filter(|key| keep(key));
                    // The keys are copied, because a slice would keep its whole page alive.
                    kept.extend(wanted.map(Bytes::copy_from_slice));
                }
                Ok(kept)
            }));
        }
        let mut keys = Vec::new();
        while let Some(walked) = walkers.join_next().await {
            keys.append(&mut walked.map_err(|_| Failure::ReadShort { answered: 0, needed: 1 })??);
        }
        Ok(keys)
    }

    /// Returns a random live key in the scan's slots, or `None` if there is none. Every key can be chosen. Keys in
    /// the slots that this node stores are about equally likely; in other slots, a key that follows a large gap is more
    /// likely.
    pub async fn random_key(&self) -> Result<Option<Bytes>, Failure> {
        let [kind, place, token, which] = [random_u64(), random_u64(), random_u64(), random_u64()];
        let view = self.coordinator.view();
        let n = u64::from(view.policy(self.database).n);
        let is_kept_here = kind % 8 > 0 && kind / 8 % (view.nodes.len() as u64) < n;
        let weighed = || self.coordinator.replica.slot_of_key(self.database, &self.cover, place);
        let slot = if is_kept_here { weighed() } else { None };
        let slot = slot.or_else(|| self.cover.nth((place % u64::from(self.cover.count().max(1))) as u32));
        let Some(slot) = slot else { return Ok(None) };
        let from = Token::first_of(slot).0 | (token >> (64 - Token::SLOT_SHIFT));
        for from in [from, 0] {
            let mut scan = self.over(self.cover.clone(), from);
            while !scan.is_over() {
                let keys = scan.step(1).await?.keys;
                // Picks any of the next keys rather than the first, because tokens are unevenly spaced.
                if let Some(at) = which.checked_rem(keys.len() as u64) {
                    return Ok(Some(Bytes::copy_from_slice(keys[at as usize].user_key())));
                }
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_that_times_out_retries_a_few_times_with_smaller_pages() {
        let (mut retries, slow) = (Retries::default(), Failure::ReadShort { answered: 1, needed: 2 });
        assert_eq!(retries.keys_max(), usize::MAX);
        for _ in 1..STEP_TRIES {
            assert!(retries.allows_another(&slow));
            assert_eq!(retries.keys_max(), KEYS_WHEN_SLOW);
        }
        assert!(!retries.allows_another(&slow));
        let gone = Failure::NoReplicas { reachable: 0, needed: 2 };
        assert!(!Retries::default().allows_another(&gone), "a retry would fail in the same way");
    }
}
