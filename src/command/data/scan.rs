//! SCAN, KEYS, RANDOMKEY, DBSIZE.
//!
//! # Contract
//! - They cover what [`cover`] says, the whole cluster on `port`, through whichever node; and read at R as GET does (the
//!   session's, or the database's).
//! - A cursor is a number that says from which token to go on ([`crate::scan::cursor`]), the same on every node: one SCAN can go on at
//!   another node. It stays below 2^53, where languages whose numbers are doubles keep it exactly.
//! - On the cluster view SCAN covers more while a node's return is recent ([`crate::command::cluster::returned_slots`]); the others are exact.
//! - SCAN is bounded: it ends after COUNT live keys or so, after ten times as many keys of any kind, or after [`STEPS_MAX`]
//!   steps; it may have found nothing by then. What it had found when a step failed it answers; the next call says why.
//! - KEYS answers everything at once, as Redis does, and holds it in memory until then.

use super::keys::type_name;
use crate::command::arguments::{integer, is, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, done, failure};
use crate::coordinator::Coordinator;
use crate::coordinator::acks::AckLog;
use crate::coordinator::scan::Scan;
use crate::glob;
use crate::key::StorageKey;
use crate::message::operation::{Act, Failure, Operation, Outcome};
use crate::resp::reply::Reply;
use crate::scan::cursor::{Cursor, Next};
use crate::scan::slot_ranges::SlotRanges;
use crate::session::PortKind;
use bytes::Bytes;
use std::sync::Arc;

/// How many keys SCAN tells when it is not told how many.
const COUNT_DEFAULT: usize = 10;

/// The most keys one SCAN tells, about.
const COUNT_MAX: usize = 100_000;

/// One SCAN looks at so many keys at least, if there are so many that are dead.
const LOOKED_MIN: usize = 1_000;

/// Doubling its width, a walk through nothing takes 15 steps for the most partitions there may be.
const STEPS_MAX: usize = 16;

/// So many keys are asked for their types at a time.
const LOOKS_AT_ONCE: usize = 1_000;

/// Bytes of names after which a SCAN ends.
const REPLY_BYTES: usize = 8 << 20;

/// The slots that a connection's commands about all keys cover.
pub fn cover(context: &CommandContext) -> SlotRanges {
    match context.session.port_kind {
        PortKind::Plain => SlotRanges::all(),
        PortKind::ClusterView => context.server.cluster_map().own().clone(),
    }
}

/// As [`cover`]; on the cluster view moreover what was handed back while this SCAN may have been under way: whoever began it
/// does not ask the node that came back. Those keys may be told twice.
fn cover_of_scan(context: &CommandContext) -> SlotRanges {
    let cover = cover(context);
    match context.session.port_kind {
        PortKind::Plain => cover,
        PortKind::ClusterView => {
            let cluster_map = context.server.cluster_map();
            let since =
                cluster_map.returned_slots().since_or_recent(context.session.cluster_session.since, context.now_ms);
            SlotRanges::of(cover.runs().iter().copied().chain(since))
        }
    }
}

/// What SCAN is asked for, or HSCAN and its like.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Options {
    /// `None`: any name.
    pattern: Option<Bytes>,
    /// How many are wanted at a time.
    pub(super) count: usize,
    /// The type that is wanted; `None`: any.
    kind: Option<Bytes>,
}

impl Options {
    /// Reads what follows the cursor; of an option that is repeated the last one counts.
    fn read(words: &[Bytes]) -> Result<Options, Reply> {
        Options::read_for(true, words)
    }

    /// The same for keys, which have types, or for a collection's members, which have none.
    pub(super) fn read_for(keys: bool, words: &[Bytes]) -> Result<Options, Reply> {
        let mut options = Options { pattern: None, count: COUNT_DEFAULT, kind: None };
        for pair in words.chunks(2) {
            match pair {
                [name, count] if is(name, "COUNT") => {
                    let count = integer(count)?;
                    if count < 1 {
                        return Err(syntax_error());
                    }
                    options.count = usize::try_from(count).unwrap_or(usize::MAX).min(COUNT_MAX);
                }
                // A lone star also matches what is empty.
                [name, pattern] if is(name, "MATCH") => options.pattern = Some(pattern.clone()).filter(|it| it != "*"),
                [name, kind] if keys && is(name, "TYPE") => options.kind = Some(kind.clone()),
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }

    /// Whether a name matches the pattern.
    pub(super) fn wants(&self, key: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, key, false))
    }
}

/// Reads a cursor as C's `strtoul` does, which is how Redis reads it: a sign may stand before it, and nothing is 0.
pub(super) fn read_cursor(word: &[u8]) -> Option<u64> {
    let text = word.split(|byte| *byte == 0).next().unwrap_or_default();
    let (negative, digits) = match text {
        [] => return Some(0),
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    // The library's parser takes a sign, too.
    let number: u64 = std::str::from_utf8(digits).ok().filter(|text| !text.starts_with('+'))?.parse().ok()?;
    Some(if negative { number.wrapping_neg() } else { number })
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
pub fn scan(context: &mut CommandContext, words: &[Bytes]) -> Step {
    let Some(from) = read_cursor(&words[1]).map(Cursor::read) else {
        return done(Reply::error("ERR invalid cursor"));
    };
    let options = match Options::read(&words[2..]) {
        Ok(options) => options,
        Err(reply) => return done(reply),
    };
    let types = ["string", "hash", "set", "zset", "list"];
    if options.kind.as_ref().is_some_and(|kind| !types.iter().any(|name| is(kind, name))) {
        return done(told(0, Vec::new()));
    }
    let of_type = options.kind.clone().map(|kind| OfType {
        coordinator: context.server.coordinator.clone(),
        database: context.session.stored(),
        r: context.session.r,
        kind,
    });
    let session = &context.session;
    let walk =
        Scan::new(&context.server.coordinator, session.stored(), session.r, cover_of_scan(context), from.start());
    Step::Wait(Box::pin(async move {
        let (cursor, keys) = match go_on(walk, from, &options).await {
            Ok(found) => found,
            Err(failed) => return failure::reply_to_read(failed),
        };
        let keys = match of_type {
            Some(of_type) => of_type.among(keys).await,
            None => Ok(keys),
        };
        answer(keys, |keys| told(cursor, keys))
    }))
}

/// Keys of one type.
struct OfType {
    coordinator: Arc<Coordinator>,
    database: u8,
    r: Option<u8>,
    kind: Bytes,
}

impl OfType {
    /// Those that are of the type, which is looked up: no list of keys says it.
    async fn among(&self, keys: Vec<Reply>) -> Result<Vec<Reply>, Failure> {
        let mut found = Vec::new();
        let mut rest = keys.into_iter().peekable();
        while rest.peek().is_some() {
            let some: Vec<Reply> = rest.by_ref().take(LOOKS_AT_ONCE).collect();
            let look = |key: &Reply| match key {
                Reply::Bulk(key) => {
                    Some(Operation { key: StorageKey::any(self.database, key), act: Act::Probe, r: self.r, w: None })
                }
                _ => None,
            };
            let outcomes = self.coordinator.run(some.iter().filter_map(look).collect(), &AckLog::default()).await;
            let now_ms = self.coordinator.now_ms();
            for (key, outcome) in some.into_iter().zip(outcomes) {
                match outcome {
                    Outcome::Looked(head) if is(&self.kind, type_name(&head, now_ms)) => found.push(key),
                    Outcome::Looked(_) => {}
                    Outcome::Failed(failure) => return Err(failure),
                    _ => return Err(Failure::ForwardLost),
                }
            }
        }
        Ok(found)
    }
}

/// Walks on from a cursor until there is enough to tell: where to go on, and the keys.
async fn go_on(mut walk: Scan, from: Cursor, options: &Options) -> Result<(u64, Vec<Reply>), Failure> {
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
        // Keys that no cursor can part are told together.
        if let Some(next) = next(&walk).filter(|_| enough || walk.is_over()) {
            return Ok(ended_at(next, keys));
        }
    }
}

/// What is told when a SCAN is to go on there: keys with their tokens, but for those that it will tell then.
fn ended_at(next: Next, keys: Vec<(u64, Bytes)>) -> (u64, Vec<Reply>) {
    let is_now = |token: u64| next.token.is_none_or(|until| token < until);
    (next.number, keys.into_iter().filter(|(token, _)| is_now(*token)).map(|(_, key)| Reply::Bulk(key)).collect())
}

fn told(cursor: u64, keys: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::text(cursor.to_string()), Reply::Array(keys)])
}

/// What was found, or why nothing was.
fn answer<T>(found: Result<T, Failure>, reply: impl FnOnce(T) -> Reply) -> Reply {
    found.map_or_else(failure::reply_to_read, reply)
}

/// `KEYS pattern`
pub fn keys(context: &mut CommandContext, words: &[Bytes]) -> Step {
    let (coordinator, cover) = (context.server.coordinator.clone(), cover(context));
    let (database, r, pattern) = (context.session.stored(), context.session.r, words[1].clone());
    let is_all = pattern == "*";
    let keep = Arc::new(move |key: &[u8]| is_all || glob::matches(&pattern, key, false));
    Step::Wait(Box::pin(async move {
        let keys = coordinator.keys(database, r, &cover, keep).await;
        answer(keys, |keys| Reply::Array(keys.into_iter().map(Reply::Bulk).collect()))
    }))
}

/// `RANDOMKEY`: nil when there is none.
pub fn randomkey(context: &mut CommandContext, _words: &[Bytes]) -> Step {
    let (coordinator, cover) = (context.server.coordinator.clone(), cover(context));
    let (database, r) = (context.session.stored(), context.session.r);
    Step::Wait(Box::pin(async move {
        answer(coordinator.random_key(database, r, &cover).await, |key| key.map_or(Reply::Null, Reply::Bulk))
    }))
}

/// `DBSIZE`: the keys of the session's database.
pub fn dbsize(context: &mut CommandContext, _words: &[Bytes]) -> Step {
    let (coordinator, cover) = (context.server.coordinator.clone(), cover(context));
    let (database, r) = (context.session.stored(), context.session.r);
    Step::Wait(Box::pin(async move {
        let count = coordinator.count(database, r, &cover).await;
        answer(count, |count| Reply::Integer(i64::try_from(count).unwrap_or(i64::MAX)))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::trial::words;

    #[test]
    fn cursors_are_read_as_redis_reads_them() {
        for (word, cursor) in [
            (&b"0"[..], Some(0)),
            (b"", Some(0)),
            (b"00", Some(0)),
            (b"+5", Some(5)),
            (b"-0", Some(0)),
            (b"-1", Some(u64::MAX)),
            (b"5\0x", Some(5)),
            (b"18446744073709551615", Some(u64::MAX)),
            (b"18446744073709551616", None),
            (b"x", None),
            (b"0x", None),
            (b" 0", None),
            (b"0 ", None),
            (b"-", None),
            (b"+-1", None),
            (b"-+1", None),
            (b"\xff", None),
        ] {
            assert_eq!(read_cursor(word), cursor, "{}", word.escape_ascii());
        }
    }

    #[test]
    fn keys_behind_the_cursor_are_left_for_the_next_call() {
        let keys = || [3, 5, 5, 8].map(|token| (token, Bytes::from(token.to_string()))).to_vec();
        let told = |token| ended_at(Next { number: 9, token }, keys()).1;
        assert_eq!(told(Some(5)), [Reply::text("3")]);
        assert_eq!(told(Some(9)).len(), 4);
        assert_eq!(told(None).len(), 4);
    }

    #[test]
    fn options_stand_in_any_order_and_the_last_of_a_kind_counts() {
        let read = |text: &str| Options::read(&words(text)).unwrap();
        assert_eq!(Options::read(&[]).unwrap(), Options { pattern: None, count: COUNT_DEFAULT, kind: None });
        let options = read("match a* Count 5 TYPE list count 7 type String");
        assert_eq!(options, Options { pattern: Some("a*".into()), count: 7, kind: Some("String".into()) });
        assert!(read("MATCH *").wants(b"") && !read("MATCH a").wants(b"b"));
        assert_eq!(read("COUNT 9223372036854775807").count, COUNT_MAX);
        for wrong in ["COUNT 0", "COUNT -3", "COUNT", "MATCH", "TYPE", "FOO 1", "MATCH a b"] {
            assert_eq!(Options::read(&words(wrong)), Err(syntax_error()), "{wrong}");
        }
        assert_eq!(Options::read(&words("COUNT x")), Err(Reply::error("ERR value is not an integer or out of range")));
    }
}
