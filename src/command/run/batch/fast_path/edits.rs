//! The fast path for a pipeline that repeats one collection write or increment, such as `HSET` or `INCR`. It combines
//! all requests for the same key directly into one operation.

use crate::command::run::collection;
use crate::command::run::scheduler::{ATTEMPTS_MAX, RACED_OUT};
use crate::command::string::counters;
use crate::command::table::Entry;
use crate::command::table::execution::FastPath;
use crate::command::{Server, failure};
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

/// The places of the requests of one key, in order.
type Group = SmallVec<[u32; 4]>;

/// The replies to the requests, and what was waited for.
pub async fn run(
    server: &Server,
    session: &Session,
    requests: &[Request],
    repeated: (&Entry, FastPath),
) -> (Vec<Reply>, Waits) {
    let (mut replies, mut waits) = (vec![Reply::Null; requests.len()], Waits::default());
    let (mut groups, mut attempts) = (by_key(requests), 0);
    while !groups.is_empty() {
        attempts += 1;
        let operations = groups.iter().map(|group| operation(session, requests, repeated, group)).collect();
        let (outcomes, times) = server.coordinator.run_timed(operations, &session.acks, &session.read_budget).await;
        waits = waits.and(times.waits);
        let mut raced = Vec::new();
        for (group, outcome) in groups.into_iter().zip(outcomes) {
            let error = match outcome {
                Outcome::Edited(edited) if edited.result.replies().len() == group.len() => {
                    for (at, told) in group.into_iter().zip(edited.result.into_replies()) {
                        replies[at as usize] = told.map_or_else(Reply::Error, Reply::Encoded);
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

fn by_key(requests: &[Request]) -> Vec<Group> {
    if requests.iter().all(|request| request.arguments[1] == requests[0].arguments[1]) {
        return vec![(0..requests.len() as u32).collect()];
    }
    let (mut groups, mut places) = (Vec::with_capacity(requests.len()), HashMap::with_capacity(requests.len()));
    for (at, request) in (0..).zip(requests) {
        let place = *places.entry(&request.arguments[1]).or_insert(groups.len());
        if place == groups.len() {
            groups.push(Group::new());
        }
        groups[place].push(at);
    }
    groups
}

/// The amount that an increment adds, or `None` if the general path must report an error.
pub fn amount(arguments: &[Bytes], sign: i64) -> Option<i64> {
    arguments.get(2).map_or(Some(1), |amount| parse_integer(amount))?.checked_mul(sign)
}

fn operation(session: &Session, requests: &[Request], (entry, path): (&Entry, FastPath), group: &Group) -> Operation {
    let arguments = |at: &u32| &requests[*at as usize].arguments[..];
    let request = |arguments| collection::request(entry, arguments, (entry.command.needs)(arguments), session.protocol);
    let kind = match path {
        FastPath::Increment { sign } => {
            OperationKind::Increment(group.iter().filter_map(|at| amount(arguments(at), sign)).collect())
        }
        _ => Edit::kind(Work::Run(group.iter().map(arguments).map(request).collect())),
    };
    Operation {
        key: StorageKey::any(session.stored(), &arguments(&group[0])[1]),
        kind,
        r: session.r,
        w: session.w,
        local: Default::default(),
    }
}
