//! `MONITOR`: streams every command that this node runs to a connection.
//!
//! # Contract
//! - Each executed command produces one line in Redis's format: the time, the client's database and address, and the
//!   quoted arguments. Administrative commands (`CONFIG`, `CLIENT LIST`, `MONITOR` itself) and passwords are not shown.
//! - The lines of a batch are sent when the batch finishes, all with the same time. Without a monitor, the overhead is
//!   reading one byte per batch.
//! - A monitor that does not read its output is disconnected like a slow subscriber ([`crate::session::push_queue`]).
//! - A monitor may run any command that does not access keys. `RESET` ends monitoring.

use super::executed::Executed;
use super::redact::{quote, shown};
use crate::command::step::Step;
use crate::command::table::{Entry, flag};
use crate::command::{CommandContext, Server, done};
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::fmt::Write;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// `MONITOR`
pub fn monitor(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    if !context.may_wait {
        return done(Reply::error("ERR MONITOR isn't allowed for DENY BLOCKING client"));
    }
    let session = &mut *context.session;
    if session.is_monitor {
        // As in Redis, a repeated MONITOR gets no reply.
        return done(Reply::Several(Vec::new()));
    }
    session.after = session.client.watch();
    session.is_monitor = true;
    done(Reply::Ok)
}

/// The error for a monitor that accesses keys. It mentions a replica because Redis treats monitors as replicas.
pub const NO_KEYS: &str = "ERR Replica can't interact with the keyspace";

/// Whether a command accesses keys or publishes, which a monitor may not do.
pub fn touches_keys(entry: &Entry) -> bool {
    let publishes = entry.name == "publish" || entry.name == "spublish";
    publishes || entry.command.is(flag::WRITE) || entry.command.is(flag::READONLY)
}

/// Sends the executed commands to all monitors.
pub fn show<'a>(server: &Server, address: &str, executed: impl Iterator<Item = Executed<'a>>) {
    let is_shown = |executed: &Executed<'_>| !executed.entry.command.is(flag::ADMIN | flag::SKIP_MONITOR);
    show_always(server, address, executed.filter(is_shown));
}

/// Like [`show`], but ignores the commands' flags. `EVAL` uses this to appear before the commands of its script.
pub fn show_always<'a>(server: &Server, address: &str, executed: impl Iterator<Item = Executed<'a>>) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut lines = String::new();
    executed.for_each(|executed| line(now, address, &executed, &mut lines));
    if lines.is_empty() {
        return;
    }
    let (lines, config) = (Bytes::from(lines), server.config.load());
    server.clients.monitors(|client| {
        if !client.send(lines.clone(), &config.output_limits.pubsub) {
            server.stats.slow_subscribers.add(1);
            tracing::warn!(
                id = client.id,
                address = client.address,
                "disconnected a MONITOR client that did not read its output fast enough"
            );
        }
    });
}

fn line(now: Duration, address: &str, executed: &Executed<'_>, out: &mut String) {
    // Writing to a String cannot fail.
    let _ = write!(out, "+{}.{:06} [{} {address}]", now.as_secs(), now.subsec_micros(), executed.database);
    for argument in shown(executed.entry, executed.arguments) {
        out.push(' ');
        quote(argument, out);
    }
    out.push_str("\r\n");
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::table;

    #[test]
    fn line_format_matches_redis() {
        let arguments = ["keys", "*"].map(Bytes::from);
        let executed = Executed { arguments: &arguments, database: 3, ..Executed::named("get", 0) };
        let mut out = String::new();
        let now = Duration::from_micros(1_339_518_083_007_412);
        line(now, "127.0.0.1:60866", &executed, &mut out);
        assert_eq!(out, "+1339518083.007412 [3 127.0.0.1:60866] \"keys\" \"*\"\r\n");
    }

    #[test]
    fn monitors_may_not_access_keys_or_publish() {
        let touches = |name: &str| touches_keys(table().whole_name(name.as_bytes()).unwrap());
        assert!(touches("get") && touches("set") && touches("publish"));
        assert!(!touches("ping") && !touches("subscribe") && !touches("reset"));
    }
}
