//! Tells a node which messages it has missed, once it can be reached again. It then disconnects their subscribers, which is
//! how Redis reports a gap.
//!
//! # Contract
//! - A message whose delivery is in doubt counts as missed.
//! - The channels are kept in memory. Only the fact that a node is owed a report is fsynced, before the message's
//!   publisher gets its reply. After a restart, the report therefore names all channels.
//! - If the disk is slow or refuses that record, the publisher still gets its reply, and a crash can lose the report.
//! - A publishing node that never returns reports nothing. Its peers cannot tell whether they have missed anything.
//!
//! # Format
//! The `Meta` keyspace has an empty record named `pubsub/1/owed/` and the node's ID.

use crate::coordinator::peers::Peers;
use crate::coordinator::previous_release;
use crate::domain::causality::NodeId;
use crate::dynamo::message::audience::{Miss, Request};
use crate::dynamo::message::publish::Published;
use crate::replica::Replica;
use crate::storage::commit::batch::Batch;
use crate::storage::engine::Keyspace;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, timeout};

/// The most channels that are recorded for one node. Any further one stands for all channels.
const CHANNELS_MAX: usize = 1024;
/// A longer name also stands for all channels.
const NAME_BYTES_MAX: usize = 1024;
const REPORT_INTERVAL: Duration = Duration::from_millis(50);
const OWED: &[u8] = b"pubsub/1/owed/";

/// What one node has yet to be told.
#[derive(Default)]
struct Owed {
    /// When it last missed a message on each [channel](Miss::channel).
    misses: BTreeMap<Option<(bool, Bytes)>, Instant>,
    /// Whether a report is on its way.
    is_reporting: bool,
}

impl Owed {
    fn add(&mut self, channel: Option<(bool, Bytes)>, at: Instant) {
        let has_room = self.misses.len() < CHANNELS_MAX || self.misses.contains_key(&channel);
        let latest = self.misses.entry(channel.filter(|_| has_room)).or_insert(at);
        *latest = at.max(*latest);
    }
}

/// The misses that have yet to be reported.
pub(super) struct Missed {
    peers: Peers,
    replica: Arc<Replica>,
    /// Each of these nodes has a record on disk. Changes are submitted under the lock, which keeps the log in order.
    nodes: Mutex<BTreeMap<NodeId, Owed>>,
    /// Notified when `nodes` has grown.
    grown: Notify,
    /// The number of new records that are waiting for their fsync.
    unsynced: watch::Sender<usize>,
}

impl Missed {
    /// Reads the records from before a restart.
    pub(super) fn open(peers: Peers, replica: Arc<Replica>) -> Arc<Missed> {
        let mut nodes = BTreeMap::<NodeId, Owed>::new();
        let scanned = replica.store().scan_meta(OWED, |name, _| {
            if let Ok(id) = name[OWED.len()..].try_into() {
                nodes.entry(NodeId(id)).or_default().add(None, Instant::now());
            }
        });
        if let Err(error) = scanned {
            tracing::warn!(%error, "could not read which nodes have missed messages, so their subscribers are not told; check this node's disk");
        }
        Arc::new(Missed { peers, replica, nodes: nodes.into(), grown: Notify::new(), unsynced: watch::Sender::new(0) })
    }

    /// Records that a node may have missed a message that was published at this time.
    pub(super) fn note(&self, node: NodeId, Published { shard, channel, .. }: &Published, at: Instant) {
        // The name is copied, because a slice would keep its client's buffer alive.
        let channel = (channel.len() <= NAME_BYTES_MAX).then(|| (*shard, Bytes::copy_from_slice(channel)));
        self.owe(node, |owed| owed.add(channel, at));
    }

    /// Records that a publisher has stopped waiting for a node, which may therefore turn out to have missed its message.
    pub(super) fn note_overdue(&self, node: NodeId) {
        self.owe(node, |_| {});
    }

    fn owe(&self, node: NodeId, change: impl FnOnce(&mut Owed)) {
        let mut nodes = self.nodes.lock();
        change(nodes.entry(node).or_insert_with(|| {
            let unsynced = self.unsynced.clone();
            unsynced.send_modify(|count| *count += 1);
            let done = move |_| unsynced.send_modify(|count| *count -= 1);
            self.replica.submit(self.batch_with(node, Some(Bytes::new())), true, done);
            self.grown.notify_one();
            Owed::default()
        }));
    }

    fn batch_with(&self, node: NodeId, value: Option<Bytes>) -> Batch {
        let mut batch = Batch::new();
        self.replica.store().put_meta(&mut batch, Keyspace::Meta, [OWED, &node.0].concat().into(), value);
        batch
    }

    /// Waits until a restart would find everything that has been noted. A slow disk is not awaited for longer than `limit`.
    pub(super) async fn synced(&self, limit: Duration) {
        if *self.unsynced.borrow() > 0 && !self.replica.is_stalled() {
            let _ = timeout(limit, self.unsynced.subscribe().wait_for(|count| *count == 0)).await;
        }
    }

    /// Sends the reports, forever. `is_behind` says whether a node has an overdue message.
    pub(super) async fn report(self: &Arc<Self>, is_behind: impl Fn(NodeId) -> bool) {
        loop {
            while self.nodes.lock().is_empty() {
                self.grown.notified().await;
            }
            sleep(REPORT_INTERVAL).await;
            let nodes = Vec::from_iter(self.nodes.lock().keys().copied());
            nodes.into_iter().for_each(|id| self.report_to(id, &is_behind));
        }
    }

    /// Reports to a node if it responds again, and forgets one that is owed nothing or is gone.
    fn report_to(self: &Arc<Self>, id: NodeId, is_behind: impl Fn(NodeId) -> bool) {
        let view = self.peers.view();
        let node = view.node_of(&id).filter(|node| !node.is_dead);
        if node.is_some_and(|node| !node.is_reachable() || !node.responds()) {
            return;
        }
        let link = node.and_then(|node| node.link.as_ref()).filter(|link| previous_release::is_upgraded(link));
        let mut nodes = self.nodes.lock();
        let Some(owed) = nodes.get_mut(&id).filter(|owed| !owed.is_reporting) else { return };
        let Some(link) = link.filter(|_| !owed.misses.is_empty()) else {
            if !is_behind(id) {
                nodes.remove(&id);
                self.replica.submit(self.batch_with(id, None), false, drop);
            }
            return;
        };
        let (misses, own) = (std::mem::take(&mut owed.misses), self.clone());
        owed.is_reporting = true;
        drop(nodes);
        let report = misses.iter().map(|(channel, at)| Miss { channel: channel.clone(), age: at.elapsed() });
        let body = Request::Missed(report.collect()).body();
        let done = move |response: Result<_, _>| {
            own.owe(id, |owed| {
                owed.is_reporting = false;
                if response.is_err() {
                    misses.into_iter().for_each(|(channel, at)| owed.add(channel, at));
                }
            })
        };
        link.call(body, self.peers.request_timeout(), Box::new(done));
    }
}
