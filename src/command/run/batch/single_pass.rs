//! Runs a batch of ordinary commands in one pass, without the [scheduler](crate::command::run::scheduler).
//!
//! Each command's handler names its operations. A single node then runs them to completion, in order and in any mix, and
//! commits their writes together. If some are between `MULTI` and `EXEC`, all of them share one transaction. A cluster
//! sends them as one round, if their order allows that. If they are transactions that change nothing, or reads of several
//! keys, it first tries to run them without locks.
//!
//! # Contract
//! - Replies, statistics and records are the same as with the scheduler. `src/node/tests.rs` runs both.
//! - The scheduler gets every batch that involves `WATCH`, an unfinished `MULTI`, a pause, a subscription, disabled
//!   replies, a denial, a redirect, an audited command or a command of several steps.
//! - A command that turns out to need a wait has had no effect. It stays in the batch, with all later ones.

use super::admit::{permission_refusal, upgrade_refusal};
use super::count::Lookups;
use super::pending_reply::{ClientReply, finish_error};
use super::reply_memory::ReplyMemory;
use super::{accesses, blocking, isolation, read_time, script_call};
use crate::command::cluster::redirect;
use crate::command::connection::transaction::QUEUED;
use crate::command::handlers::handler;
use crate::command::observe::executed::Executed;
use crate::command::observe::observers;
use crate::command::run::scheduler::{ATTEMPTS_MAX, RACED_OUT};
use crate::command::step::{Outcomes, Step, Then};
use crate::command::table::execution::MultiKey;
use crate::command::table::{self, Entry, Found, Group, flag};
use crate::command::{CommandContext, Server, failure, script};
use crate::coordinator::Caller;
use crate::coordinator::request::switch;
use crate::coordinator::request::waits::Waits;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::transaction::open::Open;
use crate::domain::allowance::Claim;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::runtime::env::poll_once;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::session::{PortKind, Replies, Session};
use bytes::Bytes;
use foldhash::HashSet;
use smallvec::SmallVec;
use std::num::NonZeroU32;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// The handler of a larger request takes too long to be called once here, and perhaps again by the scheduler.
const ARGUMENTS_MAX: usize = 1024;

/// The largest batch that shares one transaction. It is far below the limits on the queue of a `MULTI`.
const ISOLATED_BYTES_MAX: usize = 128 << 10;

type Entries = SmallVec<[&'static Entry; 2]>;

/// The positions of the requests between a `MULTI` and its `EXEC`.
type Queue = Range<usize>;

/// A command that waits for the outcomes of its operations.
struct Waiting {
    /// The position of its request.
    at: usize,
    then: Then,
    /// The number of its operations. It is zero if the command has joined the operation of the previous one.
    operations: usize,
    /// Its amounts or requests within a shared operation.
    part: Range<usize>,
    writes: bool,
}

/// The operations of some commands, in order.
struct Round {
    operations: Vec<Operation>,
    waiting: Vec<Waiting>,
    /// Whether a [signal](crate::command::table::Command::is_signal) follows a write that it must not overtake.
    has_late_signal: bool,
}

/// The requests of one pass, and their replies so far.
struct Pass<'a> {
    server: &'a Arc<Server>,
    session: &'a mut Session,
    requests: &'a [Request],
    entries: Entries,
    /// One for each request. Those that have no reply yet are null.
    answers: Vec<ClientReply>,
    lookups: Lookups,
    memory: ReplyMemory,
    claim: &'a mut Claim,
    started: Instant,
    /// Whether the duration of the pass has yet to be reported to the background throttle.
    steers_throttle: bool,
}

/// Returns the replies of the requests that have run, which may be none. Their memory is added to `claim`.
pub async fn run(
    server: &Arc<Server>,
    session: &mut Session,
    requests: &[Request],
    started: Instant,
    claim: &mut Claim,
) -> Vec<ClientReply> {
    let is_single_node = server.coordinator.is_single_node();
    let Some((entries, queues, needs_isolation)) = admit(server, session, requests, is_single_node) else {
        return Vec::new();
    };
    session.scope.databases = server.coordinator.databases();
    session.take_reply();
    session.client.last_command.store(entries[entries.len() - 1].number, Relaxed);
    session.client.database.store(session.scope.database, Relaxed);
    let (mut answers, protocol) = (Vec::with_capacity(requests.len()), session.protocol);
    answers.resize_with(requests.len(), || ClientReply { reply: Reply::Null, protocol, after: 0 });
    let (lookups, memory) = Default::default();
    let mut pass =
        Pass { server, session, requests, entries, answers, lookups, memory, claim, started, steers_throttle: false };
    let waits = if pass.entries[0].command.runs_script() {
        pass.run_script().await
    } else {
        let may_isolate =
            !pass.session.is_script && (needs_isolation || (!is_single_node && pass.reads_several_keys()));
        match may_isolate && Box::pin(pass.run_isolated(&queues, is_single_node)).await.is_some() {
            true => Some(Waits::default()),
            false if needs_isolation => None,
            false => pass.run_commands(is_single_node).await,
        }
    };
    let Some(waits) = waits.filter(|_| !pass.answers.is_empty()) else { return Vec::new() };
    pass.count(waits);
    for queue in queues {
        let replies =
            pass.answers[queue.clone()].iter_mut().map(|one| std::mem::replace(&mut one.reply, QUEUED)).collect();
        if let exec @ Reply::Ok = &mut pass.answers[queue.end].reply {
            *exec = Reply::Array(replies);
        }
    }
    pass.answers
}

/// The commands of the requests, their queues, and whether any needs a transaction. Returns `None` if the scheduler has
/// to run them.
fn admit(
    server: &Server,
    session: &Session,
    requests: &[Request],
    is_single_node: bool,
) -> Option<(Entries, Vec<Queue>, bool)> {
    let is_plain = switch::is_open()
        && session.authenticated
        && session.transaction.is_none()
        && session.tracking.is_none()
        && session.replies == Replies::On
        && !session.is_listening()
        && !server.pause.is_on()
        && !server.coordinator.is_resetting()
        && !server.is_loading()
        && server.coordinator.replica().clock.time.is_certain();
    if !is_plain || requests.is_empty() {
        return None;
    }
    let map = (session.port_kind == PortKind::ClusterView).then(|| server.cluster_map());
    let (may_isolate, mut needs_isolation) = (|| map.is_none() && !server.clients.is_watched(), false);
    let (mut entries, mut queues, mut queue_start) = (Entries::with_capacity(requests.len()), Vec::new(), None);
    for (at, Request { arguments }) in requests.iter().enumerate() {
        let Found::Command(entry @ Entry { command, .. }) = table::find(arguments) else { return None };
        let is_admitted = command.takes(arguments.len())
            && match command.group {
                Group::Scripting => {
                    command.runs_script()
                        && requests.len() == 1
                        && may_isolate()
                        && (is_single_node || command.is(flag::READONLY))
                }
                Group::Transactions if command.runs_queue() => {
                    queues.push(queue_start.take()?..at);
                    true
                }
                Group::Transactions => {
                    command.name == "multi" && queue_start.replace(at + 1).is_none() && may_isolate()
                }
                _ if !uses_only_its_keys(entry, arguments) => false,
                _ if command.transaction_kind(arguments, || is_single_node).is_none() => true,
                _ => {
                    needs_isolation = true;
                    !is_single_node && (command.is(flag::READONLY) || command.has_condition(arguments))
                }
            }
            && !server.keyspace_events.concerns(entry)
            && !server.audit.covers(entry)
            && permission_refusal(entry, arguments, session, false, &mut None).is_none()
            && upgrade_refusal(server, entry, arguments).is_none()
            && map
                .as_ref()
                .is_none_or(|map| redirect::refusal(map, session.cluster_session, command, arguments).is_none());
        entries.push(is_admitted.then_some(entry)?);
    }
    let has = |flag| entries.iter().any(|entry| entry.command.is(flag));
    needs_isolation |= !queues.is_empty();
    let always_writes = |(Entry { command, .. }, request): (&&Entry, &Request)| {
        command.is(flag::WRITE) && !command.has_condition(&request.arguments)
    };
    let fits = is_single_node
        || match needs_isolation {
            true => !entries.iter().zip(requests).any(always_writes),
            // A round cannot order reads among writes.
            false => !has(flag::WRITE) || !has(flag::READONLY),
        };
    (queue_start.is_none() && fits).then_some((entries, queues, needs_isolation))
}

/// Whether a request depends only on the keys that it names, and does not block. Its handler then has no side effects.
#[inline]
fn uses_only_its_keys(entry @ Entry { command, .. }: &Entry, arguments: &[Bytes]) -> bool {
    if !command.is(flag::WRITE | flag::READONLY) || command.keys[0].is_none() {
        return matches!(command.name, "ping" | "echo");
    }
    !matches!(command.group, Group::Dynamis | Group::Server)
        && arguments.len() <= ARGUMENTS_MAX
        && arguments.iter().map(Bytes::len).sum::<usize>() < BUDGETED_BYTES_MIN
        && blocking::wanted_outside_multi(entry, arguments).is_none()
}

impl Pass<'_> {
    async fn run_script(&mut self) -> Option<Waits> {
        let reply =
            script::run_at_once(self.server, self.session, self.entries[0], &self.requests[0].arguments).await?;
        self.memory.was_waited_for = true;
        self.reply(0, reply);
        Some(Waits::default())
    }

    /// Runs all commands in one transaction. Returns `None`, and changes nothing, if any of them would have to wait.
    async fn run_isolated(&mut self, queues: &[Queue], is_single_node: bool) -> Option<()> {
        let (server, requests, watches) = (self.server, self.requests, &self.session.watches);
        let bytes: usize =
            requests.iter().flat_map(|one| &one.arguments).map(|one| one.len() + size_of::<Bytes>()).sum();
        if bytes > ISOLATED_BYTES_MAX || (!queues.is_empty() && (watches.bytes() > 0 || watches.has_failed())) {
            return None;
        }
        let (coordinator, kind) = (&server.coordinator, Some(TransactionKind::StrictCommands));
        let Session { caller, read_budget, .. } = &*self.session;
        let transaction = if is_single_node {
            let options = isolation::options(coordinator, self.session, requests, kind, false)?;
            poll_once(coordinator.begin(caller, options))?.ok()?.filter(|begun| !begun.is_in_group())?
        } else {
            coordinator.begin_unlocked(caller, read_budget.holder.clone())?
        };
        let open = caller.transaction()?;
        if self.run_within(&open).is_none() {
            return self.discard();
        }
        if !is_single_node {
            if !transaction.confirm().await {
                return self.discard();
            }
            coordinator.stats.transactions.add(queues.len() as u64);
            return Some(());
        }
        match transaction.commit().await.await {
            Ok(_) => coordinator.stats.transactions.add(queues.len() as u64 - 1),
            Err(failed) => {
                // The reads outside the queues may have seen the lost writes too.
                for (Entry { command, .. }, answer) in self.entries.iter().zip(&mut self.answers) {
                    if command.is(flag::READONLY) {
                        answer.reply = failure::reply_to_read(failed.clone());
                    } else if command.is(flag::WRITE) || command.runs_queue() {
                        answer.reply = failure::reply(failed.clone());
                    }
                }
            }
        }
        Some(())
    }

    fn run_within(&mut self, open: &Open) -> Option<()> {
        let (server, mut is_queued) = (self.server, false);
        for (at, Request { arguments }) in self.requests.iter().enumerate() {
            let entry = self.entries[at];
            if entry.command.group == Group::Transactions {
                (is_queued, self.session.changed, self.answers[at].reply) = (!is_queued, None, Reply::Ok);
                continue;
            }
            let mut context =
                CommandContext { session: self.session, server, now_ms: open.now_ms, may_wait: !is_queued };
            let reply = script_call::run_steps(&mut context, (entry, arguments), (open, true), &mut self.lookups)?;
            self.reply(at, reply);
            if open.must_stop() || self.memory.is_full() {
                return None;
            }
        }
        Some(())
    }

    /// Forgets the replies of a transaction that has had no effect. Always returns `None`.
    fn discard(&mut self) -> Option<()> {
        self.answers.iter_mut().for_each(|answer| answer.reply = Reply::Null);
        (*self.claim, self.lookups, self.memory) = Default::default();
        self.session.read_budget.renew();
        None
    }

    /// Whether the requests read several keys, and have to see them as they were at one moment or in order.
    fn reads_several_keys(&self) -> bool {
        let commands = || self.entries.iter().map(|entry| entry.command).zip(self.requests);
        let reads = || commands().filter(|(command, _)| command.is(flag::READONLY));
        reads().any(|(command, request)| command.has_several_keys(&request.arguments))
            || (reads().count() > 1 && self.is_ordered())
    }

    fn is_ordered(&self) -> bool {
        isolation::is_ordered(&self.server.coordinator, self.session.port_kind, self.session.scope)
    }

    async fn run_commands(&mut self, is_single_node: bool) -> Option<Waits> {
        let now_ms = self.server.coordinator.now_ms_for(&self.session.caller);
        let mut round = self.begin(0..self.requests.len(), now_ms, is_single_node)?;
        if round.operations.is_empty() {
            return Some(Waits::default());
        }
        if is_single_node
            && self.session.caller.transaction().is_none()
            && let Some(waits) = self.run_to_completion(&mut round, now_ms).await
        {
            return Some(waits);
        }
        if round.may_reorder() && self.is_ordered() {
            return None;
        }
        if round.is_unordered() { Some(self.run_as_round(round, now_ms, is_single_node).await) } else { None }
    }

    /// Calls the handlers of some requests. Returns `None` if one of them may take more than one step.
    fn begin(
        &mut self,
        positions: impl ExactSizeIterator<Item = usize>,
        now_ms: u64,
        is_single_node: bool,
    ) -> Option<Round> {
        let (operations, waiting) = (Vec::with_capacity(positions.len()), Vec::with_capacity(positions.len()));
        let (mut round, mut has_data, mut may_be_joined) =
            (Round { operations, waiting, has_late_signal: false }, false, false);
        for at in positions {
            let entry @ Entry { command, .. } = self.entries[at];
            let mut context = CommandContext { session: self.session, server: self.server, now_ms, may_wait: true };
            let (mut operations, then) = match handler(entry)?(&mut context, &self.requests[at].arguments) {
                Step::Ask(operations, then) if then.answers() && !operations.is_empty() => (operations, then),
                step if step.is_deferred() => return None,
                Step::Reply(reply) => {
                    self.answers[at].reply = reply;
                    continue;
                }
                _ => return None,
            };
            let (writes, mut count, mut part) =
                (!operations[0].kind.is_read(), operations.len(), 0..operations[0].kind.parts());
            let previous = round.operations.last_mut().filter(|_| writes && count == 1 && may_be_joined);
            may_be_joined = count == 1;
            let joint = NonZeroU32::new(at as u32 + 1);
            match previous.and_then(|previous| previous.absorb(&mut operations[0])) {
                Some(own) => (count, part) = (0, own),
                None if count == 1 => round.operations.extend(operations.pop()),
                None if command.multi_key == MultiKey::OneRound => {
                    operations.iter_mut().for_each(|operation| operation.local.joint = joint);
                    round.operations.extend(operations);
                }
                None => return None,
            }
            let is_signal = writes && command.is_signal;
            if is_signal && has_data {
                round.has_late_signal = true;
                // On a single node, the earlier writes are then committed together with it.
                round.operations.last_mut()?.local.joint = joint.filter(|_| is_single_node);
            }
            has_data |= writes && !is_signal && count > 0;
            round.waiting.push(Waiting { at, then, operations: count, part, writes });
        }
        Some(round)
    }

    /// Runs the commands one after another, and waits for their commit. Returns `None` if none could start.
    async fn run_to_completion(&mut self, round: &mut Round, started_ms: u64) -> Option<Waits> {
        let (server, state, read_budget) = (self.server, self.session.caller.clone(), self.session.read_budget.clone());
        let caller = Caller { state: Some(&state), read_budget: Some(&read_budget), ..Caller::default() };
        let (Round { operations, waiting, .. }, mut outcomes) = (round, Outcomes::new());
        let (mut next, mut has_stopped) = (0, false);
        let receive = |outcome: Outcome| {
            // A command that has written one key cannot start again for another.
            let must_wait =
                matches!(outcome, Outcome::Raced | Outcome::Deferred | Outcome::Failed(Failure::ClockSpent));
            has_stopped = must_wait && (outcomes.is_empty() || !waiting[next].writes);
            if !has_stopped {
                outcomes.push(outcome);
                if outcomes.len() == waiting[next].operations {
                    let now_ms = if outcomes.iter().any(may_expire) { server.coordinator.now_ms() } else { started_ms };
                    let answered = self.answer(&mut waiting[next..], std::mem::take(&mut outcomes), now_ms);
                    (next, has_stopped) = (next + answered, answered == 0 || self.memory.is_full());
                }
            }
            !has_stopped
        };
        let committed = server.coordinator.run_at_once(operations, caller, receive).await?;
        self.answers.truncate(waiting.get(next).map_or(usize::MAX, |left| left.at));
        self.steers_throttle = !state.is_background();
        Some(committed.unwrap_or_else(|failed| {
            for Waiting { at, writes, .. } in &waiting[..next] {
                if !matches!(self.answers[*at].reply, Reply::Error(_)) {
                    let reply = if *writes { failure::reply } else { failure::reply_to_read };
                    self.answers[*at].reply = reply(failed.clone());
                }
            }
            Waits::default()
        }))
    }

    /// Runs the commands together. A write that loses a race starts again, and a read that has to wait ends the pass.
    async fn run_as_round(&mut self, mut round: Round, started_ms: u64, is_single_node: bool) -> Waits {
        let (coordinator, mut waits) = (&self.server.coordinator, Waits::default());
        for attempt in 1.. {
            let Round { operations, mut waiting, .. } = round;
            let (outcomes, times) =
                coordinator.run_timed(operations, &self.session.caller, &self.session.read_budget).await;
            waits = waits.and(times.waits);
            let now_ms = match outcomes.iter().any(may_expire).then(|| coordinator.now_ms_for(&self.session.caller)) {
                Some(ended_ms) if ended_ms > started_ms && !is_single_node => {
                    read_time::of(&outcomes, started_ms, ended_ms)
                }
                ended_ms => ended_ms.unwrap_or(started_ms),
            };
            let (mut outcomes, mut raced) = (outcomes.into_iter(), Vec::new());
            for sharing in waiting.chunk_by_mut(|_, next| next.operations == 0) {
                let own: Outcomes = outcomes.by_ref().take(sharing[0].operations).collect();
                let has_run = !own.iter().any(|outcome| matches!(outcome, Outcome::Raced | Outcome::Deferred));
                match has_run && self.answer(sharing, own, now_ms) > 0 {
                    true => {}
                    false if sharing[0].writes => raced.extend(sharing.iter().map(|one| one.at)),
                    false => {
                        self.answers.truncate(sharing[0].at);
                        return waits;
                    }
                }
            }
            if raced.is_empty() {
                break;
            }
            self.server.stats.races.add(raced.len() as u64);
            let now_ms = coordinator.now_ms_for(&self.session.caller);
            match (attempt < ATTEMPTS_MAX).then(|| self.begin(raced.iter().copied(), now_ms, is_single_node)).flatten()
            {
                Some(again) => round = again,
                None => {
                    raced.into_iter().for_each(|at| self.answers[at].reply = Reply::error(RACED_OUT));
                    break;
                }
            }
        }
        waits
    }

    /// Finishes the first command, and those that share its operation. Returns their number, which is zero if the
    /// command is a read that has to wait for memory.
    fn answer(&mut self, waiting: &mut [Waiting], mut outcomes: Outcomes, now_ms: u64) -> usize {
        let count = 1 + waiting[1..].iter().take_while(|one| one.operations == 0).count();
        for Waiting { at, then, part, writes, .. } in &mut waiting[..count] {
            let own =
                if count > 1 { [outcomes[0].take_part(part.clone())].into() } else { std::mem::take(&mut outcomes) };
            let mut lookups = Lookups::default();
            lookups.came(self.entries[*at], &self.requests[*at].arguments, &own, now_ms);
            match std::mem::replace(then, Then::Plain(|_, _| failure::out_of_step())).run(own, now_ms) {
                step if !*writes && step.is_deferred() => return 0,
                Step::Reply(reply) => self.reply(*at, reply),
                _ => unreachable!("the last step of a command replies"),
            }
            self.lookups.hits += lookups.hits;
            self.lookups.misses += lookups.misses;
        }
        count
    }

    #[inline]
    fn reply(&mut self, at: usize, mut reply: Reply) {
        let claim = self.memory.count(&self.session.read_budget, self.entries[at], false, &mut reply);
        if !claim.is_empty() {
            self.claim.join(claim);
        }
        self.answers[at].reply = reply;
    }

    /// Reports the commands that have run to the statistics, the slow log and `MONITOR`. They share their duration.
    fn count(&mut self, waits: Waits) {
        let Pass { server, session, requests, entries, answers, lookups, started, .. } = self;
        let took = started.elapsed();
        let waits = if session.is_script { waits } else { waits.and(session.caller.waits.take()) };
        if self.steers_throttle {
            server.coordinator.replica().throttle.observe(took);
        }
        let (stats, config, took_us, count) =
            (&server.stats, server.config.load(), took.as_micros() as u64, answers.len());
        let (entries, mut replies) = (&entries[..count], answers.iter_mut().zip(requests.iter()));
        for run in entries.chunk_by(|one, next| one.number == next.number) {
            let (command, calls) = (&stats.commands[usize::from(run[0].number)], run.len() as u64);
            command.calls.add(calls);
            command.microseconds.add(took_us * calls / count as u64);
            if config.latency_tracking {
                command.times.get_or_init(Box::default).add(took_us, calls);
            }
            for (ClientReply { reply, .. }, request) in replies.by_ref().take(run.len()) {
                accesses::record(server, session, run[0], [&request.arguments[..]]);
                if let Reply::Error(line) = reply {
                    finish_error(server, session, line);
                    stats.error(line);
                    command.failed.add(1);
                }
            }
        }
        stats.commands_run.add(count as u64);
        lookups.count(stats);
        if config.latency_tracking && entries.iter().any(|entry| entry.command.keys[0].is_some()) {
            stats.phases.round(took_us, waits);
        }
        let database = session.scope.database;
        let executed = entries.iter().zip(requests.iter());
        let executed =
            executed.map(|(entry, Request { arguments })| Executed { entry, arguments, database, took_us, waits });
        observers::keep(server, &config, session, took_us, executed);
    }
}

impl Round {
    /// Whether it has several commands, other than the writes of one key.
    fn may_reorder(&self) -> bool {
        let is_other = |operation: &Operation| operation.kind.is_read() || operation.key != self.operations[0].key;
        self.waiting.len() > 1 && self.operations.iter().any(is_other)
    }

    /// Whether the commands may run at the same time, and each may start again without overtaking another.
    fn is_unordered(&self) -> bool {
        let is_blind = |operation: &Operation| matches!(operation.kind, OperationKind::Put(_));
        let may_wait =
            |operation: &Operation| operation.kind.updates().is_some_and(|all| all.iter().any(|one| one.needs_value));
        let mut keys = HashSet::default();
        let mut is_new = |operation: &Operation| self.operations.len() == 1 || keys.insert(operation.key.token());
        match self.waiting.iter().filter(|one| one.writes).count() {
            0 => true,
            writes if writes < self.waiting.len() || self.has_late_signal => false,
            _ => {
                self.operations.iter().all(is_blind) || self.operations.iter().all(|one| !may_wait(one) && is_new(one))
            }
        }
    }
}

/// Whether the reply depends on the time at which a read is judged.
#[inline]
fn may_expire(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Packed(string) => string.register.1.is_some(),
        outcome => matches!(outcome, Outcome::Got(_) | Outcome::GotMetadata(_)),
    }
}
