//! Pub/sub: `SUBSCRIBE`, `PSUBSCRIBE`, `SSUBSCRIBE`, `PUBLISH` and `PUBSUB`.
//!
//! # Contract
//! - `PUBLISH` delivers a message at most once to the subscribers on every reachable node. Messages from one connection
//!   arrive in order. The reply counts the receivers in the whole cluster, except those on nodes that did not respond
//!   within `request-timeout-ms`.
//! - `SUBSCRIBE` replies once the other nodes know that they have to send the channel's messages to this node.
//! - `PUBLISH` starts only after the earlier commands of its pipeline have finished, so a subscriber that then reads a
//!   key sees the earlier write. Later reads and writes do not wait for it.
//! - A subscriber whose unread messages exceed `client-output-buffer-limit` is disconnected
//!   ([`crate::session::push_queue`]).
//! - The replies to `SUBSCRIBE` and related commands appear in the message stream exactly where the subscription
//!   changed.
//! - Shard channels have a separate namespace, and any node accepts them.
//! - `PUBSUB CHANNELS`, `NUMSUB` and `NUMPAT` cover all reachable nodes. In the cluster view they cover only this node,
//!   because cluster clients query every node and add up the results.

pub mod local_subscribers;

use crate::command::arguments::wrong_subcommand;
use crate::command::step::Step;
use crate::command::{CommandContext, arguments, done};
use crate::coordinator::pubsub::Found;
use crate::dynamo::message::audience::{Channels, may_receive_events};
use crate::dynamo::message::publish::{Names, Published, Survey};
use crate::resp::reply::Reply;
use crate::session::PortKind;
use crate::session::subscriptions::{KINDS, Kind};
use bytes::Bytes;
use std::collections::BTreeSet;

/// Whether a RESP2 client with subscriptions may run this command.
pub fn is_for_subscribers(name: &str) -> bool {
    matches!(name, "ping" | "quit" | "reset") || name.ends_with("subscribe")
}

/// The error for a command that a RESP2 client with subscriptions may not run.
pub fn not_for_subscribers(name: &str) -> Reply {
    Reply::error(format!(
        "ERR Can't execute '{name}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this \
         context"
    ))
}

/// The message types that confirm subscribing and unsubscribing.
fn verbs(kind: Kind) -> (&'static str, &'static str) {
    match kind {
        Kind::Channel => ("subscribe", "unsubscribe"),
        Kind::Pattern => ("psubscribe", "punsubscribe"),
        Kind::Shard => ("ssubscribe", "sunsubscribe"),
    }
}

/// One confirmation message. Channels and patterns are counted together, and shard channels separately.
fn confirmation(verb: &'static str, name: Reply, kind: Kind, counts: [u32; KINDS.len()]) -> Reply {
    let [channels, patterns, shards] = counts.map(i64::from);
    let count = if kind == Kind::Shard { shards } else { channels + patterns };
    Reply::Push(vec![Reply::Bulk(Bytes::from_static(verb.as_bytes())), name, Reply::Integer(count)])
}

/// `SUBSCRIBE channel …`, `PSUBSCRIBE pattern …` and `SSUBSCRIBE shardchannel …`
pub fn subscribe(context: &mut CommandContext, arguments: &[Bytes], kind: Kind) -> Step {
    // As in Redis 7.0, this is the only subscription command that a transaction rejects.
    if kind == Kind::Shard && !context.may_wait {
        return done(Reply::error("ERR SSUBSCRIBE isn't allowed for a DENY BLOCKING client"));
    }
    let reply = subscribe_here(context, arguments, kind);
    let channels =
        if kind == Kind::Pattern { Channels::matching(&arguments[1..]) } else { Channels::named(&arguments[1..]) };
    let channels = channels.with_events(arguments[1..].iter().any(|name| may_receive_events(name)));
    match context.server.coordinator.pubsub.announce(&channels) {
        Some(announced) => Step::Wait(Box::pin(async move {
            announced.await;
            reply
        })),
        None => done(reply),
    }
}

/// Subscribes without telling other nodes, and returns the confirmation.
pub fn subscribe_here(context: &mut CommandContext, arguments: &[Bytes], kind: Kind) -> Reply {
    let verb = verbs(kind).0;
    let (lines, counts, push_position) = context.session.client.resubscribe(|register, client| {
        let one = |name: &Bytes| {
            register.subscribe(client.id, client, kind, name);
            confirmation(verb, Reply::Bulk(name.clone()), kind, register.counts(client.id))
        };
        arguments[1..].iter().map(one).collect()
    });
    confirm(context, lines, counts, push_position)
}

/// `UNSUBSCRIBE [channel …]`, `PUNSUBSCRIBE [pattern …]` and `SUNSUBSCRIBE [shardchannel …]`
pub fn unsubscribe(context: &mut CommandContext, arguments: &[Bytes], kind: Kind) -> Step {
    let verb = verbs(kind).1;
    let (lines, counts, push_position) = context.session.client.resubscribe(|register, client| {
        let names = if arguments.len() > 1 { arguments[1..].to_vec() } else { register.names(client.id, kind) };
        if names.is_empty() {
            return vec![confirmation(verb, Reply::Null, kind, register.counts(client.id))];
        }
        let one = |name: Bytes| {
            register.unsubscribe(client.id, kind, &name);
            confirmation(verb, Reply::Bulk(name), kind, register.counts(client.id))
        };
        names.into_iter().map(one).collect()
    });
    done(confirm(context, lines, counts, push_position))
}

fn confirm(context: &mut CommandContext, lines: Vec<Reply>, counts: [u32; KINDS.len()], push_position: u64) -> Reply {
    let session = &mut *context.session;
    (session.subscriptions, session.after) = (counts, push_position);
    // As in Redis, confirmations count as messages, so CLIENT REPLY does not suppress them.
    session.answered_anyway = true;
    Reply::Several(lines)
}

/// `PUBLISH channel message` and `SPUBLISH shardchannel message`
pub fn publish(context: &mut CommandContext, arguments: &[Bytes], kind: Kind) -> Step {
    let (coordinator, caller) = (context.server.coordinator.clone(), context.session.caller.clone());
    let published =
        Published { shard: kind == Kind::Shard, channel: arguments[1].clone(), message: arguments[2].clone() };
    if context.session.is_script
        && let Some(open) = caller.transaction()
    {
        // The message is sent after the script has ended, so its receivers are counted separately.
        let Some(count) = open.known_receivers(&coordinator.pubsub, &published) else {
            return Step::Wait(Box::pin(async move {
                let count = open.count_receivers(&coordinator.pubsub, &published).await;
                drop(caller.publish_after_commit(&coordinator.pubsub, published));
                Reply::Integer(count as i64)
            }));
        };
        drop(caller.publish_after_commit(&coordinator.pubsub, published));
        return Step::Reply(Reply::Integer(count as i64));
    }
    Step::Start(Box::new(move || {
        let received = caller.publish_after_commit(&coordinator.pubsub, published);
        Box::pin(async move { Reply::Integer(received.await as i64) })
    }))
}

/// `PING` of a RESP2 client with subscriptions.
pub fn ping(arguments: &[Bytes]) -> Reply {
    match arguments {
        [_] | [_, _] => Reply::Array(vec![
            Reply::Bulk(Bytes::from_static(b"pong")),
            Reply::Bulk(arguments.get(1).cloned().unwrap_or_default()),
        ]),
        _ => arguments::wrong_number_of_arguments("ping"),
    }
}

/// `PUBSUB NUMPAT`: how many different patterns are subscribed to in the whole cluster.
pub fn numpat(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let survey = Survey { kind: Kind::Pattern as u8, names: Names::Matching(None) };
    let found = survey_for(context, survey);
    Step::Wait(Box::pin(async move { Reply::Integer(found.await.len() as i64) }))
}

/// Queries the subscriptions of all nodes, or of only this node in the cluster view.
fn survey_for(context: &CommandContext, survey: Survey) -> Found {
    let everywhere = context.session.port_kind == PortKind::Plain;
    context.server.coordinator.pubsub.survey(&survey, everywhere)
}

/// `PUBSUB CHANNELS [pattern]` and `PUBSUB SHARDCHANNELS [pattern]`: the channels that have at least one subscriber.
pub fn channels(context: &mut CommandContext, arguments: &[Bytes], kind: Kind) -> Step {
    let pattern = match &arguments[2..] {
        [] => None,
        [pattern] => Some(pattern.clone()),
        _ => return done(wrong_subcommand("PUBSUB", &arguments[1])),
    };
    let found = survey_for(context, Survey { kind: kind as u8, names: Names::Matching(pattern) });
    Step::Wait(Box::pin(async move { Reply::Array(found.await.into_keys().map(Reply::Bulk).collect()) }))
}

/// `PUBSUB NUMSUB [channel …]` and `PUBSUB SHARDNUMSUB [shardchannel …]`: counts the subscribers of each.
pub fn numsub(context: &mut CommandContext, arguments: &[Bytes], kind: Kind) -> Step {
    let names = arguments[2..].to_vec();
    if names.is_empty() {
        return done(Reply::Array(Vec::new()));
    }
    // Remove duplicates, because all counts reported for a name are summed.
    let unique: BTreeSet<Bytes> = names.iter().cloned().collect();
    let names_asked = Names::These(unique.into_iter().collect());
    let found = survey_for(context, Survey { kind: kind as u8, names: names_asked });
    Step::Wait(Box::pin(async move {
        let found = found.await;
        let pair = |name: Bytes| {
            let count = found.get(&name).copied().unwrap_or(0);
            [Reply::Bulk(name), Reply::Integer(count as i64)]
        };
        Reply::Array(names.into_iter().flat_map(pair).collect())
    }))
}

/// The reply to `PUBSUB HELP`.
pub const HELP: &str = "\
PUBSUB <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
CHANNELS [<pattern>]
    Return the currently active channels matching a <pattern> (default: '*').
NUMPAT
    Return number of subscriptions to patterns.
NUMSUB [<channel> ...]
    Return the number of subscribers for the specified channels, excluding
    pattern subscriptions(default: no channels).
SHARDCHANNELS [<pattern>]
    Return the currently active shard level channels matching a <pattern> (default: '*').
SHARDNUMSUB [<shardchannel> ...]
    Return the number of subscribers for the specified shard level channel(s)";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn channels_and_patterns_are_counted_together() {
        let count = |kind| match confirmation("x", Reply::Null, kind, [1, 2, 4]) {
            Reply::Push(items) => items[2].clone(),
            other => panic!("{other:?}"),
        };
        assert_eq!(KINDS.map(count), [Reply::Integer(3), Reply::Integer(3), Reply::Integer(4)]);
    }
}
