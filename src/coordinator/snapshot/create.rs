//! Creates, opens and releases the snapshots of the cluster.

use super::{RENEW_INTERVAL, Snapshot, Snapshots};
use crate::dynamo::message::snapshot::{Layout, Obstacle, Request, Response, SnapshotId};
use crate::dynamo::snapshot::{Coverage, check_all_done, check_captures};
use crate::membership::view::View;
use crate::runtime::env::{random_u64, spawn};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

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
