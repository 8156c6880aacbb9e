//! The interface through which the coordinator reaches the clients that are subscribed on this node.

use crate::dynamo::message::publish::{Published, Subscribed, Survey};

/// The registry of this node's subscribers. Its methods are called on the links' tasks and must not block.
pub trait Subscribers: Send + Sync {
    /// Delivers a message to the local subscribers, and returns their number.
    fn publish(&self, published: &Published) -> u64;
    /// How many subscribers here would receive a message.
    fn count(&self, published: &Published) -> u64;
    /// Lists the subscriptions of this node's clients.
    fn survey(&self, survey: &Survey) -> Subscribed;
}
