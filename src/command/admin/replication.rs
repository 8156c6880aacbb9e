//! `REPLCONF`, `SYNC` and `PSYNC`. Only the parts that `redis-cli --rdb` needs are supported.
//!
//! A Redis replica is refused. If it received a snapshot, it would discard its own data, and then report a healthy link
//! while it went stale.

use crate::command::arguments::{is, syntax_error};
use crate::command::generic::scan::cover;
use crate::command::step::Step;
use crate::command::{CommandContext, done};
use crate::resp::reply::Reply;
use crate::session::user::KeyAccess;
use bytes::Bytes;

/// The error for a replica. With the prefix `ERR`, the replica would reconnect hundreds of times a second.
const NO_REPLICAS: &str =
    "NOMASTERLINK Dynamis cannot be the primary of a Redis replica; to copy its data, use redis-cli --rdb";

/// `REPLCONF option value [option value …]`
pub fn replconf(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let export = &mut context.session.export;
    for pair in arguments[1..].chunks(2) {
        match pair {
            [name, value] if is(name, "capa") => export.accepts_eof_marker |= is(value, "eof"),
            [name, value] if is(name, "rdb-only") => export.is_rdb_only = value == "1",
            [name, _] if is(name, "rdb-filter-only") => export.omits_keys = true,
            [_, _] => {}
            _ => return done(syntax_error()),
        }
    }
    done(Reply::Ok)
}

/// `PSYNC replicationid offset`
pub fn psync(_context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    done(Reply::error(NO_REPLICAS))
}

/// `SYNC`: makes the connection send an RDB file instead of a reply, and then close.
pub fn sync(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let (slots, session) = (cover(context), &mut *context.session);
    let reads = KeyAccess { reads: true, writes: false };
    if !session.export.is_rdb_only || !session.export.accepts_eof_marker {
        return done(Reply::error(NO_REPLICAS));
    } else if !session.user.rules().selectors.iter().any(|selector| selector.allows_all_keys(reads)) {
        return done(Reply::error("NOPERM an export needs permission to read all keys"));
    }
    (session.export.slots, session.muted, session.closing) = (Some(slots), true, true);
    done(Reply::Ok)
}
