//! One region of a local database collects counters while all regions increment them. Every acknowledged increment has to
//! be collected exactly once, and the counter tombstones have to go afterwards.
//!
//! Each seed draws the regions, the cuts and a restart. `SIMULATION_FROM` and `SIMULATION_SEEDS` choose other seeds.

use super::{Layout, World, check};
use crate::connection::{Connection, split};
use crate::environment::variable;
use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::machine::{PORT, name};
use crate::run::Run;
use dynamis::domain::key::StorageKey;
use futures_util::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

const LAYOUTS: [Layout; 4] = [(&[3, 2], 70), (&[2, 3], 250), (&[2, 2], 70), (&[2, 3, 2], 70)];

/// Each key, its increment, and the commands that collect it. The first result of those has the counts. `#` stands for one
/// of a few members, and `PADDING` for enough others to store the collection in pages and to repair it in pieces.
const COUNTERS: [[&str; 3]; 8] = [
    ["set", "INCR @", "GETSET @ 0"],
    ["deleted", "INCRBYFLOAT @ 1", "GETDEL @"],
    ["renamed", "MULTI; INCR @; EXEC", "MULTI; GET @; INCRBY @ 0; RENAME @ {@}old; EXEC"],
    ["hash", "HINCRBY @ # 1", "MULTI; HVALS @; DEL @; EXEC"],
    ["large", "MULTI; HINCRBY @ # 1; EXEC", "MULTI; HVALS @; DEL @; HSET @ PADDING; EXEC"],
    ["fields", "HINCRBY @ # 1", "MULTI; HMGET @ a b c; HDEL @ a b; HSET @ c 0 PADDING; EXEC"],
    ["scores", "ZINCRBY @ 1 #", "MULTI; ZMSCORE @ a b c; ZREM @ a b c; ZADD @ NX PADDING; EXEC"],
    ["ranking", "ZINCRBY @ 1 #", "MULTI; ZMSCORE @ a b c; DEL @; EXEC"],
];

#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    acknowledged: i64,
    in_doubt: i64,
    collected: i64,
    /// Whether a collector has failed, and may have taken counts with it.
    is_unknown: bool,
}

type Tallies = Rc<RefCell<[Tally; COUNTERS.len()]>>;

fn commands(template: &str, key: &str, member: &str) -> Vec<Vec<String>> {
    let padding = Vec::from_iter((1..=12).map(|number| format!("{} {}", "0".repeat(number), "0".repeat(40 + number))));
    template
        .replace('@', key)
        .replace('#', member)
        .replace("PADDING", &padding.join(" "))
        .split("; ")
        .map(split)
        .collect()
}

fn sum(reply: &Value) -> i64 {
    match reply {
        Value::Nil => 0,
        Value::Array(items) => items.iter().map(sum).sum(),
        number => number.text().parse().expect("a count is an integer"),
    }
}

fn collected(reply: &Value) -> i64 {
    sum(if let Value::Array(results) = reply { &results[0] } else { reply })
}

async fn client(
    node: usize,
    collects: bool,
    seed: u64,
    tallies: Tallies,
    is_running: Rc<Cell<bool>>,
) -> turmoil::Result {
    let (mut connection, mut random) = (Connection::open((name(node), PORT)).await?, StdRng::seed_from_u64(seed));
    while is_running.get() {
        let (at, member) = (random.random_range(0..COUNTERS.len()), ["a", "b", "c"][random.random_range(0..3)]);
        let [key, increment, collect] = COUNTERS[at];
        let reply = connection.ask_all(&commands(if collects { collect } else { increment }, key, member)).await?;
        {
            let tally = &mut tallies.borrow_mut()[at];
            match (collects, reply.is_error()) {
                (true, false) => tally.collected += collected(&reply),
                (true, true) => tally.is_unknown = true,
                (false, false) => tally.acknowledged += 1,
                (false, true) => tally.in_doubt += 1,
            }
        }
        tokio::time::sleep(Duration::from_millis(random.random_range(1..if collects { 120 } else { 50 }))).await;
    }
    Ok(())
}

pub fn collects_every_count(seed: u64) -> Result<(), String> {
    let mut random = StdRng::seed_from_u64(seed);
    let mut world = World::new(LAYOUTS[seed as usize % LAYOUTS.len()], "local", None, seed)?;
    let (tallies, is_running, is_done) = (Tallies::default(), Rc::new(Cell::new(true)), Rc::new(Cell::new(false)));
    let regions = world.regions.clone();
    let collector = regions[random.random_range(0..regions.len())][1];
    let roles = regions.iter().map(|region| (region[0], false)).chain([(collector, true)]);
    let clients =
        roles.map(|(node, collects)| client(node, collects, random.random(), tallies.clone(), is_running.clone()));
    let (clients, done) = (join_all(Vec::from_iter(clients)), is_done.clone());
    world.run.spawn_client(async move {
        clients.await.into_iter().collect::<turmoil::Result>()?;
        done.set(true);
        Ok(())
    });
    let victim = regions.iter().find_map(|region| region.get(2)).filter(|_| random.random_bool(0.7));
    let mut faults = Vec::from_iter(victim.map(|node| Fault::Down(*node, End::Crashed(0.0))));
    faults.insert(
        random.random_range(0..=faults.len()),
        Fault::Split(regions[random.random_range(0..regions.len())].clone()),
    );
    for fault in &faults {
        world.run.pass(random.random_range(500..2_500))?;
        world.run.begin(fault);
    }
    for fault in &faults {
        world.run.pass(random.random_range(500..4_000))?;
        world.run.end(fault);
    }
    world.run.pass(4_000)?;
    is_running.set(false);
    world.run.wait(30_000, |_| is_done.get())?.then_some(()).ok_or("the clients did not finish")?;
    world.converge()?;

    let tallies = *tallies.borrow();
    for ([key, _, collect], tally) in COUNTERS.into_iter().zip(tallies) {
        let awaited = world.run.send_all(regions[random.random_range(0..regions.len())][0], commands(collect, key, ""));
        let rest = collected(&world.run.reply(&awaited)?);
        let least = if tally.is_unknown { i64::MIN } else { 0 };
        if !(least..=tally.in_doubt).contains(&(tally.collected + rest - tally.acknowledged)) || tally.collected == 0 {
            return Err(format!("{key} has {rest} left after {tally:?}"));
        }
    }
    if tallies.iter().filter(|tally| tally.is_unknown).count() > 2 {
        return Err(format!("the collector has failed too often: {tallies:?}"));
    }
    let has_tombstones = |run: &Run| {
        let keys = COUNTERS.map(|[key, ..]| StorageKey::new(0, key.as_bytes()).expect("a short name"));
        let nodes = run.machines.iter().filter_map(|machine| machine.latest_node());
        let mut copies = nodes.flat_map(|node| keys.each_ref().map(|key| node.local(key).expect("the copy is intact")));
        copies.any(|copy| copy.siblings.iter().any(|sibling| sibling.is_counter_tombstone()))
    };
    for _ in 0..120 {
        if !has_tombstones(&world.run) {
            return Ok(());
        }
        world.run.pass(1_000)?;
    }
    Err("the counter tombstones were not collected".to_owned())
}

/// Seed 0 is the history of a mutation.
#[test]
fn every_increment_is_collected_once() {
    let from = variable("SIMULATION_FROM").unwrap_or(1);
    check(&Vec::from_iter(from..from + variable("SIMULATION_SEEDS").unwrap_or(2)), collects_every_count);
}
