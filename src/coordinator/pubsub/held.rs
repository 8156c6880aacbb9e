//! The messages that transactions hold back until their group has committed.

use super::{PubSub, Received};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::publish::{MessageId, Published, Sender};
use crate::dynamo::message::transaction::RequestId;
use crate::dynamo::message_order::Marks;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A message, and the channel for the number of its receivers.
pub type HeldMessage = (Published, oneshot::Sender<Received>);

/// The messages of a transaction that has asked to commit. Those that its group does not take stay with the transaction.
pub struct Held {
    /// The node's publisher.
    pub pubsub: Arc<PubSub>,
    /// The messages, in order.
    pub messages: Mutex<Vec<HeldMessage>>,
    /// The forwarded request whose record may also contain the messages.
    pub request: Option<RequestId>,
    /// Whether another node may run the transaction again if its group writes nothing, and so leaves no record.
    pub is_repeatable: bool,
}

/// Publishes the messages of a committed group, and waits until the next writer of its keys cannot overtake them. If
/// the keys are `local`, only a writer in this region matters.
pub async fn publish(transactions: Vec<Arc<Held>>, has_written: bool, are_local: bool) {
    let mut marks = Marks::new();
    for held in transactions.iter().filter(|held| has_written || !held.is_repeatable) {
        for (position, (published, report)) in (0..).zip(held.messages.lock().drain(..)) {
            let copy = held.request.map(|request| (MessageId::of(request, position), Sender::Executor));
            // Only `PUBLISH` in an `EXEC` waits for the number.
            drop(report.send(held.pubsub.publish(&published, copy, &mut marks)));
        }
    }
    if let Some(held) = transactions.first() {
        if are_local && is_broken(Mutation::RelaysNotAwaited) {
            return;
        }
        held.pubsub.delivered(&if are_local { held.pubsub.within_region(&marks) } else { marks }).await;
    }
}
