//! `DYN.MEMBERS`, `DYN.RING` and `DYN.EXPLAIN`, which show the nodes, the placement of data, and what each replica of a
//! key stores. This module also has `DYN.ACCEPTLOSS`, with which an operator accepts the loss of data that no replica
//! has.
//!
//! # Contract
//! - `DYN.RING` and `DYN.MEMBERS` report this node's own view, without contacting other nodes.
//! - `DYN.EXPLAIN` queries every replica of one key. It performs no read repair, so the same state can be inspected
//!   again.

use crate::command::arguments::target::Target;
use crate::command::arguments::{count, is, syntax_error};
use crate::command::dynamis::options::context_of;
use crate::command::dynamis::policy;
use crate::command::dynamis::ring::shown_change;
use crate::command::step::Step;
use crate::command::{CommandContext, failure};
use crate::coordinator::explain::{Explanation, ReplicaView};
use crate::domain::causality::{Dot, NodeTag};
use crate::domain::key::Partition;
use crate::domain::object::lifetime::Deadlines;
use crate::domain::object::{Name, Sibling};
use crate::membership::view::View;
use crate::repair::rebuild::report;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// How much of each value `DYN.EXPLAIN … PREVIEW` returns.
const PREVIEW_BYTES: usize = 128;

/// `DYN.RING [CHANGE]`: returns the epoch, the number of partitions, the current database's N, each partition's slot
/// range and ordered home nodes, and the progress of any ring change. With `CHANGE`, it returns only the progress.
pub fn ring(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let copies = policy::in_force(context, context.session.stored()).n;
    let view = context.server.coordinator.view();
    let change = shown_change(&view, &context.server.coordinator.membership().change());
    if arguments.get(1).is_some_and(|argument| is(argument, "CHANGE")) {
        return Step::Reply(change);
    }
    Step::Reply(ring_reply(&view, copies, change))
}

/// `DYN.MEMBERS`: returns each node's ID, address, bus port, zone, weight, reachability and typical response time in
/// microseconds (0 if unknown). It also marks this node, estimates the bytes of hints that it holds for each other
/// node, and counts each node's home partitions in the current database.
pub fn members(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let copies = policy::in_force(context, context.session.stored()).n;
    let replica = context.server.coordinator.replica();
    Step::Reply(members_reply(&context.server.coordinator.view(), copies, |home| replica.hinted_bytes(home)))
}

/// `DYN.EXPLAIN key [FIELD name] [PREVIEW count]`: returns the key's slot and partition, and its replicas in preference
/// order. Each entry shows the replica's role, its reachability, its siblings, and whether they match the merged state
/// of all replicas. `FIELD` restricts a collection to one member.
pub fn explain(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let now_ms = context.now_ms;
    let (mut name, mut preview) = (None, None);
    for option in arguments[2..].chunks(2) {
        match option {
            [option, field] if is(option, "FIELD") => name = Some(field.clone()),
            [option, number] if is(option, "PREVIEW") => preview = Some(count(number)?),
            _ => return Err(syntax_error()),
        }
    }
    let target = Target::named(context, &arguments[1])?;
    let explanation = context.server.coordinator.clone().explain(target.key().clone());
    Ok(Step::Wait(Box::pin(async move {
        let mut explanation = explanation.await;
        if let Some(name) = name {
            for object in explanation.replicas.iter_mut().filter_map(|replica| replica.answer.as_mut().ok()) {
                object.siblings.retain(|sibling| sibling.name.as_ref().is_none_or(|own| own.name == name));
            }
        }
        explanation_reply(&explanation, preview, now_ms)
    })))
}

/// `DYN.ACCEPTLOSS`: accepts every loss that a node has reported as unrecoverable. Returns the number of those nodes.
pub fn accept_loss(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let coordinator = context.server.coordinator.clone();
    Step::Wait(Box::pin(async move {
        match report::accept(coordinator.membership(), coordinator.replica(), &coordinator.registers).await {
            Ok(nodes) => Reply::Integer(nodes as i64),
            Err(not_done) => failure::of_all_nodes(Err(not_done), "acceptance", "accepted"),
        }
    }))
}

fn yes_or_no(value: bool) -> Reply {
    Reply::text(if value { "yes" } else { "no" })
}

/// A partition's home nodes, which are the first N of its preference list, as indexes into `view.nodes`.
fn homes(view: &View, partition: Partition, copies: u8) -> impl Iterator<Item = usize> {
    view.ring.preference(partition).iter().take(copies.into()).copied().map(usize::from)
}

fn partitions(view: &View) -> impl Iterator<Item = Partition> {
    // There are at most 16,384 partitions, so every number fits in a `u16`.
    (0..view.ring.partitions().count()).map(|number| Partition(number as u16))
}

fn ring_reply(view: &View, copies: u8, change: Reply) -> Reply {
    let home = |place: usize| view.nodes.get(place).map(|node| Reply::text(node.client_address()));
    let rows = partitions(view).map(|partition| {
        let (first, last) = view.ring.partitions().slots(partition);
        let homes = homes(view, partition, copies).filter_map(home).collect();
        Reply::Array(vec![Reply::Integer(first.into()), Reply::Integer(last.into()), Reply::Array(homes)])
    });
    Reply::fields([
        ("epoch", Reply::number(view.epoch)),
        ("partitions", Reply::number(view.ring.partitions().count())),
        ("n", Reply::number(copies)),
        ("homes", Reply::Array(rows.collect())),
        ("change", change),
    ])
}

fn members_reply(view: &View, copies: u8, hinted_bytes: impl Fn(NodeTag) -> u64) -> Reply {
    let mut home_of = vec![0u64; view.nodes.len()];
    for place in partitions(view).flat_map(|partition| homes(view, partition, copies)) {
        if let Some(count) = home_of.get_mut(place) {
            *count += 1;
        }
    }
    let rows = view.nodes.iter().zip(home_of).enumerate().map(|(place, (node, home_of))| {
        Reply::fields([
            ("id", Reply::text(node.id.to_string())),
            ("address", Reply::text(node.client_address())),
            ("cluster-port", Reply::number(node.cluster_port)),
            ("zone", Reply::text(&*node.zone)),
            ("weight", Reply::number(node.weight)),
            ("reachable", yes_or_no(node.is_reachable())),
            ("answers-us", Reply::number(node.health.typical_us())),
            ("hinted-bytes", Reply::number(hinted_bytes(node.tag))),
            ("myself", yes_or_no(place == view.me)),
            ("home-of-partitions", Reply::number(home_of)),
        ])
    });
    Reply::Array(rows.collect())
}

fn explanation_reply(explanation: &Explanation, preview: Option<usize>, now_ms: u64) -> Reply {
    let replicas = explanation.replicas.iter().map(|replica| replica_reply(replica, preview, now_ms)).collect();
    Reply::fields([
        ("slot", Reply::number(explanation.slot)),
        ("partition", Reply::number(explanation.partition)),
        ("replicas", Reply::Array(replicas)),
        ("locked-by", explanation.locked_by.clone().map_or(Reply::Null, Reply::text)),
    ])
}

fn replica_reply(replica: &ReplicaView, preview: Option<usize>, now_ms: u64) -> Reply {
    let mut entries = vec![
        ("node", Reply::text(&*replica.node)),
        ("address", Reply::text(&*replica.address)),
        ("role", Reply::text(if replica.home { "home" } else { "fallback" })),
        ("reachable", yes_or_no(replica.reachable)),
    ];
    match &replica.answer {
        Ok(object) => {
            entries.push(("agrees", yes_or_no(replica.agrees)));
            entries.push(("context", context_of(object)));
            let deadlines = object.deadlines();
            let shown = |sibling| sibling_reply(sibling, deadlines, preview.is_some(), now_ms);
            let siblings = object.siblings.iter().take(preview.unwrap_or(usize::MAX)).map(shown).collect();
            entries.push(("siblings", Reply::Array(siblings)));
            entries.extend(preview.map(|_| ("siblings-total", Reply::number(object.siblings.len()))));
        }
        Err(reason) => entries.push(("error", Reply::text(&**reason))),
    }
    Reply::fields(entries)
}

fn sibling_reply(sibling: &Sibling, deadlines: Deadlines, shows_value: bool, now_ms: u64) -> Reply {
    let state = match &sibling.value {
        None => "tombstone",
        Some(_) if deadlines.is_live(sibling, now_ms) => "live",
        Some(_) => "expired",
    };
    let bytes = sibling.value.as_ref().map_or(0, |value| value.len() as u64);
    let mut entries = vec![
        ("dot", Reply::text(dot_name(&sibling.dot))),
        ("minted-by", Reply::text(sibling.writer.to_string())),
        ("age-ms", Reply::number(now_ms.saturating_sub(sibling.dot.hlc.ms()))),
        ("state", Reply::text(state)),
        ("bytes", Reply::number(bytes)),
    ];
    if let Some(Name { kind, name }) = &sibling.name {
        entries.push(("member-of", Reply::text(kind.name())));
        entries.push(("name", Reply::Bulk(name.clone())));
    }
    if let Some(value) = sibling.value.as_ref().filter(|_| shows_value) {
        let start = Bytes::copy_from_slice(&value[..value.len().min(PREVIEW_BYTES)]);
        entries.push(("value", Reply::Bulk(start)));
    }
    if sibling.counter {
        entries.push(("counter", yes_or_no(true)));
    }
    if !sibling.increments.is_empty() {
        entries.push(("added", Reply::text(sibling.added().exact().as_str().to_owned())));
    }
    if let Some(at) = deadlines.of(sibling) {
        entries.push(("expires-at-ms", Reply::number(at)));
    }
    Reply::fields(entries)
}

/// Formats a dot for display: its node, actor epoch and HLC, each as 16 hexadecimal digits.
fn dot_name(dot: &Dot) -> String {
    format!("{}-{:016x}@{:016x}", dot.actor.node, dot.actor.actor_epoch.0, dot.hlc.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{NOW_MS, object};
    use crate::domain::object::Object;

    fn entry<'a>(map: &'a Reply, name: &str) -> Option<&'a Reply> {
        match map {
            Reply::Map(entries) => entries.iter().find(|(key, _)| *key == Reply::text(name)).map(|(_, value)| value),
            other => panic!("{other:?}"),
        }
    }

    fn replica(answer: Result<Object, String>) -> ReplicaView {
        ReplicaView {
            node: "ab".to_owned(),
            address: "127.0.0.1:7001".to_owned(),
            home: true,
            reachable: answer.is_ok(),
            agrees: answer.is_ok(),
            answer,
        }
    }

    #[test]
    fn an_explanation_shows_what_each_replica_holds() {
        let held = object(&[(1, Some("four"), None), (2, None, None), (3, Some("x"), Some(NOW_MS))]);
        let replicas = vec![replica(Ok(held)), replica(Err("timed out".to_owned()))];
        let shown =
            explanation_reply(&Explanation { slot: 12182, partition: 190, replicas, locked_by: None }, None, NOW_MS);
        assert_eq!(entry(&shown, "slot"), Some(&Reply::Integer(12182)));
        assert_eq!(entry(&shown, "partition"), Some(&Reply::Integer(190)));
        let Some(Reply::Array(replicas)) = entry(&shown, "replicas") else { panic!("{shown:?}") };
        let Some(Reply::Array(siblings)) = entry(&replicas[0], "siblings") else { panic!("{replicas:?}") };
        let states: Vec<&Reply> = siblings.iter().filter_map(|sibling| entry(sibling, "state")).collect();
        assert_eq!(states, [&Reply::text("live"), &Reply::text("tombstone"), &Reply::text("expired")]);
        assert_eq!(entry(&siblings[0], "bytes"), Some(&Reply::Integer(4)));
        assert_eq!(entry(&siblings[0], "expires-at-ms"), None);
        assert_eq!(entry(&siblings[2], "expires-at-ms"), Some(&Reply::Integer(NOW_MS as i64)));
        assert_eq!(entry(&replicas[1], "error"), Some(&Reply::text("timed out")));
        assert_eq!(entry(&replicas[1], "siblings"), None);
        assert_eq!(entry(&replicas[1], "reachable"), Some(&Reply::text("no")));
    }

    #[test]
    fn replica_without_the_key_has_no_context() {
        let shown = replica_reply(&replica(Ok(Object::default())), None, NOW_MS);
        assert_eq!(entry(&shown, "context"), Some(&Reply::Null));
        assert_eq!(entry(&shown, "siblings"), Some(&Reply::Array(Vec::new())));
    }
}
