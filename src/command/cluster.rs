//! `CLUSTER`: presents the cluster in the form that Redis Cluster clients and tools expect.
//!
//! # Contract
//! - `SLOTS`, `SHARDS` and `NODES` are rendered from the cluster map ([`cluster_map`]), which is the same in the
//!   standalone view and the cluster view. Every node is the master of the slots for which it is the first choice.
//!   Tools that compare the replies of different nodes find them equal.
//! - With `slot-map-on-port no`, the standalone view refuses those three and `INFO` as a standalone Redis does.
//! - `cluster_state` is `fail` while this node is [cut off](crate::membership::contact). It still attempts every request.
//!
//! Slot assignment depends only on the cluster's membership. [`super::dynamis::ring`] has the commands that change it.

pub mod returned_slots;
pub mod tls_ports;
pub mod cluster_map;
pub mod redirect;

use super::arguments::integer;
use super::step::Step;
use super::{CommandContext, done, failure, text};
use crate::domain::key;
use crate::dynamo::message::operation::Failure;
use crate::membership::view::Node;
use crate::replica::Replica;
use crate::resp::reply::Reply;
use crate::session::PortKind;
use bytes::Bytes;
use cluster_map::ClusterMap;
use std::net::SocketAddr;

/// Libraries recognize a standalone server by this error.
const NO_CLUSTER: &str = "ERR This instance has cluster support disabled";

/// Whether the client's port must look like that of a standalone Redis.
fn hides_cluster(context: &CommandContext) -> bool {
    context.session.port_kind == PortKind::Plain && !context.server.config.load().slot_map_on_port
}

/// `CLUSTER INFO`
pub fn info(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    if hides_cluster(context) {
        return done(Reply::error(NO_CLUSTER));
    }
    let cluster_map = context.server.cluster_map();
    let view = &cluster_map.view;
    let slots = key::SLOTS;
    let (state, ok, failed) = if cluster_map.is_cut_off { ("fail", 0, slots) } else { ("ok", slots, 0) };
    done(Reply::Verbatim(format!(
        "cluster_state:{state}\r\ncluster_slots_assigned:{slots}\r\ncluster_slots_ok:{ok}\r\n\
         cluster_slots_pfail:0\r\ncluster_slots_fail:{failed}\r\ncluster_known_nodes:{}\r\ncluster_size:{}\r\n\
         cluster_current_epoch:{}\r\ncluster_my_epoch:{}\r\ncluster_stats_messages_sent:0\r\n\
         cluster_stats_messages_received:0\r\ntotal_cluster_links_buffer_limit_exceeded:0\r\n",
        view.nodes.len(),
        cluster_map.masters(),
        view.epoch,
        cluster_map.own_epoch,
    )))
}

/// `CLUSTER MYID`, and `CLUSTER MYSHARDID`: each node is its own shard.
pub fn myid(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let view = context.server.coordinator.view();
    done(Reply::text(view.own().id.to_string()))
}

/// `CLUSTER KEYSLOT key`
pub fn keyslot(_context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    done(Reply::Integer(key::slot(&arguments[2]).into()))
}

/// `CLUSTER NODES`
pub fn nodes(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    slot_map(context, |map, own_host, is_tls| Reply::Verbatim(map.nodes(own_host, is_tls)))
}

/// `CLUSTER SLOTS`
pub fn slots(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    slot_map(context, |map, own_host, is_tls| Reply::Encoded(map.slots(context.session.protocol, own_host, is_tls)))
}

/// `CLUSTER SHARDS`
pub fn shards(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    slot_map(context, |map, own_host, is_tls| Reply::Encoded(map.shards(context.session.protocol, own_host, is_tls)))
}

/// Replies with one form of the slot map, unless the client's port hides it.
fn slot_map(context: &CommandContext, render: impl FnOnce(&ClusterMap, Option<&str>, bool) -> Reply) -> Step {
    if hides_cluster(context) {
        return done(Reply::error(NO_CLUSTER));
    }
    done(render(&context.server.cluster_map(), own_host(context).as_deref(), context.session.cluster_session.is_tls))
}

/// The address to report for this node if no setting names one. As in Redis, it is the one that the client connected
/// to.
fn own_host(context: &CommandContext) -> Option<String> {
    if !context.server.config.load().is_everywhere() {
        return None;
    }
    let local: SocketAddr = context.session.client.local_address.parse().ok()?;
    Some(local.ip().to_string())
}

/// `CLUSTER LINKS`: lists this node's established outgoing and incoming links.
pub fn links(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let view = context.server.coordinator.view();
    let described = |direction, node: &Node, since_ms: u64, queued_bytes: usize| {
        Reply::fields([
            ("direction", Reply::text(direction)),
            ("node", Reply::text(node.id.to_string())),
            ("create-time", Reply::number(since_ms)),
            ("events", Reply::text(if queued_bytes > 0 { "rw" } else { "r" })),
            ("send-buffer-allocated", Reply::number(queued_bytes)),
            ("send-buffer-used", Reply::number(queued_bytes)),
        ])
    };
    let mut links = Vec::new();
    for (node, link) in view.nodes.iter().filter_map(|node| Some((node, node.link.as_ref()?))) {
        if link.is_up() {
            links.push(described("to", node, node.health.link_since_ms(), link.queued_bytes()));
        }
        if let Some(inbound) = link.incoming() {
            links.push(described("from", node, inbound.since_ms, inbound.unsent_bytes));
        }
    }
    done(Reply::Array(links))
}

/// `CLUSTER REPLICAS node-id`: returns an empty list, because every node is a master.
pub fn replicas(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    named(&context.server.cluster_map(), &arguments[2])?;
    Ok(done(Reply::Array(Vec::new())))
}

/// `CLUSTER COUNT-FAILURE-REPORTS node-id`: 1 while the node cannot be reached from here.
pub fn count_failure_reports(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let cluster_map = context.server.cluster_map();
    let node = named(&cluster_map, &arguments[2])?;
    Ok(done(Reply::Integer(i64::from(!node.is_reachable() || node.health.is_suspected()))))
}

fn named<'a>(cluster_map: &'a ClusterMap, id: &[u8]) -> Result<&'a Node, Reply> {
    let found = cluster_map.view.nodes.iter().find(|node| node.id.to_string().as_bytes() == id);
    found.ok_or_else(|| Reply::Error(format!("ERR Unknown node {}", text(id))))
}

/// `CLUSTER COUNTKEYSINSLOT slot`: the keys of database 0 of which this node holds a copy, as in Redis.
pub fn countkeysinslot(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let slot = slot(integer(&arguments[2])?).ok_or_else(|| Reply::error("ERR Invalid slot"))?;
    Ok(read_local(context, slot, move |replica| Ok(Reply::number(replica.count_slot(slot, 0)?))))
}

/// `CLUSTER GETKEYSINSLOT slot count`: returns up to `count` of the keys that this node holds in the slot.
pub fn getkeysinslot(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (Some(slot), Ok(limit)) = (slot(integer(&arguments[2])?), usize::try_from(integer(&arguments[3])?)) else {
        return Err(Reply::error("ERR Invalid slot or number of keys"));
    };
    Ok(read_local(context, slot, move |replica| {
        Ok(Reply::Array(replica.keys_of_slot(slot, 0, limit)?.into_iter().map(Reply::Bulk).collect()))
    }))
}

fn slot(number: i64) -> Option<u16> {
    u16::try_from(number).ok().filter(|slot| *slot < key::SLOTS)
}

/// Reads this node's copies of a slot on a blocking thread. Fails if some of them may have been lost.
fn read_local(
    context: &CommandContext,
    slot: u16,
    read_local: impl FnOnce(&Replica) -> Result<Reply, crate::storage::error::StorageError> + Send + 'static,
) -> Step {
    let (replica, run) = (context.server.coordinator.replica().clone(), key::Slots { first: slot, last: slot });
    if let Some(slots) = replica.lost_slots_in(0, std::iter::once(run)) {
        return done(failure::reply_to_read(Failure::DataLost { slots }));
    }
    if replica.is_incomplete_in(1, &[run]) {
        return done(Reply::error(
            "UNAVAILABLE this node is rebuilding that slot; nothing was changed; ask another home node",
        ));
    }
    let reader = replica.clone();
    let unreadable = |why: &dyn std::fmt::Display| {
        let why = why.to_string().replace(char::is_control, " ");
        Reply::Error(format!(
            "ERR could not read this node's storage ({why}); nothing was changed; check its disk and log"
        ))
    };
    Step::Wait(Box::pin(async move {
        match replica.large_work.run(0, move || read_local(&reader)).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(why)) => unreadable(&why),
            Err(why) => unreadable(&why),
        }
    }))
}

/// Rejects the subcommands that assign slots manually, change a node's role, or reset a node.
pub fn refused(_context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    done(Reply::Error(format!(
        "ERR CLUSTER {} is not supported: slots are assigned automatically, and nodes join through their seeds; \
         nothing was changed",
        text(&arguments[1]).to_uppercase()
    )))
}

/// The reply to `CLUSTER HELP`.
pub const HELP: &str = "\
CLUSTER <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
COUNT-FAILURE-REPORTS <node-id>
    Return 0 if this node can reach the given node, and 1 otherwise.
COUNTKEYSINSLOT <slot>
    Count the keys of a slot that this node holds.
FORGET (<node-id> [<node-id> ...] | ZONE <name> | REGION <name>) [FORCE]
    Declare unreachable nodes permanently dead; the other nodes take over their data.
GETKEYSINSLOT <slot> <count>
    Return some of the keys that this node holds in a slot.
INFO
    Return information about the state of the cluster.
KEYSLOT <key>
    Return the hash slot of a key.
LINKS
    List this node's links to other nodes.
MEET <ip> <port> [<bus-port>]
    Join this node and another one into one cluster; one of them must hold no data.
MYID
    Return this node's ID.
MYSHARDID
    Return this node's ID, because each node is its own shard.
NODES
    List the nodes and the slots for which each is the master.
REPLICAS <node-id>
    Return an empty list, because every node is a master.
SAVECONFIG
    Do nothing, because the cluster state is always saved on disk.
SHARDS
    List the nodes with their slots and health.
SLOTS
    List the slot ranges and the master of each.
ADDSLOTS, BUMPEPOCH, FAILOVER, REPLICATE, RESET, SETSLOT ...
    Not supported: slots are assigned automatically, and nodes join through their seeds.";
