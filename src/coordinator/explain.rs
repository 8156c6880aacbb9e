//! DYN.EXPLAIN: reports what each node stores for a key.

use super::Coordinator;
use super::request::catch_up::copy_at;
use super::request::placement;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::membership::view::View;
use crate::runtime::env::spawn;
use std::sync::Arc;

/// The number of fallback nodes that are also asked, because they may hold a copy for a home node.
const FALLBACKS_ASKED: usize = 8;

/// Where a key is stored, and what each node of its preference list holds.
#[derive(Clone, Debug)]
pub struct Explanation {
    pub slot: u16,
    pub partition: u16,
    /// The nodes' copies, in preference order.
    pub replicas: Vec<ReplicaView>,
    /// The id of the node whose transaction holds the key.
    pub locked_by: Option<String>,
}

/// One node's copy.
#[derive(Clone, Debug)]
pub struct ReplicaView {
    pub node: String,
    /// host:port for clients.
    pub address: String,
    /// Whether it is a home node of the key rather than a fallback node. During a ring change, either ring counts.
    pub home: bool,
    /// Whether the node is considered reachable.
    pub reachable: bool,
    /// The node's copy, or the reason why it could not be read.
    pub answer: Result<Object, String>,
    /// Whether its copy equals the merge of all copies.
    pub agrees: bool,
}

impl Coordinator {
    /// Reads the copies of the nodes in a key's preference list concurrently.
    pub async fn explain(self: Arc<Self>, key: StorageKey) -> Explanation {
        let view = self.view();
        let partition = view.partition_of(&key);
        let policy = view.policy_of(&key);
        let preference = view.ring.preference(partition).iter().copied();
        let mut homes: Vec<u16> = preference.clone().take(usize::from(policy.n)).collect();
        // During a ring change, the home nodes of both rings store the key.
        for home in placement::other_homes(&view, partition, key.database()).unwrap_or_default() {
            if !homes.contains(home) {
                homes.push(*home);
            }
        }
        let fallbacks = preference.filter(|node| !homes.contains(node)).take(FALLBACKS_ASKED);
        let listed: Vec<u16> = homes.iter().copied().chain(fallbacks).collect();
        let ask = |node: &u16| spawn(self.clone().copy_at(view.clone(), *node, key.clone()));
        let mut answers = Vec::with_capacity(listed.len());
        for asked in listed.iter().map(ask).collect::<Vec<_>>() {
            answers.push(asked.await.unwrap_or_else(|error| Err(error.to_string())));
        }
        let whole = answers.iter().flatten().cloned().fold(Object::default(), |a, b| a.merge(b, policy.conflict));
        let digest = whole.digest(&key);
        let replicas = listed.iter().zip(answers).enumerate().map(|(at, (node, answer))| {
            let entry = view.node(*node);
            ReplicaView {
                node: entry.id.to_string(),
                address: format!("{}:{}", entry.host, entry.port),
                home: at < homes.len(),
                reachable: usize::from(*node) == view.me || entry.is_reachable(),
                agrees: answer.as_ref().is_ok_and(|object| object.digest(&key) == digest),
                answer,
            }
        });
        let replicas = replicas.collect();
        let id = |tag| view.node_of_tag(tag).map_or_else(|| tag.to_string(), |node| node.id.to_string());
        let locked_by = self.participant.lock_holder(&view, &key).await.map(id);
        Explanation { slot: key.token().slot(), partition: partition.0, replicas, locked_by }
    }

    async fn copy_at(self: Arc<Self>, view: Arc<View>, node: u16, key: StorageKey) -> Result<Object, String> {
        if !key.is_storable() {
            return Ok(Object::default());
        }
        if usize::from(node) == view.me {
            let (reader, bytes) = (self.replica.clone(), self.replica.decoded_bytes(&key));
            let read = self.replica.large_work.run(bytes, move || reader.read(&key).ok()).await;
            return read.ok().flatten().ok_or_else(|| "its record is damaged".to_owned());
        }
        copy_at(view.node(node), &key, self.request_timeout()).await
    }
}
