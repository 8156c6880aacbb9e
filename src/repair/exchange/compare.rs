//! One anti-entropy comparison with one other node. It descends from partitions to keys in every database that either
//! node holds.

use super::peer::{ARRIVAL, Broken, Direction, Peer, Urgency, ask};
use super::repair_keys;
use crate::domain::causality::NodeId;
use crate::domain::key::slot_set::databases_in;
use crate::domain::key::{Partition, StorageKey};
use crate::domain::policy::Conflict;
use crate::dynamo::merkle::exchange::{Effect, Event, Exchange};
use crate::dynamo::merkle::patience::{COSTLY_KEYS_MIN, Subject};
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::exchange::{Asked, Caller, ExchangeRequest, Standing, Sums, read_listing};
use crate::membership::Membership;
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::replica::Replica;
use crate::runtime::env::{Instant, spawn_blocking};
use crate::runtime::throttle::task::Task;
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::Mutex;

/// A comparison adds one concurrent walk for each multiple of this duration in the round-trip time to the peer.
const ROUND_TRIP_MS_PER_WALK: usize = 10;
const WALKS_MAX: usize = 8;

/// Only one walk at a time repairs objects above this size, which bounds the memory of a comparison.
const LARGE_OBJECT_BYTES: u32 = 1 << 20;

/// How many steps of a repair run concurrently over a link.
pub(super) fn walks_for(link: &Link) -> usize {
    WALKS_MAX.min(1 + link.round_trip().as_millis() as usize / ROUND_TRIP_MS_PER_WALK)
}

/// Compares and repairs the partitions that this node shares with `peer`. Returns the number of repaired keys.
pub(in crate::repair) async fn compare_with(
    membership: &Membership,
    replica: &Arc<Replica>,
    view: &View,
    peer: usize,
    urgency: Urgency<'_>,
) -> Result<u64, Broken> {
    let shared = |database: u8| shared(view, peer, database);
    compare_partitions(membership, replica, view, (peer, urgency), Direction::Both, &shared).await
}

/// Compares the given partitions of each database with `peer` and repairs them. Returns the number of repaired keys.
pub(in crate::repair) async fn compare_partitions(
    membership: &Membership,
    replica: &Arc<Replica>,
    view: &View,
    (peer, urgency): (usize, Urgency<'_>),
    direction: Direction,
    partitions: &(dyn Fn(u8) -> Vec<u32> + Send + Sync),
) -> Result<u64, Broken> {
    let Some(link) = &view.nodes[peer].link else { return Ok(0) };
    let own = view.own().id;
    let is_free = direction != Direction::Both || replica.repair_lock.is_free(own, Instant::now());
    if replica.is_backfilling() || !is_free {
        return Err(Broken::Moot);
    }
    let looks = if direction == Direction::Both { Caller::Looks } else { Caller::Copies };
    let theirs = ask_sums(link, replica, 0, looks, &[]).await?;
    let held = match direction {
        Direction::Both => replica.trees.held() | theirs.databases,
        Direction::Take => theirs.databases,
        Direction::Give => replica.trees.held(),
    };
    let (mut repaired, mut postponed) = (0, None);
    for database in databases_in(held) {
        let partitions = partitions(database);
        if partitions.is_empty() {
            continue;
        }
        if replica.is_purging_in(database) {
            postponed = Some(Broken::Moot);
            continue;
        }
        let conflict = view.policy(database).conflict;
        let peer = Peer { link, replica, database, conflict, direction, urgency };
        let comparison = Comparison {
            peer,
            membership,
            own,
            epoch: view.epoch,
            is_repairing: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
            repaired: AtomicU64::new(0),
            charged_bytes: AtomicU64::new(replica.stats.exchange_bytes.load(Ordering::Relaxed)),
            large_repair: Mutex::new(()),
        };
        let walked = comparison.run(view.ring.partitions().count().trailing_zeros() as u8, &partitions).await;
        let keys = comparison.repaired.load(Ordering::Relaxed);
        repaired += keys;
        replica.stats.keys_repaired.fetch_add(keys, Ordering::Relaxed);
        let mut broken = None;
        if comparison.is_repairing() {
            replica.repair_lock.release(own);
            // This releases the peer's repair lock. If the request fails, the lock times out.
            broken = ask_sums(link, replica, 0, Caller::Looks, &[]).await.err();
        }
        match walked.err().or(broken) {
            // The peer may only be purging this database, which must not stop the repair of the others.
            Some(Broken::Moot) if !comparison.is_repairing() => postponed = Some(Broken::Moot),
            Some(broken) => return Err(broken),
            None => {}
        }
    }
    postponed.map_or(Ok(repaired), Err)
}

/// Fetches the peer's Merkle sums, and fails if the peer is not ready to compare. With no `runs`, the response only
/// lists the databases that the peer holds.
pub(super) async fn ask_sums(
    link: &Link,
    replica: &Replica,
    database: u8,
    asker: Caller,
    runs: &[Run],
) -> Result<Sums, Broken> {
    let request = ExchangeRequest { database, asker, asked: Asked::Sums(runs.to_vec()) };
    let answer = Sums::read(&ask(link, replica, request.into_body().into(), 0).await?)?;
    if answer.standing == Standing::Open { Ok(answer) } else { Err(Broken::Moot) }
}

/// Sends the copy of one key to a home node. On success, everything that node received earlier is also on its disk.
pub(in crate::repair) async fn give_one(
    link: &Link,
    replica: &Arc<Replica>,
    key: StorageKey,
    conflict: Conflict,
) -> Result<(), Broken> {
    let (direction, urgency) = (Direction::Give, Urgency::Wanted);
    let peer = Peer { link, replica, database: key.database(), conflict, direction, urgency };
    repair_keys::give_keys(&peer, vec![key]).await.map(drop)
}

/// Returns how many keys of a run this node and the peer each hold in the given databases (bit 0 is database 0).
pub(in crate::repair) async fn counts(
    link: &Link,
    replica: &Replica,
    databases: u16,
    run: Run,
) -> Result<(u64, u64), Broken> {
    let held = ask_sums(link, replica, 0, Caller::Copies, &[]).await?.databases & databases;
    let (mut mine, mut theirs) = (0, 0);
    for database in databases_in(held) {
        let sums = ask_sums(link, replica, database, Caller::Copies, &[run]).await?.sums;
        theirs += sums.iter().map(|sum| sum.count).sum::<u64>();
        mine += replica.trees.sums(database, &[run]).iter().map(|sum| sum.count).sum::<u64>();
    }
    Ok((mine, theirs))
}

/// Returns the partitions of which both this node and `peer` are home nodes in a database.
fn shared(view: &View, peer: usize, database: u8) -> Vec<u32> {
    let both = |partition: &u32| {
        let homes = view.read_homes_in(Partition(*partition as u16), database);
        [view.me, peer].iter().all(|node| homes.contains(&(*node as u16)))
    };
    (0..view.ring.partitions().count()).filter(both).collect()
}

/// The comparison of one database. Its walks cover disjoint partitions and share this state.
struct Comparison<'a> {
    peer: Peer<'a>,
    membership: &'a Membership,
    own: NodeId,
    epoch: u64,
    /// Whether this comparison has found a difference, and therefore holds this node's repair lock.
    is_repairing: AtomicBool,
    has_failed: AtomicBool,
    repaired: AtomicU64,
    /// The node's count of exchanged bytes when the throttle was last charged.
    charged_bytes: AtomicU64,
    large_repair: Mutex<()>,
}

impl Comparison<'_> {
    async fn run(&self, bits: u8, partitions: &[u32]) -> Result<(), Broken> {
        let groups = partitions.chunks(partitions.len().div_ceil(walks_for(self.peer.link)));
        let (count, mut walks) = (groups.len() as u32, Vec::new());
        for group in groups {
            let exchange = Exchange::new(self.peer.database, bits, group);
            walks.push(async move {
                let result = self.walk(exchange, count).await;
                self.has_failed.fetch_or(result.is_err(), Ordering::Relaxed);
                result
            });
        }
        // A walk must not be cancelled between merging copies and storing them, so each one stops by itself.
        join_all(walks).await.into_iter().collect()
    }

    /// Runs one of `walks` concurrent walks, until it is done or any of them fails.
    async fn walk(&self, mut exchange: Exchange, walks: u32) -> Result<(), Broken> {
        let (mut effect, mut has_large_objects, mut has_waited) = (exchange.start(), false, false);
        while !self.has_failed.load(Ordering::Relaxed) {
            let begun = Instant::now();
            let event = match effect {
                Effect::Compare { bits, indexes } => {
                    self.compare(bits, &indexes, std::mem::take(&mut has_waited)).await?
                }
                Effect::Wait => {
                    tokio::time::sleep(ARRIVAL).await;
                    (effect, has_waited) = (exchange.handle(Event::Passed), true);
                    continue;
                }
                Effect::List { leaves, after } => self.list(leaves, after).await?,
                Effect::Repair(keys) => {
                    let _turn = if has_large_objects { Some(self.large_repair.lock().await) } else { None };
                    let repaired = match self.peer.direction {
                        Direction::Give => repair_keys::give_keys(&self.peer, keys).await?,
                        _ => repair_keys::repair_keys(&self.peer, keys).await?,
                    };
                    self.repaired.fetch_add(repaired, Ordering::Relaxed);
                    Event::Passed
                }
                Effect::Recount(leaves) => {
                    leaves.iter().for_each(|leaf| self.peer.replica.trees.mark_dirty(self.peer.database, *leaf));
                    Event::Passed
                }
                Effect::Done => break,
            };
            if let Event::Listed { mine, theirs } = &event {
                has_large_objects =
                    mine.entries.iter().chain(&theirs.entries).any(|entry| entry.bytes > LARGE_OBJECT_BYTES);
            }
            let task = if self.peer.direction == Direction::Both { Task::Exchange } else { Task::Transfer };
            self.peer.replica.throttle.take_time(task, self.take_uncharged_bytes(), begun.elapsed() / walks).await;
            let has_lost = self.peer.replica.is_rebuilding() || self.peer.replica.is_backfilling();
            if has_lost || self.membership.view().epoch != self.epoch {
                return Err(Broken::Moot);
            }
            effect = exchange.handle(event);
            if self.is_repairing() || matches!(effect, Effect::List { .. }) {
                self.lock_for_repair().await?;
            }
        }
        Ok(())
    }

    fn is_repairing(&self) -> bool {
        self.is_repairing.load(Ordering::Relaxed)
    }

    /// The bytes that exchanges have transferred since the last call.
    fn take_uncharged_bytes(&self) -> u64 {
        let total = self.peer.replica.stats.exchange_bytes.load(Ordering::Relaxed);
        total.saturating_sub(self.charged_bytes.swap(total, Ordering::Relaxed))
    }

    /// Acquires the repair lock on both nodes once a difference is confirmed, or renews the local one.
    async fn lock_for_repair(&self) -> Result<(), Broken> {
        if self.peer.direction != Direction::Both {
            return Ok(());
        }
        if !self.peer.replica.repair_lock.acquire(self.own, Instant::now()) {
            return Err(Broken::Moot);
        }
        if !self.is_repairing.swap(true, Ordering::Relaxed) {
            ask_sums(self.peer.link, self.peer.replica, self.peer.database, Caller::Repairs, &[]).await?;
        }
        Ok(())
    }

    /// Fetches the sums of both nodes. In the `second` comparison of leaves, a postponed difference counts as none.
    async fn compare(&self, bits: u8, indexes: &[u32], second: bool) -> Result<Event, Broken> {
        let runs: Vec<Run> = indexes.iter().filter_map(|index| Run::new(bits, *index)).collect();
        let Peer { link, replica, database, .. } = self.peer;
        let mut theirs = ask_sums(link, replica, database, self.peer.asker(self.is_repairing()), &runs).await?;
        let mine = replica.trees.sums(database, &runs);
        for ((index, mine), theirs) in indexes.iter().zip(&mine).zip(&mut theirs.sums).filter(|_| second) {
            let leaf = Subject::Leaf { database, index: *index };
            let is_costly = mine != theirs && mine.count.min(theirs.count) >= COSTLY_KEYS_MIN;
            if is_costly && !self.peer.has_lasted(leaf, mine.hash().wrapping_sub(theirs.hash())) {
                *theirs = *mine;
            }
        }
        Ok(Event::Compared { mine, theirs: theirs.sums })
    }

    async fn list(&self, leaves: Vec<u32>, after: Option<StorageKey>) -> Result<Event, Broken> {
        let database = self.peer.database;
        let asked = Asked::Keys { leaves: leaves.clone(), after: after.clone() };
        let request = ExchangeRequest { database, asker: self.peer.asker(true), asked };
        let theirs = read_listing(&self.peer.ask(request.into_body()).await?)?;
        let replica = self.peer.replica.clone();
        let listing = spawn_blocking(move || replica.list(database, &leaves, after.as_ref()));
        Ok(Event::Listed { mine: listing.await??, theirs })
    }
}
