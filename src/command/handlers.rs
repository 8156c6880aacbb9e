//! Maps each command in the [table](super::table) to the function that runs it.
//!
//! Contract: every runnable command appears here exactly once, under its full name (`client|id`). There are no other
//! entries.

use super::admin::{command_info, config, debug, flush, replication, save, server, shutdown, swapdb, upgrade};
use super::arguments::Form;
use super::arguments::target::or_reply;
use super::connection::pubsub;
use super::generic::{dump, keys, object, rename, scan};
use super::observe::{background, info, latency, memory, monitor, slowlog, status};
use super::run::collection::{self, blocking_pops};
use super::run::{stream, update};
use super::step::Step;
use super::table::{Entry, table};
use super::types::string::{bits, counters, lcs, strings, substrings};
use super::{CommandContext, acl, cluster, connection, dynamis, function, help, script};
use crate::resp::reply::Reply;
use crate::session::subscriptions::Kind;
use bytes::Bytes;
use std::sync::LazyLock;

/// Runs a command. The first argument is its name.
pub type Handler = for<'a, 'b, 'c> fn(&'a mut CommandContext<'b>, &'c [Bytes]) -> Step;

/// Makes a [`Handler`] of a function that returns `Result<Step, Reply>`, whose error becomes the command's reply.
macro_rules! fallible {
    ($function:path) => {
        |context: &mut CommandContext<'_>, arguments: &[Bytes]| or_reply($function(context, arguments))
    };
}

fn no_effect(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    Step::Reply(Reply::Ok)
}

/// Commands with an evaluator are not listed, because [`collection::run`] and [`stream::run`] run them all.
const HANDLERS: &[(&str, Handler)] = &[
    // strings
    ("get", fallible!(strings::get)),
    ("set", fallible!(strings::set)),
    ("setex", fallible!(strings::setex)),
    ("psetex", fallible!(strings::psetex)),
    ("mget", fallible!(strings::mget)),
    ("mset", fallible!(strings::mset)),
    ("msetnx", fallible!(strings::msetnx)),
    ("msetex", fallible!(strings::msetex)),
    ("digest", fallible!(strings::digest)),
    ("strlen", fallible!(strings::strlen)),
    // counters
    ("incr", fallible!(counters::incr)),
    ("decr", fallible!(counters::decr)),
    ("incrby", fallible!(counters::incrby)),
    ("decrby", fallible!(counters::decrby)),
    // substrings
    ("getrange", fallible!(substrings::getrange)),
    ("substr", fallible!(substrings::getrange)),
    ("lcs", fallible!(lcs::lcs)),
    // bitmap
    ("getbit", fallible!(bits::getbit)),
    ("bitcount", fallible!(bits::bitcount)),
    ("bitpos", fallible!(bits::bitpos)),
    ("bitop", fallible!(bits::bitop)),
    ("bitfield", fallible!(bits::bitfield::bitfield)),
    ("bitfield_ro", fallible!(bits::bitfield::bitfield_ro)),
    // streams
    ("xgroup|help", |_, _| help(stream::XGROUP_HELP)),
    ("xinfo|help", |_, _| help(stream::XINFO_HELP)),
    // keys
    ("exists", fallible!(keys::exists)),
    ("touch", fallible!(keys::exists)),
    ("type", fallible!(keys::type_of)),
    ("ttl", |context, arguments| keys::expiry(context, arguments, Form::Ex)),
    ("pttl", |context, arguments| keys::expiry(context, arguments, Form::Px)),
    ("expiretime", |context, arguments| keys::expiry(context, arguments, Form::ExAt)),
    ("pexpiretime", |context, arguments| keys::expiry(context, arguments, Form::PxAt)),
    ("wait", fallible!(connection::wait::wait)),
    ("waitaof", fallible!(connection::wait::waitaof)),
    // blocking
    ("blpop", fallible!(blocking_pops::pop)),
    ("brpop", fallible!(blocking_pops::pop)),
    ("blmpop", fallible!(blocking_pops::pop)),
    ("bzpopmin", fallible!(blocking_pops::pop)),
    ("bzpopmax", fallible!(blocking_pops::pop)),
    ("bzmpop", fallible!(blocking_pops::pop)),
    ("blmove", fallible!(blocking_pops::transfer)),
    ("brpoplpush", fallible!(blocking_pops::transfer)),
    // scan
    ("scan", fallible!(scan::scan)),
    ("keys", scan::keys),
    ("randomkey", scan::randomkey),
    ("dbsize", scan::dbsize),
    // transfer
    ("rename", fallible!(rename::rename)),
    ("renamenx", fallible!(rename::renamenx)),
    ("copy", fallible!(rename::copy)),
    ("move", fallible!(rename::move_to)),
    ("swapdb", fallible!(swapdb::swapdb)),
    // dump
    ("object|encoding", object::encoding),
    ("object|freq", object::freq),
    ("object|idletime", object::idletime),
    ("object|refcount", object::refcount),
    ("object|help", |_, _| help(object::HELP)),
    ("dump", fallible!(dump::dump)),
    ("restore", fallible!(dump::restore)),
    // connection
    ("ping", connection::ping),
    ("echo", connection::echo),
    ("hello", connection::hello),
    ("auth", connection::auth),
    ("select", fallible!(connection::select)),
    ("quit", connection::quit),
    ("reset", connection::reset),
    ("client|caching", connection::client::tracking::caching),
    // Valkey acts only on `redirect`, which lets a replica send the client to its primary. Every node accepts writes here.
    ("client|capa", no_effect),
    ("client|getname", connection::client::getname),
    ("client|getredir", connection::client::tracking::getredir),
    ("client|help", |_, _| help(connection::client::HELP)),
    ("client|id", connection::client::id),
    ("client|info", connection::client::info),
    ("client|kill", fallible!(connection::client::kill)),
    ("client|list", fallible!(connection::client::list)),
    ("client|no-evict", fallible!(connection::client::no_evict)),
    ("client|no-touch", fallible!(connection::client::no_touch)),
    ("client|pause", fallible!(connection::client::pause::pause)),
    ("client|reply", connection::client::reply),
    ("client|setinfo", connection::client::setinfo),
    ("client|setname", connection::client::setname),
    ("client|tracking", fallible!(connection::client::tracking::tracking)),
    ("client|trackinginfo", connection::client::tracking::trackinginfo),
    ("client|unblock", fallible!(connection::client::unblock)),
    ("client|unpause", connection::client::pause::unpause),
    // pubsub
    ("subscribe", |context, arguments| pubsub::subscribe(context, arguments, Kind::Channel)),
    ("unsubscribe", |context, arguments| pubsub::unsubscribe(context, arguments, Kind::Channel)),
    ("psubscribe", |context, arguments| pubsub::subscribe(context, arguments, Kind::Pattern)),
    ("punsubscribe", |context, arguments| pubsub::unsubscribe(context, arguments, Kind::Pattern)),
    ("ssubscribe", |context, arguments| pubsub::subscribe(context, arguments, Kind::Shard)),
    ("sunsubscribe", |context, arguments| pubsub::unsubscribe(context, arguments, Kind::Shard)),
    ("publish", |context, arguments| pubsub::publish(context, arguments, Kind::Channel)),
    ("spublish", |context, arguments| pubsub::publish(context, arguments, Kind::Shard)),
    ("pubsub|channels", |context, arguments| pubsub::channels(context, arguments, Kind::Channel)),
    ("pubsub|help", |_, _| help(pubsub::HELP)),
    ("pubsub|numpat", pubsub::numpat),
    ("pubsub|numsub", |context, arguments| pubsub::numsub(context, arguments, Kind::Channel)),
    ("pubsub|shardchannels", |context, arguments| pubsub::channels(context, arguments, Kind::Shard)),
    ("pubsub|shardnumsub", |context, arguments| pubsub::numsub(context, arguments, Kind::Shard)),
    // server
    ("info", info::info),
    ("time", server::time),
    ("flushdb", fallible!(flush::flushdb)),
    ("flushall", fallible!(flush::flushall)),
    ("command", command_info::all),
    ("config|get", config::get),
    ("config|help", |_, _| help(config::HELP)),
    ("config|resetstat", config::resetstat),
    ("config|rewrite", config::rewrite),
    ("config|set", fallible!(config::set)),
    ("command|count", command_info::count),
    ("command|docs", command_info::docs),
    ("command|getkeys", fallible!(command_info::getkeys)),
    ("command|getkeysandflags", fallible!(command_info::getkeysandflags)),
    ("command|help", |_, _| help(command_info::HELP)),
    ("command|info", command_info::info),
    ("command|list", command_info::list),
    // monitoring
    ("monitor", monitor::monitor),
    ("slowlog|get", fallible!(slowlog::get)),
    ("slowlog|help", |_, _| help(slowlog::HELP)),
    ("slowlog|len", slowlog::len),
    ("slowlog|reset", slowlog::reset),
    ("latency|doctor", latency::doctor),
    ("latency|graph", latency::graph),
    ("latency|help", |_, _| help(latency::HELP)),
    ("latency|histogram", latency::histogram),
    ("latency|history", latency::history),
    ("latency|latest", latency::latest),
    ("latency|reset", latency::reset),
    // maintenance
    ("save", save::save),
    ("replconf", replication::replconf),
    ("sync", replication::sync),
    ("psync", replication::psync),
    ("bgsave", save::bgsave),
    ("bgrewriteaof", save::bgrewriteaof),
    ("lastsave", save::lastsave),
    ("role", server::role),
    ("lolwut", fallible!(server::lolwut)),
    ("shutdown", fallible!(shutdown::shutdown)),
    ("debug", debug::debug),
    ("memory|doctor", memory::doctor),
    ("memory|help", |_, _| help(memory::HELP)),
    ("memory|malloc-stats", memory::malloc_stats),
    ("memory|purge", no_effect), // The allocator releases unused memory automatically.
    ("memory|stats", memory::stats),
    ("memory|usage", fallible!(memory::usage)),
    ("module|help", |_, _| help(server::MODULE_HELP)),
    ("module|list", server::module_list),
    ("eval", script::eval),
    ("eval_ro", script::eval),
    ("evalsha", script::eval),
    ("evalsha_ro", script::eval),
    ("script|exists", script::exists),
    ("script|flush", script::flush),
    ("script|help", |_, _| help(script::HELP)),
    ("script|kill", script::kill),
    ("script|load", script::load),
    ("script|show", script::show),
    ("fcall", script::eval),
    ("fcall_ro", script::eval),
    ("function|delete", function::delete),
    ("function|dump", function::dump),
    ("function|flush", function::flush),
    ("function|help", |_, _| help(function::HELP)),
    ("function|kill", script::kill),
    ("function|list", function::list),
    ("function|load", function::load),
    ("function|restore", function::restore),
    ("function|stats", function::stats),
    // acl
    ("acl|cat", acl::cat),
    ("acl|deluser", acl::deluser),
    ("acl|dryrun", acl::dryrun),
    ("acl|genpass", fallible!(acl::genpass)),
    ("acl|getuser", acl::getuser),
    ("acl|help", |_, _| help(acl::HELP)),
    ("acl|list", acl::list),
    ("acl|load", fallible!(acl::load)),
    ("acl|log", fallible!(acl::log)),
    ("acl|save", fallible!(acl::save)),
    ("acl|setuser", acl::setuser),
    ("acl|users", acl::users),
    ("acl|whoami", acl::whoami),
    // cluster
    ("cluster|count-failure-reports", fallible!(cluster::count_failure_reports)),
    ("cluster|countkeysinslot", fallible!(cluster::countkeysinslot)),
    ("cluster|getkeysinslot", fallible!(cluster::getkeysinslot)),
    ("cluster|help", |_, _| help(cluster::HELP)),
    ("cluster|info", cluster::info),
    ("cluster|keyslot", cluster::keyslot),
    ("cluster|links", cluster::links),
    ("cluster|myid", cluster::myid),
    ("cluster|myshardid", cluster::myid),
    ("cluster|nodes", cluster::nodes),
    ("cluster|replicas", fallible!(cluster::replicas)),
    ("cluster|saveconfig", no_effect), // The membership list is always saved before it is used.
    ("cluster|shards", cluster::shards),
    ("cluster|slaves", fallible!(cluster::replicas)),
    ("cluster|slots", cluster::slots),
    ("cluster|addslots", cluster::refused),
    ("cluster|addslotsrange", cluster::refused),
    ("cluster|bumpepoch", cluster::refused),
    ("cluster|delslots", cluster::refused),
    ("cluster|delslotsrange", cluster::refused),
    ("cluster|failover", cluster::refused),
    ("cluster|flushslots", cluster::refused),
    ("cluster|forget", fallible!(dynamis::ring::forget)),
    ("cluster|meet", dynamis::ring::meet),
    ("cluster|replicate", cluster::refused),
    ("cluster|reset", cluster::refused),
    ("cluster|set-config-epoch", cluster::refused),
    ("cluster|setslot", cluster::refused),
    ("asking", no_effect), // Slots are never migrated manually.
    ("readonly", connection::readonly),
    ("readwrite", connection::readwrite),
    // transactions
    ("multi", connection::transaction::multi),
    ("exec", connection::transaction::exec),
    ("discard", connection::transaction::discard),
    ("watch", fallible!(connection::transaction::watch)),
    ("unwatch", connection::transaction::unwatch),
    // dynamis
    ("dyn.get", fallible!(dynamis::get)),
    ("dyn.set", fallible!(dynamis::set)),
    ("dyn.del", fallible!(dynamis::del)),
    ("dyn.siblings", fallible!(dynamis::siblings::scan)),
    ("dyn.scan", fallible!(dynamis::backup::scan)),
    ("dyn.dump", fallible!(dynamis::backup::dump)),
    ("dyn.restore", fallible!(dynamis::restore::restore)),
    ("dyn.restoring", dynamis::restore::restoring),
    ("dyn.snapshot", dynamis::backup::snapshot),
    ("dyn.changes", dynamis::changes::changes),
    ("dyn.stable", fallible!(dynamis::backup::stable)),
    ("dyn.backedup", fallible!(dynamis::backup::backed_up)),
    ("dyn.restoredfrom", dynamis::backup::restored_from),
    ("dyn.explain", fallible!(dynamis::cluster::explain)),
    ("dyn.quorum", fallible!(dynamis::policy::quorums)),
    ("dyn.database", fallible!(dynamis::policy::database)),
    ("dyn.ring", dynamis::cluster::ring),
    ("dyn.members", dynamis::cluster::members),
    ("dyn.leave", fallible!(dynamis::ring::leave)),
    ("dyn.replace", fallible!(dynamis::ring::replace)),
    ("dyn.regions", dynamis::regions::regions),
    ("dyn.split", dynamis::ring::split),
    ("dyn.cancel", dynamis::ring::cancel),
    ("dyn.acceptloss", dynamis::cluster::accept_loss),
    ("dyn.confirmupgrade", upgrade::confirm_now),
    ("dyn.plan", fallible!(dynamis::ring::plan)),
    ("dyn.slowlog", fallible!(status::slow_log)),
    ("dyn.status", status::status),
    ("dyn.traffic", fallible!(status::traffic)),
    ("dyn.background", background::list),
    ("dyn.background|client", background::client),
    ("dyn.background|compact", background::compact),
    ("dyn.background|help", |_, _| help(background::HELP)),
    ("dyn.background|pause", fallible!(background::pause)),
    ("dyn.background|rate", fallible!(background::rate)),
    ("dyn.background|resume", fallible!(background::resume)),
];

/// The handlers, indexed by command number.
static BY_NUMBER: LazyLock<Vec<Option<Handler>>> = LazyLock::new(|| {
    let evaluated = |entry: &Entry| match entry.command.evaluate_stream {
        Some(_) => Some(fallible!(stream::run) as Handler),
        None if entry.command.update.is_some() => Some(update::run as Handler),
        None => entry.command.evaluate.map(|_| fallible!(collection::run) as Handler),
    };
    let mut handlers: Vec<Option<Handler>> = table().entries.iter().map(evaluated).collect();
    for (name, handler) in HANDLERS {
        if let Some(entry) = table().whole_name(name.as_bytes()) {
            handlers[usize::from(entry.number)] = Some(*handler);
        }
    }
    handlers
});

/// A command's handler; `None` if only its subcommands can run.
pub fn handler(entry: &Entry) -> Option<Handler> {
    BY_NUMBER[usize::from(entry.number)]
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    #[test]
    fn exactly_the_runnable_commands_have_handlers() {
        let mut names = HashSet::new();
        for (name, _) in HANDLERS {
            assert!(names.insert(name) && table().whole_name(name.as_bytes()).is_some(), "{name}");
        }
        for entry in &table().entries {
            let is_container = entry.has_subcommands() && !["command", "dyn.background"].contains(&&entry.name[..]);
            assert_eq!(handler(entry).is_none(), is_container, "{}", entry.name);
        }
    }
}
