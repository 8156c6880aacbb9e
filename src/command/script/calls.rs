//! `redis.call`: checks a script's command, and runs it like a client's in the script's transaction.

use super::heap::Heap;
use crate::command::Server;
use crate::command::acl::check::{Denied, check};
use crate::command::table::{self, Entry, Found, flag, sort};
use crate::coordinator::transaction::open::Open;
use crate::dynamo::message::operation::Failure;
use crate::lua::host::Host;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::Session;
use crate::util::glob;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::runtime::Handle;

/// The server's side of one run of a script. It lives on the script's thread.
pub struct Calls {
    pub(super) server: Arc<Server>,
    /// The script's own session, so that its `SELECT` does not affect the caller.
    pub(super) session: Session,
    pub(super) transaction: Arc<Open>,
    pub(super) runtime: Handle,
    pub(super) heap: Arc<Heap>,
    /// The size of a reply that the interpreter is about to copy into its heap.
    pub(super) incoming_bytes: usize,
    pub(super) is_read_only: bool,
    /// Whether earlier scripts have run in the same transaction.
    pub(super) follows_others: bool,
}

impl Calls {
    fn admit(&self, arguments: &[Bytes]) -> Result<&'static Entry, &'static str> {
        let Found::Command(entry) = table::find(arguments) else {
            return Err("ERR Unknown Redis command called from script");
        };
        let command = entry.command;
        if !command.takes(arguments.len()) {
            return Err("ERR Wrong number of args calling Redis command from script");
        }
        let is_exempt = command.name == "debug" && self.server.scripts.may_debug.load(Relaxed);
        if (command.is(flag::NOSCRIPT) && !is_exempt) || command.writes_store() {
            return Err("ERR This Redis command is not allowed from script");
        }
        if self.is_read_only && (command.is(flag::WRITE) || command.publishes()) {
            return Err("ERR Write commands are not allowed from read-only scripts.");
        }
        Ok(entry)
    }

    fn run(&mut self, arguments: Vec<Bytes>) -> Reply {
        let running =
            (self.server.run_command)(&self.server, &mut self.session, Request { arguments: arguments.into() });
        let reply = match self.runtime.block_on(running) {
            Some(reply @ Reply::Listed(_)) => Reply::Encoded(reply.encoded(self.session.protocol)),
            Some(reply) => reply,
            None => {
                self.transaction.fail(Failure::ScriptStopped);
                Reply::Null
            }
        };
        // From here on, the reply counts against the memory limit of the interpreter.
        self.session.read_budget.renew();
        self.incoming_bytes += reply.bytes();
        reply
    }

    /// As in Redis, a script gets the members of a set in alphabetical order even if it tells `SORT` not to sort them.
    fn sort_deterministically(&mut self, arguments: &mut Vec<Bytes>) {
        let Some(by) = sort::places_of("BY", arguments).last().filter(|by| !arguments[by + 1].contains(&b'*')) else {
            return;
        };
        let kind = self.run(vec![Bytes::from_static(b"type"), arguments[1].clone()]);
        if kind == Reply::Simple("set") {
            arguments.splice(by..by + 2, [Bytes::from_static(b"alpha")]);
        }
    }

    /// Corrects the reply of `KEYS`, which has scanned the store, by the keys that the transaction has written.
    fn with_written_keys(&mut self, pattern: &[u8], mut keys: Vec<Reply>) -> Reply {
        let written = self.runtime.block_on(self.transaction.written_keys());
        let matching = written.iter().filter(|key| glob::matches(pattern, key.user_key(), false));
        let names: Vec<Bytes> = matching
            .filter(|key| key.database() == self.session.stored())
            .map(|key| Bytes::copy_from_slice(key.user_key()))
            .collect();
        let is_written: foldhash::HashSet<&Bytes> = names.iter().collect();
        keys.retain(|key| !matches!(key, Reply::Bulk(name) if is_written.contains(name)));
        for name in names {
            if self.run(vec![Bytes::from_static(b"exists"), name.clone()]) == Reply::Integer(1) {
                keys.push(Reply::Bulk(name));
            }
        }
        Reply::Array(keys)
    }
}

impl Host for Calls {
    fn call(&mut self, mut arguments: Vec<Bytes>, resp3: bool) -> Reply {
        let entry = match self.admit(&arguments) {
            Ok(entry) => entry,
            Err(line) => return Reply::error(line),
        };
        if self.follows_others && entry.command.reads_store() {
            // It would miss the writes of the earlier scripts.
            self.transaction.fail(Failure::Aborted);
            return Reply::Null;
        }
        self.session.protocol = if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        self.session.changed = None;
        if matches!(entry.command.name, "sort" | "sort_ro") {
            self.sort_deterministically(&mut arguments);
        }
        let pattern = (entry.name == "keys").then(|| arguments[1].clone());
        match (self.run(arguments), pattern) {
            (Reply::Array(keys), Some(pattern)) => self.with_written_keys(&pattern, keys),
            (reply, _) => reply,
        }
    }

    fn may_run(&mut self, arguments: &[Bytes]) -> Result<bool, String> {
        match table::find(arguments) {
            Found::Command(entry) if entry.command.takes(arguments.len()) => {
                Ok(check(&self.session.user.rules(), entry, arguments).is_ok())
            }
            Found::Command(_) => Err("ERR Wrong number of args for redis.acl_check_cmd()".to_owned()),
            _ => Err("ERR Invalid command passed to redis.acl_check_cmd()".to_owned()),
        }
    }

    fn limit_heap(&mut self, grown_bytes: usize) -> usize {
        self.heap.charge(&self.transaction, &self.runtime, grown_bytes + std::mem::take(&mut self.incoming_bytes))
    }

    fn is_stopped(&self) -> bool {
        self.transaction.failure().is_some()
    }
}

/// Redis's error for a command that the script's user may not run.
pub fn denial(denied: Denied) -> String {
    let what = match denied {
        Denied::Command => "run this command or subcommand",
        Denied::Key(_) => "access at least one of the keys mentioned in the command arguments",
        Denied::Channel(_) => "publish to the channel mentioned in the command",
    };
    format!("ERR The user executing the script can't {what}")
}
