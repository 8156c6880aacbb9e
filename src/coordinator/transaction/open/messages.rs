//! The pub/sub messages of an open transaction: counts their receivers, and hands them to its group.

use super::{Open, State};
use crate::coordinator::pubsub::PubSub;
use crate::coordinator::pubsub::held::Held;
use crate::dynamo::census::Census;
use crate::dynamo::message::publish::Published;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

impl Open {
    /// How many subscribers would receive a message, unless another node has to be asked first.
    pub fn known_receivers(&self, pubsub: &PubSub, published: &Published) -> Option<u64> {
        let census = self.state.try_lock().ok().and_then(|mut state| state.census());
        match census {
            Some(census) => pubsub.known_count(published, &census.lock()),
            None => pubsub.known_count(published, &Census::default()),
        }
    }

    /// How many subscribers would receive a message.
    pub async fn count_receivers(&self, pubsub: &PubSub, published: &Published) -> u64 {
        let census = self.state.lock().await.census().unwrap_or_default();
        self.is_counting.store(true, Relaxed);
        let count = pubsub.count(published, &census).await;
        self.is_counting.store(false, Relaxed);
        count
    }

    /// Whether the transaction is waiting for a number of subscribers, which its whole group can use.
    pub fn is_counting(&self) -> bool {
        self.is_counting.load(Relaxed)
    }

    /// Takes the messages just before the commit, and lets the transaction's group publish them. A forwarded transaction
    /// that only reads leaves them to its origin, which runs it again if the response is lost.
    pub(in crate::coordinator::transaction) fn take_messages(
        &self,
        pubsub: &Arc<PubSub>,
        state: &mut State,
        is_forwarded: impl FnOnce() -> bool,
    ) -> Option<Arc<Held>> {
        let messages = std::mem::take(&mut *self.messages.lock());
        if messages.is_empty() {
            return None;
        }
        let is_forwarded = is_forwarded();
        let held = Arc::new(Held {
            pubsub: pubsub.clone(),
            messages: Mutex::new(messages),
            request: self.ticket.as_ref().map(|ticket| ticket.id),
            is_repeatable: is_forwarded && !self.is_in_place(),
        });
        if let State::Member(turn, written) = state
            && (!is_forwarded || self.is_in_place() || !written.is_empty())
        {
            turn.group().messages.push(held.clone());
        }
        Some(held)
    }
}

impl State {
    fn census(&mut self) -> Option<Arc<Mutex<Census>>> {
        let State::Member(turn, _) = self else { return None };
        Some(turn.group().census.get_or_insert_default().clone())
    }
}
