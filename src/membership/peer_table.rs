//! The table of peers: one link and one health record for each other node, kept while the node keeps its address.

use crate::domain::causality::NodeId;
use crate::domain::ring_config::Configuration;
use crate::dynamo::gossip::state::{ClusterState, Member};
use crate::dynamo::message::control::Control;
use crate::membership::health::Health;
use crate::membership::{Command, Membership};
use crate::peer::link::{Link, OnChange};
use crate::peer::settings::PeerSettings;
use crate::replica::clock::wall_ms;
use rand::Rng;
use rand::seq::IteratorRandom;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long a ping may take. This is shorter than the time in which other checks detect a stalled node.
const PING_TIMEOUT: Duration = Duration::from_millis(300);

/// The link to another node, and its health.
#[derive(Clone)]
pub(super) struct Peer {
    pub(super) id: NodeId,
    pub(super) link: Arc<Link>,
    pub(super) health: Arc<Health>,
}

/// The links to all other nodes.
pub(super) struct PeerTable {
    me: NodeId,
    settings: Arc<PeerSettings>,
    all: BTreeMap<NodeId, Peer>,
    /// Nodes that were declared dead but are still in the ring. Their links are stopped.
    dead: BTreeMap<NodeId, Peer>,
}

impl PeerTable {
    pub(super) fn new(me: NodeId, settings: Arc<PeerSettings>) -> PeerTable {
        PeerTable { me, settings, all: BTreeMap::new(), dead: BTreeMap::new() }
    }

    /// Starts and stops links to match the members of `state`.
    pub(super) fn follow(&mut self, state: &ClusterState, membership: &Weak<Membership>) {
        let wanted: BTreeMap<NodeId, &Member> =
            state.present().filter(|member| member.id != self.me).map(|member| (member.id, member)).collect();
        self.all.retain(|id, peer| {
            let stays = wanted.get(id).is_some_and(|member| member.address() == peer.link.address());
            if !stays {
                peer.link.stop();
            }
            stays
        });
        let start = |member| start(self.settings.clone(), member, membership.clone());
        for (id, member) in &wanted {
            self.all.entry(*id).or_insert_with(|| start(member));
        }
        let in_ring = state.configuration.iter().flat_map(Configuration::in_ring);
        let dead: BTreeSet<NodeId> = in_ring.filter(|id| *id != self.me && !wanted.contains_key(id)).collect();
        self.dead.retain(|id, _| dead.contains(id));
        for member in dead.iter().filter_map(|id| state.members.get(id)) {
            self.dead.entry(member.id).or_insert_with(|| start(member)).link.stop();
        }
    }

    /// Looks up a peer, including a dead one that is still in the ring.
    pub(super) fn way(&self, id: &NodeId) -> Option<&Peer> {
        self.all.get(id).or_else(|| self.dead.get(id))
    }

    pub(super) fn get(&self, id: &NodeId) -> Option<&Peer> {
        self.all.get(id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.all.values()
    }

    pub(super) fn reachable(&self) -> impl Iterator<Item = &Peer> {
        self.all.values().filter(|peer| peer.health.is_reachable())
    }

    /// Up to `count` members that can be reached, chosen at random.
    pub(super) fn some(&self, count: usize, random: &mut impl Rng) -> Vec<Peer> {
        self.reachable().cloned().sample(random, count)
    }

    /// Pings the nodes that count as unreachable only because they responded late or other nodes marked them as down.
    pub(super) fn ping_suspects(&self) {
        for peer in self.all.values().filter(|peer| peer.health.wants_ping()) {
            let health = peer.health.clone();
            let done = Box::new(move |outcome: Result<_, _>| health.pinged(outcome.is_ok()));
            peer.link.call(Control::Ping.encode_probe(), PING_TIMEOUT + 2 * peer.link.round_trip(), done);
        }
    }

    pub(super) fn stop(&mut self) {
        for peer in std::mem::take(&mut self.all).into_values() {
            peer.link.stop();
        }
    }
}

fn start(settings: Arc<PeerSettings>, member: &Member, membership: Weak<Membership>) -> Peer {
    let health = Arc::new(Health::default());
    let shared = health.clone();
    let on_change: OnChange = Arc::new(move |id, up| {
        shared.link(up, wall_ms());
        if let Some(membership) = membership.upgrade().filter(|_| up) {
            membership.check_clock_with(id);
            // If the queue is full, the failure detector notices the node by itself a second later.
            drop(membership.commands.try_send(Command::LinkUp(id)));
        }
    });
    let link = Link::start(settings, member.address(), member.id, on_change);
    Peer { id: member.id, link, health }
}
