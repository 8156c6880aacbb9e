//! A node's part in a snapshot: it pauses, captures its store, serves reads from the result, and finally drops it.

use super::{LocalSnapshot, RENEW_INTERVAL, Snapshots};
use crate::domain::key::StorageKey;
use crate::dynamo::message::keys::{KeysPage, KeysRequest};
use crate::dynamo::message::pieces::opened_body;
use crate::dynamo::message::snapshot::{CopyInfo, Layout, Obstacle, Request, Response, SnapshotId};
use crate::dynamo::message::transaction::encode;
use crate::membership::view::View;
use crate::repair::pieces::borrow::open_here;
use crate::replica::Replica;
use crate::runtime::background::Priority;
use crate::runtime::env::{boxed, spawn, spawn_blocking};
use crate::runtime::throttle::task::Task;
use bytes::Bytes;
use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

/// How long a snapshot outlives its last reader, which may be switching to another node.
const LEASE: Duration = Duration::from_secs(30);

/// How long a pause waits for plain writes, and for the releases of finished commits, on a network without delay.
const GRACE: Duration = Duration::from_millis(20);

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A response to [`Request::ReadSmall`] is full at this size.
const SMALL_RESPONSE_BYTES: usize = 1 << 20;

type Serving = Pin<Box<dyn Future<Output = Response> + Send>>;

impl Snapshots {
    /// Serves a request. A pause begins or ends before this returns, so those requests take effect in order.
    pub(in crate::coordinator) fn serve(self: &Arc<Self>, id: SnapshotId, request: Request) -> Serving {
        let (snapshots, respond) = (self.clone(), |response| boxed(ready(response)));
        match request {
            Request::Pause { nodes, drain, limit } => {
                if self.make_room() && self.write_gate.pause(id, nodes, limit) {
                    boxed(snapshots.drain_writes(drain))
                } else {
                    respond(Response::Failed(Obstacle::Busy))
                }
            }
            Request::Capture | Request::CaptureDespiteVotes => {
                let allows_votes = request == Request::CaptureDespiteVotes;
                boxed(async move {
                    snapshots.capture(id, allows_votes).await.map_or_else(Response::Failed, Response::Holds)
                })
            }
            Request::Resume if self.write_gate.resume(id) => respond(Response::Done),
            Request::Resume => respond(Response::Failed(Obstacle::Interrupted)),
            Request::Renew => respond(self.renew(id).map_or(Response::Failed(Obstacle::Gone), Response::Holds)),
            Request::Release => {
                self.write_gate.resume(id);
                self.release_here(id);
                respond(Response::Done)
            }
            Request::Lend(key) => {
                boxed(async move { snapshots.lend(id, &key).await.unwrap_or(Response::Failed(Obstacle::Gone)) })
            }
            Request::ReadSmall(keys) => {
                snapshots.serve_read(id, move |replica| Response::Objects(read_small(replica, &keys)))
            }
            Request::List(body) => snapshots.serve_scan(id, move |replica| {
                let page = KeysRequest::read(&body).ok().and_then(|request| replica.keys(&request).ok()?);
                Response::Keys(page.map(KeysPage::into_body).unwrap_or_default().into())
            }),
            Request::Inspect(keys) => snapshots.serve_read(id, move |replica| {
                Response::Copies(keys.iter().map(|key| inspect(replica, key)).collect())
            }),
            Request::Read(keys) => snapshots.serve_read(id, move |replica| {
                Response::Objects(keys.iter().map(|key| replica.object_now(key)).collect())
            }),
        }
    }

    /// Detaches the snapshot from the live memtables, whose locks a thread with a low priority must not take, and
    /// then reads it.
    fn serve_scan(
        self: Arc<Self>,
        id: SnapshotId,
        scan: impl FnOnce(&Replica) -> Response + Send + 'static,
    ) -> Serving {
        boxed(async move {
            if let Some(LocalSnapshot { replica, detached, .. }) = self.get(id) {
                let detach = || async move { drop(spawn_blocking(move || replica.store().detach_snapshot()).await) };
                detached.get_or_init(detach).await;
            }
            self.serve_read(id, scan).await
        })
    }

    /// A snapshot that is only read by key, as for the increment of a continuous backup, is not worth detaching.
    fn serve_read(
        self: Arc<Self>,
        id: SnapshotId,
        read: impl FnOnce(&Replica) -> Response + Send + 'static,
    ) -> Serving {
        boxed(async move {
            let Some(local) = self.get(id) else { return Response::Failed(Obstacle::Gone) };
            let _place = self.reads.acquire().await;
            let priority = if local.detached.initialized() { Priority::Low } else { Priority::Normal };
            let reading = self.replica.throttle.work_at(priority, Task::Export, move || read(&local.replica));
            reading.await.unwrap_or(Response::Failed(Obstacle::Silent))
        })
    }

    async fn lend(&self, id: SnapshotId, key: &StorageKey) -> Option<Response> {
        let (lent, is_complete) = open_here(&self.get(id)?.replica, key, false).await.ok()?;
        let lent = lent.map(|collection| self.replica.loans.begin(collection));
        spawn_blocking(move || Response::Lent(opened_body(&lent, is_complete).into())).await.ok()
    }

    fn grace(&self) -> Duration {
        GRACE + 3 * self.peers.round_trip()
    }

    async fn drain_writes(self: Arc<Self>, limit: Duration) -> Response {
        let started = Instant::now();
        poll_until(started + self.grace().min(limit), || !self.write_gate.has_writes()).await;
        let is_drained = poll_until(started + limit, || !self.write_gate.has_commits()).await;
        if is_drained { Response::Done } else { Response::Failed(Obstacle::OpenCommit) }
    }

    async fn capture(self: Arc<Self>, id: SnapshotId, allows_votes: bool) -> Result<Box<Layout>, Obstacle> {
        if !poll_until(Instant::now() + self.grace(), || !self.participant.has_open_votes()).await && !allows_votes {
            return Err(Obstacle::OpenCommit);
        }
        let (live, losses) = (self.replica.clone(), self.replica.store().losses());
        if live.store().is_low_on_space() {
            return Err(Obstacle::DiskSpace);
        }
        let captured = spawn_blocking(move || live.snapshot()).await.map_err(|_| Obstacle::Silent)?;
        let replica = Arc::new(captured.map_err(|error| Obstacle::Storage(error.to_string()))?);
        if !self.write_gate.is_paused_for(id) {
            return Err(Obstacle::Interrupted);
        }
        let view = self.peers.view();
        let layout = Box::new(self.layout(&view, &replica));
        self.replica.store().all_unsynced().synced().await.map_err(|error| Obstacle::Storage(error.to_string()))?;
        let (renewed_at, detached) = (Instant::now(), Arc::default());
        self.held.lock().insert(id, LocalSnapshot { replica, layout: layout.clone(), view, renewed_at, detached });
        spawn(self.watch(id, losses));
        Ok(layout)
    }

    pub(super) fn layout(&self, view: &View, replica: &Replica) -> Layout {
        Layout {
            ring: xxh3_64(&encode(&*view.configuration)),
            databases: self.peers.membership.databases(),
            flushes: std::array::from_fn(|database| replica.flush_digest(database as u8)),
        }
    }

    /// Drops a snapshot when its lease expires or disk space runs low.
    async fn watch(self: Arc<Self>, id: SnapshotId, losses: u64) {
        while let Some(renewed_at) = self.get(id).map(|local| local.renewed_at) {
            if renewed_at.elapsed() >= LEASE {
                tracing::info!("released a snapshot that no backup or export is reading any more");
                self.release_here(id);
            } else if self.replica.store().is_low_on_space() {
                self.release_all("it is short of disk space");
            } else if self.replica.store().losses() != losses {
                self.release_all("its disk has failed");
            }
            sleep(RENEW_INTERVAL).await;
        }
    }
}

/// Returns whether the condition came true before the deadline.
async fn poll_until(deadline: Instant, condition: impl Fn() -> bool) -> bool {
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

fn read_small(replica: &Replica, keys: &[StorageKey]) -> Vec<Option<Bytes>> {
    let (mut objects, mut bytes) = (vec![None; keys.len()], 0);
    for (key, encoded) in keys.iter().zip(&mut objects) {
        if bytes < SMALL_RESPONSE_BYTES
            && let Some(object) = replica.read_if_inline(key)
        {
            let copy = object.to_bytes();
            bytes += copy.len();
            *encoded = Some(copy);
        }
    }
    objects
}

/// Describes a copy without reading its large values or the pages of a large collection.
fn inspect(replica: &Replica, key: &StorageKey) -> Option<CopyInfo> {
    if let Some(object) = replica.read_if_inline(key) {
        return Some(CopyInfo { digest: object.digest(key), bytes: object.decoded_bytes(), is_large: false });
    }
    if replica.moves_in_pieces(key) {
        let (summary, _) = replica.describe(key).ok()?;
        return Some(CopyInfo { digest: summary.digest, bytes: replica.decoded_bytes(key) as u64, is_large: true });
    }
    if let Some(summary) = replica.summary_indexed(key, replica.clock.now_ms()) {
        return Some(CopyInfo { digest: summary.digest, bytes: replica.decoded_bytes(key) as u64, is_large: false });
    }
    let copy = replica.peek_as_home(key).ok()?;
    Some(CopyInfo { bytes: copy.bytes() as u64, digest: copy.digest(key), is_large: false })
}
