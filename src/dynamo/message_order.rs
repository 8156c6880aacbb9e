//! The state with which pub/sub messages keep the order of their keys' writes, and arrive only once.
//!
//! An executor publishes while it holds the locks, and keeps them until the subscribers' nodes have confirmed the
//! messages. The next writer therefore cannot overtake them, whichever node it runs on.
//!
//! # Contract
//! - A node that is behind with its confirmations delays nothing until it has caught up ([`Unconfirmed`]).
//! - If an executor's response is lost, the client's node publishes the recorded messages too. Each receiver delivers
//!   the copy that arrives first ([`Delivered`]).

use crate::domain::causality::NodeId;
use crate::dynamo::message::publish::{MessageId, Sender};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// How many messages a node remembers for each kind of [`Sender`].
const REMEMBERED_MAX: usize = 1 << 16;

/// How many streams of forwarded requests a node remembers after it has forgotten their messages.
const STREAMS_MAX: usize = 1 << 16;

/// The number of the latest message that a connection or a group has sent to each node.
pub type Marks = BTreeMap<NodeId, u64>;

/// The messages that this node has sent without a response so far, each with the time `T` at which it becomes overdue.
pub struct Unconfirmed<T> {
    deadlines: BTreeMap<(NodeId, u64), T>,
    sent: u64,
}

impl<T> Default for Unconfirmed<T> {
    fn default() -> Self {
        Unconfirmed { deadlines: BTreeMap::new(), sent: 0 }
    }
}

impl<T: Copy + Ord> Unconfirmed<T> {
    /// Records a message, and returns the number to pass to [`Unconfirmed::end`].
    pub fn send(&mut self, node: NodeId, deadline: T) -> u64 {
        self.sent += 1;
        self.deadlines.insert((node, self.sent), deadline);
        self.sent
    }

    /// Records that a message was confirmed or has failed.
    pub fn end(&mut self, node: NodeId, number: u64) {
        self.deadlines.remove(&(node, number));
    }

    /// Whether a node has yet to confirm a message up to this number.
    pub fn has_pending(&self, node: NodeId, last: u64) -> bool {
        self.oldest(node, last).is_some()
    }

    /// Whether a node has an overdue message.
    pub fn is_behind(&self, node: NodeId, now: T) -> bool {
        self.oldest(node, u64::MAX).is_some_and(|deadline| deadline <= now)
    }

    /// When to check these messages again, or `None` if they are no longer worth waiting for.
    pub fn wait_until(&self, marks: &Marks, now: T) -> Option<T> {
        marks.iter().filter_map(|(node, last)| self.oldest(*node, *last)).filter(|deadline| *deadline > now).min()
    }

    fn oldest(&self, node: NodeId, last: u64) -> Option<T> {
        self.deadlines.range((node, 0)..=(node, last)).next().map(|(_, deadline)| *deadline)
    }
}

/// The recorded messages that this node has delivered. Copies from origins are rare and are kept separately, so that
/// they are still known when an executor resumes after a long pause.
#[derive(Default)]
pub struct Delivered {
    from_executors: Recent,
    from_origins: Recent,
}

impl Delivered {
    /// Whether to deliver a message. It is refused if the other sender's copy may have been delivered.
    pub fn admit(&mut self, id: MessageId, sender: Sender) -> bool {
        let (own, other) = match sender {
            Sender::Executor => (&mut self.from_executors, &self.from_origins),
            Sender::Origin => (&mut self.from_origins, &self.from_executors),
        };
        !other.may_contain(id) && own.insert(id)
    }
}

#[derive(Default)]
struct Recent {
    ids: BTreeSet<MessageId>,
    arrivals: VecDeque<MessageId>,
    /// For each stream, the highest request of which a message was forgotten.
    forgotten: BTreeMap<u64, u64>,
}

impl Recent {
    fn may_contain(&self, id: MessageId) -> bool {
        self.ids.contains(&id) || self.forgotten.get(&id.stream).is_some_and(|highest| id.request <= *highest)
    }

    fn insert(&mut self, id: MessageId) -> bool {
        if self.arrivals.len() == REMEMBERED_MAX
            && let Some(oldest) = self.arrivals.pop_front()
        {
            self.ids.remove(&oldest);
            if self.forgotten.len() == STREAMS_MAX {
                self.forgotten.pop_first();
            }
            let highest = self.forgotten.entry(oldest.stream).or_default();
            *highest = oldest.request.max(*highest);
        }
        self.arrivals.push_back(id);
        self.ids.insert(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEAR: NodeId = NodeId([1; 20]);
    const SILENT: NodeId = NodeId([2; 20]);

    #[test]
    fn a_node_that_is_behind_delays_nothing_until_it_has_caught_up() {
        let mut unconfirmed = Unconfirmed::default();
        let first = unconfirmed.send(SILENT, 10);
        let marks = Marks::from([NEAR, SILENT].map(|node| (node, unconfirmed.send(node, 20))));
        assert_eq!([9, 10].map(|now| unconfirmed.wait_until(&marks, now)), [Some(10), Some(20)]);
        unconfirmed.end(NEAR, marks[&NEAR]);
        unconfirmed.send(NEAR, 30);
        assert_eq!(unconfirmed.wait_until(&marks, 10), None);
        assert_eq!([NEAR, SILENT].map(|node| unconfirmed.is_behind(node, 10)), [false, true]);
        unconfirmed.end(SILENT, first);
        assert_eq!(unconfirmed.wait_until(&marks, 10), Some(20));
    }

    #[test]
    fn the_second_copy_is_refused_however_late_it_arrives() {
        let id = |request| MessageId { stream: 7, request, position: 0 };
        let mut delivered = Delivered::default();
        assert!(delivered.admit(id(1), Sender::Origin));
        let last = 2 * REMEMBERED_MAX as u64;
        assert!((2..=last).all(|request| delivered.admit(id(request), Sender::Executor)));
        assert!(!delivered.admit(id(1), Sender::Executor));
        assert!(!delivered.admit(id(2), Sender::Origin) && !delivered.admit(id(last), Sender::Origin));
        assert!(delivered.admit(MessageId { position: 1, ..id(last) }, Sender::Origin));
        assert!(delivered.admit(id(0), Sender::Executor), "a slow transaction keeps its messages");
        assert_eq!(delivered.from_executors.ids.len(), REMEMBERED_MAX);
    }
}
