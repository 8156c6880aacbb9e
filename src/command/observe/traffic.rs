//! The recent history of throughput and latency, which `DYN.TRAFFIC` returns.
//!
//! Only commands that name keys are counted, so that monitoring does not show up as traffic. The history is derived
//! from the counters behind `INFO`, and adds no work to the request path. It keeps whole histograms, because the
//! percentiles of several nodes cannot be combined.

use super::latency::histogram::Merged;
use super::stats::Stats;
use crate::command::table::table;
use crate::dynamo::message::status::Interval;
use std::collections::{BTreeMap, VecDeque};

/// The length of an interval. Intervals end at its multiples in the cluster's time, so they line up across nodes.
pub const INTERVAL_S: u64 = 5;

/// How far back the history goes.
pub const HISTORY_S: u64 = 15 * 60;

/// One node's history.
#[derive(Debug, Default)]
pub struct Traffic {
    /// The intervals, oldest first. Together they span at most [`HISTORY_S`].
    intervals: VecDeque<Interval>,
    /// The counters at the end of the last interval.
    commands: u64,
    latencies: Merged,
}

impl Traffic {
    /// Closes an interval if one has ended since the last call.
    pub fn sample(&mut self, now_s: u64, stats: &Stats) {
        let end_s = now_s - now_s % INTERVAL_S;
        if self.intervals.back().is_some_and(|last| last.end_s == end_s) {
            return;
        }
        let counted = || {
            let commands = table().entries.iter().zip(&stats.commands);
            commands.filter(|(entry, _)| entry.command.keys[0].is_some()).map(|(_, stats)| stats)
        };
        let commands = counted().map(|stats| stats.calls.sum()).sum();
        // After CONFIG RESETSTAT, the counters are lower than before.
        let mut interval =
            Interval { end_s, commands: u64::saturating_sub(commands, self.commands), latencies: vec![] };
        if commands != self.commands {
            let mut latencies = Merged::default();
            counted().filter_map(|stats| stats.times.get()).for_each(|times| latencies.add(times));
            interval.latencies = latencies.since(&self.latencies);
            (self.commands, self.latencies) = (commands, latencies);
        }
        // A clock that was set back must not leave intervals in the future.
        self.intervals.retain(|kept| kept.end_s < end_s && kept.end_s + HISTORY_S > end_s);
        self.intervals.push_back(interval);
    }

    /// The intervals that ended after this time.
    pub fn after(&self, after_s: u64) -> Vec<Interval> {
        self.intervals.iter().filter(|interval| interval.end_s > after_s).cloned().collect()
    }
}

/// The sum of several nodes' intervals that ended at the same time.
#[derive(Debug, Default)]
pub struct Total {
    /// The number of nodes that contributed.
    pub nodes: u64,
    /// The number of commands.
    pub commands: u64,
    /// The latencies of those commands.
    pub latencies: Merged,
}

/// Adds up intervals by the time at which they ended.
pub fn totals(intervals: impl Iterator<Item = Interval>) -> BTreeMap<u64, Box<Total>> {
    let mut totals: BTreeMap<u64, Box<Total>> = BTreeMap::new();
    for interval in intervals {
        let total = totals.entry(interval.end_s).or_default();
        total.nodes += 1;
        total.commands += interval.commands;
        total.latencies.add_buckets(&interval.latencies);
    }
    totals
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(stats: &Stats, name: &str, runs: u64, us: u64) {
        let command = &stats.commands[usize::from(table().named(name.as_bytes()).unwrap().number)];
        command.calls.add(runs);
        command.times.get_or_init(Box::default).add(us, runs);
    }

    fn started() -> (Traffic, Stats) {
        let (mut traffic, stats) = (Traffic::default(), Stats::new(table().entries.len()));
        traffic.sample(1_000, &stats);
        (traffic, stats)
    }

    fn counts(traffic: &Traffic) -> Vec<(u64, u64)> {
        traffic.after(1_000).iter().map(|interval| (interval.end_s, interval.commands)).collect()
    }

    #[test]
    fn each_interval_counts_only_new_commands_that_have_keys() {
        let (mut traffic, stats) = started();
        run(&stats, "get", 7, 10);
        run(&stats, "info", 100, 10);
        traffic.sample(1_004, &stats);
        run(&stats, "eval", 1, 10);
        traffic.sample(1_006, &stats);
        traffic.sample(1_010, &stats);
        stats.reset();
        traffic.sample(1_015, &stats);
        run(&stats, "set", 2, 10);
        traffic.sample(1_020, &stats);
        assert_eq!(counts(&traffic), [(1_005, 8), (1_010, 0), (1_015, 0), (1_020, 2)]);
        assert_eq!(traffic.after(1_015)[0].latencies, [(10, 2)]);
    }

    #[test]
    fn the_history_is_bounded_whatever_the_clock_does() {
        let (mut traffic, stats) = started();
        (1_000..5_000).for_each(|now_s| traffic.sample(now_s, &stats));
        assert_eq!(traffic.after(0).len() as u64, HISTORY_S / INTERVAL_S);
        traffic.sample(2_000, &stats);
        assert_eq!(counts(&traffic), [(2_000, 0)]);
    }

    #[test]
    fn percentiles_cover_the_commands_of_all_nodes() {
        let intervals = [(990, 3), (10, 12)].map(|(runs, us)| {
            let (mut traffic, stats) = started();
            run(&stats, "get", runs, us);
            traffic.sample(1_005, &stats);
            traffic.after(1_000)
        });
        let total = &totals(intervals.into_iter().flatten())[&1_005];
        assert_eq!((total.nodes, total.commands), (2, 1_000));
        assert_eq!([50.0, 99.0, 99.9].map(|percent| total.latencies.percentile_us(percent)), [3, 3, 12].map(Some));
    }
}
