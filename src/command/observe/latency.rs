//! `LATENCY`: latency spikes by event, and a latency histogram for each command.
//!
//! # Contract
//! - An event is recorded if it takes at least `latency-monitor-threshold` milliseconds (0 disables this).
//! - `command` and `fast-command` record the slowest command of a batch, as measured by
//!   [`crate::command::run::timings`]. `aof-fsync-always` or `aof-fsync-everysec`, depending on `appendfsync`, records
//!   the fsync of the log and is sampled every second. Redis's other events (fork, expire-cycle, active-defrag and so
//!   on) do not occur.
//! - If one wait of the slowest command reaches the threshold by itself, it is also recorded: as `command-storage`,
//!   `command-fsync`, `command-turn`, or `replica-` followed by the address of the slow replica.
//! - While `latency-tracking` is on, the histograms count every command that ran.

pub mod events;
pub mod histogram;

use crate::command::step::Step;
use crate::command::table::{Entry, table};
use crate::command::{CommandContext, Server, done, text};
use crate::config::{AppendFsync, Config};
use crate::resp::reply::Reply;
use crate::runtime::ticks;
use bytes::Bytes;
use events::Sample;
use histogram::Histogram;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;

/// The event names for commands, each with a flag that says whether it covers the `fast` commands.
pub const COMMAND_EVENTS: [(&str, bool); 2] = [("command", false), ("fast-command", true)];

/// The prefix of an event that is named after a command phase.
pub const PART: &str = "command-";

/// The prefix of an event that is named after the address of a slow replica.
pub const REPLICA: &str = "replica-";

/// `LATENCY LATEST`
pub fn latest(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let events = context.server.events.lock();
    let rows = events.latest().map(|(event, at_s, latest_ms, most_ms)| {
        let numbers = [at_s, latest_ms, most_ms].map(|number| Reply::Integer(number as i64));
        Reply::Array([Reply::text(event)].into_iter().chain(numbers).collect())
    });
    done(Reply::Array(rows.collect()))
}

/// `LATENCY HISTORY event`
pub fn history(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (event, events) = (text(&arguments[2]), context.server.events.lock());
    let rows = events
        .history(&event)
        .map(|sample| Reply::Array(vec![Reply::Integer(sample.at_s as i64), Reply::Integer(sample.took_ms as i64)]));
    done(Reply::Array(rows.collect()))
}

/// `LATENCY RESET [event …]`
pub fn reset(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let mut events = context.server.events.lock();
    let removed = match &arguments[2..] {
        [] => events.forget_all(),
        names => names.iter().filter(|name| events.forget(&text(name))).count(),
    };
    done(Reply::Integer(removed as i64))
}

/// `LATENCY GRAPH event`
pub fn graph(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let (event, events) = (text(&arguments[2]), context.server.events.lock());
    let samples: Vec<_> = events.history(&event).copied().collect();
    done(match events.most_ms(&event) {
        Some(most_ms) => Reply::Verbatim(draw(&event, &samples, most_ms, context.now_ms / 1000)),
        None => Reply::error(format!("ERR No samples available for event '{event}'")),
    })
}

/// `LATENCY DOCTOR`
pub fn doctor(context: &mut CommandContext, _arguments: &[Bytes]) -> Step {
    let config = context.server.config.load();
    if config.latency_monitor_threshold == 0 {
        return done(Reply::Verbatim(
            "I'm sorry, Dave, I can't do that. Latency monitoring is disabled in this Redis instance. You may use \"CONFIG \
             SET latency-monitor-threshold <milliseconds>.\" in order to enable it. If we weren't in a deep space mission \
             I'd suggest to take a look at https://redis.io/topics/latency-monitor.\n"
                .to_owned(),
        ));
    }
    let events = context.server.events.lock();
    let mut report = String::new();
    for (number, (event, at_s, latest_ms, most_ms)) in events.latest().enumerate() {
        let samples: Vec<u64> = events.history(event).map(|sample| sample.took_ms).collect();
        let average_ms = samples.iter().sum::<u64>() / samples.len().max(1) as u64;
        let ago_s = (context.now_ms / 1000).saturating_sub(at_s);
        // Writing to a String cannot fail.
        let _ = writeln!(
            report,
            "{}. {event}: {} latency spikes (average {average_ms}ms, latest {latest_ms}ms {ago_s}s ago). Worst all time \
             event {most_ms}ms.\n   {}",
            number + 1,
            samples.len(),
            advice(event, &config),
        );
    }
    done(Reply::Verbatim(if report.is_empty() {
        "Dave, no latency spike was observed during the lifetime of this Redis instance, not in the slightest bit. I \
         honestly think you ought to sit down calmly, take a stress pill, and think things over.\n"
            .to_owned()
    } else {
        format!("Dave, I have observed latency spikes in this Dynamis instance:\n\n{report}")
    }))
}

fn advice(event: &str, config: &Config) -> &'static str {
    match event {
        _ if event.starts_with("aof-fsync") => {
            "Fsync is slow. Check whether another process is writing to the disk. appendfsync no leaves flushing \
             to the operating system, but this node can then lose its latest writes in a power failure."
        }
        _ if event.starts_with(REPLICA) => {
            "Commands waited for this replica. Check that node's disk, CPU and network. DYN.MEMBERS shows the \
             typical response time of each node."
        }
        "command-storage" => {
            "This node itself was slow. Check its disk reads (cache-bytes may be too small) and its CPU."
        }
        "command-fsync" => {
            "Commands waited for this node to fsync its log. Use a faster disk, or appendfsync everysec."
        }
        "command-turn" => {
            "Large values waited for memory or for each other. Raise cache-bytes, or send less at a time."
        }
        _ if config.slowlog_log_slower_than < 0 => {
            "SLOWLOG can show which commands were slow. Enable it with CONFIG SET slowlog-log-slower-than \
             <microseconds>."
        }
        _ => "DYN.SLOWLOG shows which commands were slow, what they waited for, and which replica was slow.",
    }
}

/// `LATENCY HISTOGRAM [command …]`
pub fn histogram(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let mut seen = vec![false; table().entries.len()];
    let is_new = |entry: &&Entry| !std::mem::replace(&mut seen[usize::from(entry.number)], true);
    // A command that is named twice is shown once, so the reply cannot outgrow the table.
    let named: Vec<&Entry> = match &arguments[2..] {
        [] => table().entries.iter().collect(),
        names => {
            names.iter().filter_map(|name| table().whole_name(name)).flat_map(with_subcommands).filter(is_new).collect()
        }
    };
    let rows = named.into_iter().filter_map(|entry| {
        let buckets = histogram_of(context.server, entry)?.by_doubling();
        let calls = buckets.last()?.1;
        let buckets =
            buckets.into_iter().map(|(most_us, count)| (Reply::number(most_us), Reply::number(count))).collect();
        let facts = Reply::fields([("calls", Reply::number(calls)), ("histogram_usec", Reply::Map(buckets))]);
        Some((Reply::text(entry.name.clone()), facts))
    });
    done(Reply::Map(rows.collect()))
}

fn with_subcommands(entry: &'static Entry) -> impl Iterator<Item = &'static Entry> {
    [entry].into_iter().chain(table().subcommands(entry))
}

fn histogram_of<'a>(server: &'a Server, entry: &Entry) -> Option<&'a Histogram> {
    server.stats.commands.get(usize::from(entry.number))?.times.get().map(|times| &**times)
}

/// The lines of INFO's section `latencystats`: for each command that ran, the percentiles the configuration names.
pub fn info_lines(server: &Server) -> Vec<String> {
    let config = server.config.load();
    if !config.latency_tracking {
        return Vec::new();
    }
    let line = |entry: &Entry| {
        let times = histogram_of(server, entry)?;
        let one = |(name, percent): (&str, f64)| Some(format!("p{name}={:.3}", times.percentile_us(percent)? as f64));
        let percentiles: Option<Vec<String>> = config.latency_percentiles.each().map(one).collect();
        Some(format!("latency_percentiles_usec_{}:{}", entry.name, percentiles?.join(",")))
    };
    table().entries.iter().filter_map(line).collect()
}

/// Checks the log's longest fsync every second, and records an event if it reaches the threshold. Never returns.
pub async fn watch_log(server: Arc<Server>) {
    let mut ticks = ticks::interval(Duration::from_secs(1));
    loop {
        ticks.tick().await;
        let most_ms = server.coordinator.replica().store().take_sync_most_us() / 1000;
        let config = server.config.load();
        if config.latency_monitor_threshold > 0 && most_ms >= config.latency_monitor_threshold {
            let event = match config.appendfsync {
                AppendFsync::Always => "aof-fsync-always",
                AppendFsync::Everysec | AppendFsync::No => "aof-fsync-everysec",
            };
            server.events.lock().add(event, server.coordinator.now_ms() / 1000, most_ms);
        }
    }
}

/// The reply to `LATENCY HELP`.
pub const HELP: &str = "\
LATENCY <subcommand> [<arg> [value] [opt] ...]. Subcommands are:
DOCTOR
    Return a human readable latency analysis report.
GRAPH <event>
    Return an ASCII latency graph for the <event> class.
HISTORY <event>
    Return time-latency samples for the <event> class.
LATEST
    Return the latest latency samples for all events.
RESET [<event> ...]
    Reset latency data of one or more <event> classes.
    (default: reset all data for all event classes)
HISTOGRAM [COMMAND ...]
    Return a cumulative distribution of latencies in the format of a histogram for the specified command names.
    If no commands are specified then all histograms are replied.";

/// The number of samples per line.
const COLUMNS: usize = 80;

/// Rows of the drawing.
const ROWS: usize = 4;

/// The characters for the top of a bar, from lowest to highest.
const HEIGHTS: [char; 3] = ['_', 'o', '#'];

/// Draws an event's samples as ASCII art, oldest first, in Redis's format. A title and a rule are followed by up to 80
/// samples side by side, drawn in four rows with `_`, `o` and `#` above `|`. The age of each sample is written vertically
/// below it.
fn draw(event: &str, samples: &[Sample], most_ms: u64, now_s: u64) -> String {
    let took = || samples.iter().map(|sample| sample.took_ms);
    let (high, low) = (took().max().unwrap_or(0), took().min().unwrap_or(0));
    let mut out = String::new();
    // Writing to a String cannot fail.
    let _ = writeln!(out, "{event} - high {high} ms, low {low} ms (all time high {most_ms} ms)");
    let _ = writeln!(out, "{}", "-".repeat(COLUMNS));
    for (number, part) in samples.chunks(COLUMNS).enumerate() {
        if number > 0 {
            out.push('\n');
        }
        for row in 0..ROWS {
            out.extend(part.iter().map(|sample| cell(step(sample.took_ms - low, high - low), ROWS - row - 1)));
            out.push('\n');
        }
        // A blank row, then the labels.
        let labels: Vec<Vec<char>> =
            part.iter().map(|sample| ago(now_s.saturating_sub(sample.at_s)).chars().collect()).collect();
        let longest = labels.iter().map(Vec::len).max().unwrap_or(0);
        let _ = writeln!(out, "{}", " ".repeat(part.len()));
        for at in 0..longest {
            out.extend(labels.iter().map(|label| label.get(at).copied().unwrap_or(' ')));
            out.push('\n');
        }
    }
    out
}

/// Scales a value to a bar height, measured in thirds of a row.
fn step(value: u64, highest: u64) -> usize {
    let steps = (ROWS * HEIGHTS.len()) as u64;
    (value * steps / highest.max(1)).min(steps - 1) as usize
}

/// The character in `row` (0 is the bottom) of a bar of height `step`.
fn cell(step: usize, row: usize) -> char {
    match step.checked_sub(row * HEIGHTS.len()) {
        None => ' ',
        Some(height) => HEIGHTS.get(height).copied().unwrap_or('|'),
    }
}

fn ago(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..86_400 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn graph_matches_redis() {
        let sample = |at_s, took_ms| Sample { at_s, took_ms };
        let drawn = draw("command", &[sample(0, 100), sample(990, 300), sample(1000, 500)], 700, 1000);
        let expected = [
            "command - high 500 ms, low 100 ms (all time high 700 ms)",
            &"-".repeat(80),
            "  #",
            " _|",
            " ||",
            "_||",
            "   ",
            "110",
            "60s",
            "ms ",
            "",
        ];
        assert_eq!(drawn, expected.join("\n"));
        assert_eq!(draw("x", &[sample(0, 5)], 5, 0).lines().nth(5), Some("_"), "equal samples are at the bottom");
    }
}
