//! `DYN.SIBLINGS`, which finds the keys and members that have siblings, so that an application can merge them.
//!
//! # Contract
//! - The cursor, `MATCH` and `COUNT` work as in `SCAN`. Each key that the scan returns is then read with the quorum R.
//! - A result means that `DYN.GET` returns several values. Siblings that readers combine, such as those of a counter, do
//!   not count.
//! - It skips the keys that the user may not read, because the name of a member is part of a key's contents.
//! - One key has at most [`CONTESTED_NAMES_MAX`] results. A later scan returns more once those are merged.

use super::field;
use crate::command::arguments::scan::{Options, read_cursor};
use crate::command::arguments::syntax_error;
use crate::command::arguments::target::looked;
use crate::command::generic::scan::{scan_reply, scan_until_full, walk_from};
use crate::command::step::Step;
use crate::command::table::find;
use crate::command::{CommandContext, failure};
use crate::coordinator::Coordinator;
use crate::coordinator::caller::CallerState;
use crate::domain::collection::{CONTESTED_NAMES_MAX, Kind};
use crate::domain::key::StorageKey;
use crate::domain::object::value::{Metadata, Value};
use crate::domain::object::{Object, Sibling};
use crate::dynamo::message::operation::{Operation, OperationKind, Outcome};
use crate::dynamo::scan::cursor::Cursor;
use crate::resp::reply::Reply;
use crate::session::user::{KeyAccess, Selector, User};
use bytes::Bytes;
use smallvec::smallvec;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The number of keys that are read in one batch.
const KEYS_AT_ONCE: usize = 64;

/// Smaller siblings are read with their values, because they may be counters or HyperLogLogs.
const COMBINED_BYTES_MAX: usize = 16 << 10;

/// `DYN.SIBLINGS cursor [MATCH pattern] [COUNT count]`: the next cursor, and for each result the key, the name of the
/// member or nil, and the number of siblings.
pub fn scan(context: &mut CommandContext, arguments: &[Bytes]) -> Result<Step, Reply> {
    let from = read_cursor(&arguments[1]).map(Cursor::read).ok_or_else(|| Reply::error("ERR invalid cursor"))?;
    let options = Options::read(&arguments[2..])?;
    if options.kind.is_some() {
        return Err(syntax_error());
    }
    let (walk, session) = (walk_from(context, from), &context.session);
    let reader =
        Reader { coordinator: context.server.coordinator.clone(), caller: session.caller.clone(), r: session.scope.r };
    let (database, selectors) = (session.stored(), selectors_for(&session.user, arguments));
    Ok(Step::try_wait(async move {
        let (cursor, names) = scan_until_full(walk, from, &options).await.map_err(failure::reply_to_read)?;
        let reading = KeyAccess { reads: true, writes: false };
        let key = |name: &Reply| match name {
            Reply::Bulk(name) if selectors.iter().any(|selector| selector.allows_key(name, reading)) => {
                Some(StorageKey::any(database, name))
            }
            _ => None,
        };
        let (keys, mut results): (Vec<StorageKey>, _) = (names.iter().filter_map(key).collect(), Vec::new());
        for keys in keys.chunks(KEYS_AT_ONCE) {
            reader.examine(keys, &mut results).await?;
        }
        Ok(scan_reply(cursor, results))
    }))
}

/// The selectors of a user that allow a request. The key patterns of the others do not apply to it.
fn selectors_for(user: &User, arguments: &[Bytes]) -> Vec<Selector> {
    let Some(entry) = find(arguments).entry() else { return Vec::new() };
    let allows = |selector: &&Selector| selector.allows(entry.number, Some(&arguments[1]));
    user.rules().selectors.iter().filter(allows).cloned().collect()
}

struct Reader {
    coordinator: Arc<Coordinator>,
    caller: Arc<CallerState>,
    r: Option<u8>,
}

impl Reader {
    async fn read(&self, reads: Vec<(&StorageKey, OperationKind)>) -> Vec<Outcome> {
        let read = |(key, kind): (&StorageKey, _)| Operation { r: self.r, ..Operation::new(key.clone(), kind) };
        let operations = reads.into_iter().map(read).collect();
        self.coordinator.run(operations, &self.caller).await
    }

    /// Adds the results for some keys. A probe rules out most of them, and the others are read again.
    async fn examine(&self, keys: &[StorageKey], results: &mut Vec<Reply>) -> Result<(), Reply> {
        let probes = keys.iter().map(|key| (key, OperationKind::Probe)).collect();
        let (probed, mut reads) = (self.read(probes).await, Vec::new());
        for (key, outcome) in keys.iter().zip(probed) {
            reads.extend(self.closer_read(key, &looked(outcome)?).map(|kind| (key, kind)));
        }
        let keys: Vec<&StorageKey> = reads.iter().map(|(key, _)| *key).collect();
        let (outcomes, now_ms) = (self.read(reads).await, self.coordinator.now_ms());
        for (key, outcome) in keys.into_iter().zip(outcomes) {
            let counts = match outcome {
                Outcome::GotMetadata(found) => vec![(None, rivals_of_shown(&found, now_ms).count())],
                outcome => counts(&field::object(smallvec![outcome])?, now_ms),
            };
            results.extend(counts.into_iter().filter(|(_, count)| *count > 1).map(|(name, count)| {
                let key = Reply::Bulk(Bytes::copy_from_slice(key.user_key()));
                Reply::Array(vec![key, name.map_or(Reply::Null, Reply::Bulk), Reply::Integer(count as i64)])
            }));
        }
        Ok(())
    }

    /// The read that counts a key's siblings, unless its probe shows that it has none.
    fn closer_read(&self, key: &StorageKey, found: &Metadata) -> Option<OperationKind> {
        let now_ms = self.coordinator.now_ms();
        match (found.shown(now_ms)?.kind(), rivals_of_shown(found, now_ms).count()) {
            (Some(Kind::Hash | Kind::Set | Kind::SortedSet), _) => Some(field::read(&self.coordinator, key, None)),
            (None, count @ 2..) if found.value_bytes() <= count * COMBINED_BYTES_MAX => Some(OperationKind::Get),
            (None, 2..) | (Some(Kind::Json), _) => Some(OperationKind::GetMetadata),
            _ => None,
        }
    }
}

/// The live siblings that have the same name as the one that readers see, including that one.
fn rivals_of_shown<V: Value>(object: &Object<V>, now_ms: u64) -> impl Iterator<Item = &Sibling<V>> {
    let shown = object.shown(now_ms);
    object.live(now_ms).filter(move |sibling| shown.is_some_and(|shown| shown.name == sibling.name))
}

/// The number of values of a string, or those of the members that have several.
fn counts(object: &Object, now_ms: u64) -> Vec<(Option<Bytes>, usize)> {
    let Some(kind) = object.shown(now_ms).and_then(Sibling::kind) else {
        return vec![(None, object.shown_values(now_ms).count())];
    };
    let mut stored = BTreeMap::<&Bytes, usize>::new();
    for name in object.live(now_ms).filter_map(|sibling| sibling.name.as_ref()).filter(|name| name.kind == kind) {
        *stored.entry(&name.name).or_default() += 1;
    }
    let contested = stored.into_iter().filter(|(_, count)| *count > 1).take(CONTESTED_NAMES_MAX);
    contested
        .map(|(name, _)| (Some(Bytes::copy_from_slice(name)), object.siblings_of(kind, name, now_ms).len()))
        .collect()
}
