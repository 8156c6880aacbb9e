//! PUBLISH and PUBSUB across all nodes.
//!
//! # Contract
//! - When [`PubSub::publish`] returns, it has handed the message to the local subscribers and to the link of every
//!   reachable node; only the number of receivers arrives later. The messages of one caller therefore reach each
//!   subscriber in the order of the calls.
//! - Delivery is at most once, as in Redis. A node that is unreachable, or whose link is full, misses the message.
//!   Nothing is stored for later, and nothing is sent twice.
//! - The receivers on a node that does not respond within `request-timeout-ms` are not counted. Delivery of the message
//!   never waits for a response.

use super::peers::Peers;
use super::request::acks::AckLog;
use super::transaction::open::Received;
use crate::dynamo::message::publish::{Published, Subscribed, Survey, read_surveyed};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::future::Future;
use std::pin::Pin;
use std::sync::OnceLock;
use tokio::sync::oneshot;

/// The registry of this node's subscribers. Its methods are called on the links' tasks and must not block.
pub trait Subscribers: Send + Sync {
    /// Delivers a message to the local subscribers, and returns their number.
    fn publish(&self, published: &Published) -> u64;
    /// How many subscribers here would receive a message.
    fn count(&self, published: &Published) -> u64;
    /// Lists the subscriptions of this node's clients.
    fn survey(&self, survey: &Survey) -> Subscribed;
}

/// The pending result of a survey: the number of subscribers for each name.
pub type Found = Pin<Box<dyn Future<Output = BTreeMap<Bytes, u64>> + Send>>;

/// Carries messages and surveys to the subscribers on all nodes.
pub struct PubSub {
    peers: Peers,
    subscribers: OnceLock<Box<dyn Subscribers>>,
}

impl PubSub {
    pub(super) fn new(peers: Peers) -> PubSub {
        PubSub { peers, subscribers: OnceLock::new() }
    }

    /// Connects the registry of this node's subscribers. Until then there are none. A second call changes nothing.
    pub fn set_subscribers(&self, subscribers: Box<dyn Subscribers>) {
        // This fails only on a second call.
        let _ = self.subscribers.set(subscribers);
    }

    /// Hands a message to the subscribers of this node.
    pub(super) fn publish_here(&self, published: &Published) -> u64 {
        self.subscribers.get().map_or(0, |subscribers| subscribers.publish(published))
    }

    pub(super) fn survey_here(&self, survey: &Survey) -> Subscribed {
        self.subscribers.get().map_or_else(Vec::new, |subscribers| subscribers.survey(survey))
    }

    /// Sends a message to the subscribers on all reachable nodes. The returned future yields the number of receivers.
    pub fn publish(&self, published: &Published) -> Received {
        let here = self.publish_here(published);
        let answers = self.peers.ask_others(|| published.body());
        Box::pin(async move {
            let mut received = here;
            for answer in answers {
                let counted = answer.await.ok().flatten();
                received += counted.and_then(|count| count.as_ref().try_into().ok()).map_or(0, u64::from_le_bytes);
            }
            received
        })
    }

    /// As [`PubSub::publish`], but a transaction that may still abort keeps the message until it has committed.
    pub fn publish_after_commit(&self, acks: Option<&AckLog>, published: Published) -> Received {
        let Some(open) = acks.and_then(AckLog::transaction).filter(|open| open.may_abort) else {
            return self.publish(&published);
        };
        let (report, sent) = oneshot::channel();
        open.hold_back(published, report);
        Box::pin(async move { if let Ok(received) = sent.await { received.await } else { 0 } })
    }

    /// How many of this node's subscribers would receive a message.
    pub fn count_subscribers(&self, published: &Published) -> u64 {
        self.subscribers.get().map_or(0, |subscribers| subscribers.count(published))
    }

    /// Collects the subscriptions on this node or, with `everywhere`, on all reachable nodes.
    pub fn survey(&self, survey: &Survey, everywhere: bool) -> Found {
        let here = self.survey_here(survey);
        let answers = if everywhere { self.peers.ask_others(|| survey.body()) } else { Vec::new() };
        Box::pin(async move {
            let mut counts: BTreeMap<Bytes, u64> = BTreeMap::new();
            let mut add = |subscribed: Subscribed| {
                for (name, count) in subscribed {
                    *counts.entry(name).or_default() += u64::from(count);
                }
            };
            add(here);
            for answer in answers {
                let body = answer.await.ok().flatten();
                body.and_then(|body| read_surveyed(&body).ok()).into_iter().for_each(&mut add);
            }
            counts
        })
    }
}
