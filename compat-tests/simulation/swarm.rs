//! The simulated swarm: Redis could have given every reply, however the faults overlap.
//!
//! Each seed draws a [`scenario`]. Its [`clients`] use the generator of the linearizability tests while an [`outage`]
//! unfolds. The cluster must then recover by itself, and a real Redis [judges](judge) the history. [`terms`] has the
//! only exceptions, which are those of the manual. A seed repeats its history exactly on the same source.
//!
//! | variable | effect |
//! |---|---|
//! | `SWARM_SEEDS=7,12` | `fixed_seeds` runs these seeds. For a single one, it prints every operation |
//! | `SWARM_MINUTES=60` | how long `fresh_seeds` runs |
//! | `SWARM_REGIONS=1` | `fresh_seeds` skips the seeds without regions |
//! | `SWARM_LEASES=1` | `fresh_seeds` skips the seeds without read leases |
//! | `SIMULATION_FROM=1000` | the first seed of `fresh_seeds`, which otherwise comes from the time of day |

mod clients;
mod judge;
mod outage;
mod scenario;
mod terms;

use crate::environment::{mutation, variable, with_logging};
use crate::faults::Fault;
use crate::linearizable::report::Report;
use crate::panics;
use crate::run::{TIMING, TIMINGS_MAX};
use dynamis::domain::fault_injection::{Mutation, mutate};
use judge::Judge;
use outage::{OTHER_VOTERS, Record};
use scenario::{Crash, Scenario, Setup, Step, Trouble};
use std::collections::BTreeMap;
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant, UNIX_EPOCH};

const FIXED_SEEDS: Range<u64> = 2..36;

/// Seeds with rare events.
const RARE_SEEDS: [u64; 19] = [
    905_835_824, // The voter of a lost draft returns after a power cut.
    905_911_557, // A paged hash is read while a transaction writes it.
    905_987_400, // A full disk gets room between two forwarded writes of one key.
    906_998_986, // A script meets a full disk between two undeclared keys.
    907_370_919, // A joining node receives a transaction's result before its changes.
    908_026_511, // A full disk sends a write back while the next one waits for another round.
    908_026_574, // A catch-up brings the result of a lost draft that is a patch.
    908_248_851, // A node writes a checkpoint between a kill and a power cut.
    908_349_193, // The link is broken between the first two home nodes that grant a lock, and their copies differ.
    909_426_147, // A voter that is catching up after a power cut is asked about a draft that its origin has fenced.
    909_426_539, // A region's first home writes a key while its grants do not count, after a power cut.
    910_039_952, // A node that is rebuilding executes a transaction that increments a borrowed counter.
    910_655_619, // The ring shrinks to two nodes, and a newcomer then copies from the one that has missed a write.
    913_759_573, // XSETID names the lowest ID after the oldest entry was deleted.
    913_891_604, // Two nodes have lost drafts of one key, and the third has lost power.
    952_327_624, // A blocking pop in a pipeline reaches no majority.
    952_866_208, // Writes turn to a fallback node just before their deadline.
    953_047_541, // A node loses power seconds after a kill has interrupted its draft.
    954_756_114, // A node of a small region is killed before the other region has a large hash that was just replaced.
];

/// The mutations that only the swarm detects, each with a seed that does and the timing to try first. If no timing works
/// any more, run `fresh_seeds` with `DYNAMIS_MUTATION` to find another.
pub const MUTATIONS: [(Mutation, u64, u64); 1] = [(Mutation::RunsWithoutMajority, 4, 0)];

/// The variable that tells a process of `fresh_seeds` to run one minute, and where to write its totals.
const TOTALS_FILE: &str = "SWARM_TOTALS_FILE";

/// The first seed grows by this much in a minute, so a later run repeats no seed of an earlier one.
const SEEDS_PER_MINUTE_MAX: u64 = 6_000;

/// A seed takes seconds, unless it blocks the simulation's only thread.
const SEED_TIME_MAX: Duration = Duration::from_secs(600);

/// Each seed gets a new thread, because the server keeps some state in thread-local variables.
fn simulate(scenario: &Scenario, mutation: Option<Mutation>) -> Result<Record, String> {
    let (sender, receiver) = mpsc::channel();
    let timing = TIMING.get();
    let run = move || {
        TIMING.set(timing);
        mutate(mutation);
        let _ = sender.send(with_logging(|| panics::forbid(|| outage::run(scenario))));
    };
    thread::scope(|scope| {
        thread::Builder::new().stack_size(16 << 20).spawn_scoped(scope, run).expect("a thread starts");
        receiver.recv_timeout(SEED_TIME_MAX).unwrap_or_else(|_| {
            // The thread cannot be stopped, and an exit discards what the test runner has captured.
            let _ = writeln!(std::io::stderr(), "\nFAILED to end: {scenario}\n{}", replay_command(scenario.seed));
            std::process::exit(1)
        })
    })
}

/// The result of one seed.
#[derive(Default)]
struct Verdict {
    /// The broken promises.
    findings: Vec<String>,
    /// The faults, with their times.
    events: Vec<String>,
    counts: BTreeMap<&'static str, u64>,
    report: Report,
}

fn run_seed(judge: &mut Judge, scenario: &Scenario, mutation: Option<Mutation>) -> Verdict {
    let Record { pairs, failures, events, mut counts, recovery } = match simulate(scenario, mutation) {
        Ok(record) => record,
        Err(why) => return Verdict { findings: vec![why], ..Verdict::default() },
    };
    let (all, (report, exceptions)) = (pairs.len(), judge.check(pairs, scenario.setup.kind == "exact"));
    exceptions.iter().for_each(|exception| *counts.entry(exception.name()).or_default() += 1);
    let report = Report { failures, ..report };
    let totals = [
        ("pairs", all),
        ("unchecked pairs", exceptions.len() + report.undecided.len()),
        ("unchecked pairs: the search gave up", report.undecided.len()),
        ("operations", report.operations.len()),
        ("errors", report.failures.len()),
    ];
    counts.extend(totals.map(|(name, count)| (name, count as u64)));
    let findings = recovery.err().into_iter().chain(report.summary(str::to_owned)).collect();
    Verdict { findings, events, counts, report }
}

/// Runs seeds on all cores, and panics afterwards if some have failed. Returns the totals of their counts.
fn run_all(seeds: impl Iterator<Item = u64> + Send) -> BTreeMap<&'static str, u64> {
    let (is_single, started) = (seeds.size_hint().1 == Some(1), Instant::now());
    let (seeds, totals, failed) = (Mutex::new(seeds), Mutex::new(BTreeMap::new()), Mutex::new(Vec::new()));
    let work = || {
        let mut judge = Judge::start();
        for seed in std::iter::from_fn(|| seeds.lock().unwrap().next()) {
            let scenario = Scenario::draw(seed, &judge.kinds);
            let Verdict { findings, events, counts, report } = run_seed(&mut judge, &scenario, mutation());
            if is_single {
                println!("{}\n{}", report.history(), report.details(str::to_owned));
            }
            if !findings.is_empty() {
                let (events, findings) = (events.join("\n  "), findings.join("\n"));
                println!("\nFAILED {scenario}\n  {events}\n{findings}\n{}", replay_command(seed));
                failed.lock().unwrap().push(seed);
            }
            for (name, count) in counts.into_iter().chain([
                ("seeds", 1),
                ("seeds with leases", u64::from(scenario.setup.lease_clocks.is_some())),
                (scenario.setup.kind, u64::from(!scenario.setup.regions.is_empty())),
            ]) {
                *totals.lock().unwrap().entry(name).or_insert(0) += count;
            }
        }
    };
    let threads = if is_single { 1 } else { thread::available_parallelism().map_or(1, usize::from) };
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(work))));
    let (totals, failed) = (totals.into_inner().unwrap(), failed.into_inner().unwrap());
    println!("\nIn {} seconds: {totals:#?}", started.elapsed().as_secs());
    assert!(failed.is_empty(), "{} seeds failed: {failed:?}", failed.len());
    totals
}

fn assert_most_are_checked(unchecked: u64, pairs: u64) {
    assert!(10 * unchecked <= pairs, "more than a tenth of the pairs met an exception");
}

fn replay_command(seed: u64) -> String {
    let mutation = mutation().map_or(String::new(), |mutation| format!("DYNAMIS_MUTATION={mutation:?} "));
    let program = std::env::args().next().unwrap_or_default();
    format!("{mutation}SWARM_SEEDS={seed} {program} swarm::fixed_seeds --nocapture")
}

#[test]
fn fixed_seeds() {
    if let Ok(seeds) = std::env::var("SWARM_SEEDS") {
        let seeds: Vec<u64> = seeds.split(',').map(|seed| seed.parse().expect("SWARM_SEEDS lists numbers")).collect();
        run_all(seeds.into_iter());
        return;
    }
    let totals = run_all(FIXED_SEEDS.chain(RARE_SEEDS));
    assert_most_are_checked(totals["unchecked pairs"], totals["pairs"]);
    assert!(totals["leased reads"] > 0, "no node read alone");
    assert!(totals["suspensions"] > 0, "no machine was suspended");
    assert!(totals["collections with a node down"] > 0, "overlapping restarts stopped garbage collection");
}

#[test]
fn each_listed_seed_detects_its_mutation() {
    let mut judge = Judge::start();
    for (mutation, seed, known_timing) in MUTATIONS {
        let scenario = Scenario::draw(seed, &judge.kinds);
        // Any change to the server reorders its events, so the fault may need another timing.
        let detects = |timing: &u64| {
            TIMING.set(*timing);
            !run_seed(&mut judge, &scenario, Some(mutation)).findings.is_empty()
        };
        let timing = (known_timing..known_timing + TIMINGS_MAX).find(detects);
        assert!(timing.is_some(), "seed {seed} no longer detects {mutation:?}");
        println!("{mutation:?} is detected with timing {timing:?}");
    }
}

/// Each minute runs in a process of its own, because a seed leaves about ten megabytes allocated.
#[test]
#[ignore = "runs for SWARM_MINUTES, or for an hour"]
fn fresh_seeds() {
    let now = UNIX_EPOCH.elapsed().expect("it is after 1970");
    let first = variable("SIMULATION_FROM").unwrap_or(now.as_secs() % 10_000_000 * 100);
    if let Some(path) = std::env::var_os(TOTALS_FILE) {
        return run_one_minute(first, Path::new(&path));
    }
    println!("The first seed is {first}.");
    let (mut totals, mut failed_minutes) = (BTreeMap::<String, u64>::new(), Vec::new());
    for minute in 0..variable("SWARM_MINUTES").unwrap_or(60) {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        let status = Command::new(std::env::args().next().expect("the program has a name"))
            .args(["swarm::fresh_seeds", "--ignored", "--nocapture"])
            .env("SIMULATION_FROM", (first + minute * SEEDS_PER_MINUTE_MAX).to_string())
            .env(TOTALS_FILE, file.path())
            .status()
            .expect("the program starts");
        if !status.success() {
            println!("Minute {minute} has FAILED: {status}");
            failed_minutes.push(minute);
            continue;
        }
        let counts: BTreeMap<String, u64> = serde_json::from_reader(file.as_file()).expect("the totals of a minute");
        counts.into_iter().for_each(|(name, count)| *totals.entry(name).or_default() += count);
    }
    println!("\nIn all the minutes that passed: {totals:#?}");
    assert!(failed_minutes.is_empty(), "these minutes failed: {failed_minutes:?}");
    // The share of a few seeds says little.
    if totals["seeds"] >= 100 {
        assert_most_are_checked(totals["unchecked pairs"], totals["pairs"]);
    }
}

fn run_one_minute(first: u64, totals_file: &Path) {
    let end = Instant::now() + Duration::from_secs(60);
    let is_wanted = |seed: &u64| {
        let setup = Scenario::draw(*seed, &[]).setup;
        (variable("SWARM_REGIONS").is_none() || !setup.regions.is_empty())
            && (variable("SWARM_LEASES").is_none() || setup.lease_clocks.is_some())
    };
    let totals = run_all((first..first + SEEDS_PER_MINUTE_MAX).filter(is_wanted).take_while(|_| Instant::now() < end));
    std::fs::write(totals_file, serde_json::to_vec(&totals).unwrap()).expect("the totals can be written");
}

fn run_script(judge: &mut Judge, setup: Setup, steps: Vec<Step>) -> Verdict {
    let scenario = Scenario::scripted(setup, steps, &judge.kinds);
    run_seed(judge, &scenario, mutation())
}

/// Fills the disk of each of these nodes, in a run of its own.
fn one_full_disk_causes_no_error(kind: &'static str, regions: &[Range<usize>], nodes: Range<usize>) {
    let mut judge = Judge::start();
    for full in nodes.map(Trouble::FullDisk) {
        let setup = Setup { kind, regions: regions.to_vec(), ..Setup::with_defaults(regions[regions.len() - 1].end) };
        let steps = vec![Step::Begin(full.clone()), Step::Wait(1_500), Step::End(full)];
        let Verdict { findings, counts, .. } = run_script(&mut judge, setup, steps);
        assert_eq!(findings, [""; 0]);
        assert!(counts["commits beside a full disk"] > 0, "no transaction had a full home node");
    }
}

/// The first region has two of a key's three home nodes. If one of them is full, transactions need the distant one.
#[test]
fn one_full_disk_causes_no_error_in_an_exact_database_with_regions() {
    one_full_disk_causes_no_error("exact", &[0..2, 2..4], 0..2);
}

/// A region with two nodes needs its distant spare voter as soon as one of them is full.
#[test]
fn one_full_disk_causes_no_error_in_a_local_database() {
    one_full_disk_causes_no_error("local", &[0..2, 2..4], 0..1);
}

#[test]
fn a_forgotten_node_returns_once_its_disk_has_room() {
    let (down, full) = (Trouble::Down(1, Crash::Stop), Trouble::FullDisk(1));
    let begin = [Step::Begin(down.clone()), Step::Wait(8_000), Step::Begin(full.clone())];
    let steps = begin.into_iter().chain([Step::End(down), Step::Wait(1_500), Step::End(full)]).collect();
    let setup = Setup { self_healing: true, ..Setup::with_defaults(3) };
    let Verdict { findings, counts, .. } = run_script(&mut Judge::start(), setup, steps);
    assert_eq!(findings, [""; 0]);
    assert_eq!((counts["starts on a full disk"], counts["returns after self-healing"]), (1, 1));
}

/// A node fails during its vote to forget n0. When it is back, n0 has returned, and is down again with the only copy of
/// writes that the third node has lost in a power cut.
#[test]
fn self_healing_does_not_resume_a_removal_that_has_become_unsafe() {
    use Step::{AwaitVoters, Begin, End, Wait};
    let mut judge = Judge::start();
    // The link breaks before the third node's promise, or after it.
    for has_promised in [false, true] {
        let attempt = |(proposer, third): (usize, usize)| {
            let (killed, unpowered) =
                (|node| Trouble::Down(node, Crash::Kill), || Trouble::Down(third, Crash::PowerCut));
            let cut = || Trouble::Network(Fault::CutOneWay(proposer, third));
            let voters = if has_promised { vec![1, 2] } else { vec![proposer] };
            let steps = [
                &[Begin(killed(0)), AwaitVoters(vec![proposer]), AwaitVoters(voters), Begin(cut()), Wait(110)][..],
                &[Begin(killed(third)), Begin(killed(proposer)), Wait(60)],
                // After three seconds, the other two would forget the proposer.
                &[End(cut()), End(killed(0)), End(killed(third)), Wait(2_900)],
                &[Begin(killed(0)), Begin(unpowered()), Wait(500)],
                &[End(killed(proposer)), End(unpowered()), Wait(2_500), End(killed(0))],
            ];
            let setup = Setup { self_healing: true, sloppy: false, lagging_repair: false, ..Setup::with_defaults(3) };
            run_script(&mut judge, setup, steps.concat())
        };
        // The nodes take turns to propose the removal.
        let is_reached = |verdict: &Verdict| !verdict.findings.iter().any(|finding| finding.starts_with(OTHER_VOTERS));
        let Verdict { findings, counts, .. } =
            [(1, 2), (2, 1)].into_iter().map(attempt).find(is_reached).expect("no node has proposed the removal");
        assert_eq!((findings, counts["returns after self-healing"]), (vec![], 0), "with a promise: {has_promised}");
    }
}

/// Each run has its own reference servers, as a replay does.
#[test]
fn a_seed_repeats_its_history() {
    let histories = || {
        let kinds = Judge::start().kinds;
        // One of the default seeds has regions, and the other a suspension.
        let seeds = variable("SIMULATION_SEEDS").map_or(vec![2, 9], |count| (0..count).collect());
        Vec::from_iter(seeds.into_iter().map(|seed| {
            let Record { pairs, failures, .. } = simulate(&Scenario::draw(seed, &kinds), None).expect("the seed runs");
            let operations = pairs.into_iter().flat_map(|pair| pair.operations).collect();
            Report { operations, failures, ..Report::default() }.history()
        }))
    };
    let (first, second) = (histories(), histories());
    let differences = first.iter().zip(&second).map(|(a, b)| a.lines().zip(b.lines()).find(|(a, b)| a != b));
    assert!(first == second, "the first difference of each seed: {:#?}", Vec::from_iter(differences));
}

#[test]
#[ignore = "lists the first SIMULATION_SEEDS scenarios, so that you can pick seeds with certain faults"]
fn list_scenarios() {
    for Scenario { seed, setup, steps, .. } in
        (0..variable("SIMULATION_SEEDS").unwrap_or(100)).map(|seed| Scenario::draw(seed, &[]))
    {
        println!("{seed} {setup:?} {steps:?}");
    }
}
