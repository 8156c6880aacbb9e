//! `redis.call`: checks a script's command, and runs it like a client's in the script's transaction.

use super::heap::Heap;
use super::inline::{Budget, GROWTH_BYTES_MAX};
use super::tally::Tally;
use crate::command::acl::check::{Denied, check};
use crate::command::table::{self, Entry, Found, flag, sort};
use crate::command::{CommandContext, DirectCall, Server};
use crate::coordinator::caller::CallerState;
use crate::coordinator::request::read_budget::ReadBudget;
use crate::coordinator::transaction::open::Open;
use crate::dynamo::message::operation::Failure;
use crate::lua::host::Host;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::runtime::env::Instant;
use crate::runtime::env::lockstep::block_on;
use crate::session::{Scope, Session};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::runtime::Handle;

/// Where scripts run.
pub(super) enum Place {
    /// On the thread that serves their client.
    Inline(Budget),
    /// On a script thread, which blocks on the runtime when a command has to wait.
    Thread(Handle, Heap),
}

/// Why an inline run cannot continue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stop {
    MustWait,
    TooExpensive,
}

/// The server's side of the scripts of one job.
pub(super) struct Calls {
    server: Arc<Server>,
    /// The scripts' own session, so that their `SELECT` does not affect the caller.
    pub(super) session: Session,
    transaction: Arc<Open>,
    place: Place,
    stop: Option<Stop>,
    tally: Tally,
    /// The size of a reply that the interpreter is about to copy into its heap.
    incoming_bytes: usize,
    is_read_only: bool,
}

impl Calls {
    pub(super) fn new(server: &Arc<Server>, caller: &Session, open: &Arc<Open>, place: Place) -> Calls {
        let mut session = caller.for_script();
        session.read_budget = ReadBudget::new(caller.read_budget.holder.clone());
        if let Place::Thread(..) = place {
            // The thread may outlive the transaction, and its commands must then fail.
            session.caller = Arc::new(CallerState::within(open.clone()));
        }
        Calls {
            server: server.clone(),
            session,
            transaction: open.clone(),
            place,
            stop: None,
            tally: Tally::default(),
            incoming_bytes: 0,
            is_read_only: false,
        }
    }

    /// Resets the session for the job's next script.
    pub(super) fn begin_script(&mut self, scope: Scope, is_read_only: bool) {
        self.session.scope = scope;
        self.is_read_only = is_read_only;
        if let Place::Inline(budget) = &mut self.place {
            *budget = Budget::default();
        }
    }

    /// Whether the interpreter should be discarded, so that its memory is freed.
    pub(super) fn had_large_heap(&self) -> bool {
        matches!(&self.place, Place::Thread(_, heap) if heap.was_large())
    }

    /// Whether this is an inline run in which no command had to wait.
    pub(super) fn is_inline_without_wait(&self) -> bool {
        matches!(self.place, Place::Inline(_)) && self.stop != Some(Stop::MustWait)
    }

    /// Adds the commands that have run directly to the statistics.
    pub(super) fn count_commands(&mut self, took: Duration) {
        let tracks_latency = self.server.config.load().latency_tracking;
        std::mem::take(&mut self.tally).count(&self.server.stats, tracks_latency, took.as_micros() as u64);
    }

    fn spend(&mut self, is_call: bool) {
        if let Place::Inline(budget) = &mut self.place
            && !budget.spend(is_call)
        {
            self.stop.get_or_insert(Stop::TooExpensive);
        }
    }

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

    /// Runs a command if it can finish without waiting.
    fn run_directly(&mut self, entry: &'static Entry, arguments: &[Bytes]) -> Option<Reply> {
        let Calls { server, session, transaction, tally, place, .. } = self;
        let on_thread =
            if let Place::Thread(runtime, _) = &*place { Some((runtime.enter(), Instant::now())) } else { None };
        let call = DirectCall { entry, arguments, transaction, tally, is_inline: on_thread.is_none() };
        let mut context = CommandContext { session, server, now_ms: call.transaction.now_ms, may_wait: false };
        let reply = (context.server.script_commands.run_directly)(&mut context, call);
        if let Some(took) = on_thread.map(|(_, started)| started.elapsed()) {
            self.count_commands(took);
        }
        reply.map(|reply| self.received(reply))
    }

    /// Runs a command on the general path, or stops an inline run.
    fn run(&mut self, arguments: Vec<Bytes>) -> Reply {
        let Place::Thread(runtime, _) = &self.place else {
            self.stop = Some(Stop::MustWait);
            return Reply::Null;
        };
        // An attempt to run it directly may have used the budget.
        self.session.read_budget.renew();
        let request = Request { arguments: arguments.into() };
        let reply =
            block_on(runtime, (self.server.script_commands.run)(&self.server, &mut self.session, request)).flatten();
        if reply.is_none() {
            self.transaction.fail(Failure::ScriptStopped);
        }
        self.received(reply.unwrap_or(Reply::Null))
    }

    fn received(&mut self, mut reply: Reply) -> Reply {
        if let Reply::Listed(_) = reply {
            reply = Reply::Encoded(reply.encoded(self.session.protocol));
        }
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
}

impl Host for Calls {
    fn call(&mut self, mut arguments: Vec<Bytes>, resp3: bool) -> Reply {
        let entry = match self.admit(&arguments) {
            Ok(entry) => entry,
            Err(line) => return Reply::error(line),
        };
        self.session.protocol = if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        self.session.changed = None;
        if matches!(entry.command.name, "sort" | "sort_ro") {
            self.sort_deterministically(&mut arguments);
        }
        self.spend(true);
        self.run_directly(entry, &arguments).unwrap_or_else(|| self.run(arguments))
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

    fn tick(&mut self) {
        self.spend(false);
    }

    fn limit_heap(&mut self, grown_bytes: usize) -> usize {
        let bytes = grown_bytes + std::mem::take(&mut self.incoming_bytes);
        if let Place::Thread(runtime, heap) = &mut self.place {
            return heap.charge(&self.transaction, runtime, bytes);
        }
        // Stopping early is cheaper than a failed allocation, after which the interpreter has to be replaced.
        if bytes > GROWTH_BYTES_MAX / 2 || self.transaction.footprint.owed_bytes() > 0 {
            self.stop.get_or_insert(Stop::TooExpensive);
        }
        GROWTH_BYTES_MAX
    }

    fn is_stopped(&self) -> bool {
        self.stop.is_some() || self.transaction.must_stop()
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
