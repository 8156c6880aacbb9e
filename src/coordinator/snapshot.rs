//! Drives [cluster snapshots](crate::dynamo::snapshot), from which backups and exports read.
//!
//! # Contract
//! - A snapshot keeps the ring, the database mapping and the flushes that applied when it was taken. Keys still expire
//!   by the current time.
//! - Any node can read a snapshot, even one that holds no part of it.
//! - A node drops its part when it restarts, when it runs short of disk space, or when no reader has renewed the lease.
//!   Reads continue while enough of each key's home nodes have theirs for the reader's [`Coverage`].

mod serve;
mod read;

use super::peers::Peers;
use super::transaction::participant::Participant;
use super::write_gate::WriteGate;
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::snapshot::{Layout, Obstacle, Request, Response, SnapshotId};
use crate::dynamo::message::transaction::decode;
use crate::dynamo::scan::merge::Found;
use crate::dynamo::snapshot::{Coverage, check_all_done, check_captures};
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::env::{random_u64, spawn, spawn_blocking};
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{Instant, sleep, timeout_at};

/// The number of reads of snapshots that a node runs at a time.
const READS_MAX: usize = 4;

/// The most snapshots that a node holds. Each can keep the contents of the memtables in memory.
const SNAPSHOTS_MAX: usize = 4;

/// How often readers renew a snapshot's lease, and how often its holders check it.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot whose lease has not been renewed for this long may be dropped so that a new one fits.
const ABANDONED_AFTER: Duration = Duration::from_secs(3);

/// How long each attempt waits for open commits on a network without delay, in milliseconds.
const DRAINS_MS: [u64; 5] = [50, 50, 100, 200, 400];

/// The time allowed for a node's response to a pause, in addition to its wait and the round trip.
const RESPONSE_MARGIN: Duration = Duration::from_millis(30);

/// The longest pause, unless the network needs more for [`PAUSE_ROUND_TRIPS`].
const PAUSE_MAX: Duration = Duration::from_millis(900);

/// A commit takes up to four round trips, and the snapshot two more. The rest is a margin.
const PAUSE_ROUND_TRIPS: u32 = 8;

/// How long opening a snapshot waits for nodes that do not respond.
const OPEN_WAIT: Duration = Duration::from_secs(3);

/// A reader that is idle for this long no longer renews the lease.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// A reader's handle on a cluster snapshot. The lease is renewed while the handle exists and is used.
pub struct Snapshot {
    pub id: SnapshotId,
    /// The cluster state when the snapshot was taken.
    pub layout: Layout,
    /// The ring and the policies when the snapshot was taken.
    pub view: Arc<View>,
    coverage: Coverage,
    snapshots: Arc<Snapshots>,
    used_at: Mutex<Instant>,
    /// The last two pages that this reader has listed, each in key order.
    listed: Mutex<[Vec<(StorageKey, Found)>; 2]>,
}

impl Snapshot {
    /// Remembers a page of a scan, whose keys are usually read next.
    pub(super) fn note_listed(&self, page: &[(StorageKey, Found)]) {
        let mut listed = self.listed.lock();
        listed.swap(0, 1);
        listed[0] = page.to_vec();
    }

    /// The digest of a recently listed key whose copies all agree.
    fn agreed_digest(&self, key: &StorageKey) -> Option<Digest> {
        self.listed.lock().iter().find_map(|page| {
            match page[page.binary_search_by(|(other, _)| other.cmp(key)).ok()?].1 {
                Found::Live(digest) => Some(digest),
                Found::Unsure => None,
            }
        })
    }

    /// Records that the snapshot's reader is still active.
    pub fn note_use(&self) {
        *self.used_at.lock() = Instant::now();
    }
}

/// This node's part of a cluster snapshot.
#[derive(Clone)]
struct LocalSnapshot {
    pub replica: Arc<Replica>,
    pub layout: Box<Layout>,
    pub view: Arc<View>,
    pub renewed_at: Instant,
    /// Set once the first scan has detached the replica from the live store.
    pub detached: Arc<OnceCell<()>>,
}

/// The snapshots that this node holds.
pub struct Snapshots {
    peers: Peers,
    replica: Arc<Replica>,
    write_gate: Arc<WriteGate>,
    /// Its open votes delay a capture.
    participant: Arc<Participant>,
    held: Mutex<HashMap<SnapshotId, LocalSnapshot>>,
    /// Limits concurrent reads. It is separate from the limit for `SCAN`, so that a backup does not delay clients.
    reads: Semaphore,
}

impl Snapshots {
    pub(super) fn new(peers: Peers, replica: Arc<Replica>, participant: Arc<Participant>) -> Arc<Snapshots> {
        let (write_gate, held, reads) = (participant.write_gate.clone(), Mutex::default(), Semaphore::new(READS_MAX));
        Arc::new(Snapshots { peers, replica, write_gate, participant, held, reads })
    }

    pub fn count(&self) -> usize {
        self.held.lock().len()
    }

    /// Returns whether another snapshot fits, after dropping the abandoned ones if necessary.
    fn make_room(&self) -> bool {
        if self.count() >= SNAPSHOTS_MAX {
            self.release_if(|_, local| local.renewed_at.elapsed() >= ABANDONED_AFTER);
        }
        self.count() < SNAPSHOTS_MAX
    }

    fn get(&self, id: SnapshotId) -> Option<LocalSnapshot> {
        self.held.lock().get(&id).cloned()
    }

    fn renew(&self, id: SnapshotId) -> Option<Box<Layout>> {
        self.held.lock().get_mut(&id).map(|local| {
            local.renewed_at = Instant::now();
            local.layout.clone()
        })
    }

    fn release_here(&self, id: SnapshotId) {
        self.release_if(|other, _| *other == id);
    }

    /// Drops all snapshots, and logs the reason if there were any.
    fn release_all(&self, reason: &str) {
        if self.count() > 0 {
            tracing::warn!(
                "released this node's snapshots because {reason}; a running backup may be degraded, and an export may fail"
            );
            self.release_if(|_, _| true);
        }
    }

    fn release_if(&self, condition: impl FnMut(&SnapshotId, &mut LocalSnapshot) -> bool) {
        let released: Vec<_> = self.held.lock().extract_if(condition).collect();
        // Freeing the records of several memtables would stall the serving thread.
        spawn_blocking(move || drop(released));
    }
}

/// The digest of a database's flush vector, in a snapshot or now.
pub fn flush_digest(replica: &Replica, snapshot: Option<&Snapshot>, database: u8) -> u64 {
    snapshot.map_or_else(|| replica.flush_digest(database), |snapshot| snapshot.layout.flushes[usize::from(database)])
}

/// Creates, opens and releases the snapshots of the cluster.
impl Snapshots {
    /// Takes a snapshot of the cluster. Makes several attempts within a few seconds, and lets writers run in between.
    pub async fn create(self: &Arc<Self>, coverage: Coverage) -> Result<Arc<Snapshot>, Obstacle> {
        let mut obstacle = Obstacle::Silent;
        for drain_ms in DRAINS_MS {
            // Use a separate task, so that the pause ends promptly even if the client disconnects.
            match spawn(self.clone().attempt(coverage, Duration::from_millis(drain_ms))).await {
                Ok(Err(failed)) if !failed.is_lasting() => obstacle = failed,
                result => return result.unwrap_or(Err(obstacle)),
            }
            tracing::debug!(%obstacle, "an attempt to take a snapshot has failed");
            // The jitter separates two nodes that take snapshots at the same time.
            let backoff = Duration::from_millis(3 * drain_ms + random_u64() % (2 * drain_ms));
            sleep(backoff + PAUSE_ROUND_TRIPS * self.peers.round_trip()).await;
        }
        Err(obstacle)
    }

    async fn attempt(self: Arc<Self>, coverage: Coverage, drain: Duration) -> Result<Arc<Snapshot>, Obstacle> {
        let (id, view, round_trip) = (random_u64(), self.peers.view(), self.peers.round_trip());
        let reachable = (0u16..).zip(&view.nodes).filter(|(_, node)| !node.is_dead && node.is_reachable());
        let (nodes, tags): (Vec<u16>, Vec<_>) = reachable.map(|(at, node)| (at, node.tag)).unzip();
        let is_enough = |nodes: &[u16]| view.covers_all_keys(coverage, nodes);
        if !is_enough(&nodes) {
            return Err(Obstacle::NoMajority);
        }
        let round = |request: Request, limit| {
            self.round((id, &view), nodes.iter().map(|node| (*node, request.clone())).collect(), limit)
        };
        let (drain, limit) = (drain + 4 * round_trip, PAUSE_MAX.max(PAUSE_ROUND_TRIPS * round_trip));
        let layout = self.layout(&view, &self.replica);
        let capture = if coverage == Coverage::Partial { Request::CaptureDespiteVotes } else { Request::Capture };
        let rounds = async {
            let pause = Request::Pause { nodes: tags, drain, limit };
            check_all_done(round(pause, drain + round_trip + RESPONSE_MARGIN).await)?;
            let captures = round(capture, drain).await;
            let resumed = round(Request::Resume, limit).await;
            check_captures(captures, &layout, is_enough).and(check_all_done(resumed))
        };
        if let Err(obstacle) = rounds.await {
            self.release(id).await;
            return Err(obstacle);
        }
        Ok(self.handle(id, layout, view, coverage))
    }

    /// Opens an existing snapshot. Returns `None` if too few nodes still hold it.
    pub async fn open(self: &Arc<Self>, id: SnapshotId, coverage: Coverage) -> Option<Arc<Snapshot>> {
        let view = self.get(id).map_or_else(|| self.peers.view(), |local| local.view);
        let (ring, deadline) = (self.layout(&view, &self.replica).ring, Instant::now() + OPEN_WAIT);
        loop {
            let (mut holders, mut silent, mut layout) = (Vec::new(), Vec::new(), None);
            for (node, response) in self.broadcast(id, &view, Request::Renew).await {
                match response {
                    Response::Holds(held) if held.ring == ring => {
                        holders.push(node);
                        layout = Some(*held);
                    }
                    Response::Failed(Obstacle::Silent) => silent.push(node),
                    _ => {}
                }
            }
            if view.covers_all_keys(coverage, &holders) {
                return Some(self.handle(id, layout?, view, coverage));
            }
            if Instant::now() >= deadline || !view.covers_all_keys(coverage, &[holders, silent].concat()) {
                return None;
            }
            sleep(RENEW_INTERVAL).await;
        }
    }

    /// Drops a snapshot on all nodes that can be reached. The others drop it when its lease expires.
    pub async fn release(self: &Arc<Self>, id: SnapshotId) {
        self.broadcast(id, &self.peers.view(), Request::Release).await;
    }

    /// Creates a reader's handle, and starts the task that renews its lease.
    fn handle(self: &Arc<Self>, id: SnapshotId, layout: Layout, view: Arc<View>, coverage: Coverage) -> Arc<Snapshot> {
        let (used_at, listed) = (Mutex::new(Instant::now()), Mutex::default());
        let snapshot = Arc::new(Snapshot { id, layout, view, coverage, snapshots: self.clone(), used_at, listed });
        let handle = Arc::downgrade(&snapshot);
        spawn(async move {
            loop {
                sleep(RENEW_INTERVAL).await;
                let Some(snapshot) = handle.upgrade() else { return };
                if snapshot.used_at.lock().elapsed() < IDLE_MAX {
                    snapshot.snapshots.broadcast(id, &snapshot.view, Request::Renew).await;
                }
            }
        });
        snapshot
    }
}

/// Sends requests about a snapshot to several nodes at once, this node included.
impl Snapshots {
    /// Returns one response for each request, in order and within `limit`. The nodes are indexes into `view`.
    async fn round(
        self: &Arc<Self>,
        (id, view): (SnapshotId, &View),
        requests: Vec<(u16, Request)>,
        limit: Duration,
    ) -> Vec<(u16, Response)> {
        let (current, deadline) = (self.peers.view(), Instant::now() + limit);
        // A node that is working reports its progress, which extends this timeout.
        let silence_max = self.peers.request_timeout();
        let start = |to: u16, request: Request| {
            if usize::from(to) == view.me {
                return Some(spawn(self.serve(id, request)));
            }
            // The links of an old view may have been replaced.
            let node = current.node_of(&view.node(to).id)?;
            let link = node.link.clone().filter(|_| node.is_reachable())?;
            Some(spawn(async move {
                let body = match request {
                    Request::List(_) | Request::Inspect(_) | Request::Read(_) | Request::ReadSmall(_) => {
                        link.ask_bulk(request.body(id), silence_max).await
                    }
                    _ => link.ask(request.body(id), silence_max).await,
                };
                body.ok().and_then(|body| decode(&body)).unwrap_or(Response::Failed(Obstacle::Silent))
            }))
        };
        let calls: Vec<_> = requests.into_iter().map(|(to, request)| (to, start(to, request))).collect();
        let mut responses = Vec::with_capacity(calls.len());
        for (node, call) in calls {
            let response = async { timeout_at(deadline, call?).await.ok()?.ok() };
            responses.push((node, response.await.unwrap_or(Response::Failed(Obstacle::Silent))));
        }
        responses
    }

    /// Sends one request to all nodes of a view.
    async fn broadcast(self: &Arc<Self>, id: SnapshotId, view: &View, request: Request) -> Vec<(u16, Response)> {
        let requests = (0..view.nodes.len() as u16).map(|node| (node, request.clone())).collect();
        self.round((id, view), requests, self.peers.request_timeout()).await
    }
}
