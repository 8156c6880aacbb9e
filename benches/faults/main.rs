//! Measures the cost of faults and prints a Markdown table.
//!
//! ```text
//! benches/faults/run [--keys 200000] [--million 1000000] [--seconds 10] [--runs 3] [--times 20]
//!                    [--only kill,wipe,cut,difference,repair,takeover,regions,kinds,redis-benchmark] [--record]
//! ```
//!
//! The benchmark runs three nodes of a release build (N=3, R=W=2), each in its own network namespace. Clients of every
//! node set and get keys that already hold a value. The third node is killed, killed and wiped, or partitioned for
//! three times `--seconds`, and it returns while the clients continue.
//!
//! - *failed*: the operations that got an error or no reply, counted separately for the clients of the other two nodes
//!   and for the clients of the third node.
//! - *longest gap*: the longest time between two successful replies to one client of the other two nodes, from the
//!   fault to the end of the run. The same figure for an equally long period just before the fault shows the baseline
//!   cost of the load and the disk. Pauses of the whole (virtual) machine are subtracted; a separate column shows the
//!   most paused time within one gap.
//! - *lost*: the keys for which no node's disk holds the last acknowledged version, or a later one, at the end.
//! - *whole after*: the time from the node's return (it answers PING, or the partition heals) until its own disk holds
//!   every write that was acknowledged before the return. This includes the time that the check takes.
//!
//! The `difference` row uses `--million` keys in a strict database, which stores no hints. One key in a thousand is
//! changed while the third node is down. The row shows how long anti-entropy takes to repair that node, and how many
//! bytes the exchanges of all nodes transfer in that time.
//!
//! Further tables show what the clients of healthy nodes notice: see [`repair`], [`takeover`], [`regions`],
//! [`regions::kinds`] and [`redis_benchmark`].

#[path = "../../compat-tests/harness/mod.rs"]
#[expect(dead_code, reason = "shared with the tests, `cargo test --test compat`, which use the rest of it")]
mod harness;
mod clients;
#[path = "../tail/machine.rs"]
mod machine;
#[path = "../tail/page.rs"]
mod page;
mod redis_benchmark;
mod regions;
mod repair;
mod setup;
mod standstill;
mod takeover;

/// The one file of the tail benchmark's statistics that [`page`] needs.
#[path = "../tail/statistics"]
#[allow(unused_imports, reason = "its tests are built as a separate program")]
mod statistics {
    pub mod marked;
}

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use clients::{Records, fill, held, milliseconds};
use harness::cluster::Cluster;
use harness::info;
use setup::{NODES, VICTIM, WHOLE_SECONDS_MAX};
use standstill::Standstills;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The fault that is applied to the third node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Kill,
    Wipe,
    Cut,
}

fn main() {
    let matches = command().get_matches();
    if !matches.get_flag("measure") {
        // A plain `cargo bench` runs only the microbenchmarks, because this benchmark takes minutes.
        println!("what faults cost is measured by benches/faults/run");
        return;
    }
    let number = |name: &str| *matches.get_one::<usize>(name).expect("has a default");
    let (keys, seconds) = (number("keys"), number("seconds") as u64);
    if wanted(&matches, "kill") || wanted(&matches, "wipe") || wanted(&matches, "cut") {
        println!(
            "| of three nodes, one is | operations | failed, others' clients | failed, its own | longest gap, others (ms) | which ended after (s) | the longest without a fault (ms) | machine stood still (ms) | lost | whole after (s) |"
        );
        println!("|---|--:|--:|--:|--:|--:|--:|--:|--:|--:|");
    }
    let standstills = Standstills::watch();
    for (name, fault) in [("kill", Fault::Kill), ("wipe", Fault::Wipe), ("cut", Fault::Cut)] {
        if wanted(&matches, name) {
            measure_fault(fault, keys, Duration::from_secs(seconds), &standstills);
        }
    }
    if wanted(&matches, "difference") {
        converge(number("million"));
    }
    if wanted(&matches, "repair") {
        repair::measure(number("million"));
    }
    if wanted(&matches, "takeover") {
        takeover::measure(Duration::from_secs(seconds), number("runs"), &standstills);
    }
    if wanted(&matches, "regions") {
        regions::measure(Duration::from_secs(seconds), number("runs"));
    }
    if wanted(&matches, "kinds") {
        let text = machine::about() + "\n\n" + &regions::kinds::measure(Duration::from_secs(seconds), number("runs"));
        println!("{text}");
        if matches.get_flag("record") {
            page::record(&[text], "benches/faults --only kinds").expect("the tables can be recorded");
        }
    }
    if wanted(&matches, "redis-benchmark") && !redis_benchmark::always_finishes(number("times")) {
        std::process::exit(1);
    }
}

fn command() -> Command {
    let number = |name: &'static str, default: &'static str| {
        Arg::new(name).long(name).default_value(default).value_parser(value_parser!(usize))
    };
    Command::new("faults").about("Measures what faults cost").args([
        Arg::new("measure").long("measure").action(ArgAction::SetTrue).help("Does it"),
        Arg::new("bench").long("bench").action(ArgAction::SetTrue).hide(true),
        Arg::new("record")
            .long("record")
            .action(ArgAction::SetTrue)
            .help("Puts the kinds tables into docs/measurements.md"),
        number("keys", "200000").help("Keys that are there before the fault"),
        number("million", "1000000").help("Keys of the difference row, and fields of the repair table"),
        number("seconds", "10").help("How long the node is away; cut off: three times that"),
        number("runs", "3").help("Runs for each row of the takeover, regions and kinds tables"),
        number("times", "20").help("Runs of redis-benchmark, which alternate between a kill and a pause"),
        Arg::new("only")
            .long("only")
            .default_value("kill,wipe,cut,difference,repair,takeover,regions,kinds,redis-benchmark"),
    ])
}

fn wanted(matches: &ArgMatches, name: &str) -> bool {
    matches.get_one::<String>("only").expect("has a default").split(',').any(|wanted| wanted == name)
}

fn cluster() -> Cluster {
    Cluster::start_in_namespaces(NODES, &[]).expect("network namespaces need root and iproute2")
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes.iter().map(|node| node.address).collect()
}

/// Prints one row of the first table.
fn measure_fault(fault: Fault, keys: usize, away: Duration, standstills: &Standstills) {
    let mut cluster = cluster();
    let addresses = addresses(&cluster);
    fill(&addresses, 0..keys, 1);
    let (load, records) = clients::start(&addresses, keys);
    std::thread::sleep(away / 5);
    records.begin();
    let others = [0, 1];
    std::thread::sleep(away);
    let before = longest_gap(&records, others, standstills).0;
    records.begin();
    let begun = Instant::now();
    let name = match fault {
        Fault::Kill | Fault::Wipe => {
            cluster.nodes[VICTIM].kill9();
            if fault == Fault::Wipe {
                let objects = cluster.nodes[VICTIM].dir.join("objects");
                std::fs::remove_dir_all(objects).expect("the engine's folder can be removed");
            }
            std::thread::sleep(away);
            cluster.nodes[VICTIM].restart();
            format!(
                "{}, back after {} s",
                if fault == Fault::Wipe { "killed and wiped" } else { "killed" },
                away.as_secs()
            )
        }
        Fault::Cut => {
            let network = cluster.network.as_ref().expect("the cluster has a network");
            network.cut(&[VICTIM], &others);
            std::thread::sleep(3 * away);
            network.heal(&[VICTIM], &others);
            format!("cut off for {} s", 3 * away.as_secs())
        }
    };
    let returned = Instant::now();
    let whole = time_until_repaired(addresses[VICTIM], &records.acknowledged(), returned);
    let (gap, ended) = longest_gap(&records, others, standstills);
    let stood_still = others.map(|node| records.seen(node, NODES).gaps);
    let stood_still = stood_still.iter().flatten().map(|gap| standstills.within(gap.from, gap.to)).max();
    let seen: Vec<_> = (0..NODES).map(|node| records.seen(node, NODES)).collect();
    load.stop();
    let lost = lost(&addresses, &records.acknowledged());
    println!(
        "| {name} | {} | {} | {} | {:.1} | {:.1} | {:.1} | {:.1} | {lost} | {} |",
        seen.iter().map(|seen| seen.done).sum::<u64>(),
        others.map(|node| seen[node].failed).iter().sum::<u64>(),
        seen[VICTIM].failed,
        milliseconds(gap),
        ended.map_or(0.0, |ended| ended.saturating_duration_since(begun).as_secs_f64()),
        milliseconds(before),
        milliseconds(stood_still.unwrap_or_default()),
        whole.map_or(format!("not within {WHOLE_SECONDS_MAX}"), |whole| format!("{:.1}", whole.as_secs_f64())),
    );
}

/// The longest gap that a client of these nodes saw, and when it ended.
fn longest_gap(records: &Records, nodes: [usize; 2], standstills: &Standstills) -> (Duration, Option<Instant>) {
    nodes.map(|node| records.seen(node, NODES).longest_gap(standstills)).into_iter().max().unwrap_or_default()
}

/// Measures the time until a node's own disk holds at least these versions. Repaired keys are not read again.
fn time_until_repaired(address: SocketAddr, wanted: &[u64], since: Instant) -> Option<Duration> {
    let mut left: Vec<usize> = (0..wanted.len()).collect();
    while since.elapsed() < Duration::from_secs(WHOLE_SECONDS_MAX) {
        if let Some(held) = held(address, &left) {
            let mut versions = held.into_iter();
            left.retain(|number| versions.next().is_none_or(|version| version < wanted[*number]));
            if left.is_empty() {
                return Some(since.elapsed());
            }
        }
        std::thread::sleep(harness::wait::LOOK_EVERY);
    }
    None
}

/// Counts the keys whose acknowledged version is on no node's disk.
fn lost(addresses: &[SocketAddr], acknowledged: &[u64]) -> usize {
    let all: Vec<usize> = (0..acknowledged.len()).collect();
    let held: Vec<Vec<u64>> = addresses.iter().map(|address| held(*address, &all).expect("all nodes are up")).collect();
    all.iter().filter(|number| held.iter().all(|held| held[**number] < acknowledged[**number])).count()
}

/// Prints the `difference` row.
fn converge(keys: usize) {
    let mut cluster = cluster();
    cluster.set_policy(0, 0, "SLOPPY no");
    let addresses = addresses(&cluster);
    fill(&addresses, 0..keys, 1);
    let whole = format!("db0:keys={keys},");
    harness::wait::until("all nodes hold all keys", WHOLE_SECONDS_MAX, || {
        cluster.nodes.iter().all(|node| node.connect().done("INFO keyspace").text().contains(&whole))
    });
    cluster.nodes[VICTIM].kill9();
    cluster.wait_until_reachable(0, &[0, 1]);
    let changed: Vec<usize> = (0..keys).step_by(1000).collect();
    change(addresses[0], &changed);
    let before: i64 = [0, 1].iter().map(|node| info::number(&cluster, *node, "exchange_bytes")).sum();
    cluster.nodes[VICTIM].restart();
    let returned = Instant::now();
    let mut wanted = vec![1; keys];
    changed.iter().for_each(|number| wanted[*number] = 2);
    let repaired = time_until_updated(addresses[VICTIM], &changed, returned);
    let spent = info::total(&cluster, "exchange_bytes") - before;
    assert_eq!(lost(&addresses, &wanted), 0);
    println!(
        "\n| keys on each of three nodes | changed while one was down | whole after (s) | bytes of comparisons | bytes a changed key |"
    );
    println!("|--:|--:|--:|--:|--:|");
    let after =
        repaired.map_or(format!("not within {WHOLE_SECONDS_MAX}"), |after| format!("{:.1}", after.as_secs_f64()));
    println!("| {keys} | {} | {after} | {spent} | {} |", changed.len(), spent / changed.len() as i64);
}

/// Gives these keys version 2.
fn change(address: SocketAddr, keys: &[usize]) {
    let mut connection = harness::resp::Connection::open(address).expect("a node accepts connections");
    for number in keys {
        let reply = connection.ask(&["SET", &clients::key(*number), &clients::value(2)]);
        assert_eq!(reply.to_string(), "+OK");
    }
}

/// Measures the time until a node's own disk holds version 2 of all these keys.
fn time_until_updated(address: SocketAddr, changed: &[usize], since: Instant) -> Option<Duration> {
    while since.elapsed() < Duration::from_secs(WHOLE_SECONDS_MAX) {
        if held(address, changed).is_some_and(|held| held.iter().all(|version| *version == 2)) {
            return Some(since.elapsed());
        }
        std::thread::sleep(harness::wait::LOOK_EVERY);
    }
    None
}
