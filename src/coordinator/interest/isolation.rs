//! Finds the nodes that no peer reaches, and whose writes therefore cannot become visible here without a repair.

use crate::coordinator::peers::Peers;
use crate::domain::causality::NodeId;
use crate::dynamo::message::control::Control;
use crate::dynamo::transaction::homes::majority;
use crate::membership::view::Node;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long the peers have to respond, in addition to a round trip. The subscriptions' tick waits meanwhile.
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(300);

/// The nodes among `candidates` that are isolated. All other nodes that this one hears have to confirm that, and have to
/// be a majority, because clients on the smaller side of a network partition should not keep their caches.
pub(super) async fn isolated(peers: &Peers, candidates: Vec<NodeId>) -> BTreeSet<NodeId> {
    let view = peers.view();
    let members = || view.nodes.iter().filter(|node| !node.is_dead);
    // A node that can still call a peer, although no peer can call it, refutes the failure detector's suspicion.
    let is_silent =
        |node: &&Node| candidates.contains(&node.id) && !node.standing().is_heard() && node.health.is_suspected();
    let mut silent: Vec<&Node> = members().filter(is_silent).collect();
    let witnesses: Vec<_> =
        members().filter(|node| node.standing().is_heard()).filter_map(|node| node.link.as_ref()).collect();
    let can_confirm = witnesses.len() + 1 >= majority(members().count());
    if silent.is_empty() || !can_confirm {
        return BTreeSet::new();
    }
    let (time, mut responses) = (RESPONSE_TIME_MAX + peers.round_trip(), Vec::new());
    for link in witnesses {
        let (sender, response) = oneshot::channel();
        // The caller stops waiting at the first failure.
        link.call(Control::Heartbeat.encode_probe(), time, Box::new(move |body| drop(sender.send(body.ok()))));
        responses.push(response);
    }
    for response in responses {
        match response.await.ok().flatten().map(|body| Control::decode(&body)) {
            Some(Ok(Control::Unheard(unheard))) => silent.retain(|node| unheard.contains(&node.tag)),
            _ => return BTreeSet::new(),
        }
    }
    silent.iter().map(|node| node.id).collect()
}
