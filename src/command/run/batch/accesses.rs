//! Records the keys that commands use, for [eviction and `OBJECT FREQ`](crate::dynamo::eviction::accesses).

use crate::command::Server;
use crate::command::table::{Entry, flag};
use crate::dynamo::eviction::accesses::key_hash;
use crate::session::Session;
use bytes::Bytes;
use std::sync::atomic::Ordering::Relaxed;

/// Records the keys of some calls of one command. Without an LRU or LFU policy, it skips most of them.
#[inline]
pub fn record<'a>(server: &Server, session: &Session, entry: &Entry, calls: impl IntoIterator<Item = &'a [Bytes]>) {
    let accesses = &server.coordinator.eviction.accesses;
    if !accesses.wants_next() || !is_access(session, entry) {
        return;
    }
    let now_ms = server.coordinator.now_ms();
    for arguments in calls {
        for key in entry.command.keys_in(arguments) {
            accesses.record(key_hash(session.stored(), key), now_ms);
        }
    }
}

/// Whether a command counts as a use of its keys. As in Redis, one that only inspects a key does not.
fn is_access(session: &Session, Entry { name, command, .. }: &Entry) -> bool {
    match name.as_str() {
        "touch" => true,
        _ if session.client.no_touch.load(Relaxed) => false,
        "exists" | "type" | "ttl" | "pttl" | "expiretime" | "pexpiretime" | "memory|usage" | "del" | "unlink" => false,
        "dyn.get" | "dyn.set" => true,
        // A backup reads every key, and a script's own commands are recorded one by one.
        _ if name.starts_with("dyn.") || name.starts_with("object|") || command.runs_script() => false,
        _ => command.is(flag::READONLY) || command.is(flag::WRITE),
    }
}
