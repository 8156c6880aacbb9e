//! Anti-entropy: home nodes continuously compare their Merkle trees and repair the keys that differ (Dynamo paper
//! §4.7).
//!
//! # Contract
//! - In each interval this node compares with one other node, taking each in turn. It also compares immediately with
//!   a node that has become reachable. One comparison runs at a time, and only one node of each pair initiates, so no
//!   pair is compared twice.
//! - Before it compares, a node sends the keys that it knows others to have [missed](crate::replica::missed_keys).
//! - A database is compared over the partitions of which both nodes are home nodes under that database's N. Copies that
//!   a node holds as a fallback node, or because another database has a larger N, do not count as differences.
//! - An exchange only merges, in both directions. It can lose nothing, whatever runs concurrently, and a missing key
//!   never overrides a present one.
//! - It uses at most half of one connection's time, and less while clients are waiting ([`compare`]). After each step
//!   it charges the node's budget with the bytes that the step moved, or with the equivalent of its time. A node that
//!   fails is skipped for a while.
//! - Over a long link, a comparison walks several groups of partitions at once to hide the round trips.
//! - A node repairs a difference only when neither node is in a repair with a third
//!   ([`RepairLock`](crate::replica::repair_lock::RepairLock)), so that two nodes do not both send a third the same
//!   data.
//! - No comparison runs while either node is in one of these states: rebuilding, which copies everything anyway;
//!   having a failed disk, in which case the nodes are compared as soon as that ends; purging flushed data, which is
//!   not worth comparing; or recomputing its Merkle sums.
//! - A node whose disk is full still compares, because garbage collection waits for that. The comparison ends at the
//!   first copy that [does not fit](crate::replica::gc::reserve), and is retried later.
//!
//! During a ring change, comparisons use the ring that serves reads. New home nodes copy their partitions, and former
//! home nodes hand theirs over, by running the same mechanism in one direction only ([`super::transfer`]).
//!
//! # Out of scope
//! Anti-entropy never deletes and never picks a winner. It merges the two copies by the database's own conflict rule.

pub(super) mod peer;
mod repair_keys;
pub mod serve;
pub(super) mod compare;

use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::object::record::Record;
use crate::dynamo::merkle::exchange::{REPAIR_BYTES_MAX, REPAIR_KEYS_MAX};
use crate::dynamo::message::exchange::Caller;
use crate::dynamo::stability::begins;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::repair::stability::StabilityDriver;
use crate::replica::Replica;
use crate::runtime::env::{Instant, random_u64, spawn_blocking};
use crate::runtime::throttle::task::Task;
use compare::{ask_sums, compare_with, walks_for};
use futures_util::future::join_all;
use peer::{ARRIVAL, Broken, Direction, Memo, Peer, Urgency};
use repair_keys::repair_keys;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The pause before retrying a failed comparison that causal stability is waiting for.
const RETRY_PAUSE: Duration = Duration::from_millis(400);

/// The pause if a disk was full, because each attempt sends copies that are refused.
const FULL_DISK_PAUSE: Duration = Duration::from_secs(2);

/// The maximum number of intervals for which a failing node is skipped. The backoff starts at one and doubles.
const BACKOFF_INTERVALS_MAX: u32 = 32;

/// The interval between comparisons (`exchange-interval-ms`).
#[derive(Debug)]
pub struct Interval(AtomicU64);

impl Interval {
    pub fn new(interval_ms: u64) -> Interval {
        Interval(AtomicU64::new(interval_ms))
    }

    /// Changes the interval. The new value applies from the next interval.
    pub fn set(&self, interval_ms: u64) {
        self.0.store(interval_ms, Ordering::Relaxed);
    }

    fn pause(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    /// Returns a random pause between half and all of the interval. Without this jitter, nodes that all start comparing
    /// with their neighbours at the same moment would find each other busy forever.
    fn jittered(&self) -> Duration {
        let share = 512 + random_u64() % 512;
        self.pause() * share as u32 / 1024
    }
}

/// Runs anti-entropy. Never returns.
pub async fn run(
    membership: Arc<Membership>,
    stability: Arc<StabilityDriver>,
    replica: Arc<Replica>,
    interval: Arc<Interval>,
) {
    let (mut round, memo) = (Round::default(), Memo::default());
    let mut next = tokio::time::Instant::now() + interval.pause();
    loop {
        replica.throttle.allowed(Task::Exchange).await;
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(next) => next = tokio::time::Instant::now() + interval.pause(),
            () = stability.compare_wanted() => {
                if !replica.throttle.is_paused(Task::Exchange) {
                    send_missed(&membership, &replica).await;
                    compare_wanted(&membership, &stability, &replica).await;
                }
                continue;
            }
            () = replica.missed_keys.wanted.notified() => {
                if !replica.throttle.is_paused(Task::Exchange) {
                    send_missed(&membership, &replica).await;
                }
                continue;
            }
        }
        if replica.throttle.is_paused(Task::Exchange) {
            continue;
        }
        if replica.is_rebuilding() || replica.is_backfilling() || !replica.store().takes_removals() {
            round = Round::default();
            continue;
        }
        send_missed(&membership, &replica).await;
        if let Err(error) = recount_dirty(&replica).await {
            tracing::warn!(%error, "could not compare some copies; a later exchange will find them again; check this node's disk");
        }
        let view = membership.view();
        for id in round.due(&view) {
            let Some(peer) = view.index_of(&id) else { continue };
            let ended = compare_with(&membership, &replica, &view, peer, Urgency::Periodic(&memo)).await;
            round.ended(id, &ended);
            match ended {
                Ok(repaired) => {
                    replica.stats.exchanges.fetch_add(1, Ordering::Relaxed);
                    if repaired > 0 {
                        tracing::info!(%id, keys = repaired, "repaired keys that differed between this node and another");
                    }
                }
                Err(Broken::Moot | Broken::Unwritable) => next = tokio::time::Instant::now() + interval.jittered(),
                Err(error) => tracing::info!(%id, %error, "anti-entropy exchange interrupted; will retry"),
            }
        }
    }
}

/// Runs the comparisons that causal stability is waiting for. They are needed after a node has failed to acknowledge a
/// write, and after a membership change.
async fn compare_wanted(membership: &Membership, stability: &StabilityDriver, replica: &Arc<Replica>) {
    let Some((generation, nodes)) =
        stability.to_compare().filter(|_| !replica.is_rebuilding() && !replica.is_backfilling())
    else {
        return;
    };
    let view = membership.view();
    for tag in nodes {
        let peer = view.index_of_tag(tag).filter(|peer| view.nodes[*peer].is_reachable());
        let Some(peer) = peer else { continue };
        match compare_with(membership, replica, &view, peer, Urgency::Wanted).await {
            Ok(_) => {
                replica.stats.exchanges.fetch_add(1, Ordering::Relaxed);
                stability.compared(generation, tag);
            }
            Err(error) => {
                tracing::debug!(id = %view.nodes[peer].id, %error, "anti-entropy exchange did not complete; will retry");
                tokio::time::sleep(if matches!(error, Broken::Unwritable) { FULL_DISK_PAUSE } else { RETRY_PAUSE })
                    .await;
            }
        }
    }
}

/// The round-robin schedule of comparisons.
#[derive(Default)]
struct Round {
    /// The nodes that were reachable at the last check.
    reachable: BTreeSet<NodeId>,
    /// The node that had the last turn.
    last: Option<NodeId>,
    /// For each node that failed: the number of intervals left to skip, and the length of its next backoff.
    backoff: BTreeMap<NodeId, (u32, u32)>,
}

impl Round {
    /// Returns the nodes to compare with now: those that have become reachable since the last call, and the next in
    /// turn.
    fn due(&mut self, view: &View) -> Vec<NodeId> {
        let own = view.own().tag;
        let others = view.nodes.iter().filter(|node| node.link.is_some() && begins(own, node.tag));
        let reachable: BTreeSet<NodeId> = others.filter(|node| node.is_reachable()).map(|node| node.id).collect();
        let mut due: Vec<NodeId> = reachable.difference(&self.reachable).copied().collect();
        self.backoff.retain(|node, _| reachable.contains(node) && !due.contains(node));
        self.backoff.values_mut().for_each(|(left, _)| *left = left.saturating_sub(1));
        let after = |last: &NodeId| reachable.iter().find(|node| *node > last);
        let next = self.last.as_ref().and_then(after).or(reachable.first()).copied();
        self.last = next;
        let is_backing_off = |node: &NodeId| self.backoff.get(node).is_some_and(|(left, _)| *left > 0);
        due.extend(next.filter(|next| !due.contains(next) && !is_backing_off(next)));
        self.reachable = reachable;
        due
    }

    fn ended(&mut self, node: NodeId, how: &Result<u64, Broken>) {
        match how {
            Ok(_) => {
                self.backoff.remove(&node);
            }
            // Treat the node as having been unreachable, so that it is retried at the next interval.
            Err(Broken::Moot | Broken::Unwritable) => {
                self.reachable.remove(&node);
            }
            Err(_) => {
                let (left, next) = self.backoff.entry(node).or_insert((0, 1));
                (*left, *next) = (*next, (*next * 2).min(BACKOFF_INTERVALS_MAX));
            }
        }
    }
}

/// Recomputes the Merkle leaves whose sums may be wrong.
async fn recount_dirty(replica: &Arc<Replica>) -> Result<(), Broken> {
    let dirty = replica.trees.take_dirty();
    if dirty.is_empty() {
        return Ok(());
    }
    tokio::time::sleep(ARRIVAL).await;
    let begun = Instant::now();
    let counter = replica.clone();
    spawn_blocking(move || counter.recount(dirty)).await??;
    replica.throttle.take_time(Task::Exchange, 0, begun.elapsed()).await;
    Ok(())
}

/// Sends each responding node as many keys as it has [missed](crate::replica::missed_keys) so far.
async fn send_missed(membership: &Membership, replica: &Arc<Replica>) {
    for (tag, count) in replica.missed_keys.counts() {
        let view = membership.view();
        let Some((peer, link)) = view.index_of_tag(tag).and_then(|at| Some((at, view.nodes[at].link.as_ref()?))) else {
            while replica.missed_keys.pop(tag).is_some() {}
            continue;
        };
        let node = &view.nodes[peer];
        if !node.responds() || node.health.is_stalled() || node.is_leaving() {
            continue;
        }
        if let Err(error) = send_missed_to(membership, replica, (&view, peer, link), count).await {
            tracing::debug!(id = %node.id, %error, "could not send the keys that a node has missed; will retry");
        }
        replica.repair_lock.release(view.own().id);
        // This releases the peer's repair lock. If the request fails, the lock times out.
        let _ = ask_sums(link, replica, 0, Caller::Looks, &[]).await;
    }
}

async fn send_missed_to(
    membership: &Membership,
    replica: &Arc<Replica>,
    (view, peer, link): (&View, usize, &Link),
    mut left: usize,
) -> Result<(), Broken> {
    let is_shared = |key: &StorageKey| {
        let homes = view.read_homes(key);
        homes.contains(&(view.me as u16)) && homes.contains(&(peer as u16))
    };
    while left > 0 {
        let begun = Instant::now();
        // The locks keep other nodes from searching the trees for the same keys.
        if replica.is_rebuilding()
            || membership.view().epoch != view.epoch
            || !replica.repair_lock.acquire(view.own().id, begun)
        {
            return Err(Broken::Moot);
        }
        ask_sums(link, replica, 0, Caller::Repairs, &[]).await?;
        let (reader, tag, count) = (replica.clone(), view.nodes[peer].tag, walks_for(link));
        let (mut batches, bytes) = spawn_blocking(move || take_batches(&reader, tag, count)).await?;
        left = left.saturating_sub(batches.iter().map(Vec::len).sum::<usize>().max(1));
        let mut repairs = Vec::new();
        for keys in &mut batches {
            keys.retain(is_shared);
            keys.sort_by_key(StorageKey::database);
            repairs.push(async {
                for same in keys.chunk_by(|one, other| one.database() == other.database()) {
                    let (database, conflict) = (same[0].database(), view.policy_of(&same[0]).conflict);
                    let (direction, urgency) = (Direction::Both, Urgency::Missed);
                    let peer = Peer { link, replica, database, conflict, direction, urgency };
                    replica.stats.keys_repaired.fetch_add(repair_keys(&peer, same.to_vec()).await?, Ordering::Relaxed);
                }
                Ok(())
            });
        }
        // A repair must not be cancelled between merging copies and storing them.
        join_all(repairs).await.into_iter().collect::<Result<(), Broken>>()?;
        replica.throttle.take_time(Task::Exchange, bytes, begun.elapsed()).await;
    }
    Ok(())
}

/// Takes the keys for up to `count` concurrent requests, which hide the round trips of a long link. Large values leave
/// room for fewer. Also returns the size of the local copies.
fn take_batches(replica: &Replica, node: NodeTag, count: usize) -> (Vec<Vec<StorageKey>>, u64) {
    let (mut batches, mut all_bytes) = (Vec::new(), 0);
    while batches.len() < count && all_bytes < count as u64 * REPAIR_BYTES_MAX {
        let (keys, bytes) = take_batch(replica, node);
        if keys.is_empty() {
            break;
        }
        batches.push(keys);
        all_bytes += bytes;
    }
    (batches, all_bytes)
}

/// Takes the keys for one request, and returns them with the size of their local copies. Reads the disk.
fn take_batch(replica: &Replica, node: NodeTag) -> (Vec<StorageKey>, u64) {
    let (mut keys, mut bytes) = (Vec::new(), 0);
    while keys.len() < REPAIR_KEYS_MAX
        && bytes < REPAIR_BYTES_MAX
        && let Some(key) = replica.missed_keys.pop(node)
    {
        let record = replica.store().get_without_deltas(key.as_bytes()).ok().flatten().unwrap_or_default();
        let blob_bytes = Record::decode(&record).map_or(0, |record| record.blob_bytes());
        bytes += (key.as_bytes().len() + record.len() + blob_bytes + replica.paged_bytes(&key)) as u64;
        keys.push(key);
    }
    (keys, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_peer_is_retried_early_with_jitter() {
        let interval = Interval::new(10_000);
        let pauses: BTreeSet<Duration> = (0..64).map(|_| interval.jittered()).collect();
        assert!(pauses.iter().all(|pause| (5_000..10_000).contains(&pause.as_millis())), "{pauses:?}");
        assert!(pauses.len() > 16);
    }

    #[test]
    fn backoff_doubles_after_each_failure_and_resets_on_success() {
        let mut round = Round::default();
        let node = NodeId([7; 20]);
        for left in [1, 2, 4, 8, 16, 32, 32] {
            round.ended(node, &Err(Broken::Refused));
            assert_eq!(round.backoff[&node].0, left);
        }
        round.ended(node, &Ok(0));
        assert!(round.backoff.is_empty());
    }
}
