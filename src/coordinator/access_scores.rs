//! Collects the [access scores](crate::dynamo::eviction::accesses) of keys from all nodes.
//!
//! A node records only the accesses of its own clients, so a read causes no extra message. The accesses through a node
//! that does not respond within the request timeout are left out.

use super::Coordinator;
use crate::domain::key::StorageKey;
use crate::dynamo::eviction::accesses::{Measure, key_hash};
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::transaction::{decode, encode};
use bytes::Bytes;
use tokio::sync::mpsc::unbounded_channel;

impl Coordinator {
    /// Returns the combined score of each key, in the same order.
    pub async fn access_scores(&self, keys: &[&StorageKey], measure: Measure) -> Vec<u64> {
        if keys.is_empty() {
            return Vec::new();
        }
        let hashes: Vec<u64> = keys.iter().map(|key| key_hash(key.database(), key.user_key())).collect();
        let body = [vec![DATA, RequestKind::Accesses as u8], encode(&hashes)].concat();
        let (view, (sender, mut responses)) = (self.view(), unbounded_channel());
        let links = view.nodes.iter().filter(|node| node.is_reachable()).filter_map(|node| node.link.as_ref());
        for (link, sender) in links.zip(std::iter::repeat(sender)) {
            // The caller may have been cancelled.
            let done = move |response: Result<Bytes, _>| drop(response.map(|response| sender.send(response)));
            link.call(body.clone(), self.request_timeout(), Box::new(done));
        }
        let mut scores = self.own_access_scores(&hashes);
        while let Some(response) = responses.recv().await {
            for (score, other) in scores.iter_mut().zip(decode::<Vec<u64>>(&response).unwrap_or_default()) {
                *score = measure.combine(*score, other);
            }
        }
        scores
    }

    /// Returns the scores that this node has recorded for the keys with these hashes.
    pub(super) fn own_access_scores(&self, hashes: &[u64]) -> Vec<u64> {
        hashes.iter().map(|hash| self.eviction.accesses.score(*hash)).collect()
    }
}
