//! Tells a node which messages it has missed, once it can be reached again. It then disconnects their subscribers, which is
//! how Redis reports a gap.
//!
//! # Contract
//! - A message whose delivery is in doubt counts as missed.
//! - The record is kept in memory, so it is lost if the publishing node stops first.

use super::{PubSub, RETRY_INTERVAL};
use crate::domain::causality::NodeId;
use crate::dynamo::message::audience::{Miss, Request};
use crate::dynamo::message::publish::Published;
use crate::peer::handshake::Level;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::time::{Instant, sleep};

/// The most channels that are recorded for one node. Any further one stands for all channels.
const CHANNELS_MAX: usize = 1024;
/// A longer name also stands for all channels.
const NAME_BYTES_MAX: usize = 1024;

/// When one node last missed a message on each [channel](Miss::channel).
#[derive(Default)]
pub(super) struct Misses(BTreeMap<Option<(bool, Bytes)>, Instant>);

impl Misses {
    fn add(&mut self, channel: Option<(bool, Bytes)>, at: Instant) {
        let has_room = self.0.len() < CHANNELS_MAX || self.0.contains_key(&channel);
        let latest = self.0.entry(channel.filter(|_| has_room)).or_insert(at);
        *latest = at.max(*latest);
    }
}

impl PubSub {
    /// Records that a node may have missed a message that was published at this time.
    pub(super) fn note_missed(&self, node: NodeId, Published { shard, channel, .. }: &Published, at: Instant) {
        // The name is copied, because a slice would keep its client's buffer alive.
        let channel = (channel.len() <= NAME_BYTES_MAX).then(|| (*shard, Bytes::copy_from_slice(channel)));
        self.missed.lock().entry(node).or_default().add(channel, at);
        self.has_missed.notify_one();
    }

    /// Sends the reports, forever.
    pub(in crate::coordinator) async fn report_missed(self: &Arc<Self>) {
        loop {
            while self.missed.lock().is_empty() {
                self.has_missed.notified().await;
            }
            sleep(RETRY_INTERVAL).await;
            let view = self.peers.view();
            let is_due = |(id, _): &(NodeId, Misses)| {
                view.node_of(id).is_none_or(|node| node.is_dead || (node.is_reachable() && node.responds()))
            };
            let mut missed = self.missed.lock();
            let due: BTreeMap<_, _>;
            (due, *missed) = std::mem::take(&mut *missed).into_iter().partition(is_due);
            drop(missed);
            for (id, Misses(misses)) in due {
                let Some(link) = super::link_to(&view, &id)
                    .filter(|link| link.supports(Level::V9) && view.node_of(&id).is_some_and(|node| !node.is_dead))
                else {
                    continue;
                };
                let report = misses.iter().map(|(channel, at)| Miss { channel: channel.clone(), age: at.elapsed() });
                let (body, pubsub) = (Request::Missed(report.collect()).body(), self.clone());
                let done = move |response: Result<_, _>| {
                    if response.is_err() {
                        let mut missed = pubsub.missed.lock();
                        misses.into_iter().for_each(|(channel, at)| missed.entry(id).or_default().add(channel, at));
                        pubsub.has_missed.notify_one();
                    }
                };
                link.call(body, self.peers.request_timeout(), Box::new(done));
            }
        }
    }
}
