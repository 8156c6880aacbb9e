//! One faulty node or link changes no answer, and the clients of healthy nodes get no error and only a short pause.
//!
//! Each seed picks the size of the cluster, the delays of its links and one fault. `SIMULATION_SEED`, `SIMULATION_FROM`
//! and `SIMULATION_SEEDS` choose other seeds, and `DYNAMIS_MUTATION` breaks a rule.

use crate::counter_load::{Load, Rules, verify};
use crate::environment::{mutation, variable, with_logging};
use crate::faults::{End, Fault, Plan};
use crate::run::Run;
use dynamis::domain::fault_injection::mutate;
use dynamis::runtime::env::simulation;
use dynamis::util::simulated::HAS_REAL_FRAMES;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::time::Duration;

/// Each kind of fault meets both sizes of cluster twice.
const SEEDS: u64 = 4 * FAILURES.len() as u64;

const CLIENTS: usize = 10;

/// The longest that a request may take at a healthy node. It includes the wait for the other clients of its key.
const PAUSE_MAX: Duration = Duration::from_millis(2_000);

/// An overloaded node that responds within `first-home-timeout-ms` is not replaced. Each round of a transaction can then
/// meet one of its pauses, so a queue of transactions can last until the overload ends.
const OVERLOAD_PAUSE_MAX: Duration = Duration::from_millis(3_200);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Failure {
    Kill,
    ShortPause,
    LongPause,
    Overload,
    NoSending,
    NoReceiving,
    BrokenLink,
}

const FAILURES: [Failure; 7] = {
    use Failure::*;
    [Kill, ShortPause, LongPause, Overload, NoSending, NoReceiving, BrokenLink]
};

/// Makes the first of these nodes fail, and heals it. The second one is another home node of most keys.
pub fn inflict(run: &mut Run, failure: Failure, nodes: &[usize], random: &mut StdRng) -> Result<(), String> {
    let (victim, others) = (nodes[0], nodes[1..].iter().copied());
    let faults: Vec<Fault> = match failure {
        Failure::Kill => vec![Fault::Down(victim, End::Crashed(0.0))],
        Failure::NoSending => others.map(|other| Fault::CutOneWay(victim, other)).collect(),
        Failure::NoReceiving => others.map(|other| Fault::CutOneWay(other, victim)).collect(),
        Failure::BrokenLink => vec![Fault::Cut(victim, nodes[random.random_range(1..3)])],
        _ => others.map(|other| Fault::Hold(victim, other)).collect(),
    };
    let (times, duration) = match failure {
        Failure::Overload => (7, 50..400),
        Failure::ShortPause => (1, 150..600),
        _ => (1, 1_200..4_000),
    };
    for _ in 0..times {
        faults.iter().for_each(|fault| run.begin(fault));
        run.pass(random.random_range(duration.clone()))?;
        faults.iter().for_each(|fault| run.end(fault));
        run.pass(random.random_range(5..40))?;
    }
    Ok(())
}

/// Returns the longest pause at a healthy node.
fn survives(seed: u64, failure: Failure) -> Result<Duration, String> {
    let (mut random, count_of_nodes) = (StdRng::seed_from_u64(seed), if seed.is_multiple_of(2) { 3 } else { 5 });
    HAS_REAL_FRAMES.set(true);
    let defaults = Plan { appendfsync: "everysec", sloppy: true, exchange_ms: 10_000, doubled: 0, ..Plan::draw(0) };
    let mut run = Run::new(Plan { seed, nodes: count_of_nodes, faults: Vec::new(), ..defaults })?;
    for a in 0..count_of_nodes {
        run.begin(&Fault::Jump(a, random.random_range(-200..200)));
        (0..a).for_each(|b| run.begin(&Fault::Slow(a, b, *[1, 1, 2, 5].choose(&mut random).expect("not empty"))));
    }
    let tag = format!("{{{seed}}}");
    let mut nodes = run.preference_list(&tag);
    nodes[..3].rotate_left(usize::from(random.random_bool(0.25)));
    let excused = Vec::from_iter((failure != Failure::BrokenLink).then_some(nodes[0]));
    let pause_max = if failure == Failure::Overload { OVERLOAD_PAUSE_MAX } else { PAUSE_MAX };
    let rules = Rules { tag, excused, pause_max, ..Rules::default() };
    let load = Load::start(&mut run, rules, (0..count_of_nodes).cycle().take(CLIENTS).collect(), seed);
    run.pass(random.random_range(1_000..1_200))?;
    inflict(&mut run, failure, &nodes, &mut random)?;
    run.pass(1_500)?;
    load.stop(&mut run)?;
    let pause = load.longest_pause.get();
    verify(&mut run, &[load], nodes[1]).map(|()| pause).map_err(|why| format!("with the nodes {nodes:?}:\n  {why}"))
}

#[test]
fn one_faulty_node_or_link_is_invisible() {
    check_seeds(SEEDS, survives);
}

/// Runs a history with each seed. The seeds take the kinds of fault in turn.
pub fn check_seeds(seeds: u64, survives: fn(u64, Failure) -> Result<Duration, String>) {
    let (from, count) = match variable("SIMULATION_SEED") {
        Some(seed) => (seed, 1),
        None => (variable("SIMULATION_FROM").unwrap_or(0), variable("SIMULATION_SEEDS").unwrap_or(seeds)),
    };
    let has_failed = |seed: &u64| {
        let failure = FAILURES[(*seed % FAILURES.len() as u64) as usize];
        mutate(mutation());
        let result = with_logging(|| crate::panics::forbid(|| survives(*seed, failure)));
        simulation::leave();
        match &result {
            Ok(pause) => println!("seed {seed}, {failure:?}: the longest pause was {pause:?}"),
            Err(why) => println!("seed {seed}, {failure:?}: FAILED {why}"),
        }
        result.is_err()
    };
    assert_eq!((from..from + count).filter(has_failed).collect::<Vec<_>>(), [0_u64; 0], "these seeds have failed");
}
