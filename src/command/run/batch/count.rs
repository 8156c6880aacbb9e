//! Adds a batch to the statistics.
//!
//! # Contract
//! - A queued command is counted when it runs. A refused request counts as rejected, and one that ran and returned an
//!   error counts as failed. Each request is counted once: at the end of its batch, or earlier if a command in the batch
//!   reads the statistics.
//! - `keyspace_hits` and `keyspace_misses` match Redis 7. Each key that a command reads for the client counts, as a hit
//!   if it has a visible value. A key that is read only in order to modify it does not count (`INCR`, `APPEND`,
//!   `EXPIRE`, `DEL` and so on).

use super::pending_reply::PendingReply;
use crate::command::observe::stats::{CommandStats, Stats};
use crate::command::run::timings::Timings;
use crate::command::run::update::Facts;
use crate::command::step::Outcomes;
use crate::command::table::{Entry, flag};
use crate::dynamo::message::operation::Outcome;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// Adds a batch to the command statistics. Consecutive calls of one command are summed first, so a pipeline of GETs
/// costs one update. If `tracks` is set (`latency-tracking`), their latencies are recorded too.
pub fn count(stats: &Stats, tracks: bool, pending: &[PendingReply], microseconds: u64, timings: &Timings) {
    let answered = pending.iter().filter(|pending_reply| pending_reply.is_due()).count() as u64;
    let each = microseconds / answered.max(1);
    for run in pending.chunk_by(|a, b| a.found.map(|entry| entry.number) == b.found.map(|entry| entry.number)) {
        let (mut calls, mut rejected, mut failed) = (0, 0, 0);
        for pending_reply in run.iter().filter(|pending_reply| pending_reply.is_due()) {
            if let Some(Reply::Error(line)) = &pending_reply.reply {
                stats.error(line);
                failed += u64::from(!pending_reply.rejected);
            }
            rejected += u64::from(pending_reply.rejected);
            calls += u64::from(!pending_reply.rejected);
        }
        if let Some(command) = run[0].found.and_then(|entry| stats.commands.get(usize::from(entry.number))) {
            command.calls.add(calls);
            command.microseconds.add(calls * each);
            if tracks && calls > 0 {
                track(command, run, timings);
            }
            for (counter, amount) in [(&command.rejected, rejected), (&command.failed, failed)] {
                if amount > 0 {
                    counter.add(amount);
                }
            }
        }
    }
    stats.commands_run.add(answered);
}

/// Records the latencies of consecutive calls of one command, with one update per round.
fn track(command: &CommandStats, run: &[PendingReply], timings: &Timings) {
    let times = command.times.get_or_init(Box::default);
    for alike in run.chunk_by(|a, b| (a.began, a.answered) == (b.began, b.answered)) {
        let runs = alike.iter().filter(|pending_reply| pending_reply.has_run() && pending_reply.is_due()).count();
        if runs > 0 {
            times.add(timings.between_us(alike[0].began, alike[0].answered), runs as u64);
        }
    }
}

/// The hits and misses of a batch so far.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Lookups {
    pub(super) hits: u64,
    pub(super) misses: u64,
}

impl Lookups {
    /// Counts the hits and misses among a command's outcomes.
    pub fn came(&mut self, entry: &Entry, arguments: &[Bytes], outcomes: &Outcomes, now_ms: u64) {
        // A collection write may read its keys in several rounds, so an outcome's position does not identify its key.
        if entry.command.evaluate.is_some() && entry.command.is(flag::WRITE) {
            return;
        }
        let found = outcomes.iter().filter_map(|outcome| match outcome {
            Outcome::Got(object) => Some(object.live(now_ms).next().is_some()),
            Outcome::GotMetadata(head) => Some(head.live(now_ms).next().is_some()),
            Outcome::Packed(string) => Some(string.register.1.is_none_or(|at| at > now_ms)),
            Outcome::Listed(_) => Some(true),
            Outcome::Edited(_) if entry.command.update.is_some() => {
                Some(Facts::of(outcome).is_none_or(|facts| facts.existed))
            }
            // The command was evaluated on a stored collection, so the key exists.
            Outcome::Edited(_) if entry.command.is(flag::READONLY) => Some(true),
            _ => None,
        });
        let mut lookups = None;
        for (at, is_found) in found.enumerate() {
            if lookups.get_or_insert_with(|| (entry.command.lookups)(arguments)).contains(&at) {
                self.hits += u64::from(is_found);
                self.misses += u64::from(!is_found);
            }
        }
    }

    /// Adds the counts to the server's statistics.
    pub fn count(&self, stats: &Stats) {
        for (counter, amount) in [(&stats.hits, self.hits), (&stats.misses, self.misses)] {
            if amount > 0 {
                counter.add(amount);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::{arguments, object};
    use crate::command::table::{Found, find, table};
    use crate::resp::encode::Protocol;
    use crate::resp::request::Request;

    fn pending_reply(line: &str, reply: Reply) -> PendingReply {
        let request = Request { arguments: arguments(line).into() };
        PendingReply { reply: Some(reply), ..PendingReply::of(&request, Protocol::Resp2, |_| None) }
    }

    fn value() -> Reply {
        Reply::Bulk(Bytes::from_static(b"v"))
    }

    fn counted(pending: &[PendingReply], tracks: bool) -> Stats {
        let (stats, mut timings) = (Stats::new(table().entries.len()), Timings::start());
        timings.read(Default::default());
        count(&stats, tracks, pending, 300, &timings);
        stats
    }

    /// Returns a command's calls, microseconds, rejected calls and failed calls.
    fn of(stats: &Stats, name: &str) -> [u64; 4] {
        let command = &stats.commands[usize::from(table().named(name.as_bytes()).unwrap().number)];
        [&command.calls, &command.microseconds, &command.rejected, &command.failed].map(|counter| counter.sum())
    }

    #[test]
    fn calls_rejections_and_failures_are_counted_separately() {
        let mut pending = vec![
            pending_reply("get a", value()),
            pending_reply("get b", Reply::Null),
            pending_reply("set a v", Reply::error("ERR no")),
        ];
        pending.push(PendingReply { rejected: true, ..pending_reply("get", Reply::error("ERR wrong")) });
        pending.push(PendingReply { queued: true, ..pending_reply("get a", Reply::Simple("QUEUED")) });
        pending.push(PendingReply { reply: None, ..pending_reply("get a", Reply::Ok) });
        pending.push(PendingReply { counted: true, ..pending_reply("get a", value()) });
        let stats = counted(&pending, false);
        assert_eq!(of(&stats, "get"), [2, 150, 1, 0], "queued, unexecuted and already counted requests are skipped");
        assert_eq!(of(&stats, "set"), [1, 75, 0, 1]);
        assert_eq!((stats.commands_run.sum(), stats.errors.sum()), (4, 2));
    }

    #[test]
    fn latencies_are_recorded_when_tracking_is_on() {
        let times = |tracks| {
            let stats = counted(&[pending_reply("get a", value()), pending_reply("get b", value())], tracks);
            let get = &stats.commands[usize::from(table().named(b"get").unwrap().number)];
            get.times.get().and_then(|times| times.by_doubling().last().copied()).map(|(_, runs)| runs)
        };
        assert_eq!((times(true), times(false)), (Some(2), None));
    }

    /// Returns a command's hits and misses when its first key exists and its second has expired.
    fn lookups_of(line: &str) -> (u64, u64) {
        let outcomes =
            [None, Some(10)].into_iter().map(|expiry| Outcome::Got(object(&[(1, Some("v"), expiry)]))).collect();
        let arguments = arguments(line);
        let Found::Command(entry) = find(&arguments) else { panic!("{line} is not a command") };
        let mut lookups = Lookups::default();
        lookups.came(entry, &arguments, &outcomes, 11);
        (lookups.hits, lookups.misses)
    }

    #[test]
    fn only_keys_read_for_the_client_count_as_hits_or_misses() {
        for line in ["GET a", "MGET a b", "EXISTS a b", "TTL a", "OBJECT ENCODING a"] {
            assert_eq!(lookups_of(line), (1, 1), "{line}");
        }
        for line in ["SET a GET GET", "GETEX a", "GETDEL a", "GETSET a v", "COPY a b", "BITFIELD a GET u8 0"] {
            assert_eq!(lookups_of(line), (1, 0), "{line}");
        }
        assert_eq!(lookups_of("BITOP OR d a"), (0, 1), "the destination does not count");
        for line in
            ["SET a GET NX", "INCR a", "EXPIRE a 1", "DEL a", "MEMORY USAGE a", "BITFIELD a GET u8 0 SET u8 0 1"]
        {
            assert_eq!(lookups_of(line), (0, 0), "{line}");
        }
    }
}
