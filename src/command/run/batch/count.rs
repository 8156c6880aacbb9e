//! Adds a batch to the statistics.
//!
//! Contract: a queued command is counted when it runs. A refused request counts as rejected, and one that ran and
//! returned an error counts as failed. Each request is counted once: at the end of its batch, or earlier if a command
//! in the batch reads the statistics.

use super::pending_reply::PendingReply;
use crate::command::observe::stats::{CommandStats, Stats};
use crate::command::run::timings::Timings;
use crate::resp::reply::Reply;

/// Adds a batch to the command statistics. Consecutive calls of one command are summed first, so a pipeline of GETs
/// costs one update. If `tracks` is set (`latency-tracking`), their latencies are recorded too.
pub fn count(stats: &Stats, tracks: bool, pending: &[PendingReply], microseconds: u64, timings: &Timings) {
    let answered = pending.iter().filter(|pending_reply| pending_reply.is_due()).count() as u64;
    let each = microseconds / answered.max(1);
    for run in pending.chunk_by(|a, b| a.found.map(|entry| entry.number) == b.found.map(|entry| entry.number)) {
        let (mut calls, mut rejected, mut failed) = (0, 0, 0);
        for pending_reply in run {
            match &pending_reply.reply {
                _ if !pending_reply.is_due() => continue,
                None => {}
                Some(Reply::Error(line)) => {
                    stats.error(line);
                    failed += u64::from(!pending_reply.rejected);
                }
                Some(_) => {}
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::table::table;
    use crate::resp::encode::Protocol;
    use crate::resp::request::Request;
    use bytes::Bytes;

    fn pending_reply(line: &str, reply: Reply) -> PendingReply {
        let arguments = line.split(' ').map(|argument| Bytes::copy_from_slice(argument.as_bytes())).collect();
        let pending_reply = PendingReply::of(&Request { arguments }, Protocol::Resp2, |_| None);
        PendingReply { reply: Some(reply), ..pending_reply }
    }

    fn value() -> Reply {
        Reply::Bulk(Bytes::from_static(b"v"))
    }

    fn counted(pending: &[PendingReply], tracks: bool) -> Stats {
        let (stats, mut timings) = (Stats::new(table().entries.len()), Timings::start());
        timings.read();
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
}
