//! The swarm test: the promises hold for every size, command and fault.
//!
//! Each seed draws a [`scenario`]: a cluster, some kinds of keys, some ways to send commands, and a few faults. The
//! cluster suffers the faults in turn, each with new keys, and heals in between ([`run`]). A pair of keys is judged by
//! the faults of its own home nodes, and [`stalls`] of healthy nodes count as faults too. [`routes`] shows which of the
//! server's paths ran during the faults. Each step also checks every node's peak memory.
//! A seed repeats the scenario, but not the timing or the placement of keys.
//!
//! | variable | effect |
//! |---|---|
//! | `SWARM_SEEDS=7,7,12` | `fixed_seeds` runs these seeds |
//! | `SWARM_MINUTES=60` | how long `fresh_seeds` runs |
//! | `SWARM_STEPS=50` | the number of faults for each seed, or for `full_disk` |
//! | `SWARM_FAULTS=kill,overload` | replaces the drawn faults |
//! | `SWARM_KINDS=json,counter` | replaces the drawn kinds of keys |
//! | `SWARM_SUBSCRIBERS=1` | gives every seed [`subscribers`]; 0 gives none any |
//! | `SWARM_REGIONS=local,exact` | gives every seed [`regions`], and databases of one of these kinds |
//! | `LINEARIZABLE_FAULTY_WRITES=0` | sends only reads to the faulty node, so that no write should be in doubt |

mod crowd;
mod regions;
mod routes;
mod run;
mod scenario;
mod shared_keys;
mod stalls;
mod subscribers;

use super::faults::FAULTS;
use routes::Routes;
use scenario::{Scenario, numbers};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant, UNIX_EPOCH};

const FIXED_SEEDS: RangeInclusive<u64> = 1..=5;

/// Runs all scenarios, and panics afterwards if some have failed.
fn run_all(scenarios: impl Iterator<Item = Scenario>) -> Routes {
    let (mut routes, mut failed, mut findings, mut count) = (Routes::default(), Vec::new(), Vec::new(), 0);
    for scenario in scenarios {
        count += 1;
        routes.allow(&scenario);
        if let Err(found) = run::run(&scenario, &mut routes) {
            failed.push(scenario.seed.to_string());
            findings.extend(found);
        }
    }
    println!("\nThe routes that ran during the faults of {count} seeds:\n{routes}");
    // A summary of the output keeps only what follows the panic.
    assert!(
        failed.is_empty(),
        "{} of {count} seeds failed: SWARM_SEEDS={}\n{}",
        failed.len(),
        failed.join(","),
        findings.join("\n")
    );
    routes
}

#[test]
fn fixed_seeds() {
    run_all(numbers("SWARM_SEEDS").unwrap_or(FIXED_SEEDS.collect()).into_iter().map(Scenario::draw));
}

#[test]
fn every_fault_has_a_fixed_seed() {
    let steps: Vec<_> =
        FIXED_SEEDS.map(Scenario::draw).chain([Scenario::starved_node()]).flat_map(|scenario| scenario.steps).collect();
    for (name, fault) in &FAULTS[1..] {
        assert!(steps.iter().any(|step| step.fault == *fault), "no fixed seed has the fault {name}");
    }
}

#[test]
fn full_disk() {
    run_all(std::iter::once(Scenario::full_disk()));
}

#[test]
fn starved_node() {
    run_all(std::iter::once(Scenario::starved_node()));
}

#[test]
fn every_kind_of_database() {
    run_all(std::iter::once(Scenario::every_kind_of_database()));
}

#[test]
#[ignore = "runs for SWARM_MINUTES, or for an hour"]
fn fresh_seeds() {
    let end = Instant::now() + Duration::from_secs(60 * numbers("SWARM_MINUTES").map_or(60, |minutes| minutes[0]));
    let first = UNIX_EPOCH.elapsed().expect("it is after 1970").as_secs();
    let missed = run_all((first..).take_while(|_| Instant::now() < end).map(Scenario::draw)).missed();
    assert!(missed.is_empty(), "these routes never ran during a fault, although the settings allowed them: {missed:?}");
}
