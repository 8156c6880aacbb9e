//! `PUBSUB CHANNELS`, `NUMSUB` and `NUMPAT`. They cover all reachable nodes. In the cluster view they cover only this
//! node, because cluster clients query every node and add up the results.

use crate::command::arguments::wrong_subcommand;
use crate::command::step::Step;
use crate::command::{CommandContext, done, help_lines};
use crate::coordinator::pubsub::Found;
use crate::dynamo::message::publish::{Names, Survey};
use crate::resp::reply::Reply;
use crate::session::PortKind;
use crate::session::subscriptions::Kind;
use bytes::Bytes;
use std::collections::BTreeSet;

/// `PUBSUB CHANNELS [pattern]`
pub fn channels(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    list(context, arguments, Kind::Channel)
}

/// `PUBSUB SHARDCHANNELS [pattern]`
pub fn shardchannels(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    list(context, arguments, Kind::Shard)
}

/// `PUBSUB NUMSUB [channel …]`
pub fn numsub(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    count(context, arguments, Kind::Channel)
}

/// `PUBSUB SHARDNUMSUB [shardchannel …]`
pub fn shardnumsub(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    count(context, arguments, Kind::Shard)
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

/// Lists the channels that have at least one subscriber.
fn list(context: &mut CommandContext, arguments: &[Bytes], kind: Kind) -> Step {
    let pattern = match &arguments[2..] {
        [] => None,
        [pattern] => Some(pattern.clone()),
        _ => return done(wrong_subcommand("PUBSUB", &arguments[1])),
    };
    let found = survey_for(context, Survey { kind: kind as u8, names: Names::Matching(pattern) });
    Step::Wait(Box::pin(async move { Reply::Array(found.await.into_keys().map(Reply::Bulk).collect()) }))
}

/// Counts the subscribers of each given channel.
fn count(context: &mut CommandContext, arguments: &[Bytes], kind: Kind) -> Step {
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

/// `PUBSUB HELP`
pub fn help(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    help_lines(
        "PUBSUB <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
        &[
            "CHANNELS [<pattern>]",
            "    Return the currently active channels matching a <pattern> (default: '*').",
            "NUMPAT",
            "    Return number of subscriptions to patterns.",
            "NUMSUB [<channel> ...]",
            "    Return the number of subscribers for the specified channels, excluding",
            "    pattern subscriptions(default: no channels).",
            "SHARDCHANNELS [<pattern>]",
            "    Return the currently active shard level channels matching a <pattern> (default: '*').",
            "SHARDNUMSUB [<shardchannel> ...]",
            "    Return the number of subscribers for the specified shard level channel(s)",
        ],
    )
}
