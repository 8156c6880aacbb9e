//! Deterministic simulation of complete nodes. A seed determines the faults: network failures, machine crashes, data
//! loss on disks, and clock jumps. After all faults have healed, every guarantee must have held. See
//! docs/developing.md. The [`swarm`] checks the replies of Redis commands. The seeds in this file check what Redis cannot
//! judge: siblings, and the writes that merge after a network partition.
//!
//!     cargo test --features simulation --test simulation                        every test
//!     SIMULATION_SEED=17 cargo test --features simulation --test simulation -- seeds_keep   one seed
//!
//! | variable | meaning |
//! |---|---|
//! | `SIMULATION_SEED` | runs only this seed |
//! | `SIMULATION_SEEDS` | the number of seeds to run, starting at 0 or at `SIMULATION_FROM` |
//! | `SIMULATION_REDIS_8` | if set, runs only the seeds that have field expiry and Bloom filters |
//! | `SIMULATION_SECONDS` | keeps running new seeds for this many seconds |
//! | `DYNAMIS_MUTATION` | deliberately breaks a rule; the value names a `Mutation` |
//! | `SIMULATION_LOG` | a filter such as `debug`; prints the nodes' logs with node names and the simulated time |

mod atomicity_histories;
mod availability;
mod checker;
mod clients;
mod clock;
mod collection_histories;
mod connection;
mod copied_disks;
mod counter_load;
mod counting;
mod default_histories;
mod disk;
mod draft_histories;
mod environment;
mod faults;
mod field_expiry;
mod filters;
mod gathering;
#[path = "../harness/mod.rs"]
#[expect(dead_code, reason = "the black box tests use more of it")]
mod harness;
mod histories;
mod latency_histories;
mod lease_waivers;
mod machine;
mod model_node;
mod moves;
mod one_fault;
mod one_round_histories;
mod durable_model;
mod one_round_model;
mod operator;
mod panics;
mod pop_histories;
mod read_histories;
mod read_lease_histories;
mod read_lease_model;
mod records;
mod regions;
mod ring_change_model;
mod ring_histories;
mod round_trips;
mod routing_histories;
mod run;
mod serializability;
mod suspension;
mod swarm;
mod takeover_model;
mod transaction_histories;

/// The generator and the checker, which the [`swarm`] shares with the tests of real processes.
#[path = "../cluster/linearizable"]
#[expect(dead_code, reason = "the black box tests use more of it")]
mod linearizable {
    pub mod checker;
    pub mod commands;
    pub mod exchange;
    pub mod history;
    pub mod model;
    pub mod redis_8;
    pub mod report;
    pub mod sizes;
    pub mod workload;
}

use dynamis::domain::fault_injection::Mutation;
use environment::{mutation, variable, with_logging};
use faults::Plan;
use run::Summary;
use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

/// The default number of seeds.
const SEEDS: u64 = 48;

/// The number of seeds that `compat-tests/soak --mutations` tries for each mutation.
const MUTATED_SEEDS: u64 = 100;

/// The number of seeds to search when the known ones no longer detect a mutation. Any change to the messages between
/// nodes changes every history.
const SEARCHED_SEEDS: u64 = 1000;

/// The number of simulations that run in parallel.
const THREADS: usize = 2;

/// Mutations, each with seeds that detect it. `compat-tests/soak --mutations` finds more.
const CAUGHT_BY: &[(Mutation, &[u64])] = &[
    (Mutation::MergeDropsSibling, &[0, 1, 2]),
    (Mutation::PutIsMerge, &[0, 1, 2]),
    (Mutation::ActorSurvivesCrash, &[3, 18, 19, 25]),
    (Mutation::HintForgotten, &[12, 13, 11, 24, 94, 107]),
    (Mutation::ExchangeSkipsLeaves, &[0, 1, 2, 5, 6]),
    (Mutation::ReapsByTimer, &[5, 2, 13, 15, 84]),
    (Mutation::ChangesAppliedUnseen, &[13, 21, 37, 45, 53, 61]),
    (Mutation::FallbacksReportAbsent, &[12, 6, 28, 54, 60, 76]),
    (Mutation::WriteReturnsWholeContext, &[0]),
    (Mutation::IdsInContexts, &[1, 0]),
    (Mutation::RetrySkipsQuorum, &[16, 31]),
];

/// Runs a seed.
fn run_seed(seed: u64, mutation: Option<Mutation>) -> Result<Summary, String> {
    with_logging(|| run::run(Plan::draw(seed), mutation))
}

/// The totals of several seeds.
#[derive(Default)]
struct Tally {
    held: usize,
    acknowledged: usize,
    unsure: usize,
    probes: usize,
    partitioned_writes: usize,
    reaped: u64,
    healed_ms: u64,
    failed: BTreeSet<u64>,
}

/// Runs seeds in parallel, starting at `from`, while `should_run` accepts them. Calls `report` as soon as one fails.
fn run_seeds(
    from: u64,
    mutation: Option<Mutation>,
    should_run: impl Fn(u64) -> bool + Sync,
    report: impl Fn(u64, &str) + Sync,
) -> Tally {
    let (next, tally) = (AtomicU64::new(from), Mutex::new(Tally::default()));
    let work = || {
        loop {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !should_run(seed) {
                return;
            }
            if std::env::var_os("SIMULATION_REDIS_8").is_some() && !faults::has_redis_8(seed) {
                continue;
            }
            let result = run_seed(seed, mutation);
            let mut tally = tally.lock().unwrap();
            match result {
                Ok(summary) => {
                    tally.held += 1;
                    tally.acknowledged += summary.acknowledged;
                    tally.unsure += summary.unsure;
                    tally.probes += summary.probes;
                    tally.partitioned_writes += summary.partitioned_writes;
                    tally.reaped += summary.reaped;
                    tally.healed_ms = tally.healed_ms.max(summary.healed_ms);
                }
                Err(why) => {
                    report(seed, &why);
                    tally.failed.insert(seed);
                }
            }
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));
    tally.into_inner().unwrap()
}

/// Under any faults, no acknowledged write is lost, no deleted value returns, all replicas converge, and every
/// increment counts exactly once.
#[test]
fn seeds_keep_every_promise() {
    let mutation = mutation();
    let (from, count) = match variable("SIMULATION_SEED") {
        Some(seed) => (seed, 1),
        None => (variable("SIMULATION_FROM").unwrap_or(0), variable("SIMULATION_SEEDS").unwrap_or(SEEDS)),
    };
    if count == 1 {
        println!("{:#?}", Plan::draw(from));
    }
    let until = variable("SIMULATION_SECONDS").map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let should_run = |seed: u64| until.map_or(seed < from + count, |until| Instant::now() < until);
    let report = |seed: u64, why: &str| eprintln!("seed {seed}: {why}\n{}", command(seed));
    let tally = run_seeds(from, mutation, should_run, report);
    let Tally { held, acknowledged, unsure, probes, partitioned_writes, reaped, healed_ms, failed } = tally;
    println!("{held} seeds held: {acknowledged} writes acknowledged, {unsure} unsure");
    println!("{reaped} tombstones were reaped, all was healed within {healed_ms} ms");
    println!("{probes} probes were checked, and {partitioned_writes} writes had to succeed in a network partition");
    let commands: Vec<String> = failed.iter().map(|seed| command(*seed)).collect();
    assert!(failed.is_empty(), "seeds that broke a promise: {failed:?}\n{}", commands.join("\n"));
    assert!(held < SEEDS as usize || probes.min(partitioned_writes) >= 60, "the seeds hardly test availability");
}

/// Prints the report of `compat-tests/soak --mutations`.
#[test]
#[ignore = "it takes minutes and shows what every_broken_rule_is_noticed proves: compat-tests/soak --mutations"]
fn which_seeds_notice_each_broken_rule() {
    let from = variable("SIMULATION_FROM").unwrap_or(0);
    let count = variable("SIMULATION_SEEDS").unwrap_or(MUTATED_SEEDS);
    for mutation in Mutation::ALL {
        let noticed = run_seeds(from, Some(mutation), |seed| seed < from + count, |_, _| {}).failed;
        println!("{mutation:?}: noticed by {} of {count} seeds: {:?}", noticed.len(), noticed);
    }
}

fn command(seed: u64) -> String {
    let mutation = mutation().map_or(String::new(), |mutation| format!("DYNAMIS_MUTATION={mutation:?} "));
    format!(
        "{mutation}SIMULATION_SEED={seed} cargo test --features simulation --test simulation -- seeds_keep --nocapture"
    )
}

/// A passing seed means something only if the checkers detect injected bugs.
#[test]
fn every_broken_rule_is_noticed() {
    let only = mutation();
    for (mutation, seeds) in CAUGHT_BY.iter().filter(|(rule, _)| only.is_none_or(|only| only == *rule)) {
        let caught = seeds.iter().find(|seed| run_seed(**seed, Some(*mutation)).is_err());
        println!("{mutation:?} is detected by the known seed {caught:?}");
        assert!(
            caught.is_some() || is_detected_by_other_seeds(*mutation),
            "{mutation:?} was detected neither by the seeds {seeds:?} nor by the search"
        );
    }
}

fn is_detected_by_other_seeds(mutation: Mutation) -> bool {
    let found = AtomicBool::new(false);
    let should_run = |seed: u64| seed < SEARCHED_SEEDS && !found.load(Ordering::Relaxed);
    let report = |seed: u64, why: &str| {
        eprintln!("{mutation:?} is noticed by seed {seed}, which belongs in CAUGHT_BY: {why}");
        found.store(true, Ordering::Relaxed);
    };
    run_seeds(0, Some(mutation), should_run, report);
    found.into_inner()
}

fn scripted_histories() -> impl Iterator<Item = &'static (Mutation, histories::History)> {
    histories::HISTORIES
        .iter()
        .chain(copied_disks::HISTORIES)
        .chain(default_histories::HISTORIES)
        .chain(latency_histories::HISTORIES)
        .chain(pop_histories::HISTORIES)
        .chain(routing_histories::HISTORIES)
        .chain(one_round_histories::HISTORIES)
        .chain(atomicity_histories::HISTORIES)
        .chain(ring_histories::HISTORIES)
        .chain(collection_histories::HISTORIES)
        .chain(draft_histories::HISTORIES)
        .chain(read_histories::HISTORIES)
        .chain(read_lease_histories::HISTORIES)
        .chain(regions::local::HISTORIES)
        .chain(suspension::HISTORIES)
        .chain(transaction_histories::HISTORIES)
}

/// Looks for a timing with which a history fails because of its mutation. It must never fail without the mutation.
fn check_history(mutation: Mutation, history: histories::History) -> Result<String, String> {
    for timing in 0..run::TIMINGS_MAX {
        run::TIMING.set(timing);
        let run = |mutation| with_logging(|| histories::run_history(history, mutation));
        run(None).map_err(|why| format!("is off, but its history failed with timing {timing}: {why}"))?;
        if let Err(why) = run(Some(mutation)) {
            return Ok(format!("is detected with timing {timing}: {why}"));
        }
    }
    Err("went unnoticed".to_owned())
}

/// Each scripted history must pass without its mutation and fail with it. `DYNAMIS_MUTATION` selects one mutation.
#[test]
fn each_scripted_history_detects_its_mutation() {
    let only = mutation();
    let wanted: Vec<_> = scripted_histories().filter(|(rule, _)| only.is_none_or(|only| only == *rule)).collect();
    let (next, faults) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        while let Some((rule, history)) = wanted.get(next.fetch_add(1, Ordering::Relaxed)) {
            match check_history(*rule, *history) {
                Ok(report) => println!("{rule:?} {report}"),
                Err(why) => faults.lock().unwrap().push(format!("{rule:?} {why}")),
            }
        }
    };
    std::thread::scope(|scope| (0..THREADS).for_each(|_| drop(scope.spawn(work))));
    let faults = faults.into_inner().unwrap();
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn every_mutation_has_seeds_a_scripted_history_or_a_model() {
    let has_seeds = |rule: &Mutation| {
        CAUGHT_BY.iter().any(|(caught, _)| caught == rule) || swarm::MUTATIONS.iter().any(|(caught, ..)| caught == rule)
    };
    let has_history = |rule: &Mutation| scripted_histories().any(|(needed, _)| needed == rule);
    let has_model = |rule: &Mutation| {
        one_round_model::MUTATIONS.iter().any(|(modeled, ..)| modeled == rule)
            || durable_model::MUTATIONS.iter().any(|(modeled, ..)| modeled == rule)
            || read_lease_model::MUTATIONS.iter().any(|(modeled, ..)| modeled == rule)
    };
    let is_unproven = |rule: &Mutation| !has_seeds(rule) && !has_history(rule) && !has_model(rule);
    let unproven: Vec<_> = Mutation::ALL.into_iter().filter(is_unproven).collect();
    assert_eq!(unproven, []);
}

#[test]
fn a_third_of_the_seeds_change_the_ring_and_cover_every_kind_of_change() {
    let plans: Vec<Plan> = (0..SEEDS).map(Plan::draw).collect();
    let moving = plans.iter().filter(|plan| !plan.moves.is_empty()).count();
    assert!(3 * moving >= plans.len(), "{moving} of {} seeds", plans.len());
    let kinds: BTreeSet<String> = plans
        .iter()
        .flat_map(|plan| &plan.moves)
        .map(|(_, what)| format!("{what:?}").split('(').next().unwrap_or_default().to_owned())
        .collect();
    assert_eq!(kinds.iter().map(String::as_str).collect::<Vec<_>>(), ["Burn", "Join", "Leave", "Quorums", "Weigh"]);
}

/// A failing seed can be debugged only if it is reproducible.
#[test]
fn one_seed_gives_one_history() {
    for seed in [1, 2, 7, 9] {
        assert_eq!(run_seed(seed, None), run_seed(seed, None), "seed {seed} produced two different histories");
    }
}
