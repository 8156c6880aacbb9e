//! The cluster map that `CLUSTER SLOTS`, `SHARDS` and `NODES` return, rendered once and cached.
//!
//! # Contract
//! - [`ClusterMapCache::current`] never blocks, and returns a map that matches the current membership.
//! - The map is rebuilt only when the membership, the assignment of home nodes, the set of nodes in service or the
//!   endpoint type changes. Each reply is rendered at most once, on first use.
//! - Nodes that see the same nodes in service return the same `SLOTS` and `SHARDS`, and the same `NODES` except for the
//!   `myself` flag. There is one exception: a node that listens on all interfaces and has no announced address reports
//!   its own address as the one that the client connected to ([`ClusterMap::texts`]).
//! - Only masters are listed. Clients assume that a `SCAN` of a node covers every slot for which it is listed.
//! - A node that is cut off takes over no slots, and lists the masters of a healthy cluster.

use super::returned_slots::{LocalSlotMap, ReturnedSlots};
use super::tls_ports;
use crate::config::EndpointType;
use crate::domain::key::Slots;
use crate::domain::slot_map::SlotOwners;
use crate::dynamo::gossip::registers::Registers;
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::membership::Membership;
use crate::membership::view::{Node, View};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use arc_swap::ArcSwapOption;
use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::fmt::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// A node's status, as seen from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NodeStatus {
    InService,
    Suspected,
    Down,
    Leaving,
}

type NodeStatuses = SmallVec<[NodeStatus; 8]>;

/// The topology that cluster clients see, with its cached replies.
pub struct ClusterMap {
    /// The membership view from which the map was built.
    pub(super) view: Arc<View>,
    statuses: NodeStatuses,
    /// Whether this node cannot reach a quorum.
    pub(super) is_cut_off: bool,
    endpoints: EndpointType,
    slot_owners: SlotOwners,
    /// The slots that keyspace-wide commands cover on this node.
    own: SlotRanges,
    /// A number that rises whenever those slots change. A client that finds it changed after a scan scans this node
    /// again. It comes from the clock, so that a restart does not repeat it.
    pub(super) own_epoch: u64,
    returned_slots: ReturnedSlots,
    /// The shared registers, which hold the nodes' TLS ports.
    registers: Arc<Registers>,
    /// The cached replies for each address that this node reports for itself, newest last.
    texts: Mutex<VecDeque<Arc<Texts>>>,
}

/// The cached replies, each rendered on first use.
pub struct Texts {
    /// The address that the replies report for this node.
    own_host: Box<str>,
    /// Whether the replies list TLS ports.
    is_tls: bool,
    slots: [OnceLock<Bytes>; 2],
    shards: [OnceLock<Bytes>; 2],
    nodes: OnceLock<String>,
}

/// The maximum number of cached [`Texts`].
const TEXTS_KEPT: usize = 4;

/// The newest cluster map, and how many clients are connected to the cluster view.
#[derive(Default)]
pub struct ClusterMapCache {
    cluster_map: ArcSwapOption<ClusterMap>,
    /// Each connection of the cluster view holds a clone.
    cluster_clients: Arc<()>,
    /// Whether a cluster client has ever connected. Until then, no client can hold an outdated slot map from this node.
    had_cluster_clients: AtomicBool,
}

impl ClusterMapCache {
    /// Returns the current map. `now_ms` is called only if the map must be rebuilt.
    pub fn current(
        &self,
        membership: &Membership,
        registers: Arc<Registers>,
        endpoints: EndpointType,
        now_ms: impl Fn() -> u64,
    ) -> Arc<ClusterMap> {
        let view = membership.view();
        let leaving = membership.is_leaving();
        let status = |(at, node): (usize, &Node)| match at == view.me {
            true if leaving => NodeStatus::Leaving,
            true => NodeStatus::InService,
            false => status(node),
        };
        let statuses: NodeStatuses = view.nodes.iter().enumerate().map(status).collect();
        let (before, is_cut_off) = (self.cluster_map.load_full(), membership.is_cut_off(&view));
        if let Some(cluster_map) = &before
            && (cluster_map.is_cut_off, cluster_map.endpoints) == (is_cut_off, endpoints)
            && cluster_map.is_current(&view, &statuses, &registers)
        {
            return cluster_map.clone();
        }
        let mut cluster_map = ClusterMap::new(view, statuses, is_cut_off, endpoints, registers, now_ms());
        if let Some(before) = before {
            cluster_map.continue_epoch(&before);
            if self.had_cluster_clients.load(Ordering::Relaxed) {
                cluster_map.note_returned_slots(&before);
            }
        }
        let cluster_map = Arc::new(cluster_map);
        self.cluster_map.store(Some(cluster_map.clone()));
        cluster_map
    }

    /// Counts one more connection of the cluster view, until the result is dropped.
    pub fn count_client(&self) -> Arc<()> {
        self.had_cluster_clients.store(true, Ordering::Relaxed);
        self.cluster_clients.clone()
    }

    /// How many connections the cluster view has.
    pub fn cluster_clients(&self) -> usize {
        Arc::strong_count(&self.cluster_clients) - 1
    }
}

fn status(node: &Node) -> NodeStatus {
    match () {
        () if !node.is_reachable() => NodeStatus::Down,
        () if node.health.has_left(node.incarnation) => NodeStatus::Leaving,
        () if node.health.is_suspected() => NodeStatus::Suspected,
        () => NodeStatus::InService,
    }
}

impl ClusterMap {
    fn new(
        view: Arc<View>,
        statuses: NodeStatuses,
        is_cut_off: bool,
        endpoints: EndpointType,
        registers: Arc<Registers>,
        own_epoch: u64,
    ) -> ClusterMap {
        // The cluster view has only database 0, so that database's replica count applies.
        let homes = usize::from(view.policies[0].n);
        let mut in_service: Vec<bool> =
            statuses.iter().map(|status| is_cut_off || *status == NodeStatus::InService).collect();
        let slot_owners = SlotOwners::new(&view.ring, homes, &in_service);
        let led = match in_service[view.me] {
            true => slot_owners.primary_ranges(view.me),
            false => {
                // While this node shuts down, scans still cover the slots for which it was the master.
                in_service[view.me] = true;
                SlotOwners::new(&view.ring, homes, &in_service).primary_ranges(view.me)
            }
        };
        let own = SlotRanges::of(led.into_iter().map(|(first, last)| Slots { first, last }));
        let (returned_slots, texts) = Default::default();
        ClusterMap {
            view,
            statuses,
            is_cut_off,
            endpoints,
            slot_owners,
            own,
            own_epoch,
            returned_slots,
            registers,
            texts,
        }
    }

    fn continue_epoch(&mut self, before: &ClusterMap) {
        let is_same = self.own.runs() == before.own.runs() && self.view.epoch == before.view.epoch;
        self.own_epoch = if is_same { before.own_epoch } else { self.own_epoch.max(before.own_epoch + 1) };
    }

    /// Records the slots that this node has returned since the previous map.
    fn note_returned_slots(&mut self, before: &ClusterMap) {
        let mine = |cluster_map: &ClusterMap| LocalSlotMap {
            slot_owners: cluster_map.slot_owners.clone(),
            me: cluster_map.view.me as u16,
        };
        self.returned_slots = before.returned_slots.after(&mine(before), &mine(self), Instant::now());
    }

    fn is_current(&self, view: &Arc<View>, statuses: &NodeStatuses, registers: &Arc<Registers>) -> bool {
        if !Arc::ptr_eq(&self.registers, registers) {
            return false;
        }
        let same_members = Arc::ptr_eq(&self.view.ring, &view.ring) && self.view.epoch == view.epoch;
        same_members && self.view.policies[0].n == view.policies[0].n && self.statuses == *statuses
    }

    /// The slots for which this node is the master. Keyspace-wide commands in the cluster view cover only these.
    pub fn own(&self) -> &SlotRanges {
        &self.own
    }

    /// Whether this node still serves a slot because clients may not know its new master yet.
    pub fn is_handing_back(&self, slot: u16) -> bool {
        !self.is_cut_off
            && self.statuses[self.view.me] == NodeStatus::InService
            && self.returned_slots.is_in_grace_period(slot, Instant::now())
    }

    /// The slots that this node has returned to their usual masters.
    pub fn returned_slots(&self) -> &ReturnedSlots {
        &self.returned_slots
    }

    pub fn is_master(&self, slot: u16) -> bool {
        usize::from(self.slot_owners.owners(slot)[0]) == self.view.me
    }

    /// Whether this node serves a slot, as its master or as a replica.
    pub fn is_own(&self, slot: u16) -> bool {
        self.slot_owners.owners(slot).iter().any(|owner| usize::from(*owner) == self.view.me)
    }

    /// The `MOVED` error that redirects a client to the slot's master.
    pub fn moved(&self, slot: u16, is_tls: bool) -> Reply {
        let master = &self.view.nodes[usize::from(self.slot_owners.owners(slot)[0])];
        let host = endpoint(self.endpoints, master, &master.host).unwrap_or_default();
        Reply::Error(format!("MOVED {slot} {host}:{}", self.port(master, is_tls)))
    }

    /// The client port to report for a node, or 0 if it has none.
    fn port(&self, node: &Node, is_tls: bool) -> u16 {
        if is_tls { tls_ports::port(&self.registers, &node.id) } else { node.announced_port() }
    }

    /// How many nodes are master of at least one slot.
    pub fn masters(&self) -> usize {
        (0..self.view.nodes.len()).filter(|node| !self.slot_owners.primary_ranges(*node).is_empty()).count()
    }

    /// The cached replies that report `own_host` as this node's address. `None` uses the address in the membership
    /// list.
    fn texts(&self, own_host: Option<&str>, is_tls: bool) -> Arc<Texts> {
        let own_host = own_host.unwrap_or(&self.view.own().host);
        let mut kept = self.texts.lock();
        if let Some(texts) = kept.iter().find(|texts| &*texts.own_host == own_host && texts.is_tls == is_tls) {
            return texts.clone();
        }
        let (slots, shards, nodes) = Default::default();
        let texts = Arc::new(Texts { own_host: own_host.into(), is_tls, slots, shards, nodes });
        if kept.len() >= TEXTS_KEPT {
            kept.pop_front();
        }
        kept.push_back(texts.clone());
        texts
    }

    /// The address that `texts` reports for a node.
    fn host<'a>(&'a self, at: usize, texts: &'a Texts) -> &'a str {
        if at == self.view.me { &texts.own_host } else { &self.view.nodes[at].host }
    }

    /// `CLUSTER SLOTS`
    pub fn slots(&self, protocol: Protocol, own_host: Option<&str>, is_tls: bool) -> Bytes {
        let texts = self.texts(own_host, is_tls);
        let text = &texts.slots[usize::from(protocol == Protocol::Resp3)];
        text.get_or_init(|| self.write_slots(&texts).encoded(protocol)).clone()
    }

    fn write_slots(&self, texts: &Texts) -> Reply {
        let entry = |owner: u16| {
            let node = &self.view.nodes[usize::from(owner)];
            let (host, mut metadata) = (self.host(usize::from(owner), texts), Vec::new());
            if self.endpoints != EndpointType::Ip {
                metadata.push(("ip", Reply::text(host)));
            }
            if self.endpoints != EndpointType::Hostname && !node.announced.hostname.is_empty() {
                metadata.push(("hostname", Reply::text(&*node.announced.hostname)));
            }
            Reply::Array(vec![
                endpoint(self.endpoints, node, host).map_or(Reply::Null, Reply::text),
                Reply::Integer(self.port(node, texts.is_tls).into()),
                Reply::text(node.id.to_string()),
                Reply::fields(metadata),
            ])
        };
        let ranges = self.slot_owners.masters().map(|(first, last, master)| {
            Reply::Array(vec![Reply::Integer(first.into()), Reply::Integer(last.into()), entry(master)])
        });
        Reply::Array(ranges.collect())
    }

    /// `CLUSTER SHARDS`
    pub fn shards(&self, protocol: Protocol, own_host: Option<&str>, is_tls: bool) -> Bytes {
        let texts = self.texts(own_host, is_tls);
        let text = &texts.shards[usize::from(protocol == Protocol::Resp3)];
        text.get_or_init(|| self.write_shards(&texts).encoded(protocol)).clone()
    }

    /// Each node is a shard, which has the slots that the node is the master of.
    fn write_shards(&self, texts: &Texts) -> Reply {
        let shard = |at: usize| {
            let bounds = self.slot_owners.primary_ranges(at).into_iter().flat_map(|(first, last)| [first, last]);
            let slots = Reply::Array(bounds.map(|slot| Reply::Integer(slot.into())).collect());
            Reply::fields([("slots", slots), ("nodes", Reply::Array(vec![self.shard_node(at, texts)]))])
        };
        Reply::Array((0..self.view.nodes.len()).map(shard).collect())
    }

    fn shard_node(&self, at: usize, texts: &Texts) -> Reply {
        let (node, host) = (&self.view.nodes[at], self.host(at, texts));
        let mut fields = vec![
            ("id", Reply::text(node.id.to_string())),
            (if texts.is_tls { "tls-port" } else { "port" }, Reply::Integer(self.port(node, texts.is_tls).into())),
            ("ip", Reply::text(host)),
            ("endpoint", Reply::text(endpoint(self.endpoints, node, host).unwrap_or_default())),
        ];
        if !node.announced.hostname.is_empty() {
            fields.push(("hostname", Reply::text(&*node.announced.hostname)));
        }
        let health = if self.statuses[at] == NodeStatus::Down { "fail" } else { "online" };
        fields.extend([
            ("role", Reply::text("master")),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::text(health)),
        ]);
        Reply::fields(fields)
    }

    /// `CLUSTER NODES`: every node is a master, and each slot appears on only one line.
    pub fn nodes(&self, own_host: Option<&str>, is_tls: bool) -> String {
        let texts = self.texts(own_host, is_tls);
        let lines = || (0..self.view.nodes.len()).map(|at| self.node_line(at, &texts)).collect();
        texts.nodes.get_or_init(lines).clone()
    }

    /// One line of `CLUSTER NODES`, including the newline.
    fn node_line(&self, at: usize, texts: &Texts) -> String {
        let (node, epoch) = (&self.view.nodes[at], self.view.epoch);
        let myself = if at == self.view.me { "myself," } else { "" };
        let (flag, link) = match self.statuses[at] {
            NodeStatus::InService | NodeStatus::Leaving => ("", "connected"),
            NodeStatus::Suspected => (",fail?", "connected"),
            NodeStatus::Down => (",fail", "disconnected"),
        };
        let host = self.host(at, texts);
        let mut line = format!("{} {host}:{}@{}", node.id, self.port(node, texts.is_tls), node.cluster_port);
        // Writing to a String cannot fail.
        if !node.announced.hostname.is_empty() {
            let _ = write!(line, ",{}", node.announced.hostname);
        }
        let _ = write!(line, " {myself}master{flag} - 0 0 {epoch} {link}");
        for (first, last) in self.slot_owners.primary_ranges(at) {
            let _ = match first == last {
                true => write!(line, " {first}"),
                false => write!(line, " {first}-{last}"),
            };
        }
        line.push('\n');
        line
    }
}

/// The host at which clients should reach a node, or `None` if they should keep the one that they connected to. A node
/// without a name gets its address, where Redis returns `?`, so that it stays reachable while names are introduced.
pub fn endpoint<'a>(preferred: EndpointType, node: &'a Node, address: &'a str) -> Option<&'a str> {
    match preferred {
        EndpointType::Hostname if !node.announced.hostname.is_empty() => Some(&node.announced.hostname),
        EndpointType::Hostname | EndpointType::Ip => Some(address),
        EndpointType::Unknown => None,
    }
}
