//! Counts how often each of the server's routes runs during a fault, from the counters in INFO.
//!
//! The routes for N = 1, weak quorums and `DYN.SET` are missing, because no scenario allows them.

use super::scenario::{Event, Scenario};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use std::collections::{HashMap, HashSet};
use std::fmt;

pub const UNISOLATED: &str = "transactions_unisolated";

type IsAllowed = fn(&Scenario) -> bool;

/// The counter of each route, and the scenarios that should reach it.
const ROUTES: &[(&str, IsAllowed)] = &[
    ("drafted_operations", |_| true),
    ("drafts_refused", |_| true),
    ("shared_operations", |scenario| scenario.has_crowd() && scenario.setup.regions.is_none()),
    ("forwarded", |_| true),
    ("first_home_takeovers", |_| true),
    ("route_transaction_writes", |_| true),
    ("route_direct_writes", |scenario| scenario.has_event(Event::LostMajority)),
    ("route_heavy_batches", |scenario| scenario.has_kind("bulk-bloom")),
    ("route_chunked_batches", |scenario| scenario.has_kind("huge-list-70k")),
    ("route_sliced_batches", |scenario| scenario.has_kind("many-keys")),
    ("route_validated_batches", |_| true),
    ("route_unlocked_batches", |scenario| scenario.setup.regions.is_none()),
    ("route_backup_batches", |scenario| scenario.has_event(Event::Backup)),
    ("transaction_groups", |_| true),
    ("transactions_recovered", |_| true),
    (UNISOLATED, |scenario| scenario.has_event(Event::LostMajority)),
    ("hedged_reads", |_| true),
    ("read_repairs", |_| true),
    ("hints_placed", |scenario| scenario.setup.nodes > 3 && scenario.setup.regions.is_none()),
];

/// The value of each counter, by process ID, because a restart resets it.
pub struct Counters(HashMap<(u32, &'static str), u64>);

impl Counters {
    /// Leaves out the nodes that do not respond, and the counters that an older release lacks.
    pub fn read(cluster: &Cluster) -> Counters {
        let mut counters = HashMap::new();
        for node in cluster.nodes.iter().filter(|node| node.runs()) {
            let reply = node.try_connect().and_then(|mut connection| connection.try_ask(&["INFO", "dynamo"]));
            let info = reply.ok().filter(|reply| !reply.is_error()).map(|reply| reply.text()).unwrap_or_default();
            for (name, _) in ROUTES {
                let value =
                    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse::<u64>().ok());
                counters.extend(value.map(|value| ((node.pid(), *name), value)));
            }
        }
        Counters(counters)
    }

    pub fn since(mut self, earlier: &Counters) -> Counters {
        self.0.iter_mut().for_each(|(counter, value)| *value -= earlier.0.get(counter).unwrap_or(&0));
        self
    }

    pub fn of(&self, node: &Node, name: &'static str) -> u64 {
        self.0.get(&(node.pid(), name)).copied().unwrap_or(0)
    }
}

/// The totals of all seeds.
#[derive(Default)]
pub struct Routes {
    counts: HashMap<&'static str, u64>,
    allowed: HashSet<&'static str>,
}

impl Routes {
    pub fn allow(&mut self, scenario: &Scenario) {
        self.allowed.extend(ROUTES.iter().filter(|(_, is_allowed)| is_allowed(scenario)).map(|(name, _)| *name));
    }

    pub fn add(&mut self, counters: &Counters) {
        counters.0.iter().for_each(|((_, name), count)| *self.counts.entry(name).or_default() += count);
    }

    /// The routes that a scenario allowed, but that never ran.
    pub fn missed(&self) -> Vec<&'static str> {
        self.allowed.iter().copied().filter(|name| self.counts.get(name) == Some(&0)).collect()
    }
}

impl fmt::Display for Routes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        ROUTES.iter().try_for_each(|(name, _)| match self.counts.get(name) {
            None => writeln!(f, "  {name:26} not counted by this server"),
            Some(0) if self.allowed.contains(name) => writeln!(f, "  {name:26} 0, although it was allowed"),
            Some(count) => writeln!(f, "  {name:26} {count}"),
        })
    }
}
