//! Commands that change the ring, preview a change or report its progress: `DYN.LEAVE`, `DYN.REPLACE`, `DYN.SPLIT`,
//! `DYN.CANCEL`, `DYN.PLAN` and `CLUSTER FORGET`.
//!
//! # Contract
//! - `OK` means that the requested change is saved on this node and is propagating to the others. The change completes
//!   asynchronously, and `DYN.RING` shows its progress. A rejected request changes nothing.
//! - `DYN.PLAN` is a dry run and changes nothing.

use crate::command::arguments::{integer, is, syntax_error};
use crate::command::dynamis::policy;
use crate::command::step::Step;
use crate::command::{CommandContext, text};
use crate::config::CLUSTER_PORT_OFFSET;
use crate::domain::causality::NodeId;
use crate::domain::key::{DATABASES, Partition, Partitions};
use crate::domain::ring_config::desired_state::{DesiredState, RequestedPosition};
use crate::domain::ring_config::plan::Plan;
use crate::domain::ring_config::{MemberList, Phase, Quorums};
use crate::dynamo::gossip::change::Waiting;
use crate::dynamo::gossip::state::address;
use crate::dynamo::message::change::Progress;
use crate::dynamo::message::rebuild::IN_PIECES;
use crate::membership::NotDone;
use crate::membership::change_state::ChangeStatus;
use crate::membership::ring_request::RingRequest;
use crate::membership::view::{Node, View};
use crate::replica::Replica;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The number of partitions that are sampled to estimate the size of a record.
const SAMPLED_PARTITIONS: usize = 8;

/// The placeholder ID of the joining node in `DYN.PLAN JOIN`.
const NEWCOMER: NodeId = NodeId([0xff; 20]);

const SPREADS_TRANSACTIONS: &str = "keys will no longer all have the same home nodes, so scripts and transactions that \
    write several keys will wait for fsyncs; give the keys of each job queue one hash tag, and watch transactions_spread";

fn requested_change(context: &CommandContext, request: RingRequest) -> Step {
    let coordinator = context.server.coordinator.clone();
    Step::Wait(Box::pin(async move {
        match coordinator.membership().operator_change(request, &coordinator.registers).await {
            Ok(()) => Reply::Ok,
            Err(why) => Reply::error(format!("ERR {}", why.replace(char::is_control, " "))),
        }
    }))
}

/// Parses the id of a node of this cluster.
pub fn known_id(context: &CommandContext, argument: &[u8]) -> Result<NodeId, Reply> {
    let Some(id) = std::str::from_utf8(argument).ok().and_then(NodeId::parse) else {
        return Err(Reply::Error(format!("ERR Unknown node {}", text(argument).replace(char::is_control, " "))));
    };
    match context.server.coordinator.view().index_of(&id) {
        Some(_) => Ok(id),
        None => Err(Reply::Error(format!("ERR Unknown node {id}"))),
    }
}

/// Removes a final `FORCE` from some arguments, and returns whether there was one.
pub(super) fn split_force(arguments: &[Bytes]) -> (&[Bytes], bool) {
    match arguments {
        [rest @ .., last] if is(last, "FORCE") => (rest, true),
        _ => (arguments, false),
    }
}

/// `DYN.LEAVE [node-id] [FORCE]`: makes the given node, or this one, hand off its data and then stop. `FORCE` works
/// even if that breaks the promise of a database's kind.
pub fn leave(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (arguments, force) = split_force(&arguments[1..]);
    let id = match arguments.first() {
        None => context.server.coordinator.view().own().id,
        Some(argument) => known_id(context, argument)?,
    };
    Ok(requested_change(context, RingRequest::Leave { id, force }))
}

/// `CLUSTER FORGET node-id [node-id ...] | ZONE name | REGION name [FORCE]`: declares nodes permanently dead. `FORCE`
/// works even if data is lost, or no majority is possible without those nodes. Using it on both sides of a network
/// partition splits the cluster in two.
pub fn forget(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let (ids, force) = match &arguments[2..] {
        [word, options @ ..] if is(word, "ZONE") || is(word, "REGION") => match options {
            [name] => (ids_in(context, word, name), false),
            [name, last] if is(last, "FORCE") => (ids_in(context, word, name), true),
            _ => return Err(syntax_error()),
        },
        [ids @ .., last] if !ids.is_empty() && is(last, "FORCE") => (known_ids(context, ids), true),
        ids => (known_ids(context, ids), false),
    };
    Ok(requested_change(context, RingRequest::Forget { ids: ids?, force }))
}

fn known_ids(context: &CommandContext, arguments: &[Bytes]) -> Result<BTreeSet<NodeId>, Reply> {
    arguments.iter().map(|argument| known_id(context, argument)).collect()
}

/// The nodes of a `ZONE` or `REGION` that have not been declared dead yet. Nodes without one are in none.
fn ids_in(context: &CommandContext, word: &[u8], name: &[u8]) -> Result<BTreeSet<NodeId>, Reply> {
    let (view, is_zone) = (context.server.coordinator.view(), is(word, "ZONE"));
    let is_inside = |node: &&Node| {
        !node.is_dead && !name.is_empty() && name == if is_zone { node.zone.as_bytes() } else { node.region.as_bytes() }
    };
    let ids: BTreeSet<NodeId> = view.nodes.iter().filter(is_inside).map(|node| node.id).collect();
    if ids.is_empty() {
        let (what, command) = if is_zone { ("zone", "DYN.MEMBERS") } else { ("region", "DYN.REGIONS") };
        return Err(Reply::error(format!(
            "ERR no node is in that {what}; nothing changed; {command} lists the {what}s"
        )));
    }
    Ok(ids)
}

/// `CLUSTER MEET ip port [bus-port]`: joins this node and the given one into one cluster. As in Redis, the bus port
/// defaults to `port` + 10000.
pub fn meet(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let port =
        |argument: &Bytes| integer(argument).ok().and_then(|port| u16::try_from(port).ok()).filter(|port| *port > 0);
    let invalid = || Step::Reply(Reply::error("ERR Invalid node address specified"));
    let bus_port = match &arguments[3..] {
        [client] => port(client).and_then(|port| port.checked_add(CLUSTER_PORT_OFFSET)),
        [_, bus] => port(bus),
        _ => return Step::Reply(syntax_error()),
    };
    let host =
        std::str::from_utf8(&arguments[2]).ok().filter(|host| !host.is_empty() && !host.contains(char::is_whitespace));
    let (Some(bus_port), Some(host)) = (bus_port, host) else { return invalid() };
    let (membership, other) = (context.server.coordinator.membership().clone(), address(host, bus_port));
    Step::Wait(Box::pin(async move {
        let line = match membership.meet(other).await {
            Ok(()) => return Reply::Ok,
            Err(NotDone::NothingChanged(why)) => format!("ERR {why}"),
            Err(NotDone::NotEverywhere(why)) => {
                format!("NOQUORUM one node may already list the other as a member: {why}; check DYN.MEMBERS on both")
            }
        };
        Reply::Error(line.replace(char::is_control, " "))
    }))
}

/// `DYN.REPLACE dead-id`: gives a dead node's ring position to this node, which must not have one yet.
pub fn replace(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    Ok(requested_change(context, RingRequest::Replace(known_id(context, &arguments[1])?)))
}

/// `DYN.SPLIT`: doubles the number of partitions.
pub fn split(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    without_arguments(context, arguments, RingRequest::Split)
}

/// `DYN.CANCEL`: cancels every requested change, unless reads already use its new ring.
pub fn cancel(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    without_arguments(context, arguments, RingRequest::Cancel)
}

/// Requests a change for a command that accepts no arguments.
fn without_arguments(context: &CommandContext, arguments: &[Bytes], request: RingRequest) -> Step {
    if arguments.len() > 1 { Step::Reply(syntax_error()) } else { requested_change(context, request) }
}

/// Describes the current ring change for `DYN.RING`: its phase, what the next step is waiting for, and the progress of
/// each node that has work left.
pub fn shown_change(view: &View, change: &ChangeStatus) -> Reply {
    let waits_for = waited_for(change.waits_for.as_ref());
    let named = |id: &NodeId| view.index_of(id).map_or_else(|| id.to_string(), |at| view.nodes[at].client_address());
    let busy = |progress: &&Progress| {
        progress.partitions > progress.partitions_done || progress.to_hand_over > 0 || !progress.trouble.is_empty()
    };
    let rows = view.nodes.iter().filter_map(|node| {
        let progress = change.progress.get(&node.id).filter(busy)?;
        Some(progress_reply(node, progress))
    });
    let rows: Vec<Reply> = rows.collect();
    let state = state(view.phase, change.waits_for.as_ref(), !rows.is_empty());
    Reply::fields([
        ("version", Reply::number(view.version)),
        ("state", Reply::text(state)),
        ("waits-for", Reply::Array(waits_for.iter().map(|id| Reply::text(named(id))).collect())),
        ("reason", Reply::text(reason(change.waits_for.as_ref()))),
        ("members", Reply::Array(rows)),
    ])
}

fn state(phase: Phase, waits_for: Option<&Waiting>, is_handing_over: bool) -> &'static str {
    match (phase, waits_for) {
        (Phase::Stable, Some(Waiting::Nothing)) if !is_handing_over => "stable",
        (Phase::Stable, Some(Waiting::Nothing | Waiting::ToHandOver(_))) => "handing over",
        (Phase::Stable, _) => "requested",
        (Phase::PreCopy | Phase::Transfer, Some(Waiting::ToKnow(_))) => "announcing",
        (Phase::Transfer, None) => "switching",
        (Phase::PreCopy | Phase::Transfer, _) => "copying",
        (Phase::Switched, _) => "finishing",
    }
}

fn waited_for(waiting: Option<&Waiting>) -> BTreeSet<NodeId> {
    match waiting {
        Some(Waiting::ToKnow(nodes) | Waiting::ToCopy(nodes) | Waiting::ToHandOver(nodes)) => nodes.clone(),
        Some(Waiting::Nothing | Waiting::TooFewHomes(..)) | None => BTreeSet::new(),
    }
}

fn reason(waiting: Option<&Waiting>) -> String {
    match waiting {
        None => "a majority of the nodes that serve reads must agree to the change".to_owned(),
        Some(Waiting::Nothing) => String::new(),
        Some(Waiting::ToKnow(_)) => {
            "every node must learn of the change; a node that is down blocks it until it returns or is removed with \
             CLUSTER FORGET"
                .to_owned()
        }
        Some(Waiting::ToCopy(_)) => "the new home nodes are copying their data".to_owned(),
        Some(Waiting::ToHandOver(_)) => "former home nodes are handing over their remaining data".to_owned(),
        Some(Waiting::TooFewHomes(dead, loss)) => {
            let dead = dead.iter().map(NodeId::to_string).collect::<Vec<_>>().join(" ");
            format!("data may be lost: {loss}; run DYN.CANCEL, or accept the loss with CLUSTER FORGET {dead} FORCE")
        }
    }
}

fn progress_reply(node: &Node, progress: &Progress) -> Reply {
    let left = progress.bytes.saturating_sub(progress.bytes_done);
    let seconds_left = left.div_ceil(progress.bytes_per_s.max(1));
    Reply::fields([
        ("id", Reply::text(node.id.to_string())),
        ("address", Reply::text(node.client_address())),
        ("partitions", Reply::number(progress.partitions)),
        ("partitions-done", Reply::number(progress.partitions_done)),
        ("bytes", Reply::number(progress.bytes)),
        ("bytes-done", Reply::number(progress.bytes_done)),
        ("bytes-per-s", Reply::number(progress.bytes_per_s)),
        ("seconds-left", Reply::number(if progress.bytes_per_s == 0 { 0 } else { seconds_left })),
        ("partitions-to-hand-over", Reply::number(progress.to_hand_over)),
        ("trouble", Reply::text(progress.trouble.as_str())),
    ])
}

/// `DYN.PLAN JOIN [ZONE zone] [WEIGHT weight] | LEAVE id | WEIGHT id weight | ZONE id zone | N n | SPLIT`: reports
/// which data the change would move.
pub fn plan(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let view = context.server.coordinator.view();
    let database = context.session.stored();
    let desired_state = planned_change(context, &view, &arguments[1..])?;
    let replica = context.server.coordinator.replica().clone();
    let copies = policy::in_force(context, database).n;
    let reader = replica.clone();
    let work = move || plan_reply(&view, &desired_state, database, copies, &reader);
    Ok(Step::Wait(Box::pin(async move {
        replica.large_work.run(0, work).await.unwrap_or_else(|_| Reply::error("ERR the node is stopping"))
    })))
}

fn planned_change(context: &CommandContext, view: &View, arguments: &[Bytes]) -> Result<DesiredState, Reply> {
    let mut desired_state = DesiredState::default();
    let weight = |argument: &[u8]| match u32::try_from(integer(argument)?) {
        Ok(weight @ 1..=1000) => Ok(weight),
        _ => Err(Reply::error("ERR weight must be between 1 and 1000")),
    };
    let zone = |argument: &[u8]| String::from_utf8_lossy(argument).into_owned();
    let position = |id: &NodeId| {
        view.configuration
            .target()
            .position_of(id)
            .map_or((String::new(), 1), |position| (position.zone.clone(), position.weight))
    };
    match arguments {
        [argument, options @ ..] if is(argument, "JOIN") => {
            let (mut own_zone, mut own_weight) = (String::new(), 1);
            for pair in options.chunks(2) {
                match pair {
                    [name, value] if is(name, "ZONE") => own_zone = zone(value),
                    [name, value] if is(name, "WEIGHT") => own_weight = weight(value)?,
                    _ => return Err(syntax_error()),
                }
            }
            desired_state.place(NEWCOMER, RequestedPosition::Own { zone: own_zone, weight: own_weight });
        }
        [argument, id] if is(argument, "LEAVE") => desired_state.place(known_id(context, id)?, RequestedPosition::None),
        [argument, id, value] if is(argument, "WEIGHT") => {
            let id = known_id(context, id)?;
            desired_state.place(id, RequestedPosition::Own { zone: position(&id).0, weight: weight(value)? });
        }
        [argument, id, value] if is(argument, "ZONE") => {
            let id = known_id(context, id)?;
            desired_state.place(id, RequestedPosition::Own { zone: zone(value), weight: position(&id).1 });
        }
        [argument, value] if is(argument, "N") => {
            let n = u8::try_from(integer(value)?).ok().filter(|n| (1..=16).contains(n));
            let n = n.ok_or_else(|| Reply::error("ERR n must be between 1 and 16"))?;
            (0..DATABASES).for_each(|index| desired_state.quorums(index, Quorums::new(n, 1, 1)));
        }
        [argument] if is(argument, "SPLIT") => desired_state.splits(view.configuration.target().splits.len() as u8 + 1),
        _ => return Err(syntax_error()),
    }
    Ok(desired_state)
}

fn plan_reply(view: &View, desired_state: &DesiredState, database: u8, copies: u8, replica: &Replica) -> Reply {
    let now: &MemberList = view.configuration.target();
    let mut after = now.with(desired_state, &view.configuration.removed, None);
    after.even_out(now);
    if after.taken().next().is_none() {
        return Reply::error("ERR no nodes would be left; nothing would move");
    }
    let mut nodes: BTreeSet<NodeId> = view.nodes.iter().map(|node| node.id).collect();
    nodes.extend(after.nodes());
    let nodes: Vec<NodeId> = nodes.into_iter().collect();
    let finest = after.partitions(view.founded);
    let ring = |list: &MemberList| list.ring(view.founded, &nodes).refined(finest);
    let (before, later) = (ring(now), ring(&after));
    let later_copies = usize::from(after.quorums[usize::from(database)].n).min(later.width());
    let plan = Plan::between((&before, copies.into()), (&later, later_copies));
    let size = Sizes::of(replica, finest);
    let name = |at: u16| match view.index_of(&nodes[usize::from(at)]) {
        Some(at) => view.nodes[at].client_address(),
        None => "(new node)".to_owned(),
    };
    let moves = plan.moves.iter().map(|((from, to), partitions)| {
        Reply::fields([
            ("from", Reply::text(name(*from))),
            ("to", Reply::text(name(*to))),
            ("partitions", Reply::number(partitions.len())),
            ("bytes", Reply::number(partitions.iter().map(|partition| size.bytes(*partition)).sum::<u64>())),
        ])
    });
    let mut zones: BTreeMap<String, u64> = BTreeMap::new();
    let members = plan.homes.iter().enumerate().filter(|(_, homes)| **homes != (0, 0)).map(|(at, (held, holds))| {
        let position = after.position_of(&nodes[at]).or_else(|| now.position_of(&nodes[at]));
        let (zone, weight) = position.map_or(("", 0), |position| (position.zone.as_str(), position.weight));
        *zones.entry(zone.to_owned()).or_default() += u64::from(*holds);
        Reply::fields([
            ("address", Reply::text(name(at as u16))),
            ("zone", Reply::text(zone)),
            ("weight", Reply::number(weight)),
            ("home-of", Reply::number(*held)),
            ("home-of-after", Reply::number(*holds)),
        ])
    });
    let members: Vec<Reply> = members.collect();
    let zones = zones
        .into_iter()
        .map(|(zone, homes)| Reply::fields([("zone", Reply::text(zone)), ("home-of-after", Reply::number(homes))]));
    let bytes = plan.moves.values().flatten().map(|partition| size.bytes(*partition)).sum::<u64>();
    let mut fields = vec![
        ("partitions", Reply::number(finest.count())),
        ("n", Reply::number(later_copies)),
        ("moved-partitions", Reply::number(plan.moved())),
        ("moved-bytes", Reply::number(bytes)),
        ("moves", Reply::Array(moves.collect())),
        ("members", Reply::Array(members)),
        ("zones", Reply::Array(zones.collect())),
    ];
    if now.taken().count() <= usize::from(copies) && after.taken().count() > later_copies {
        fields.push(("warning", Reply::text(SPREADS_TRANSACTIONS)));
    }
    Reply::fields(fields)
}

/// Estimates partition sizes from this node's data. A partition without local keys is assumed to have the mean size.
struct Sizes {
    keys: Vec<u64>,
    mean: u64,
    bytes_per_key: u64,
}

impl Sizes {
    fn of(replica: &Replica, partitions: Partitions) -> Sizes {
        let all = (0..partitions.count()).map(|number| partitions.run(Partition(number as u16)));
        let count = |slots| (0..DATABASES).map(|database| replica.count(slots, database).unwrap_or_default()).sum();
        let keys: Vec<u64> = all.map(count).collect();
        let held = keys.iter().filter(|keys| **keys > 0).count() as u64;
        let total: u64 = keys.iter().sum();
        let bytes_per_key = bytes_per_key(replica, partitions, &keys);
        Sizes { mean: total.checked_div(held).unwrap_or_default(), keys, bytes_per_key }
    }

    fn bytes(&self, partition: Partition) -> u64 {
        let keys = self.keys[usize::from(partition.0)];
        self.bytes_per_key * if keys == 0 { self.mean } else { keys }
    }
}

/// Estimates the average size of a key and its record from the first page of a few partitions.
fn bytes_per_key(replica: &Replica, partitions: Partitions, keys: &[u64]) -> u64 {
    let held: Vec<usize> = (0..keys.len()).filter(|at| keys[*at] > 0).collect();
    let (mut count, mut bytes) = (0, 0);
    for at in held.iter().step_by(held.len().div_ceil(SAMPLED_PARTITIONS).max(1)) {
        let (from, to) = partitions.range(Partition(*at as u16));
        let Ok(page) = replica.page(&from, to.as_ref().map(|to| to.as_slice())) else { continue };
        count += page.objects.len() as u64;
        bytes += page
            .objects
            .iter()
            .map(|(key, object)| {
                (key.as_bytes().len() + if *object == IN_PIECES { replica.paged_bytes(key) } else { object.len() })
                    as u64
            })
            .sum::<u64>();
    }
    bytes.checked_div(count).unwrap_or_default()
}
