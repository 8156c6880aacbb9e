//! The fast path for a read buffer whose requests are all the same command: `GET key`, `HGETALL key`, `SET key value`,
//! or a command that [changes a collection, a counter or a whole key](edits). A lone [script] also has one.
//!
//! Contract: [`run`] produces the same replies, statistics and records as the general path ([`super::run`]). It leaves
//! a batch to the general path if it could involve a transaction, a pause, a subscription, disabled replies, a
//! denial or a redirect. A single `GET` costs two thirds of what it costs on the general path.

mod edits;
mod script;

use super::accesses;
use super::lookups::Lookups;
use super::pending_reply::ClientReply;
use super::{permission, upgrade};
use crate::command::Server;
use crate::command::arguments::target::{got, reply_or_error, written};
use crate::command::cluster::redirect;
use crate::command::failure::{self, WRONG_TYPE};
use crate::command::observe::executed::Executed;
use crate::command::observe::observers;
use crate::command::run::{collection, update};
use crate::command::table::execution::FastPath;
use crate::command::table::{self, Entry, Found, flag};
use crate::command::types::string::strings;
use crate::command::types::{Call, hash};
use crate::coordinator::Caller;
use crate::coordinator::request::fast_path_switch;
use crate::coordinator::request::waits::{Times, Waits};
use crate::domain::allowance::Claim;
use crate::domain::collection::{AccessPattern, Request as Query};
use crate::domain::key::{KEY_BYTES_MAX, StorageKey};
use crate::dynamo::message::operation::{Basis, LocalOptions, Operation, OperationKind, Outcome, Put};
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::{PortKind, Replies, Session};
use std::cell::LazyCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// The command that all requests repeat, and its fast path; `None` if they must take the general path.
pub fn only(server: &Server, session: &Session, requests: &[Request]) -> Option<(&'static Entry, FastPath)> {
    let is_plain =
        fast_path_switch::is_open() && is_plain_session(session) && !server.pause.is_on() && !server.is_loading();
    let (entry, path) = if is_plain { common(requests)? } else { return None };
    if session.port_kind == PortKind::ClusterView {
        let map = server.cluster_map();
        let refusal =
            |request: &Request| redirect::refusal(&map, session.cluster_session, entry.command, &request.arguments);
        if matches!(path, FastPath::Script | FastPath::Update)
            || requests.iter().any(|request| refusal(request).is_some())
        {
            return None;
        }
    }
    let is_paged = |request: &Request| {
        let database = server.coordinator.databases().stored(session.database);
        server.coordinator.replica().has_index(&StorageKey::any(database, &request.arguments[1]))
    };
    // The general path streams the reply for a large hash.
    let is_listed = path == FastPath::GetHash && requests.iter().any(is_paged);
    let is_transaction = path == FastPath::Edit
        && requests.iter().take(if entry.command.conditional.is_some() { requests.len() } else { 1 }).any(|request| {
            entry.command.transaction_kind(&request.arguments, || server.coordinator.is_single_node()).is_some()
        });
    let needs_scheduler = match path {
        FastPath::Update => !server.coordinator.is_single_node(),
        FastPath::Script => !server.coordinator.is_single_node() || server.clients.is_watched(),
        _ => false,
    };
    let is_denied =
        |request: &Request| permission::refusal(entry, &request.arguments, session, false, &mut None).is_some();
    if !session.user.is_unlimited() && (path == FastPath::Script || requests.iter().any(is_denied)) {
        return None;
    }
    let is_refused = entry.command.needs_level.is_some()
        && requests.iter().any(|request| upgrade::refusal(server, entry, &request.arguments).is_some());
    (!needs_scheduler && !server.keyspace_events.concerns(entry) && !is_refused && !is_listed && !is_transaction)
        .then_some((entry, path))
}

/// The command that all requests repeat, if each has a form that its fast path supports.
fn common(requests: &[Request]) -> Option<(&'static Entry, FastPath)> {
    let first = &requests.first()?.arguments;
    let Found::Command(entry) = table::find(first) else { return None };
    let path = match entry.command.fast_path {
        Some(path) if path != FastPath::SetString || first.len() == 3 => path,
        _ if entry.command.runs_script() => FastPath::Script,
        _ if entry.command.update.is_some() => FastPath::Update,
        _ => collection::edits_one_key(entry).then_some(FastPath::Edit)?,
    };
    let alike = |Request { arguments }: &Request| {
        let is_plain = match path {
            FastPath::SetString => arguments.len() == 3,
            FastPath::Increment { sign } => edits::amount(arguments, sign).is_some(),
            FastPath::Script => requests.len() == 1,
            FastPath::Update => update::is_small(entry.command, arguments),
            FastPath::GetString | FastPath::GetHash | FastPath::Edit => true,
        };
        is_plain
            && entry.command.takes(arguments.len())
            && arguments[0].eq_ignore_ascii_case(&first[0])
            && arguments[1].len() <= KEY_BYTES_MAX
    };
    requests.iter().all(alike).then_some((entry, path))
}

fn is_plain_session(session: &Session) -> bool {
    session.authenticated && session.transaction.is_none() && session.replies == Replies::On && !session.is_listening()
}

/// Runs requests that [`only`] has accepted, and returns the replies of those that have run. If a large value does not
/// fit into memory, its request and the later ones have not. The memory of a script's reply is added to `claim`.
pub async fn run(
    server: &Arc<Server>,
    session: &mut Session,
    requests: &[Request],
    (entry, path): (&'static Entry, FastPath),
    started: Instant,
    claim: &mut Claim,
) -> Vec<ClientReply> {
    session.databases = server.coordinator.databases();
    session.take_reply();
    session.client.last_command.store(entry.number, Relaxed);
    session.client.database.store(session.database, Relaxed);
    if path == FastPath::Script {
        let Some((reply, memory)) = script::run(server, session, entry, &requests[0]).await else { return Vec::new() };
        claim.join(memory);
        let answers = vec![ClientReply { reply, protocol: session.protocol, after: 0 }];
        count(server, session, entry, requests, &answers, (started.elapsed().as_micros() as u64, Waits::default()));
        return answers;
    }
    if matches!(path, FastPath::Edit | FastPath::Update | FastPath::Increment { .. }) {
        let (replies, waits) = edits::run(server, session, requests, (entry, path)).await;
        let answers: Vec<_> = replies.into_iter().map(|reply| client_reply(session, reply)).collect();
        count(server, session, entry, requests, &answers, (started.elapsed().as_micros() as u64, waits));
        return answers;
    }
    // `collect` would not know the length.
    let mut operations = Vec::with_capacity(requests.len());
    operations.extend(requests.iter().map(|request| operation(session, request, path)));
    let caller = Caller {
        ticket: None,
        state: Some(&session.caller),
        read_budget: Some(&session.read_budget),
        holds_locks: false,
        frozen_ms: None,
    };
    // A replica may accept a renewal after it has responded, so its copy must not be judged by a later time.
    let asks_replicas = path != FastPath::SetString && !server.coordinator.is_single_node();
    let started_ms = asks_replicas.then(|| server.coordinator.now_ms_for(&session.caller));
    let (mut outcomes, Times { ended, waits, .. }) = server.coordinator.run_batch(operations, caller, started).await;
    if session.read_budget.is_over() {
        let left_out = outcomes.iter().position(|outcome| matches!(outcome, Outcome::Deferred));
        outcomes.truncate(left_out.unwrap_or(outcomes.len()));
    }
    let took = ended - started;
    let now_ms = LazyCell::new(|| started_ms.unwrap_or_else(|| server.coordinator.now_ms_for(&session.caller)));
    let reply = |outcome| match path {
        FastPath::GetString => strings::value_in(outcome, || *now_ms),
        FastPath::GetHash => hgetall(outcome, session, || *now_ms),
        _ => reply_or_error(written(outcome).map(|_| Reply::Ok)),
    };
    let answer = |outcome| client_reply(session, reply(outcome));
    // `collect` would reallocate the buffer of the outcomes to shrink it.
    let mut answers = Vec::with_capacity(outcomes.len());
    answers.extend(outcomes.into_iter().map(answer));
    count(server, session, entry, requests, &answers, (took.as_micros() as u64, waits));
    answers
}

fn hgetall(outcome: Outcome, session: &Session, now_ms: impl Fn() -> u64) -> Reply {
    let Outcome::Edited(edited) = outcome else {
        let (resp3, allowance) = (session.protocol == Protocol::Resp3, &Default::default());
        let call = Call { arguments: &[], now_ms: now_ms(), resp3, seed: 0, allowance };
        return reply_or_error(
            got(outcome).and_then(|object| Ok(hash::hgetall(&call, &[object.held(call.now_ms)])?.reply)),
        );
    };
    edited
        .result
        .into_replies()
        .pop()
        .map_or_else(failure::out_of_step, |reply| reply.map_or_else(Reply::Error, Reply::Encoded))
}

#[inline]
fn client_reply(session: &Session, reply: Reply) -> ClientReply {
    let reply = if session.port_kind == PortKind::ClusterView { redirect::translate_error(reply) } else { reply };
    ClientReply { reply, protocol: session.protocol, after: 0 }
}

/// The operation for a request whose key is storable.
fn operation(session: &Session, request: &Request, path: FastPath) -> Operation {
    let kind = match request.arguments.get(2) {
        None if path == FastPath::GetString => OperationKind::GetString,
        None => {
            let query = Query {
                resp3: session.protocol == Protocol::Resp3,
                ..Query::new(request.arguments.to_vec(), AccessPattern::All)
            };
            OperationKind::Query(Box::new(query))
        }
        Some(value) => {
            OperationKind::Put(Put { value: Some(value.clone()), expiry: None, basis: Basis::Local, id: None })
        }
    };
    Operation {
        key: StorageKey::any(session.stored(), &request.arguments[1]),
        kind,
        r: session.r,
        w: session.w,
        local: LocalOptions { takes_packed: path == FastPath::GetString, ..LocalOptions::default() },
    }
}

fn count(
    server: &Arc<Server>,
    session: &Session,
    entry: &'static Entry,
    requests: &[Request],
    answers: &[ClientReply],
    (took_us, waits): (u64, Waits),
) {
    let (stats, config) = (&server.stats, server.config.load());
    let runs = answers.len() as u64;
    stats.commands_run.add(runs);
    let command = &stats.commands[usize::from(entry.number)];
    command.calls.add(runs);
    command.microseconds.add(took_us);
    if config.latency_tracking {
        command.times.get_or_init(Box::default).add(took_us, runs);
        stats.phases.round(took_us, waits);
    }
    let mut lookups = Lookups::default();
    for answer in answers {
        match &answer.reply {
            Reply::Map(fields) if fields.is_empty() => lookups.misses += 1,
            Reply::Bulk(_) | Reply::Map(_) | Reply::Encoded(_) if entry.command.is(flag::READONLY) => lookups.hits += 1,
            Reply::Null => lookups.misses += 1,
            Reply::Error(line) => {
                // A key of the wrong type counts as a hit.
                lookups.hits += u64::from(line == WRONG_TYPE && entry.command.is(flag::READONLY));
                stats.error(line);
                command.failed.add(1);
            }
            _ => {}
        }
    }
    // The commands of a script have counted their own lookups.
    if !entry.command.runs_script() {
        lookups.count(stats);
    }
    accesses::record(server, session, entry, requests.iter().take(answers.len()).map(|request| &request.arguments[..]));
    let executed = requests[..answers.len()].iter().map(|request| Executed {
        entry,
        arguments: &request.arguments,
        database: session.database,
        took_us,
        waits,
    });
    observers::keep(server, &config, session, took_us, executed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resp::encode::Protocol;
    use crate::session::clients::Clients;
    use bytes::Bytes;

    fn name(lines: &[&str]) -> Option<&'static str> {
        let arguments =
            |line: &&str| line.split(' ').map(|argument| Bytes::copy_from_slice(argument.as_bytes())).collect();
        let requests: Vec<Request> = lines.iter().map(|line| Request { arguments: arguments(line) }).collect();
        common(&requests).map(|(entry, _)| &*entry.name)
    }

    #[test]
    fn only_a_buffer_that_repeats_one_simple_command_has_a_fast_path() {
        assert_eq!(name(&["GET a"]), Some("get"));
        assert_eq!(name(&["get a", "GET b", "Get a"]), Some("get"));
        assert_eq!(name(&["set a get", "SET b v"]), Some("set"));
        assert_eq!(name(&["set a v nx ex 1", "SET b v XX"]), Some("set"));
        assert_eq!(name(&["lpop a", "LPOP b 2"]), Some("lpop"));
        assert_eq!(name(&["incr a", "INCR b"]), Some("incr"));
        assert_eq!(name(&["decrby a 2", "DECRBY a -3"]), Some("decrby"));
        let long = format!("get {}", "k".repeat(KEY_BYTES_MAX + 1));
        for others in [
            &["set a v", "get a"][..],
            &["get a", "get"],
            &["get a b"],
            &["set a v nx get"],
            &["set a v nx", "set a v"],
            &["del a", "del a b"],
            &["append a v"],
            &["set a v", "set a v ex 1"],
            &["get a", &long],
            &["incr a 1"],
            &["incrby a 1", "incrby a x"],
            &["decrby a -9223372036854775808"],
            &["mget a"],
            &["sadd a m", "sadd a"],
            &["sadd a m", "srem a m"],
            &["smove a b m"],
            &["sort a"],
            &["zunionstore a 1 b"],
            &["scard a"],
            &["ping"],
            &[],
        ] {
            assert_eq!(name(others), None, "{others:?}");
        }
    }

    #[test]
    fn a_session_in_a_special_mode_takes_the_general_path() {
        let session = || {
            let client = Clients::new().enter(1, "a:1".into(), "b:2".into(), 3).unwrap();
            Session::new(client, true)
        };
        assert!(is_plain_session(&session()));
        let changes: [fn(&mut Session); 6] = [
            |session| session.authenticated = false,
            |session| session.begin_transaction(),
            |session| session.replies = Replies::Off,
            |session| session.replies = Replies::SkipNext,
            |session| session.subscriptions = [0, 1, 0],
            |session| session.is_monitor = true,
        ];
        for change in changes {
            let mut session = session();
            change(&mut session);
            assert!(!is_plain_session(&session));
        }
        let resp3 = Session { protocol: Protocol::Resp3, ..session() };
        assert!(is_plain_session(&resp3), "the reply says how it is to be written");
    }
}
