//! The interface through which the coordinator reaches the clients that are subscribed on this node.

use crate::dynamo::message::publish::{Published, Subscribed, Survey};

/// What knows this node's subscribers. Its methods are called on the links' tasks and must not block.
pub trait Subscribers: Send + Sync {
    /// Hands a message to the subscribers here; says how many there were.
    fn publish(&self, published: &Published) -> u64;
    /// How many subscribers here would receive a message.
    fn count(&self, published: &Published) -> u64;
    /// What clients here are subscribed to.
    fn survey(&self, survey: &Survey) -> Subscribed;
}
