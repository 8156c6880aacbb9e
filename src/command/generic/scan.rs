//! Keyspace iteration: `SCAN`, `KEYS`, `RANDOMKEY` and `DBSIZE`.
//!
//! # Contract
//! - [`cover`] determines which slots the commands cover. On `port` this is the whole cluster, whichever node receives
//!   the command. Like `GET`, they read with the quorum R of the session or the database.
//! - A cursor is a number that encodes the token at which to continue ([`crate::dynamo::scan::cursor`]). It means the
//!   same on every node, so a scan can continue on another node.
//! - In the cluster view, `SCAN` covers additional slots shortly after a node has come back
//!   ([`crate::command::cluster::returned_slots`]). The other commands are exact.
//! - One `SCAN` call does bounded work. It stops after about `COUNT` live keys, ten times as many keys of any kind, or
//!   [`STEPS_MAX`] steps, and may return no keys. If a step fails, the call returns the keys found so far, and the next
//!   call reports the error.
//! - `KEYS` and `DBSIZE` see all or nothing of each transaction. In a transaction, all four see its earlier writes.
//! - As in Redis, `KEYS` collects all matches in memory and returns them at once. It fails with `OOM` if they exceed
//!   the memory limit of a request.

use super::keys::type_name;
use crate::command::arguments::is;
use crate::command::arguments::scan::{Options, read_cursor};
use crate::command::step::Step;
use crate::command::{CommandContext, done, failure};
use crate::coordinator::Coordinator;
use crate::coordinator::caller::CallerState;
use crate::coordinator::scan::Scan;
use crate::domain::allowance::Meter;
use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::scan::cursor::{Cursor, Next};
use crate::dynamo::scan::slot_ranges::SlotRanges;
use crate::resp::reply::Reply;
use crate::session::PortKind;
use crate::util::glob;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::time::Instant;

/// The lower bound for the limit on how many keys one SCAN call examines. That limit matters when most keys are deleted
/// or expired.
const LOOKED_MIN: usize = 1_000;

/// The default `COUNT` in a script, which usually scans to the end while it holds locks, and pays a round trip per call.
const COUNT_IN_SCRIPTS: usize = 1_000;

/// The maximum number of steps in one SCAN call. Each step covers twice the range of the previous one, so an empty
/// database with the maximum number of partitions takes 15 steps.
const STEPS_MAX: usize = 16;

/// The number of keys whose types are read in one batch.
const LOOKS_AT_ONCE: usize = 1_000;

/// A SCAN call ends once its key names reach this size.
const REPLY_BYTES: usize = 8 << 20;

/// The slots that a connection's keyspace-wide commands cover.
pub fn cover(context: &CommandContext) -> SlotRanges {
    match context.session.port_kind {
        PortKind::Plain => SlotRanges::all(),
        PortKind::ClusterView => context.server.cluster_map().own().clone(),
    }
}

/// Like [`cover`], but in the cluster view it adds the slots that may have moved back to a recovered node during this
/// SCAN, because the client will not scan that node. The keys of those slots may be returned twice.
fn cover_of_scan(context: &CommandContext) -> SlotRanges {
    let cover = cover(context);
    match context.session.port_kind {
        PortKind::Plain => cover,
        PortKind::ClusterView => {
            let cluster_map = context.server.cluster_map();
            let since =
                cluster_map.returned_slots().since_or_recent(context.session.cluster_session.since, Instant::now());
            SlotRanges::of(cover.runs().iter().copied().chain(since))
        }
    }
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub fn scan(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let from = read_cursor(&arguments[1]).map(Cursor::read).ok_or_else(|| Reply::error("ERR invalid cursor"))?;
    let mut options = Options::read(&arguments[2..])?;
    if context.session.is_script && !arguments[2..].iter().step_by(2).any(|name| is(name, "COUNT")) {
        options.count = COUNT_IN_SCRIPTS;
    }
    let mut types = Kind::all().map(Kind::name).chain(["string"]);
    if options.kind.as_ref().is_some_and(|kind| !types.any(|name| is(kind, name))) {
        return Ok(done(scan_reply(0, Vec::new())));
    }
    let of_type = options.kind.clone().map(|kind| OfType {
        coordinator: context.server.coordinator.clone(),
        caller: context.session.caller.clone(),
        database: context.session.stored(),
        r: context.session.scope.r,
        kind,
    });
    let walk = walk_from(context, from);
    Ok(Step::Wait(Box::pin(async move {
        let (cursor, keys) = match scan_until_full(walk, from, &options).await {
            Ok(found) => found,
            Err(failed) => return failure::reply_to_read(failed),
        };
        let keys = match of_type {
            Some(of_type) => of_type.among(keys).await,
            None => Ok(keys),
        };
        answer(keys, |keys| scan_reply(cursor, keys))
    })))
}

/// Continues the connection's scan at a cursor.
pub fn walk_from(context: &CommandContext, from: Cursor) -> Scan {
    let session = &context.session;
    Scan::new(&context.server.coordinator, session.stored(), session.scope.r, cover_of_scan(context), from.start())
        .of_caller(&session.caller)
}

/// A filter for keys of one type.
struct OfType {
    coordinator: Arc<Coordinator>,
    caller: Arc<CallerState>,
    database: u8,
    r: Option<u8>,
    kind: Bytes,
}

impl OfType {
    /// Keeps the keys of this type. Key listings do not include types, so each key is probed.
    async fn among(&self, keys: Vec<Reply>) -> Result<Vec<Reply>, Failure> {
        let mut found = Vec::new();
        let mut rest = keys.into_iter().peekable();
        while rest.peek().is_some() {
            let some: Vec<Reply> = rest.by_ref().take(LOOKS_AT_ONCE).collect();
            let look = |key: &Reply| match key {
                Reply::Bulk(key) => Some(Operation {
                    r: self.r,
                    ..Operation::new(StorageKey::any(self.database, key), OperationKind::Probe)
                }),
                _ => None,
            };
            let outcomes = self.coordinator.run(some.iter().filter_map(look).collect(), &self.caller).await;
            let now_ms = self.coordinator.now_ms();
            for (key, outcome) in some.into_iter().zip(outcomes) {
                match outcome {
                    Outcome::GotMetadata(head) if is(&self.kind, type_name(&head, now_ms)) => found.push(key),
                    Outcome::GotMetadata(_) => {}
                    Outcome::Failed(failure) => return Err(failure),
                    _ => return Err(Failure::ForwardLost),
                }
            }
        }
        Ok(found)
    }
}

/// Scans from a cursor until there is enough for a reply. Returns the next cursor and the keys.
pub async fn scan_until_full(mut walk: Scan, from: Cursor, options: &Options) -> Result<(u64, Vec<Reply>), Failure> {
    let looked_max = options.count.saturating_mul(10).max(LOOKED_MIN);
    let (mut keys, mut live, mut looked, mut bytes, mut step) = (Vec::new(), 0, 0, 0, 0);
    loop {
        step += 1;
        let next = |walk: &Scan| walk.cursor().and_then(|token| from.next(token));
        let before = next(&walk).filter(|_| step > 1);
        match (walk.step(options.count.saturating_sub(live)).await, before) {
            (Ok(found), _) => {
                live += found.keys.len();
                looked += found.looked;
                for key in found.keys.iter().filter(|key| options.wants(key.user_key())) {
                    bytes += key.user_key().len();
                    keys.push((key.token().0, Bytes::copy_from_slice(key.user_key())));
                }
            }
            (Err(_), Some(next)) => return Ok(ended_at(next, keys)),
            (Err(failed), None) => return Err(failed),
        }
        let enough = live >= options.count || looked >= looked_max || bytes >= REPLY_BYTES || step >= STEPS_MAX;
        // Keys that map to the same cursor are returned together.
        if let Some(next) = next(&walk).filter(|_| enough || walk.is_over()) {
            return Ok(ended_at(next, keys));
        }
    }
}

/// Returns the cursor and the keys for one reply. Keys at or after `next` are left for the next call.
fn ended_at(next: Next, keys: Vec<(u64, Bytes)>) -> (u64, Vec<Reply>) {
    let is_now = |token: u64| next.token.is_none_or(|until| token < until);
    (next.number, keys.into_iter().filter(|(token, _)| is_now(*token)).map(|(_, key)| Reply::Bulk(key)).collect())
}

/// The reply to one call of a scan.
pub fn scan_reply(cursor: u64, keys: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::text(cursor.to_string()), Reply::Array(keys)])
}

/// Converts the result of a read into a reply or an error.
fn answer<T>(found: Result<T, Failure>, reply: impl FnOnce(T) -> Reply) -> Reply {
    found.map_or_else(failure::reply_to_read, reply)
}

fn whole_scan(context: &CommandContext) -> Scan {
    Scan::new(&context.server.coordinator, context.session.stored(), context.session.scope.r, cover(context), 0)
        .of_caller(&context.session.caller)
}

/// `KEYS pattern`
pub fn keys(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (scan, pattern) = (whole_scan(context), arguments[1].clone());
    let allowance = context.allowance();
    Step::Wait(Box::pin(async move {
        answer(scan.isolated(|scan| matching_keys(scan, pattern.clone(), allowance.meter())).await, |reply| reply)
    }))
}

async fn matching_keys(scan: Scan, pattern: Bytes, meter: Meter) -> Result<Reply, Failure> {
    let (is_all, meter) = (pattern == "*", Arc::new(Mutex::new(meter)));
    let counted = meter.clone();
    let has_room = move |key: &[u8]| counted.lock().add(key.len() + size_of::<Bytes>() + size_of::<Reply>()).is_ok();
    let keys =
        scan.keys(Arc::new(move |key: &[u8]| (is_all || glob::matches(&pattern, key, false)) && has_room(key))).await;
    if let Err(refused) = meter.lock().finish() {
        return Ok(refused.into());
    }
    Ok(Reply::Array(keys?.into_iter().map(Reply::Bulk).collect()))
}

/// `RANDOMKEY`: nil when there is none.
pub fn randomkey(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let scan = whole_scan(context);
    Step::Wait(Box::pin(async move { answer(scan.random_key().await, |key| key.map_or(Reply::Null, Reply::Bulk)) }))
}

/// `DBSIZE`: the keys of the session's database.
pub fn dbsize(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let scan = whole_scan(context);
    Step::Wait(Box::pin(
        async move { answer(scan.isolated(|scan| async move { scan.count().await }).await, Reply::number) },
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_after_the_cursor_are_left_for_the_next_call() {
        let keys = || [3, 5, 5, 8].map(|token| (token, Bytes::from(token.to_string()))).to_vec();
        let scan_reply = |token| ended_at(Next { number: 9, token }, keys()).1;
        assert_eq!(scan_reply(Some(5)), [Reply::text("3")]);
        assert_eq!(scan_reply(Some(9)).len(), 4);
        assert_eq!(scan_reply(None).len(), 4);
    }
}
