//! Measures what the link between two regions costs the clients of a regional database.
//!
//! The regions have three and two nodes. A client of each node sends `GET`, `SET`, `INCR` and `HSET` in turn, 10 ms apart,
//! on random keys that both regions share. To saturate the link, one more client writes 2 MB/s, and each connection
//! between the regions carries 200 kB/s. That row is compared with the same load on a free link. A write is *visible* once
//! a client that polls in the other region reads it; the time includes the write itself.

pub mod kinds;

use crate::harness::random::Random;
use crate::harness::regions::World;
use crate::harness::resp::Connection;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

const ROUND_TRIP_MS: u64 = 70;
const KEYS: usize = 1000;
const COMMANDS: [&str; 4] = ["GET string:#", "SET string:# value", "INCR counter:#", "HSET hash:# field value"];

#[derive(Clone, Copy, PartialEq)]
enum Link {
    Direct,
    Delayed,
    Cut,
    Saturated,
}

/// The name of each row, its link, and whether the bulk writer runs. A row is compared with the last direct one.
const ROWS: [(&str, Link, bool); 5] = [
    ("No delay", Link::Direct, false),
    ("70 ms", Link::Delayed, false),
    ("Cut", Link::Cut, false),
    ("No delay, with a bulk writer", Link::Direct, true),
    ("Saturated by that writer", Link::Saturated, true),
];

/// The command, the milliseconds and the success of each request.
type Samples = Vec<(usize, f64, bool)>;

fn run_client(mut connection: Connection, seed: u64, until: Instant) -> Samples {
    let mut random = Random::new(seed);
    let request = |command: usize| {
        sleep(Duration::from_millis(10));
        let (line, sent) = (COMMANDS[command].replace('#', &random.below(KEYS).to_string()), Instant::now());
        let is_ok = !connection.run(&line).is_error();
        (command, sent.elapsed().as_secs_f64() * 1000.0, is_ok)
    };
    (0..COMMANDS.len()).cycle().take_while(|_| Instant::now() < until).map(request).collect()
}

fn write_in_bulk(mut connection: Connection, until: Instant) {
    let value = "x".repeat(40_000);
    for number in (0..).take_while(|_| Instant::now() < until) {
        let reply = connection.ask(&["SET", &format!("bulk:{}", number % 100), &value]);
        assert!(!reply.is_error(), "a bulk write failed: {reply}");
        sleep(Duration::from_millis(19));
    }
}

fn run_row(world: &World, link: Link, has_bulk: bool, time: Duration) -> Samples {
    let set_link = |link: Link| {
        let bandwidth = if link == Link::Saturated { 200_000 } else { 0 };
        world.cluster.links().set_bandwidth(&world.regions[0], &world.regions[1], bandwidth);
        world.set_round_trip(if link == Link::Direct { 0 } else { ROUND_TRIP_MS });
        world.set_cut(1, link == Link::Cut);
    };
    set_link(link);
    let (until, connect) = (Instant::now() + time, |node| world.cluster.connect(node));
    let samples = scope(|scope| {
        if let Some(connection) = has_bulk.then(|| connect(0)) {
            scope.spawn(move || write_in_bulk(connection, until));
        }
        let start = |(seed, connection)| scope.spawn(move || run_client(connection, seed, until));
        let clients: Vec<_> = (1..).zip(world.nodes().into_iter().map(connect)).map(start).collect();
        clients.into_iter().flat_map(|client| client.join().expect("a client has failed")).collect()
    });
    set_link(Link::Direct);
    if matches!(link, Link::Cut | Link::Saturated) {
        world.converge();
    }
    samples
}

/// The median number of round trips until a write is visible in the other region.
fn visibility(world: &World, run: usize) -> f64 {
    world.set_round_trip(ROUND_TRIP_MS);
    let [mut writer, mut reader] = [0, 1].map(|region| world.cluster.connect(world.regions[region][0]));
    let write = |number| {
        let (key, sent) = (format!("new:{run}:{number}"), Instant::now());
        writer.done(&format!("SET {key} 1"));
        while reader.done(&format!("EXISTS {key}")).integer() == 0 {
            assert!(sent.elapsed().as_secs() < 60, "a write has not reached the other region");
            sleep(Duration::from_micros(200));
        }
        sent.elapsed().as_secs_f64() * 1000.0 / ROUND_TRIP_MS as f64
    };
    percentile(&(0..50).map(write).collect::<Vec<_>>(), 50)
}

fn percentile(figures: &[f64], percent: usize) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    sorted[(sorted.len() - 1) * percent / 100]
}

fn median_and_range(figures: &[f64]) -> String {
    let [median, least, most] = [50, 0, 100].map(|percent| percentile(figures, percent));
    format!("{median:.2} ({least:.2}–{most:.2})")
}

/// Prints the table.
pub fn measure(time: Duration, runs: usize) {
    let world = World::start(&[3, 2], |_| {});
    world.cluster.set_policy(0, 0, "KIND regional");
    world.converge();
    let run = |run| (ROWS.map(|(_, link, has_bulk)| run_row(&world, link, has_bulk, time)), visibility(&world, run));
    let (results, visible): (Vec<_>, Vec<_>) = (0..runs).map(run).unzip();
    println!(
        "| Link | `GET`, p99 ms | `SET` | `INCR` | `HSET` | Worst ratio | Errors |\n|---|--:|--:|--:|--:|--:|--:|"
    );
    let mut baseline = [0.0; COMMANDS.len()];
    for (row, (name, link, _)) in ROWS.into_iter().enumerate() {
        let p99: [Vec<f64>; COMMANDS.len()] = std::array::from_fn(|command| {
            let times = |samples: &Samples| Vec::from_iter(samples.iter().filter(|of| of.0 == command).map(|of| of.1));
            results.iter().map(|rows| percentile(&times(&rows[row]), 99)).collect()
        });
        let medians = p99.each_ref().map(|runs| percentile(runs, 50));
        if link == Link::Direct {
            baseline = medians;
        }
        let ratio = medians.iter().zip(baseline).map(|(median, base)| median / base).fold(0.0, f64::max);
        let errors = results.iter().flat_map(|rows| &rows[row]).filter(|(_, _, is_ok)| !is_ok).count();
        println!("| {name} | {} | {ratio:.2} | {errors} |", p99.map(|runs| median_and_range(&runs)).join(" | "));
    }
    println!("\nA write is visible in the other region after {} round trips.", median_and_range(&visible));
}
