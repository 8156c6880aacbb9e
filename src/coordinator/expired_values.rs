//! Replaces expired values with tombstones while garbage collection is [stalled](crate::repair::stability), so that
//! they free their space although a node is down. It also clears the expiries of deleted collections, which keep their
//! tombstones.
//!
//! # Contract
//! - A value is replaced only after the other nodes have [confirmed](Coordinator::confirm_disposal) that none of them
//!   can have extended it. That rule gives way only if keys may be evicted, and eviction cannot free enough space.
//! - A majority of the home nodes must be reachable. With N = 2, or within a region, fewer suffice.
//! - Nothing is replaced while the nodes' clocks dispute the time.
//! - The tombstone is an ordinary write, which takes effect only if the key is still absent when its first home node
//!   runs it. It therefore never replaces a value or an extension that was written meanwhile.
//! - A collection that is too large to load is deleted by its context instead, which also spares later writes.
//! - Every node searches its own copies, because the first home node may lack one. The others wait a little, and
//!   usually receive the tombstone meanwhile.
//! - The expired fields of a hash that still has live ones are removed by a write too, which spares a field that is
//!   live when the first home node runs it.
//! - The work does not use the background budget, because it has to keep up with the clients.

use super::Coordinator;
use super::caller::CallerState;
use super::request::placement::homes;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::collection::{Change, Kind, Write};
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::disposal::DisposalBounds;
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::domain::object::summary::Summary;
use crate::domain::policy::{Conflict, Policy};
use crate::dynamo::message::data::{Requests, Response, read_responses};
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::disposal::Request;
use crate::dynamo::message::operation::{Basis, Edit, MAJORITY_OF_HOMES, Operation, OperationKind, Outcome, Put, Work};
use crate::dynamo::message::transaction::{decode, encode};
use crate::dynamo::standing::Standing;
use crate::membership::view::{Node, View};
use crate::replica::clock::RESTART_GAP_MS;
use crate::replica::gc::expired::ExpiredCopy;
use crate::replica::summary::due_index::Consumer;
use crate::runtime::env::{spawn_blocking, yield_to_ready};
use crate::runtime::throttle::task::Task;
use crate::runtime::ticks;
use crate::storage::error::StorageError;
use futures_util::future::join_all;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause between two searches.
const PAUSE: Duration = Duration::from_millis(500);

/// For this long after a network partition, fallback nodes may still be handing off the extensions that they stored.
const HANDOFF_TIME: Duration = Duration::from_secs(60);

/// How much longer each home node waits than the one before it. A node that is not a home node comes last.
const TURN_MS: u64 = 1_000;

/// How long a copy waits after it could not be replaced.
const RETRY_MS: u64 = 10_000;

/// The limits of one batch of writes.
const BATCH_KEYS: usize = 256;
const BATCH_BYTES: usize = 4 << 20;

/// How a search makes sure that an expired value has not been extended.
#[derive(Clone, Copy)]
struct Rule<'a> {
    /// The nodes that cannot be asked.
    absent: &'a [NodeTag],
    /// Whether the values that those may have received stay.
    keeps_older: bool,
    /// Whether the nodes that are not home nodes are asked too.
    asks_all: bool,
}

impl Coordinator {
    /// Runs forever.
    pub async fn replace_expired_values(self: Arc<Self>) {
        let (replica, eviction, caller) = (&self.replica, &self.eviction, CallerState::default());
        caller.set_background();
        let mut handed_off_at = [Instant::now(); DATABASES as usize];
        let mut must_evict = false;
        loop {
            ticks::pause(PAUSE).await;
            self.note_contacts();
            self.clear_former_expiries(&caller).await;
            let view = self.view();
            let absent = absent_nodes(&view);
            let lacks_space = replica.store().is_low_on_space() || eviction.is_over_limit.load(Relaxed);
            let had_to_evict = std::mem::replace(&mut must_evict, lacks_space && eviction.is_enabled.load(Relaxed));
            if must_evict && !had_to_evict {
                // The values that were kept for the absent nodes may not be due for hours.
                replica.rewind(Consumer::Replacer);
            }
            let mut rules = Vec::with_capacity(DATABASES.into());
            for (database, handed_off_at) in (0..DATABASES).zip(&mut handed_off_at) {
                let may_be_split = absent.len() >= usize::from(view.policy(database).w);
                if may_be_split {
                    *handed_off_at = Instant::now() + HANDOFF_TIME;
                }
                let asks_all = !may_be_split && Instant::now() < *handed_off_at;
                rules.push(Rule { absent: &absent, keeps_older: may_be_split && !must_evict, asks_all });
            }
            if !self.may_replace_expired() {
                replica.rest(Consumer::Replacer).await;
            } else if let Err(error) = self.replace_due(&rules, &caller).await {
                tracing::warn!(%error, "could not search for expired values; will retry; check this node's disk");
                sleep(Duration::from_millis(RETRY_MS)).await;
            }
        }
    }

    /// Lets the tombstones of deleted collections be collected before their former expiry. The write changes no value, even
    /// if the key exists again. If it fails, the reaper names the key again.
    async fn clear_former_expiries(self: &Arc<Self>, caller: &CallerState) {
        let (mut keys, view) = (self.replica.gc_candidates.take_kept_by_expiry(), self.view());
        keys.retain(|key| rank(&view, key) == Some(0));
        // A write would abort the `WATCH` of a client that has created the key again.
        let is_deleted = |key: &&StorageKey| {
            let copy = (!self.replica.has_index(key)).then(|| self.replica.peek(key).ok()).flatten();
            copy.is_some_and(|copy| copy.into_metadata().is_kept_by_expiry(self.now_ms()))
        };
        let clear = |key: &StorageKey| Operation::new(key.clone(), OperationKind::clear_former_expiry());
        for keys in keys.chunks(BATCH_KEYS) {
            let operations = Vec::from_iter(keys.iter().filter(is_deleted).map(clear));
            if !operations.is_empty() {
                self.run(operations, caller).await;
            }
            yield_to_ready().await;
        }
    }

    fn may_replace_expired(&self) -> bool {
        let (replica, view) = (&self.replica, self.glance());
        // After a wrong clock, the watermark waits in the future, and passes no further deadlines.
        let is_ahead = replica.gc_watermark().ms() > self.now_ms() + RESTART_GAP_MS;
        (self.stability.status().is_stalled || is_ahead)
            && replica.clock.time.dispute().is_none()
            && view.is_in_ring(view.me)
            && replica.store().takes_removals()
            && !replica.is_rebuilding()
            && !replica.gc_candidates.is_resting()
            && !replica.throttle.is_paused(Task::Reap)
    }

    /// Replaces the values that have expired so far, by the rule of each database.
    async fn replace_due(self: &Arc<Self>, rules: &[Rule<'_>], caller: &CallerState) -> Result<(), StorageError> {
        let until_ms = self.now_ms().saturating_sub(self.replica.clock.drift_ms_max());
        let (mut has_more, mut contact) = (self.replica.is_due(Consumer::Replacer, [until_ms + 1; 3]), None);
        if has_more && let Some(rule) = rules.iter().find(|rule| rule.keeps_older) {
            // A later contact is harmless for what has expired by now, because that arrives too late to be extended.
            contact = self.last_contact_with(&self.view(), rule.absent).await;
        }
        while has_more && self.may_replace_expired() {
            self.replica.writable().await;
            let replica = self.replica.clone();
            let taking = spawn_blocking(move || replica.take_due(Consumer::Replacer, [until_ms + 1; 3]));
            let due;
            (due, has_more) = taking.await.map_err(|_| StorageError::Stopped)??;
            for (database, rule) in (0..DATABASES).zip(rules) {
                let keys = Vec::from_iter(due.iter().filter(|key| key.database() == database).cloned());
                match if rule.keeps_older { contact } else { Some(Hlc(0)) } {
                    Some(last_contact) if !keys.is_empty() => {
                        let replaced =
                            self.replace_keys(keys, DisposalBounds { until_ms, last_contact }, *rule, caller).await;
                        replaced.inspect_err(|_| self.replica.rewind(Consumer::Replacer))?;
                    }
                    _ => keys.iter().for_each(|key| self.replica.remind(Consumer::Replacer, until_ms + TURN_MS, key)),
                }
            }
        }
        Ok(())
    }

    /// Replaces the expired values among some keys of one database.
    async fn replace_keys(
        self: &Arc<Self>,
        keys: Vec<StorageKey>,
        bounds: DisposalBounds,
        rule: Rule<'_>,
        caller: &CallerState,
    ) -> Result<(), StorageError> {
        let (replica, view, until_ms) = (self.replica.clone(), self.view(), bounds.until_ms);
        let timeout_ms = self.peers.request_timeout().as_millis() as u64;
        let search = move || {
            let due_ms = |copy: &ExpiredCopy| match confirming_r(&view, &copy.key) {
                None => until_ms + RETRY_MS,
                // Such a value usually stays for the whole outage, so the pauses double.
                Some(_) if !copy.is_disposable => until_ms + (until_ms - copy.expired_ms).max(RETRY_MS),
                // A delete by context is not ordered after an `EXPIRE` that is still in flight.
                Some(_) if large_summary(&view, copy).is_some() => turn_ms(&view, copy) + 2 * timeout_ms,
                Some(_) => turn_ms(&view, copy),
            };
            replica.expired_copies(&keys, bounds, &due_ms)
        };
        let mut found = spawn_blocking(search).await.map_err(|_| StorageError::Stopped)??;
        while !found.is_empty() {
            let batch = found.drain(..batch_len(&found)).collect();
            let retry = |key: &StorageKey| self.replica.remind(Consumer::Replacer, until_ms + RETRY_MS, key);
            let batch =
                self.confirm_disposal(batch, bounds, (rule.absent, rule.asks_all), |copy| retry(&copy.key)).await;
            self.replace(batch, caller).await.iter().for_each(retry);
            yield_to_ready().await;
        }
        Ok(())
    }

    /// Confirms the expiries and writes the tombstones. Returns the keys that have to be examined again.
    async fn replace(self: &Arc<Self>, copies: Vec<ExpiredCopy>, caller: &CallerState) -> Vec<StorageKey> {
        let view = self.view();
        let (mut reads, mut writes, mut purges, mut left) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for copy in copies {
            match (confirming_r(&view, &copy.key), large_summary(&view, &copy)) {
                (Some(_), _) if !copy.fields.is_empty() => {
                    let changes = copy.fields.into_iter().map(Change::RemoveExpired).collect();
                    let removal = Write::Change(Kind::Hash, changes);
                    let work = Work::Write { writes: vec![removal], expiry: None, if_absent: false };
                    purges.push(Operation::new(copy.key, Edit::kind(work)));
                }
                (Some(r), None) => {
                    reads.push(Operation { r: Some(r), ..Operation::new(copy.key, OperationKind::GetMetadata) })
                }
                (Some(_), Some(summary)) if self.is_confirmed(&view, &copy.key, summary).await => {
                    let delete = Put { value: None, expiry: None, basis: Basis::given(summary.seen.clone()), id: None };
                    writes.push(Operation::new(copy.key.clone(), OperationKind::Put(delete)));
                }
                _ => left.push(copy.key),
            }
        }
        for (key, outcome) in self.run_keyed(reads, caller).await {
            match outcome {
                // The tombstone exists, and repair brings it to a home node. A fallback node gets only new writes.
                Outcome::GotMetadata(head) if !head.has_value() && rank(&view, &key).is_some() => left.push(key),
                Outcome::GotMetadata(head) if head.shown(self.now_ms()).is_none() => {
                    writes.push(Operation::new(key, Edit::kind(Work::clearing())))
                }
                _ => left.push(key),
            }
        }
        for (key, outcome) in self.run_keyed(writes, caller).await {
            if outcome.has_changed() {
                self.replica.stats.expired.fetch_add(1, Relaxed);
            } else {
                left.push(key);
            }
        }
        let purged = self.run_keyed(purges, caller).await;
        left.extend(purged.into_iter().filter(|(_, outcome)| !outcome.has_changed()).map(|(key, _)| key));
        left
    }

    async fn run_keyed(
        self: &Arc<Self>,
        operations: Vec<Operation>,
        caller: &CallerState,
    ) -> Vec<(StorageKey, Outcome)> {
        if operations.is_empty() {
            return Vec::new();
        }
        let keys: Vec<StorageKey> = operations.iter().map(|operation| operation.key.clone()).collect();
        keys.into_iter().zip(self.run(operations, caller).await).collect()
    }

    /// Whether enough home nodes have nothing that this node's copy of a large collection lacks, and none has more.
    async fn is_confirmed(&self, view: &View, key: &StorageKey, summary: &Summary) -> bool {
        let mut confirmations = 0;
        for home in reachable_homes(view, key) {
            if let Some(link) = &view.nodes[home].link {
                let mut requests = Requests::default();
                requests.compare(key, summary, false);
                let body = link.ask(requests.into_body_as(RequestKind::ReadOnly), self.peers.request_timeout()).await;
                if body.ok().and_then(|body| read_responses(&body, 1).ok()) != Some(vec![Response::Same]) {
                    return false;
                }
            }
            confirmations += 1;
        }
        confirmations >= confirmations_min(view, view.policy_of(key))
    }
}

fn reachable_homes(view: &View, key: &StorageKey) -> Vec<usize> {
    let all = homes(view, key, view.policy_of(key).n).map(usize::from);
    all.filter(|home| view.nodes[*home].standing().is_heard()).collect()
}

/// This node's position among the key's reachable home nodes.
fn rank(view: &View, key: &StorageKey) -> Option<usize> {
    reachable_homes(view, key).into_iter().position(|home| home == view.me)
}

/// When it is this node's turn to replace a copy.
fn turn_ms(view: &View, copy: &ExpiredCopy) -> u64 {
    copy.expired_ms + TURN_MS * rank(view, &copy.key).unwrap_or(usize::from(view.policy_of(&copy.key).n)) as u64
}

/// A majority would never be reachable while one of two home nodes or regions is down.
fn confirmations_min(view: &View, policy: Policy) -> usize {
    match policy.n {
        _ if view.is_regional(policy) => policy.r.into(),
        2 => 1,
        n => usize::from(n / 2 + 1),
    }
}

/// The R of the read that confirms an expiry, or `None` if too few home nodes are reachable.
fn confirming_r(view: &View, key: &StorageKey) -> Option<u8> {
    let (policy, reachable) = (view.policy_of(key), reachable_homes(view, key).len());
    let r = match view.is_regional(policy) {
        true => policy.r,
        false if reachable > usize::from(policy.n / 2) => MAJORITY_OF_HOMES,
        false => reachable as u8,
    };
    (reachable >= confirmations_min(view, policy)).then_some(r)
}

/// The summary of a collection that this home node deletes by its context. Under `conflict newest`, such a tombstone
/// would replace a string that was written meanwhile.
fn large_summary<'a>(view: &View, copy: &'a ExpiredCopy) -> Option<&'a Summary> {
    let keeps_siblings = view.policy_of(&copy.key).conflict != Conflict::Newest;
    copy.summary
        .as_ref()
        .filter(|_| copy.bytes > whole_bytes_max() && keeps_siblings && rank(view, &copy.key).is_some())
}

/// How many of the first copies form a batch.
fn batch_len(copies: &[ExpiredCopy]) -> usize {
    let mut bytes = 0;
    let fits = |copy: &&ExpiredCopy| {
        bytes += copy.bytes;
        bytes <= BATCH_BYTES
    };
    copies.iter().take(BATCH_KEYS).take_while(fits).count().max(1)
}

/// Keeps the expired values that another node may have extended.
///
/// A region or the minority side of a network partition acknowledges an extension by itself, so a majority of the home
/// nodes proves nothing. Instead, every node either responds or counts as *absent*.
///
/// # Contract
/// - Every home node that is not absent confirms that its own copy is [disposable](crate::domain::object::disposal).
/// - If the absent nodes could acknowledge a write, only values from after the last contact with them are disposable.
///   That is the last contact of any other node, because repair relays values around a broken link.
/// - A node does not save its contacts, so its start counts as a contact with every node.
/// - A node that may have lost writes keeps its older values too, because it may have lost their extensions.
/// - Nothing is deleted if a response is missing.
impl Coordinator {
    /// Records the contacts since the last call as if they happened now.
    fn note_contacts(&self) {
        let (view, clock) = (self.view(), &self.replica.clock);
        let mut contacts = self.last_contacts.lock();
        let links = view.nodes.iter().filter_map(|node| Some((node.tag, node.link.as_ref()?)));
        let unchanged: Vec<_> = links
            .map(|(tag, link)| (tag, if link.take_contact() { None } else { contacts.get(&tag).copied() }))
            .collect();
        let now = clock.last().max(Hlc::from_ms(clock.now_ms() + clock.drift_ms_max()));
        // A contact that a wrong clock has put in the future would protect every new value.
        let is_valid = |last: &Hlc| *last <= now || !clock.time.is_certain();
        *contacts = unchanged.into_iter().map(|(tag, last)| (tag, last.filter(is_valid).unwrap_or(now))).collect();
    }

    fn own_last_contact(&self, absent: &[NodeTag]) -> Option<Hlc> {
        self.note_contacts();
        let contacts = self.last_contacts.lock();
        absent.iter().try_fold(Hlc(0), |last, node| Some(last.max(*contacts.get(node)?)))
    }

    /// The last contact between the absent nodes and the others, or `None` if one of the others does not respond.
    async fn last_contact_with(&self, view: &View, absent: &[NodeTag]) -> Option<Hlc> {
        let mut calls = Vec::new();
        for (_, node) in present(view, absent) {
            calls.push(self.ask_about_disposal::<Hlc>(node, Request::LastContact(absent.to_vec())));
        }
        join_all(calls).await.into_iter().try_fold(Hlc(0), |last, contact| Some(last.max(contact?)))
    }

    /// Returns the copies and fields that all present home nodes find disposable, or with `asks_all`, all present nodes.
    /// `retry` gets the other copies.
    async fn confirm_disposal(
        &self,
        copies: Vec<ExpiredCopy>,
        bounds: DisposalBounds,
        (absent, asks_all): (&[NodeTag], bool),
        retry: impl Fn(&ExpiredCopy),
    ) -> Vec<ExpiredCopy> {
        let (view, mut asked, mut calls) = (self.view(), Vec::new(), Vec::new());
        for (index, node) in present(&view, absent) {
            let is_home = |at: &usize| homes(&view, &copies[*at].key, u8::MAX).any(|home| usize::from(home) == index);
            let positions: Vec<usize> = (0..copies.len()).filter(|at| asks_all || is_home(at)).collect();
            if !positions.is_empty() {
                let keys = positions.iter().map(|at| (copies[*at].key.clone(), copies[*at].fields.clone())).collect();
                calls.push(self.ask_about_disposal::<Vec<Vec<bool>>>(node, Request::Confirm(bounds, keys)));
                asked.push(positions);
            }
        }
        let responses = join_all(calls).await;
        let mut verdicts: Vec<Vec<bool>> = copies.iter().map(|copy| vec![true; copy.fields.len().max(1)]).collect();
        for (positions, response) in asked.into_iter().zip(responses) {
            let mut lists = response.into_iter().flatten();
            for at in positions {
                let mut flags = lists.next().into_iter().flatten();
                verdicts[at].iter_mut().for_each(|verdict| *verdict &= flags.next() == Some(true));
            }
        }
        let confirmed = |(mut copy, verdicts): (ExpiredCopy, Vec<bool>)| {
            if verdicts.contains(&false) {
                retry(&copy);
            }
            let mut flags = verdicts.iter();
            copy.fields.retain(|_| flags.next() == Some(&true));
            verdicts.contains(&true).then_some(copy)
        };
        copies.into_iter().zip(verdicts).filter_map(confirmed).collect()
    }

    async fn ask_about_disposal<T: DeserializeOwned>(&self, node: &Node, request: Request) -> Option<T> {
        match &node.link {
            None => decode(&self.serve_disposal(request).await?),
            Some(link) => decode(&link.ask(request.body(), self.peers.request_timeout()).await.ok()?),
        }
    }

    /// Returns the encoded response to a request.
    pub(super) async fn serve_disposal(&self, request: Request) -> Option<Vec<u8>> {
        match request {
            Request::LastContact(absent) => Some(encode(&self.own_last_contact(&absent)?)),
            Request::Confirm(mut bounds, keys) => {
                if self.may_lack_writes() {
                    bounds.last_contact = bounds.last_contact.max(self.own_last_contact(&absent_nodes(&self.view()))?);
                }
                let (replica, participant) = (self.replica.clone(), self.participant.clone());
                let confirm = move || {
                    let verdicts = keys.iter().map(|(key, fields)| {
                        // The transaction that holds the lock may have extended the value in time.
                        let is_free = !participant.is_locked_in_any_region(key);
                        is_free.then(|| replica.disposable(key, fields, bounds)).flatten().unwrap_or_default()
                    });
                    encode(&Vec::from_iter(verdicts))
                };
                spawn_blocking(confirm).await.ok()
            }
        }
    }
}

/// The nodes that cannot be asked, because they are unreachable or their disk hangs.
fn absent_nodes(view: &View) -> Vec<NodeTag> {
    let is_absent =
        |node: &&Node| !node.is_dead && (!node.standing().is_heard() || node.standing() == Standing::Stalled);
    view.nodes.iter().filter(is_absent).map(|node| node.tag).collect()
}

/// The nodes that have to respond, with their indexes.
fn present<'a>(view: &'a View, absent: &[NodeTag]) -> Vec<(usize, &'a Node)> {
    view.nodes.iter().enumerate().filter(|(_, node)| !node.is_dead && !absent.contains(&node.tag)).collect()
}
