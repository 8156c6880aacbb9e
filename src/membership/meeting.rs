//! CLUSTER MEET: makes two nodes members of one cluster, whichever of them receives the command.
//!
//! # Contract
//! - The *fresh* node, which is alone and holds no data, joins the other. If both are fresh, the invited node joins.
//! - The joining node abandons the cluster of one that it had founded, and serves clients again once it has its place
//!   in the ring. It keeps any writes that it accepted until then: a copy is never dropped because other nodes lack it.

use super::driver::Driver;
use super::seeds::SeedClient;
use super::{Command, Done, Membership, NotDone, Responder};
use crate::dynamo::gossip::bootstrap::SeedResponse;
use crate::dynamo::gossip::state::{ClusterState, address};
use crate::dynamo::message::control::{Control, JoinRequest, Refusal};
use crate::peer::dial::{AskError, ask_address};
use crate::runtime::env::spawn;
use std::time::Duration;

/// How long the invited node may take to respond, including its own join request to this node.
const MEETING_TIMEOUT: Duration = Duration::from_secs(8);

impl Membership {
    /// Forms one cluster with the node at `other` (host:cluster-port). Returns once both are members.
    pub async fn meet(&self, other: String) -> Result<(), NotDone> {
        let known = self.view();
        match self.change_everywhere(|done| Command::Meet { other, done }, "the node is stopping").await {
            // This node has admitted the other node, which then failed to adopt the cluster state.
            Err(NotDone::NothingChanged(why)) if self.view().nodes.len() > known.nodes.len() => {
                Err(NotDone::NotEverywhere(why))
            }
            outcome => outcome,
        }
    }
}

impl Driver {
    fn seed_client(&self) -> SeedClient {
        SeedClient {
            peers: self.settings.peers.clone(),
            seeds: Vec::new(),
            // This node abandons its own cluster.
            me: JoinRequest { cluster_id: None, ..self.me.clone() },
            membership: self.membership.clone(),
            instead_of: None,
        }
    }

    /// Whether this node is alone and empty, so that it can join another cluster.
    fn is_fresh(&self) -> bool {
        let is_alone = |state: &ClusterState| {
            state.members.len() == 1 && state.configuration.as_ref().is_none_or(|known| known.removed.is_empty())
        };
        self.state.as_ref().is_none_or(is_alone) && !(self.hooks.holds_data)()
    }

    /// Invites the other node into this cluster. If that fails and this node is fresh, it joins the other cluster.
    pub(super) fn meet(&self, other: String, done: Done) {
        let client = self.seed_client();
        let (is_fresh, own) = (self.is_fresh(), address(&self.me.host, self.me.cluster_port));
        spawn(async move {
            let request = Control::Invite(own).encode();
            let invited = ask_address(&client.peers, &other, request, MEETING_TIMEOUT).await;
            let is_reached = !matches!(invited, Err(AskError::Dial(_)));
            let is_unanswered = matches!(invited, Err(AskError::Lost | AskError::Late));
            let refusal = match invited {
                Ok((_, answer)) => match Control::decode(&answer) {
                    Ok(Control::Invited(Ok(()))) => return drop(done.send(Ok(()))),
                    Ok(Control::Invited(Err(refusal)) | Control::Refused(refusal)) => refusal.to_string(),
                    _ => "the node sent an unexpected response; nothing changed".to_owned(),
                },
                Err(error) => error.to_string(),
            };
            let outcome = if is_fresh { client.join_via(&other).await } else { Err(NotDone::NothingChanged(refusal)) };
            let outcome = outcome.map_err(|not_done| match not_done {
                NotDone::NothingChanged(why) if is_unanswered => NotDone::NotEverywhere(why),
                NotDone::NotEverywhere(why) if !is_reached => NotDone::NothingChanged(why),
                not_done => not_done,
            });
            // The caller may have stopped waiting.
            drop(done.send(outcome));
        });
    }

    /// Handles an invitation by joining the cluster of the node at `from`, if this node is fresh.
    pub(super) fn invited(&self, from: String, answer: Responder) {
        if !self.is_fresh() {
            let why = "the invited node holds data or has its own cluster; only a fresh node can join another cluster";
            return answer(Control::Invited(Err(Refusal::Impossible(why.to_owned()))).encode());
        }
        let client = self.seed_client();
        spawn(async move {
            let outcome = client.join_via(&from).await.map_err(|why| Refusal::Impossible(why.to_string()));
            answer(Control::Invited(outcome).encode());
        });
    }
}

impl SeedClient {
    /// Asks the node at `seed` to admit this node, and adopts its cluster state.
    async fn join_via(&self, seed: &str) -> Result<(), NotDone> {
        match self.ask(seed).await {
            (SeedResponse::Admitted(state), _) => {
                let joined = self.tell(|done| Command::Join(state, done)).await;
                joined
                    .unwrap_or_else(|| Err("the node is stopping".to_owned()))
                    .map_err(|why| NotDone::NotEverywhere(format!("the node was admitted, but could not join ({why})")))
            }
            (SeedResponse::Myself, _) => {
                Err(NotDone::NothingChanged("that address is this node's own; nothing changed".to_owned()))
            }
            // The request may have arrived although its response did not.
            (SeedResponse::Stranger, reason) => Err(NotDone::NotEverywhere(reason)),
            (_, reason) => Err(NotDone::NothingChanged(reason)),
        }
    }
}
