//! Counts the receivers of a script's message before it is sent. It drives [`crate::dynamo::census`].

use super::PubSub;
use crate::dynamo::census::Census;
use crate::dynamo::message::audience::{Count, Counted, Request};
use crate::dynamo::message::publish::Published;
use crate::dynamo::message::transaction::decode;
use crate::membership::view::{Node, View};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;

impl PubSub {
    /// How many subscribers in this region would receive a message, unless another node has to be asked first.
    pub fn known_count(&self, published: &Published, census: &Census) -> Option<u64> {
        let view = self.peers.glance();
        let counts = self.counted_nodes(&view, published).into_iter().map(|node| census.count(node.id, published).ok());
        Some(counts.sum::<Option<u64>>()? + self.count_here(published))
    }

    /// How many subscribers in this region would receive a message.
    pub async fn count(&self, published: &Published, census: &Mutex<Census>) -> u64 {
        let (view, mut counts) = (self.peers.view(), Vec::new());
        for node in self.counted_nodes(&view, published) {
            counts.push(self.count_at(node, published, census));
        }
        join_all(counts).await.into_iter().sum::<u64>() + self.count_here(published)
    }

    fn count_here(&self, published: &Published) -> u64 {
        self.subscribers.get().map_or(0, |subscribers| subscribers.count(published.shard, &published.channel))
    }

    fn counted_nodes<'a>(&self, view: &'a View, published: &Published) -> Vec<&'a Node> {
        let near = view.nodes.iter().filter(|node| node.link.is_some() && node.is_reachable() && !node.is_distant);
        near.filter(|node| self.may_send_to(node, &published.channel)).collect()
    }

    async fn count_at(&self, node: &Node, published: &Published, census: &Mutex<Census>) -> u64 {
        let known = census.lock().count(node.id, published);
        if let Err(request) = known {
            let response = self.ask_for_count(node, request).await;
            census.lock().learn(node.id, published, response);
        }
        census.lock().count(node.id, published).unwrap_or(0)
    }

    async fn ask_for_count(&self, node: &Node, request: Count) -> Option<Counted> {
        let link = node.link.as_ref().filter(|_| !self.unconfirmed.lock().is_behind(node.id, Instant::now()))?;
        decode(&link.ask(Request::Count(request).body(), self.patience()).await.ok()?)
    }
}
