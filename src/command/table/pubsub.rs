//! Command table rows for the pub/sub commands.

use super::argument::{Argument, block, pattern, string};
use super::build::{command, container};
use super::flag::{FAST, LOADING, NOSCRIPT, PUBSUB, STALE};
use super::{Command, Group};

const LISTEN: u16 = PUBSUB | NOSCRIPT | LOADING | STALE;
const SEND: u16 = PUBSUB | LOADING | STALE | FAST;
const ASK: u16 = PUBSUB | LOADING | STALE;
const CHANNEL: Argument = string("channel");
const SHARD_CHANNEL: Argument = string("shardchannel");

pub(super) const COMMANDS: &[Command] = &[
    command("subscribe", -2, LISTEN, Group::Pubsub)
        .costs("O(N) in the number of channels")
        .help("2.0.0", "Subscribes to channels.")
        .takes_arguments(&[CHANNEL.multiple()]),
    command("unsubscribe", -1, LISTEN, Group::Pubsub)
        .costs("O(N) in the number of channels")
        .help("2.0.0", "Unsubscribes from the given channels, or from all.")
        .takes_arguments(&[CHANNEL.optional().multiple()]),
    command("psubscribe", -2, LISTEN, Group::Pubsub)
        .costs("O(N) in the number of patterns")
        .help("2.0.0", "Subscribes to the channels that match patterns.")
        .takes_arguments(&[block("pattern", &[pattern("pattern")]).multiple()]),
    command("punsubscribe", -1, LISTEN, Group::Pubsub)
        .costs("O(N) in the number of patterns")
        .help("2.0.0", "Unsubscribes from the given patterns, or from all.")
        .takes_arguments(&[pattern("pattern").optional().multiple()]),
    command("ssubscribe", -2, LISTEN, Group::Pubsub)
        .keys(-1, 1, &["not_key"])
        .costs("O(N) in the number of channels")
        .help("7.0.0", "Subscribes to shard channels.")
        .takes_arguments(&[SHARD_CHANNEL.multiple()]),
    command("sunsubscribe", -1, LISTEN, Group::Pubsub)
        .keys(-1, 1, &["not_key"])
        .costs("O(N) in the number of channels")
        .help("7.0.0", "Unsubscribes from the given shard channels, or from all.")
        .takes_arguments(&[SHARD_CHANNEL.optional().multiple()]),
    command("publish", 3, SEND, Group::Pubsub)
        .costs("O(N+M) in the number of the channel's subscribers and of all patterns, and a message to each of their nodes")
        .help("2.0.0", "Sends a message to the subscribers of a channel, on all nodes.")
        .takes_arguments(&[CHANNEL, string("message")]),
    command("spublish", 3, SEND, Group::Pubsub)
        .keys(1, 1, &["not_key"])
        .costs("O(N) in the number of the channel's subscribers, and a message to each of their nodes")
        .help("7.0.0", "Sends a message to the subscribers of a shard channel, on all nodes.")
        .takes_arguments(&[SHARD_CHANNEL, string("message")]),
    container("pubsub", Group::Pubsub, ASKING)
        .categories(&[])
        .help("2.8.0", "A container for Pub/Sub introspection commands."),
];

const ASKING: &[Command] = &[
    command("channels", -2, ASK, Group::Pubsub)
        .costs("O(N) in the number of channels")
        .help("2.8.0", "Lists the channels that have subscribers on any node.")
        .takes_arguments(&[pattern("pattern").optional()]),
    command("help", 2, LOADING | STALE, Group::Pubsub).categories(&[]).help("6.2.0", "Lists the subcommands."),
    command("numpat", 2, ASK, Group::Pubsub)
        .costs("O(N) in the number of patterns")
        .help("2.8.0", "Counts the patterns that have subscribers on any node."),
    command("numsub", -2, ASK, Group::Pubsub)
        .costs("O(N) in the number of channels")
        .help("2.8.0", "Counts the subscribers of channels, on all nodes.")
        .takes_arguments(&[CHANNEL.optional().multiple()]),
    command("shardchannels", -2, ASK, Group::Pubsub)
        .costs("O(N) in the number of shard channels")
        .help("7.0.0", "Lists the shard channels that have subscribers on any node.")
        .takes_arguments(&[pattern("pattern").optional()]),
    command("shardnumsub", -2, ASK, Group::Pubsub)
        .costs("O(N) in the number of shard channels")
        .help("7.0.0", "Counts the subscribers of shard channels, on all nodes.")
        .takes_arguments(&[SHARD_CHANNEL.optional().multiple()]),
];
