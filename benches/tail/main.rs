//! Measures tail latency (p99.9) in steady state and during faults and background work, and prints a Markdown table.
//!
//! ```text
//! benches/tail/run [--binary PATH] [--record] [--quick] [--only SCENARIO,...] [--rate REQUESTS_PER_SECOND] [--svg docs/latency.svg]
//! benches/tail/run [--binary PATH] [--record] [--quick] --versus RUNS
//! ```
//!
//! With `--versus`, it [compares](versus) three nodes with Redis instead.
//!
//! The benchmark runs five nodes as real processes (N=3, R=W=2, everysec). Proxies give each link a round trip of 2 ms.
//! The load is a mix of plain commands and scripts ([`workload`]). A closed loop first finds the maximum rate.
//! An open loop ([`generator`]) then runs at a third of that rate while a sequence of events is applied to the nodes
//! ([`stage`]). A request belongs to the phase in which it was scheduled. [`statistics`] defines the figures.
//!
//! The third node's directory is an ext4 file system on a loop device, so that it can be frozen. This requires root. If
//! the file system cannot be created, the benchmark prints a warning and skips the stalled-disk phase.

#[path = "../load/batch.rs"]
#[expect(dead_code, reason = "the load generator uses more of it; its tests are run there")]
mod batch;
#[path = "../load/connection.rs"]
mod connection;
#[path = "../load/crew.rs"]
mod crew;
mod generator;
#[path = "../../compat-tests/harness/mod.rs"]
#[expect(dead_code, reason = "the tests use more of it")]
mod harness;
mod machine;
mod page;
#[expect(dead_code, unused_imports, reason = "its tests are built as a separate program")]
mod statistics;
#[path = "../load/replies.rs"]
#[expect(dead_code, reason = "its tests are run with the load generator")]
mod replies;
mod stage;
mod versus;
#[path = "../load/wire.rs"]
mod wire;
mod workload;

use batch::Task;
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use harness::cluster::Cluster;
use harness::still_disk::StillDisk;
use stage::{CACHE_BYTES, NODES, ROUND_TRIP_MS, Run as Played, SCENARIOS, SETTINGS, VICTIM};
use statistics::phase::{Figures, Phase};
use statistics::{plot, table};
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use workload::{CLIENTS, Extent, VALUE_BYTES, closed, plan};

/// The length of the trial that estimates how many requests take [`TOP_SECONDS`].
const TRIAL_REQUESTS: u64 = 20_000;
/// How long the top rate is measured.
const TOP_SECONDS: f64 = 4.0;
/// Size of the third node's disk; bytes that are not written take no space.
const DISK_MEBIBYTES: u64 = 4096;

fn main() -> ExitCode {
    let matches = command().get_matches();
    if !matches.get_flag("measure") {
        // A plain `cargo bench` runs only the microbenchmarks, because this benchmark takes minutes.
        println!("the tail is measured by benches/tail/run");
        return ExitCode::SUCCESS;
    }
    match measure(&matches) {
        Ok(lines) => {
            println!("{}", lines.join("\n"));
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("tail: {error}");
            ExitCode::FAILURE
        }
    }
}

fn command() -> Command {
    let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    Command::new("tail").about("Measures tail latency during failures").args([
        flag("measure").help("Runs the benchmark"),
        flag("bench").hide(true),
        flag("quick").help("Only checks that the benchmark works, with few keys and short phases"),
        flag("record").help("Puts the table into docs/measurements.md, too"),
        Arg::new("only")
            .long("only")
            .value_delimiter(',')
            .value_parser(SCENARIOS.map(|(name, _)| name))
            .default_values(SCENARIOS.map(|(name, _)| name))
            .help("The scenarios that follow the quiet phase"),
        Arg::new("rate")
            .long("rate")
            .value_parser(value_parser!(u64).range(1..))
            .help("Requests per second; by default, a third of the measured maximum"),
        Arg::new("versus")
            .long("versus")
            .value_name("RUNS")
            .value_parser(value_parser!(u64).range(1..))
            .help("Compares three nodes with Redis during background work instead, in this many runs"),
        Arg::new("svg").long("svg").default_value("docs/latency.svg").help("Where the picture goes"),
    ])
}

/// Runs the benchmark, writes the output files, and returns the table.
fn measure(matches: &ArgMatches) -> Result<Vec<String>, String> {
    let rate = matches.get_one::<u64>("rate").copied();
    let scenarios = matches.get_many::<String>("only").expect("has a default").cloned().collect();
    let extent = match matches.get_flag("quick") {
        true => Extent { keys: 10_000, rate: rate.or(Some(500)), scale: 0.3, scenarios },
        // The data must be larger than a memtable, because overwriting keys that are already in a memtable does not
        // fill it.
        false => Extent { keys: 300_000, rate, scale: 1.0, scenarios },
    };
    let about = machine::about();
    if let Some(runs) = matches.get_one::<u64>("versus") {
        let keys = if matches.get_flag("quick") { extent.keys } else { versus::KEYS };
        let method = format!(
            "{about} The load is an open loop of {} `GET` and `SET` commands per second on {keys} keys. Each cell is \
             the median and range of {runs} runs.",
            extent.rate.unwrap_or(versus::RATE)
        );
        let lines = [vec![method, String::new()], versus::measure(*runs, &Extent { keys, ..extent })?].concat();
        if matches.get_flag("record") {
            page::record(&lines, "benches/tail --versus")?;
        }
        return Ok(lines);
    }
    let (top, rate, played) = load(&extent)?;
    let found: Vec<(Phase, Figures)> =
        played.phases.iter().map(|phase| (phase.clone(), Figures::of(phase, &played.load.samples))).collect();
    let svg = Path::new(matches.get_one::<String>("svg").expect("has a default"));
    let picture = plot::draw(&played.phases, &played.marks, &played.load.samples)?;
    std::fs::write(svg, picture).map_err(|error| format!("{} cannot be written: {error}", svg.display()))?;
    let mut lines = vec![paragraph(&about, &extent, top, rate, &played), String::new()];
    let link = svg.strip_prefix("docs").map_or_else(|_| Path::new("..").join(svg), Path::to_path_buf);
    lines.push(format!("![latency over time]({})", link.display()));
    lines.push(String::new());
    lines.extend(table::lines(rate, &found));
    if matches.get_flag("record") {
        page::record(&lines, "benches/tail")?;
    }
    Ok(lines)
}

/// Fills the nodes, finds the maximum rate, and runs the phases at a third of it. Returns both rates and the results.
fn load(extent: &Extent) -> Result<(Option<u64>, u64, Played), String> {
    let mut cluster = Cluster::prepared_linked(NODES, &SETTINGS);
    let disk = StillDisk::mount(&cluster.nodes[VICTIM].dir, DISK_MEBIBYTES);
    cluster.start_and_settle();
    let addresses: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.address).collect();
    eprintln!("filling {} keys", extent.keys);
    closed(&addresses, Task::Fill, extent.keys, extent)?;
    stage::write_large_value(&cluster);
    let all = Vec::from_iter(0..NODES);
    cluster.links().set_round_trip(&all, &all, ROUND_TRIP_MS);
    let (top, rate) = match extent.rate {
        Some(rate) => (None, rate),
        None => {
            let trial = closed(&addresses, Task::Mixed, TRIAL_REQUESTS, extent)?;
            let top = closed(&addresses, Task::Mixed, (trial * TOP_SECONDS) as u64, extent)?;
            (Some(top as u64), (top / 3.0) as u64)
        }
    };
    let played =
        stage::play(cluster, disk, &addresses, &plan(Task::Mixed, 1, extent), rate, extent.scale, &extent.scenarios)?;
    Ok((top, rate, played))
}

/// Describes the machine, the load and what happened in the phases.
fn paragraph(about: &str, extent: &Extent, top: Option<u64>, rate: u64, played: &Played) -> String {
    let why = match top {
        Some(top) => format!("a third of the {top} that a closed loop of {CLIENTS} connections reached beforehand"),
        None => "as set by --rate".to_owned(),
    };
    format!(
        "{about} The cluster has {NODES} nodes that are {ROUND_TRIP_MS} ms apart, with N=3 R=W=2, \
         appendfsync everysec and cache-bytes {CACHE_BYTES}. The \
         load is 40% GET, and 20% each of SET, HSET and a rate limiter script, \
         on {} keys with {VALUE_BYTES}-byte values, over {} connections. It is an open \
         loop of {rate} requests per second, {why}. Latency is measured from the time at which a request was due, and \
         that time also determines its phase. While the third node is distant, is paused or serves a large client, \
         the figures cover the clients of the other nodes. {}",
        extent.keys,
        generator::CONNECTIONS,
        played.facts.join(" "),
    )
}
