//! The fast path for a pipeline that repeats one collection write, increment or update, such as `HSET` or `INCR`. It
//! combines all requests for the same key directly into one operation.

use crate::command::run::scheduler::{ATTEMPTS_MAX, RACED_OUT};
use crate::command::run::{collection, stream, update};
use crate::command::table::Entry;
use crate::command::table::execution::FastPath;
use crate::command::types::string::counters;
use crate::command::{CommandContext, Server, failure};
use crate::coordinator::request::waits::Waits;
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::{Edit, Operation, OperationKind, Outcome, Work};
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::Session;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use foldhash::{HashMap, HashMapExt};
use smallvec::SmallVec;
use std::sync::Arc;

/// The positions of the requests of one key, in order.
type RequestIndexes = SmallVec<[u32; 4]>;

/// The replies to the requests, and the time spent waiting.
pub async fn run(
    server: &Arc<Server>,
    session: &mut Session,
    requests: &[Request],
    repeated: (&Entry, FastPath),
) -> (Vec<Reply>, Waits) {
    let (mut replies, mut waits) = (vec![Reply::Null; requests.len()], Waits::default());
    let (mut groups, mut attempts) = (by_key(requests), 0);
    // The result of an update starts with one byte that encodes its `Facts`.
    let reply_of =
        |result: Bytes| Reply::Encoded(if repeated.1 == FastPath::Update { result.slice(1..) } else { result });
    while !groups.is_empty() {
        attempts += 1;
        let operations = {
            // Building these operations does not depend on the time.
            let context = CommandContext { session, server, now_ms: 0, may_wait: false };
            groups.iter().map(|group| operation(&context, requests, repeated, group)).collect()
        };
        let (outcomes, times) = server.coordinator.run_timed(operations, &session.caller, &session.read_budget).await;
        waits = waits.and(times.waits);
        let mut raced = Vec::new();
        for (group, outcome) in groups.into_iter().zip(outcomes) {
            let error = match outcome {
                Outcome::Edited(edited) if edited.result.replies().len() == group.len() => {
                    for (at, encoded) in group.into_iter().zip(edited.result.into_replies()) {
                        replies[at as usize] = encoded.map_or_else(Reply::Error, reply_of);
                    }
                    continue;
                }
                Outcome::Counted(counted) if counted.numbers.len() == group.len() => {
                    for (at, number) in group.into_iter().zip(&counted.numbers) {
                        replies[at as usize] = counters::reply(*number);
                    }
                    continue;
                }
                Outcome::Raced | Outcome::Deferred if attempts < ATTEMPTS_MAX => {
                    server.stats.races.add(group.len() as u64);
                    raced.push(group);
                    continue;
                }
                Outcome::Raced | Outcome::Deferred => Reply::error(RACED_OUT),
                Outcome::Failed(failure) => failure::reply(failure),
                _ => failure::out_of_step(),
            };
            group.into_iter().for_each(|at| replies[at as usize] = error.clone());
        }
        groups = raced;
    }
    (replies, waits)
}

fn by_key(requests: &[Request]) -> Vec<RequestIndexes> {
    if requests.iter().all(|request| request.arguments[1] == requests[0].arguments[1]) {
        return vec![(0..requests.len() as u32).collect()];
    }
    let (mut groups, mut places) = (Vec::with_capacity(requests.len()), HashMap::with_capacity(requests.len()));
    for (at, request) in (0..).zip(requests) {
        let place = *places.entry(&request.arguments[1]).or_insert(groups.len());
        if place == groups.len() {
            groups.push(RequestIndexes::new());
        }
        groups[place].push(at);
    }
    groups
}

/// The amount that an increment adds, or `None` if the general path must report an error.
pub fn amount(arguments: &[Bytes], sign: i64) -> Option<i64> {
    arguments.get(2).map_or(Some(1), |amount| parse_integer(amount))?.checked_mul(sign)
}

fn operation(
    context: &CommandContext,
    requests: &[Request],
    (entry, path): (&Entry, FastPath),
    group: &RequestIndexes,
) -> Operation {
    let session = &*context.session;
    let arguments = |at: &u32| &requests[*at as usize].arguments[..];
    let request =
        |arguments| collection::configured_request(context, entry, arguments, (entry.command.needs)(arguments));
    let kind = match path {
        FastPath::Increment { sign } => {
            OperationKind::Increment(group.iter().filter_map(|at| amount(arguments(at), sign)).collect())
        }
        FastPath::Update => {
            let request = |at| update::request(context, entry.command, arguments(at).to_vec());
            Edit::kind(Work::Update(group.iter().map(request).collect()))
        }
        _ => {
            let mut requests: Vec<_> = group.iter().map(arguments).map(request).collect();
            stream::add_limits(context, entry, &mut requests);
            Edit::kind(Work::Run(requests))
        }
    };
    Operation {
        key: StorageKey::any(session.stored(), &arguments(&group[0])[1]),
        kind,
        r: session.r,
        w: session.w,
        local: Default::default(),
    }
}
