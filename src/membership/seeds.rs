//! Contacts the seeds: drives the [`Bootstrap`] machine, and finds nodes again that have changed their addresses.

use super::view::Node;
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::bootstrap::{Bootstrap, Effect, SeedResponse};
use crate::dynamo::gossip::state::address;
use crate::dynamo::message::control::{Control, JoinRequest, PlaceRequest, Refusal};
use crate::membership::announced_address::AnnouncedAddress;
use crate::membership::{Command, Membership, tell_driver};
use crate::peer::dial::{AskError, DialError, ask_address, identify};
use crate::peer::handshake::{self, HandshakeError};
use crate::peer::settings::PeerSettings;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::sleep;

/// How long a seed may take to answer; it asks its own peers first.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How often the seeds are asked while a node is unreachable.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);

/// Sends this node's join requests to the seeds.
pub(super) struct SeedClient {
    pub(super) peers: Arc<PeerSettings>,
    pub(super) seeds: Vec<String>,
    pub(super) me: JoinRequest,
    pub(super) membership: Weak<Membership>,
    /// The dead node that this node replaces.
    pub(super) instead_of: Option<NodeId>,
}

impl SeedClient {
    /// Looks for a cluster until this node is in one.
    pub(super) async fn find_cluster(&self) {
        let mut bootstrap = Bootstrap::new(&self.seeds, &address(&self.me.host, self.me.cluster_port));
        let mut effect = bootstrap.start();
        let mut mentioned = BTreeSet::new();
        // CLUSTER MEET can bring this node into a cluster while it waits for its seeds.
        while self.membership.upgrade().is_some_and(|membership| membership.view().cluster_id == 0) {
            let outcome = match effect {
                Effect::Ask { after_ms } => {
                    sleep(Duration::from_millis(after_ms)).await;
                    effect = self.round(&mut bootstrap, &mut mentioned).await;
                    continue;
                }
                Effect::Found => self.tell(Command::Found).await,
                Effect::Join(state) => self.tell(|done| Command::Join(state, done)).await,
            };
            match outcome {
                Some(Ok(())) | None => return,
                Some(Err(sentence)) if mentioned.insert(sentence.clone()) => tracing::error!("{sentence}"),
                Some(Err(_)) => {}
            }
            sleep(RESPONSE_TIMEOUT).await;
            effect = bootstrap.start();
        }
    }

    /// Asks each seed once. An outcome that repeats is logged once, not in every round.
    async fn round(&self, bootstrap: &mut Bootstrap, mentioned: &mut BTreeSet<String>) -> Effect {
        loop {
            for seed in &self.seeds {
                let (answer, sentence) = self.ask(seed).await;
                // It is normal for a node to be among its own seeds.
                if !matches!(answer, SeedResponse::Myself) && mentioned.insert(format!("{seed} {sentence}")) {
                    match answer {
                        SeedResponse::Stranger | SeedResponse::Refused(_) => {
                            tracing::warn!(seed, "asked to join: {sentence}")
                        }
                        SeedResponse::Unreachable => tracing::info!(
                            seed,
                            "waiting for a seed: {sentence}; a new cluster is founded only after every seed has responded, so \
                             start that node, or remove it from seeds if it does not exist"
                        ),
                        _ => tracing::info!(seed, "asked to join: {sentence}"),
                    }
                }
                if let Some(effect) = bootstrap.answered(answer) {
                    return effect;
                }
            }
        }
    }

    /// Tells the seeds that this node is back. Their responses have the current addresses of the other nodes, or reveal
    /// that a seed belongs to another cluster.
    pub(super) async fn return_to_cluster(&self) {
        for seed in &self.seeds {
            self.exchange_state(seed).await;
        }
    }

    /// Keeps asking the seeds while a node is unreachable. If two groups of nodes have both changed their addresses,
    /// they can find each other only through a seed's host name.
    pub(super) async fn find_unreachable_nodes(&self) {
        loop {
            sleep(SEARCH_INTERVAL).await;
            let Some(view) = self.membership.upgrade().map(|membership| membership.view()) else { return };
            let is_lost = |node: &Node| !node.is_dead && node.link.as_ref().is_some_and(|link| !link.is_up());
            for seed in self.seeds.iter().filter(|_| view.nodes.iter().any(is_lost)) {
                // Gossip already delivers everything that a connected seed knows.
                if let Ok(hello) = identify(&self.peers, seed).await
                    && view.node_of(&hello.node_id).is_none_or(is_lost)
                {
                    self.exchange_state(seed).await;
                }
            }
        }
    }

    async fn exchange_state(&self, seed: &str) {
        // This node may have joined since it started, and must not look like a new node to another cluster.
        let Some(cluster_id) = self.membership.upgrade().map(|membership| membership.view().cluster_id) else { return };
        let command = match self.ask_as_member_of(seed, Some(cluster_id).filter(|id| *id != 0)).await.0 {
            SeedResponse::Admitted(state) => Command::Merge(None, state),
            SeedResponse::Refused(refusal) => Command::Foreign(refusal),
            _ => return,
        };
        tell_driver(&self.membership, command).await;
    }

    pub(super) async fn tell<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        self.membership.upgrade()?.ask_driver(command).await
    }

    /// This node's join request, with its current address.
    fn own_join_request(&self) -> JoinRequest {
        let Some(membership) = self.membership.upgrade() else { return self.me.clone() };
        let view = membership.view();
        let own = view.own();
        let host = self.peers.own_address.found().unwrap_or_else(|| own.host.clone());
        let (cluster_port, announced) = (own.cluster_port, own.announced.clone());
        AnnouncedAddress { host, cluster_port, announced, is_provisional: false }.put_into(self.me.clone())
    }

    /// Asks one seed. Returns its response and a description for the log.
    pub(super) async fn ask(&self, seed: &str) -> (SeedResponse, String) {
        self.ask_as_member_of(seed, self.me.cluster_id).await
    }

    async fn ask_as_member_of(&self, seed: &str, cluster_id: Option<u64>) -> (SeedResponse, String) {
        let own_address = &self.peers.own_address;
        if own_address.is_wanted() && own_address.found().is_none() {
            // Connecting reveals this node's own address. A failure is reported by the request below.
            drop(identify(&self.peers, seed).await);
        }
        let joiner = JoinRequest { cluster_id, ..self.own_join_request() };
        if self.instead_of.is_none() {
            let (answer, sentence) = self.put(seed, Control::Join(joiner.clone())).await;
            if answer != SeedResponse::Refused(Refusal::HoldsData) {
                return (answer, sentence);
            }
        }
        // The cluster holds data, so this node's share has to be moved to it first.
        self.put(seed, Control::TakePlace(PlaceRequest { joiner, instead_of: self.instead_of })).await
    }

    async fn put(&self, seed: &str, request: Control) -> (SeedResponse, String) {
        match ask_address(&self.peers, seed, request.encode(), RESPONSE_TIMEOUT).await {
            Ok((_, answer)) => read_answer(&answer),
            Err(error) => (classify(&error), error.to_string()),
        }
    }
}

fn read_answer(bytes: &[u8]) -> (SeedResponse, String) {
    match Control::decode(bytes) {
        Ok(Control::JoinResponse(Ok(state))) => (SeedResponse::Admitted(state), "welcome".to_owned()),
        Ok(Control::JoinResponse(Err(refusal)) | Control::Refused(refusal)) => {
            let sentence = refusal.to_string();
            let answer = match refusal {
                Refusal::NoClusterYet => SeedResponse::NoClusterYet,
                Refusal::Busy => SeedResponse::Unreachable,
                refusal => SeedResponse::Refused(refusal),
            };
            (answer, sentence)
        }
        Ok(_) => (SeedResponse::Stranger, "unexpected response".to_owned()),
        Err(error) => (SeedResponse::Stranger, error.to_string()),
    }
}

fn classify(error: &AskError) -> SeedResponse {
    use handshake::Refusal::SameNode;
    match error {
        AskError::Dial(DialError::HandshakeError(
            HandshakeError::Ours(SameNode) | HandshakeError::Theirs(SameNode),
        )) => SeedResponse::Myself,
        AskError::Dial(DialError::Io(_) | DialError::TimedOut) => SeedResponse::Unreachable,
        // The handshake succeeded, so the seed has the same cluster name. Whether it has joined a cluster is unknown.
        AskError::Lost | AskError::Late => SeedResponse::Stranger,
        AskError::Dial(_) => SeedResponse::Stranger,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_responses_are_classified() {
        let read = |message: Control| read_answer(&message.encode()).0;
        assert_eq!(read(Control::JoinResponse(Ok(vec![4]))), SeedResponse::Admitted(vec![4]));
        assert_eq!(read(Control::JoinResponse(Err(Refusal::NoClusterYet))), SeedResponse::NoClusterYet);
        assert_eq!(read(Control::JoinResponse(Err(Refusal::HoldsData))), SeedResponse::Refused(Refusal::HoldsData));
        assert_eq!(read(Control::Refused(Refusal::Busy)), SeedResponse::Unreachable);
        assert_eq!(read(Control::Pong), SeedResponse::Stranger);
        assert_eq!(read_answer(b"junk").0, SeedResponse::Stranger);
    }

    #[test]
    fn only_a_failure_to_connect_counts_as_unreachable() {
        let refused = std::io::Error::from(std::io::ErrorKind::ConnectionRefused);
        assert_eq!(classify(&DialError::Io(refused).into()), SeedResponse::Unreachable);
        assert_eq!(classify(&DialError::TimedOut.into()), SeedResponse::Unreachable);
        assert_eq!(classify(&AskError::Late), SeedResponse::Stranger);
        let myself = HandshakeError::Theirs(handshake::Refusal::SameNode);
        assert_eq!(classify(&DialError::HandshakeError(myself).into()), SeedResponse::Myself);
        let secret = HandshakeError::Ours(handshake::Refusal::Secret);
        assert_eq!(classify(&DialError::HandshakeError(secret).into()), SeedResponse::Stranger);
        let other = DialError::OtherNode { expected: NodeId([1; 20]), found: NodeId([2; 20]) };
        assert_eq!(classify(&other.into()), SeedResponse::Stranger);
    }
}
