//! Exports this node's metrics in the Prometheus text format.
//!
//! # Contract
//! - A metric that is also an `INFO` field ([`info::metrics`]) is read by the same code at the same moment, so the two
//!   always agree. A value that `INFO` cannot currently report is omitted.
//! - Names, types and units follow Prometheus's conventions: seconds, bytes, and the suffix `_total` for counters.
//! - Labels identify command groups, phases, tasks, databases and nodes, so their cardinality does not grow with the
//!   data.

use super::alerts::Values;
use super::background::{self, Row};
use super::info;
use super::info::metric::Kind;
use super::latency::histogram::Merged;
use super::phases::Phase;
use crate::command::dynamis::regions::{self, Region};
use crate::command::table::{Entry, table as commands};
use crate::command::{DYNAMIS_VERSION, REDIS_VERSION, Server};
use crate::domain::key::DATABASES;
use crate::membership::view::Node;
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The HTTP `Content-Type` of [`text`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The bounds of the histograms' buckets: powers of two in microseconds, from 32 µs to 17 s.
const BOUNDS: RangeInclusive<u32> = 5..=24;

/// All metrics of this node.
pub fn text(server: &Arc<Server>) -> String {
    let mut page = Page { text: String::new() };
    page.family("dynamis_build_info", Kind::Gauge, "Always 1; the labels identify the running release.");
    let labels = format!("version=\"{DYNAMIS_VERSION}\",redis_version=\"{REDIS_VERSION}\"");
    page.sample("dynamis_build_info", &labels, 1);
    for (metric, value) in info::numbers(server) {
        page.family(metric.name, metric.kind, metric.help);
        page.sample(metric.name, "", value);
    }
    write_groups(server, &mut page);
    write_phases(server, &mut page);
    write_tasks(server, &mut page);
    write_members(server, &mut page);
    write_regions(&regions::report(&server.coordinator), &mut page);
    if !server.coordinator.replica().is_backfilling() {
        write_databases(server, &mut page);
    }
    page.text
}

/// The current values of the metrics that are also fields of INFO.
pub fn values(server: &Arc<Server>) -> Values {
    info::numbers(server).into_iter().map(|(metric, value)| (metric.name, value)).collect()
}

/// A metric's name, its help text, and a function that reads its value.
type Figure<T> = (&'static str, &'static str, fn(&T) -> u64);

/// The statistics of one command group.
#[derive(Default)]
struct GroupStats {
    calls: u64,
    failed: u64,
    rejected: u64,
    times: Merged,
}

fn write_groups(server: &Server, page: &mut Page) {
    let mut groups: BTreeMap<&str, GroupStats> = BTreeMap::new();
    for (Entry { command, .. }, stats) in commands().entries.iter().zip(&server.stats.commands) {
        let group = groups.entry(command.group.name()).or_default();
        group.calls += stats.calls.sum();
        group.failed += stats.failed.sum();
        group.rejected += stats.rejected.sum();
        stats.times.get().iter().for_each(|times| group.times.add(times));
    }
    let counters: [Figure<GroupStats>; 3] = [
        ("dynamis_commands_total", "Commands run, by command group.", |group| group.calls),
        ("dynamis_commands_failed_total", "Commands that ran and returned an error.", |group| group.failed),
        (
            "dynamis_commands_rejected_total",
            "Commands rejected before running, for example for wrong arity or missing authentication.",
            |group| group.rejected,
        ),
    ];
    for (name, help, count) in counters {
        page.family(name, Kind::Counter, help);
        groups.iter().for_each(|(group, of)| page.sample(name, &format!("group=\"{group}\""), count(of)));
    }
    let name = "dynamis_command_duration_seconds";
    page.family(
        name,
        Kind::Histogram,
        "Command latency, including waits for other nodes. Recorded while latency-tracking is on.",
    );
    groups.iter().for_each(|(group, of)| page.histogram(name, &format!("group=\"{group}\""), &of.times));
}

fn write_phases(server: &Server, page: &mut Page) {
    let name = "dynamis_request_phase_duration_seconds";
    page.family(
        name,
        Kind::Histogram,
        "Time that requests spent in each phase. Recorded while latency-tracking is on.",
    );
    for phase in Phase::ALL {
        let mut times = Merged::default();
        times.add(server.stats.phases.times(phase));
        page.histogram(name, &format!("phase=\"{}\"", phase.name()), &times);
    }
}

fn write_tasks(server: &Server, page: &mut Page) {
    let rows = background::rows(server);
    let figures: [(Figure<Row>, Kind); 2] = [
        (
            ("dynamis_background_paused", "1 while the task is paused by DYN.BACKGROUND PAUSE.", |row| {
                u64::from(row.stats.pause_left.is_some())
            }),
            Kind::Gauge,
        ),
        (("dynamis_background_task_bytes_total", "Bytes processed by the task.", |row| row.bytes), Kind::Counter),
    ];
    for ((name, help, number), kind) in figures {
        page.family(name, kind, help);
        rows.iter().for_each(|row| page.sample(name, &format!("task=\"{}\"", row.task.name()), number(row)));
    }
}

fn write_regions(regions: &[Region], page: &mut Page) {
    // Prometheus often attaches a label `region` of its own to each target.
    let label = |region: &Region| format!("peer_region=\"{}\"", region.name);
    page.gauges(
        "dynamis_region_round_trip_seconds",
        "Round trip to the nearest reachable peer in the region.",
        regions.iter().filter_map(|region| Some((label(region), region.round_trip?.as_secs_f64()))),
    );
    page.gauges(
        "dynamis_region_behind_seconds",
        "Age of this node's oldest write that a node of the region may lack.",
        regions.iter().map(|region| (label(region), region.behind.as_secs_f64())),
    );
    let counters: [Figure<Region>; 2] = [
        ("dynamis_region_missed_writes_total", "Copies for the region that were left to repair.", |of| {
            of.missed_writes
        }),
        ("dynamis_region_sent_bytes_total", "Bytes of the requests to the region.", |of| of.sent_bytes),
    ];
    for (name, help, count) in counters.into_iter().filter(|_| !regions.is_empty()) {
        page.family(name, Kind::Counter, help);
        regions.iter().for_each(|region| page.sample(name, &label(region), count(region)));
    }
}

fn write_members(server: &Server, page: &mut Page) {
    let (view, replica) = (server.coordinator.view(), server.coordinator.replica());
    let label = |node: &Node| format!("member=\"{}\"", node.id);
    let others = || view.nodes.iter().filter_map(|node| Some((node, node.link.as_ref()?)));
    page.gauges(
        "dynamis_member_reachable",
        "Whether this node can reach the node with this ID (see DYN.MEMBERS).",
        view.nodes.iter().map(|node| (label(node), u64::from(node.is_reachable()))),
    );
    let stable = server.coordinator.stability().status();
    let is_awaited = |node: &Node| u64::from(stable.is_stalled && node.tag == stable.holder);
    let with_address = |node: &Node| format!("{},address=\"{}\"", label(node), node.client_address());
    page.gauges(
        "dynamis_member_awaited",
        "Whether garbage collection is stalled, and waits for the node with this ID.",
        view.nodes.iter().map(|node| (with_address(node), is_awaited(node))),
    );
    page.gauges(
        "dynamis_member_answer_seconds",
        "Typical response time of the peer, as measured by this node.",
        others()
            .filter(|(node, _)| node.health.typical_us() > 0)
            .map(|(node, _)| (label(node), f64::from(node.health.typical_us()) / 1e6)),
    );
    page.gauges(
        "dynamis_member_unsent_bytes",
        "Bytes queued for sending to the peer.",
        others().map(|(node, link)| (label(node), link.queued_bytes())),
    );
    page.gauges(
        "dynamis_member_hinted_bytes",
        "Hinted copies that this node keeps for the peer until it returns.",
        others().map(|(node, _)| (label(node), replica.hinted_bytes(node.tag))),
    );
}

fn write_databases(server: &Server, page: &mut Page) {
    let (mapping, replica) = (server.coordinator.databases(), server.coordinator.replica());
    let counts: Vec<_> = (0..DATABASES).map(|database| replica.keyspace(mapping.stored(database))).collect();
    let figures: [Figure<(u64, u64)>; 2] = [
        ("dynamis_keys", "Keys of which this node keeps a copy.", |counts| counts.0),
        ("dynamis_keys_expiring", "Keys that have an expiry.", |counts| counts.1),
    ];
    for (name, help, count) in figures {
        page.family(name, Kind::Gauge, help);
        for (database, counts) in counts.iter().enumerate() {
            page.sample(name, &format!("database=\"{database}\""), count(counts));
        }
    }
}

/// The output that is being rendered.
struct Page {
    text: String,
}

impl Page {
    /// Begins a family of samples.
    fn family(&mut self, name: &str, kind: Kind, help: &str) {
        // Writing to a String cannot fail.
        let _ = writeln!(self.text, "# HELP {name} {help}\n# TYPE {name} {}", kind.name());
    }

    /// Writes a family of labelled gauges, or nothing if there are no samples.
    fn gauges<T: Display>(&mut self, name: &str, help: &str, samples: impl Iterator<Item = (String, T)>) {
        let mut samples = samples.peekable();
        if samples.peek().is_some() {
            self.family(name, Kind::Gauge, help);
            samples.for_each(|(labels, value)| self.sample(name, &labels, value));
        }
    }

    /// Writes the samples of a histogram, converted from microseconds to seconds.
    fn histogram(&mut self, name: &str, labels: &str, times: &Merged) {
        let bucket = format!("{name}_bucket");
        for power in BOUNDS {
            let bound = f64::from(1_u32 << power) / 1e6;
            self.sample(&bucket, &format!("{labels},le=\"{bound}\""), times.below_power(power));
        }
        self.sample(&bucket, &format!("{labels},le=\"+Inf\""), times.runs());
        self.sample(&format!("{name}_sum"), labels, times.sum_us() as f64 / 1e6);
        self.sample(&format!("{name}_count"), labels, times.runs());
    }

    /// Writes one sample. `labels` is inserted verbatim, so its values must not need escaping.
    fn sample(&mut self, name: &str, labels: &str, value: impl Display) {
        let _ = match labels {
            "" => writeln!(self.text, "{name} {value}"),
            labels => writeln!(self.text, "{name}{{{labels}}} {value}"),
        };
    }
}
