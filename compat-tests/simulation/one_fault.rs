//! One faulty node or link changes no answer, and the clients of healthy nodes get no error and only a short pause.
//!
//! Every key is a counter of some type, and every command returns its count. A history is therefore valid if no two
//! writes return the same count, no count goes back, and the final count matches the writes. Each seed picks the size of
//! the cluster, the delays of its links and one fault. `SIMULATION_SEED`, `SIMULATION_FROM` and `SIMULATION_SEEDS` choose
//! other seeds, and `DYNAMIS_MUTATION` breaks a rule.

use crate::clients::PORT;
use crate::connection::Connection;
use crate::faults::{End, Fault, Plan};
use crate::machine::name;
use crate::resp::Value;
use crate::round_trips::commands;
use crate::run::Run;
use crate::{mutation, variable, with_logging};
use dynamis::domain::fault_injection::mutate;
use dynamis::runtime::env::simulation;
use dynamis::util::simulated::HAS_REAL_FRAMES;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// Each kind of fault meets both sizes of cluster twice.
const SEEDS: u64 = 4 * FAILURES.len() as u64;

const CLIENTS: usize = 10;

/// The longest that a request may take at a healthy node. It includes the wait for the other clients of its key.
const PAUSE_MAX: Duration = Duration::from_millis(2_000);

/// For each key, a command that adds one to it and one that reads it. `#` stands for a hash tag.
const COUNTERS: [(&str, &str); 5] = [
    ("INCR #number", "GET #number"),
    ("APPEND #string x", "STRLEN #string"),
    ("RPUSH #list element", "LLEN #list"),
    ("HINCRBY #hash field 1", "HGET #hash field"),
    ("INCR elsewhere", "GET elsewhere"),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Failure {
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

/// What the clients have seen of one key.
#[derive(Default)]
struct Counter {
    /// The counts that writes have returned.
    written: BTreeSet<i64>,
    /// The highest count that any command has returned.
    highest: i64,
    in_doubt: usize,
}

#[derive(Default)]
struct Load {
    tag: String,
    /// The node whose clients may get errors.
    excused: Option<usize>,
    counters: RefCell<[Counter; COUNTERS.len()]>,
    violations: RefCell<Vec<String>>,
    longest_pause: Cell<Duration>,
    is_stopping: Cell<bool>,
    running: Cell<usize>,
}

impl Load {
    async fn run_client(self: Rc<Self>, node: usize, mut random: StdRng) {
        let mut connection = None;
        while !self.is_stopping.get() {
            sleep(Duration::from_millis(random.random_range(1..120))).await;
            let (key, writes) = (random.random_range(0..COUNTERS.len()), random.random_bool(0.8));
            let pipeline = self.draw(if writes { COUNTERS[key].0 } else { COUNTERS[key].1 }, &mut random);
            let (before, sent) = (self.counters.borrow()[key].highest, Instant::now());
            let asked = async {
                let mut open = match connection.take() {
                    Some(open) => open,
                    None => Connection::open((name(node), PORT)).await?,
                };
                let reply = open.ask_all(&commands(&pipeline)).await?;
                connection = Some(open);
                std::io::Result::Ok(reply)
            };
            let reply = timeout(Duration::from_secs(12), asked).await.ok().and_then(Result::ok);
            let (counter, pause) = (&mut self.counters.borrow_mut()[key], sent.elapsed());
            let is_valid = match reply.as_ref().and_then(count) {
                Some(count) => {
                    counter.highest = counter.highest.max(count);
                    if writes { count > before && counter.written.insert(count) } else { count >= before }
                }
                None => {
                    counter.in_doubt += usize::from(writes);
                    self.excused == Some(node)
                }
            };
            let pause = if self.excused == Some(node) { Duration::ZERO } else { pause };
            self.longest_pause.set(self.longest_pause.get().max(pause));
            if !is_valid || pause > PAUSE_MAX {
                let now = turmoil::sim_elapsed().unwrap_or_default().as_millis();
                let seen = format!(
                    "at {now} ms, {pipeline:?} at n{node} took {pause:?}, and returned {reply:?} after {before}"
                );
                self.violations.borrow_mut().push(seen);
            }
        }
        self.running.set(self.running.get() - 1);
    }

    /// Sends a command by itself, in a script, or in a transaction that also writes a key with other home nodes.
    fn draw(&self, command: &str, random: &mut StdRng) -> Vec<String> {
        let command = command.replace('#', &self.tag);
        match random.random_range(0..5) {
            0 => {
                let (name, rest) = command.split_once(' ').expect("a command has a key");
                vec![format!("EVAL return(redis.call('{name}',KEYS[1],unpack(ARGV))) 1 {rest}")]
            }
            1 => vec!["MULTI".into(), format!("SET other{} x", random.random_range(0..3)), command, "EXEC".into()],
            _ => vec![command],
        }
    }
}

fn count(reply: &Value) -> Option<i64> {
    match reply {
        Value::Integer(count) => Some(*count),
        Value::Nil => Some(0),
        Value::Bulk(_) => reply.text().parse().ok(),
        Value::Array(replies) => count(replies.last()?),
        _ => None,
    }
}

/// Makes the first of these nodes fail, and heals it. The second one is another home node of most keys.
fn inflict(run: &mut Run, failure: Failure, nodes: &[usize], random: &mut StdRng) -> Result<(), String> {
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
    let excused = (failure != Failure::BrokenLink).then_some(nodes[0]);
    let load = Rc::new(Load { tag, excused, running: Cell::new(CLIENTS), ..Load::default() });
    let shared = load.clone();
    run.spawn_client(async move {
        let mut clients = JoinSet::new();
        for client in 0..CLIENTS {
            let random = StdRng::seed_from_u64(seed * 100 + client as u64);
            clients.spawn_local(shared.clone().run_client(client % count_of_nodes, random));
        }
        clients.join_all().await;
        Ok(())
    });
    run.pass(random.random_range(1_000..1_200))?;
    inflict(&mut run, failure, &nodes, &mut random)?;
    run.pass(1_500)?;
    load.is_stopping.set(true);
    run.wait(15_000, |_| load.running.get() == 0)?;
    let mut violations = load.violations.take();
    for ((_, read), Counter { written, highest, in_doubt }) in COUNTERS.iter().zip(load.counters.take()) {
        let read = read.replace('#', &load.tag);
        let last = count(&run.ask(nodes[1], &read.split(' ').collect::<Vec<_>>())?).unwrap_or(-1);
        if !(highest.max(1)..=(written.len() + in_doubt) as i64).contains(&last) {
            violations.push(format!("{read} returned {last} after {} writes and {in_doubt} in doubt", written.len()));
        }
    }
    match violations.is_empty() {
        true => Ok(load.longest_pause.get()),
        false => Err(format!("with the nodes {nodes:?}:\n  {}", violations.join("\n  "))),
    }
}

#[test]
fn one_faulty_node_or_link_is_invisible() {
    let (from, count) = match variable("SIMULATION_SEED") {
        Some(seed) => (seed, 1),
        None => (variable("SIMULATION_FROM").unwrap_or(0), variable("SIMULATION_SEEDS").unwrap_or(SEEDS)),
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
