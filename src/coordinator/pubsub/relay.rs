//! Sends a region's messages for a distant node through one *relay* in that region, so that no write to a local database
//! has to wait for a subscriber's confirmation from another region.
//!
//! # Contract
//! - The nodes of a region choose the same relay while they agree on which of them are reachable.
//! - The relay passes a message on before it serves the sender's next request. Once it has responded to a barrier, no
//!   later message from that region can therefore overtake the sender's.
//! - If the relay has no link to the distant node, the sender uses its own.

use super::{PubSub, Receivers, link_to};
use crate::coordinator::transaction::scope::has_local_database;
use crate::domain::causality::NodeId;
use crate::dynamo::message::audience::Request;
use crate::dynamo::message::publish::{MessageId, Published, Sender};
use crate::dynamo::message_order::Marks;
use crate::membership::view::{Node, View};
use crate::peer::link::CallError;
use crate::peer::listener::Responder;
use bytes::Bytes;
use std::sync::Arc;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64_with_seed;

impl PubSub {
    /// The relay for the messages to a node, which may be this one. Returns `None` if they need none.
    pub(super) fn relay_for<'a>(&self, view: &'a View, to: &Node) -> Option<&'a Node> {
        if !to.is_distant || !has_local_database(view) {
            return None;
        }
        let near = view.nodes.iter().filter(|node| !node.is_distant && !node.is_dead && node.is_reachable());
        near.max_by_key(|node| (!node.is_leaving(), xxh3_64_with_seed(&to.id.0, node.tag.0)))
    }

    /// Sends a message through another node, or directly if that has not passed it on.
    pub(super) fn send_through(
        self: &Arc<Self>,
        relay: &Node,
        to: NodeId,
        (published, copy): (&Published, Option<(MessageId, Sender)>),
        done: Receivers,
    ) {
        let Some(link) = &relay.link else { return self.send_to(to, (published, copy), done) };
        let (pubsub, published) = (self.clone(), published.clone());
        let body = Request::Relay(to, published.clone(), copy).body();
        let relayed = move |response: Result<Bytes, CallError>| match response {
            Err(CallError::NotSent) => pubsub.send_to(to, (&published, copy), done),
            Ok(body) if body.is_empty() => pubsub.send_to(to, (&published, copy), done),
            response => done(response),
        };
        link.call(body, self.peers.request_timeout(), Box::new(relayed));
    }

    /// Passes another node's message on. An empty response says that it was not sent.
    pub(super) fn serve_relay(
        &self,
        to: NodeId,
        message: (&Published, Option<(MessageId, Sender)>),
        answer: Responder,
    ) {
        let respond = move |response: Result<Bytes, CallError>| match response {
            Ok(count) => answer.send(count.to_vec()),
            Err(CallError::NotSent) => answer.send(Vec::new()),
            // The message may have arrived, so the sender must not repeat it.
            Err(CallError::Lost | CallError::Late) => answer.send(0u64.to_le_bytes().to_vec()),
        };
        self.send_to(to, message, Box::new(respond));
    }

    /// The marks to wait for before a node may publish for a connection. This forgets the connection's confirmed ones.
    pub fn awaited_before(self: &Arc<Self>, node: NodeId, marks: &mut Marks) -> Marks {
        marks.retain(|id, number| self.unconfirmed.lock().has_pending(*id, *number));
        let is_near = |view: &View| view.index_of(&node).is_some_and(|at| !view.nodes[at].is_distant);
        if !marks.is_empty() && is_near(&self.peers.view()) { self.within_region(marks) } else { marks.clone() }
    }

    /// Turns marks into those that only keep later messages from this region behind them.
    pub fn within_region(self: &Arc<Self>, marks: &Marks) -> Marks {
        let (view, mut near) = (self.peers.view(), Marks::new());
        let mut relays = Vec::new();
        for (id, number) in marks {
            match view.index_of(id).and_then(|at| self.relay_for(&view, &view.nodes[at])) {
                Some(relay) if relays.contains(&relay.id) => {}
                Some(relay) => relays.push(relay.id),
                None => drop(near.insert(*id, *number)),
            }
        }
        for id in relays {
            let Some(link) = link_to(&view, &id) else { continue };
            let (pubsub, number) = (self.clone(), self.unconfirmed.lock().send(id, Instant::now() + self.patience()));
            near.insert(id, number);
            link.call(
                Request::Barrier.body(),
                self.peers.request_timeout(),
                Box::new(move |_| pubsub.confirm(id, number)),
            );
        }
        near
    }
}
