//! Measures tail latency (p99.9) in steady state and during faults and background work, and prints a Markdown table.
//!
//! ```text
//! benches/tail/run [--record] [--quick] [--rate REQUESTS_PER_SECOND] [--svg docs/latency.svg]
//! ```
//!
//! The benchmark runs four nodes as real processes on 127.0.0.1 (N=3, R=W=2, everysec); with only three, no node could
//! store a hint. The load is half `SET` and half `GET`, with 100 B values. A closed loop first finds the maximum rate.
//! An open loop ([`generator`]) then runs at half that rate while a sequence of events is applied to the nodes
//! ([`stage`]). A request belongs to the phase in which it was scheduled. [`reckoning`] defines the figures.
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
#[expect(dead_code, unused_imports, reason = "its tests are run as a program of their own, see there")]
mod reckoning;
#[path = "../load/replies.rs"]
#[expect(dead_code, reason = "its tests are run with the load generator")]
mod replies;
mod stage;
#[path = "../load/wire.rs"]
mod wire;

use batch::{Plan, Task, Waits};
use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use crew::{Run, perform};
use harness::cluster::Cluster;
use harness::still_disk::StillDisk;
use reckoning::phase::{Figures, Phase};
use reckoning::{marked, plot, table};
use stage::{NODES, Run as Played, VICTIM};
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

const VALUE_BYTES: usize = 100;
/// Connections of the closed loop.
const CLIENTS: u64 = 50;
/// The length of the trial that estimates how many requests take [`TOP_SECONDS`].
const TRIAL_REQUESTS: u64 = 20_000;
/// How long the top rate is measured.
const TOP_SECONDS: f64 = 4.0;
/// Size of the third node's disk; bytes that are not written take no space.
const DISK_MEBIBYTES: u64 = 4096;
/// The smallest default. It keeps memtables small enough to fill during a phase.
const CACHE_BYTES: &str = "64mb";
const PAGE: &str = "docs/measurements.md";
const MARKS: [&str; 2] = ["<!-- benches/tail -->", "<!-- end of benches/tail -->"];

/// The size of a run.
struct Extent {
    keys: u64,
    /// Requests per second, or `None` for half of the maximum rate.
    rate: Option<u64>,
    /// The factor for the duration of each phase.
    scale: f64,
}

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
        flag("measure").help("Does it"),
        flag("bench").hide(true),
        flag("quick").help("A few thousand requests: does it run, not how fast"),
        flag("record").help("Puts the table into docs/measurements.md, too"),
        Arg::new("rate")
            .long("rate")
            .value_parser(value_parser!(u64).range(1..))
            .help("Requests a second; else measured"),
        Arg::new("svg").long("svg").default_value("docs/latency.svg").help("Where the picture goes"),
    ])
}

/// Runs the benchmark, writes the output files, and returns the table.
fn measure(matches: &ArgMatches) -> Result<Vec<String>, String> {
    let rate = matches.get_one::<u64>("rate").copied();
    let extent = match matches.get_flag("quick") {
        true => Extent { keys: 10_000, rate: rate.or(Some(2_000)), scale: 0.15 },
        // The keys must exceed a memtable, because overwriting keys in it does not fill it.
        false => Extent { keys: 400_000, rate, scale: 1.0 },
    };
    let about = machine::about();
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
        write_page(&lines)?;
    }
    Ok(lines)
}

/// Fills the nodes, finds the maximum rate, and runs the phases at half of it. Returns both rates and the results.
fn load(extent: &Extent) -> Result<(Option<u64>, u64, Played), String> {
    let mut cluster = Cluster::prepared(NODES, &[("cache-bytes", CACHE_BYTES)], None);
    let disk = StillDisk::mount(&cluster.nodes[VICTIM].dir, DISK_MEBIBYTES);
    cluster.start_all();
    let addresses: Vec<SocketAddr> = cluster.nodes.iter().map(|node| node.address).collect();
    eprintln!("filling {} keys", extent.keys);
    closed(&addresses, Task::Fill, extent.keys, extent)?;
    stage::write_large_value(&cluster);
    let (top, rate) = match extent.rate {
        Some(rate) => (None, rate),
        None => {
            let trial = closed(&addresses, Task::Mixed, TRIAL_REQUESTS, extent)?;
            let top = closed(&addresses, Task::Mixed, (trial * TOP_SECONDS) as u64, extent)?;
            (Some(top as u64), (top / 2.0) as u64)
        }
    };
    let played = stage::play(cluster, disk, &addresses, &plan(Task::Mixed, 1, extent), rate, extent.scale)?;
    Ok((top, rate, played))
}

fn plan(task: Task, pipeline: u64, extent: &Extent) -> Plan {
    Plan {
        task,
        pipeline,
        waits: Waits::None,
        replicas: 0,
        keys: extent.keys,
        value_bytes: VALUE_BYTES,
        values: None,
        seed: 1,
        command: None,
    }
}

/// Sends requests in a closed loop, and returns the rate per second.
fn closed(addresses: &[SocketAddr], task: Task, requests: u64, extent: &Extent) -> Result<f64, String> {
    let plan = plan(task, if task == Task::Fill { 16 } else { 1 }, extent);
    let (addresses, time_max) = (addresses.to_vec(), Duration::from_secs(60));
    let done = perform(&Run { plan, requests, clients: CLIENTS, threads: 1, addresses, lots: Vec::new(), time_max })?;
    match done.all.tally.first_error {
        Some(error) => {
            Err(format!("{} of {requests} requests failed in the closed loop: {error}", done.all.tally.errors))
        }
        None => Ok(requests as f64 / done.elapsed.as_secs_f64()),
    }
}

/// Describes the machine, the load and what happened in the phases.
fn paragraph(about: &str, extent: &Extent, top: Option<u64>, rate: u64, played: &Played) -> String {
    let why = match top {
        Some(top) => format!("half of the {top} that a closed loop of {CLIENTS} connections reached beforehand"),
        None => "as set by --rate".to_owned(),
    };
    format!(
        "{about} The cluster has {NODES} nodes, with N=3 R=W=2, appendfsync everysec and cache-bytes {CACHE_BYTES}. The \
         load is half GET and half SET, on {} keys with {VALUE_BYTES}-byte values, over {} connections. It is an open \
         loop of {rate} requests per second, {why}. Latency is measured from the time at which a request was due, and \
         that time also determines its phase. {}",
        extent.keys,
        generator::CONNECTIONS,
        played.facts.join(" "),
    )
}

fn write_page(lines: &[String]) -> Result<(), String> {
    let text = std::fs::read_to_string(PAGE).map_err(|error| format!("{PAGE} cannot be read: {error}"))?;
    let [begin, end] = MARKS;
    let new = marked::replaced(&text, begin, end, lines)
        .ok_or_else(|| format!("{PAGE} lacks the marks {begin} and {end}; it was not changed"))?;
    std::fs::write(PAGE, new).map_err(|error| format!("{PAGE} cannot be written: {error}"))
}
