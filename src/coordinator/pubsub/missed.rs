//! Tells a node which messages it has missed, once it can be reached again. It then disconnects their subscribers, which is
//! how Redis reports a gap.
//!
//! # Contract
//! - A message whose delivery is in doubt counts as missed.
//! - The record is kept in memory, so it is lost if the publishing node stops first.

use crate::coordinator::peers::Peers;
use crate::domain::causality::NodeId;
use crate::dynamo::message::audience::{Miss, Request};
use crate::dynamo::message::publish::Published;
use crate::peer::handshake::Level;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The most channels that are recorded for one node. Any further one stands for all channels.
const CHANNELS_MAX: usize = 1024;
/// A longer name also stands for all channels.
const NAME_BYTES_MAX: usize = 1024;
const REPORT_INTERVAL: Duration = Duration::from_millis(50);

/// When one node last missed a message on each [channel](Miss::channel).
#[derive(Default)]
struct Misses(BTreeMap<Option<(bool, Bytes)>, Instant>);

impl Misses {
    fn add(&mut self, channel: Option<(bool, Bytes)>, at: Instant) {
        let has_room = self.0.len() < CHANNELS_MAX || self.0.contains_key(&channel);
        let latest = self.0.entry(channel.filter(|_| has_room)).or_insert(at);
        *latest = at.max(*latest);
    }
}

/// The misses that have yet to be reported.
#[derive(Default)]
pub(super) struct Missed {
    nodes: Mutex<BTreeMap<NodeId, Misses>>,
    /// Notified when `nodes` has grown.
    grown: Notify,
}

impl Missed {
    /// Records that a node may have missed a message that was published at this time.
    pub(super) fn note(&self, node: NodeId, Published { shard, channel, .. }: &Published, at: Instant) {
        // The name is copied, because a slice would keep its client's buffer alive.
        let channel = (channel.len() <= NAME_BYTES_MAX).then(|| (*shard, Bytes::copy_from_slice(channel)));
        self.nodes.lock().entry(node).or_default().add(channel, at);
        self.grown.notify_one();
    }

    /// Sends the reports, forever.
    pub(super) async fn report(self: &Arc<Self>, peers: &Peers) {
        loop {
            while self.nodes.lock().is_empty() {
                self.grown.notified().await;
            }
            sleep(REPORT_INTERVAL).await;
            self.send_due(peers);
        }
    }

    /// Reports to the nodes that respond again, and forgets those that are gone.
    fn send_due(self: &Arc<Self>, peers: &Peers) {
        let view = peers.view();
        let is_due = |(id, _): &(NodeId, Misses)| {
            view.node_of(id).is_none_or(|node| node.is_dead || (node.is_reachable() && node.responds()))
        };
        let mut nodes = self.nodes.lock();
        let due: BTreeMap<_, _>;
        (due, *nodes) = std::mem::take(&mut *nodes).into_iter().partition(is_due);
        drop(nodes);
        for (id, Misses(misses)) in due {
            let link = view.node_of(&id).filter(|node| !node.is_dead).and_then(|node| node.link.as_ref());
            let Some(link) = link.filter(|link| link.supports(Level::V9)) else { continue };
            let report = misses.iter().map(|(channel, at)| Miss { channel: channel.clone(), age: at.elapsed() });
            let (body, own) = (Request::Missed(report.collect()).body(), self.clone());
            let done = move |response: Result<_, _>| {
                if response.is_err() {
                    let mut nodes = own.nodes.lock();
                    misses.into_iter().for_each(|(channel, at)| nodes.entry(id).or_default().add(channel, at));
                    own.grown.notify_one();
                }
            };
            link.call(body, peers.request_timeout(), Box::new(done));
        }
    }
}
