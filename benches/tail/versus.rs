//! Compares the tail of three nodes with that of a Redis primary and its two replicas, during the same background work.
//!
//! Each run starts one system at a time, so that the other does not use the cores. No link is delayed, and every client
//! counts. Both systems log with `appendfsync everysec`. Redis's clients use its primary, without `WAIT`.

use crate::batch::{Command as Template, Plan, Task};
use crate::generator::Control;
use crate::harness::cluster::Cluster;
use crate::harness::reference::{Reference, ReferenceServer};
use crate::harness::resp::Connection;
use crate::harness::{info, node};
use crate::statistics::phase::{Figures, Phase};
use crate::workload::{Extent, closed, plan};
use std::net::SocketAddr;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The number of keys, and of requests per second.
pub const KEYS: u64 = 500_000;
pub const RATE: u64 = 2_000;
const COMMANDS: &str = "GET key:{key} | SET key:{key} {value}";
const LARGE_BYTES: usize = 16 << 20;
/// Backups and large values are repeated for at least this many seconds.
const PHASE_SECONDS: f64 = 8.0;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const WORK_TIME_MAX: Duration = Duration::from_secs(300);
const PHASES: [&str; 4] = ["Quiet", "During a backup", "Beside one 16 MiB value a second", "While a node joins"];

trait System {
    /// The servers that clients use.
    fn addresses(&self) -> Vec<SocketAddr>;
    fn back_up(&mut self) -> Result<(), String>;
    /// Adds a server, and returns once it has its data.
    fn join(&mut self) -> Result<(), String>;
}

impl System for Cluster {
    fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.address).collect()
    }

    fn back_up(&mut self) -> Result<(), String> {
        let repository = tempfile::tempdir().map_err(|error| format!("cannot create a repository: {error}"))?;
        let mut command = Command::new(node::binary());
        command.args(["backup", "create"]).arg(repository.path());
        let output = command.args(["--from", &format!("redis://{}", self.nodes[0].address)]).output();
        let output = output.map_err(|error| format!("cannot start the backup: {error}"))?;
        let why = || format!("the backup failed: {}", String::from_utf8_lossy(&output.stderr));
        output.status.success().then_some(()).ok_or_else(why)
    }

    fn join(&mut self) -> Result<(), String> {
        let seed = self.nodes[0].bus.to_string();
        self.add(&seed, &[]).start();
        let is_stable = || info::text(self, 0, "ring_phase").is_some_and(|phase| phase == "stable");
        wait_until("the ring changes", || !is_stable())?;
        wait_until("the ring is stable", is_stable)
    }
}

/// A primary, followed by its replicas.
struct Redis(Vec<ReferenceServer>);

impl Redis {
    fn start() -> Result<Redis, String> {
        let mut redis = Redis(Vec::new());
        (0..3).try_for_each(|_| redis.join())?;
        Ok(redis)
    }

    fn wait_until_saved(server: &mut Connection) -> Result<(), String> {
        wait_until("Redis has saved its data", || {
            let info = server.done("INFO persistence").text();
            ["rdb_bgsave_in_progress:0", "aof_rewrite_in_progress:0"].iter().all(|line| info.contains(line))
        })
    }
}

impl System for Redis {
    fn addresses(&self) -> Vec<SocketAddr> {
        vec![self.0[0].address]
    }

    fn back_up(&mut self) -> Result<(), String> {
        let mut primary = self.0[0].connect();
        wait_until("Redis starts to save", || !primary.run("BGSAVE").is_error())?;
        Redis::wait_until_saved(&mut primary)
    }

    fn join(&mut self) -> Result<(), String> {
        let server = Reference::Redis7.start().ok_or("Redis is missing; install the package redis-tools")?;
        let mut connection = server.connect();
        connection.done("CONFIG SET appendonly yes repl-diskless-sync-delay 0");
        if let Some(primary) = self.0.first() {
            connection.done(&format!("REPLICAOF 127.0.0.1 {}", primary.address.port()));
            wait_until("the replica has its data", || {
                connection.done("INFO replication").text().contains("master_link_status:up")
            })?;
        }
        self.0.push(server);
        Redis::wait_until_saved(&mut connection)
    }
}

fn wait_until(what: &str, mut is_done: impl FnMut() -> bool) -> Result<(), String> {
    let deadline = Instant::now() + WORK_TIME_MAX;
    while !is_done() {
        if Instant::now() >= deadline {
            return Err(format!("timed out waiting until {what}"));
        }
        sleep(POLL_INTERVAL);
    }
    Ok(())
}

fn write_large_value(address: SocketAddr, value: &[u8]) -> Result<(), String> {
    let begun = Instant::now();
    let mut connection = Connection::open(address).map_err(|error| error.to_string())?;
    let reply = connection.ask(&[b"SET", &b"large"[..], value]);
    sleep(Duration::from_secs(1).saturating_sub(begun.elapsed()));
    if reply.is_error() { Err(format!("a large write failed: {reply}")) } else { Ok(()) }
}

/// Returns the p99.9 of each phase in milliseconds, and the seconds that its work took once.
fn run(system: &mut dyn System, extent: &Extent) -> Result<Vec<[f64; 2]>, String> {
    let (addresses, least) = (system.addresses(), Duration::from_secs_f64(PHASE_SECONDS * extent.scale));
    closed(&addresses, Task::Fill, extent.keys, extent)?;
    // The flushes and rewrites that the fill has caused belong to no phase.
    sleep(least / 2);
    let load = Plan { command: Some(Template::read(COMMANDS)), ..plan(Task::Mixed, 1, extent) };
    let control = Control::start(&addresses, &load, extent.rate.unwrap_or(RATE))?;
    let (value, mut phases) = (vec![b'x'; LARGE_BYTES], Vec::new());
    for (at, name) in PHASES.into_iter().enumerate() {
        let (begin, mut repeats) = (control.begun.elapsed(), 0);
        while repeats == 0 || (at < 3 && control.begun.elapsed() < begin + least) {
            match at {
                0 => sleep(least),
                1 => system.back_up()?,
                2 => write_large_value(addresses[0], &value)?,
                _ => system.join()?,
            }
            repeats += 1;
        }
        phases.push((Phase { name: name.to_owned(), begin, end: control.begun.elapsed(), tables: 0 }, repeats));
        sleep(least / 8);
    }
    let load = control.stop()?;
    if let Some(error) = &load.tally.first_error {
        return Err(format!("{} requests failed: {error}", load.tally.errors));
    }
    let figures = |(phase, repeats): (Phase, u32)| {
        [
            Figures::of(&phase, &load.samples).p999_us as f64 / 1000.0,
            ((phase.end - phase.begin) / repeats).as_secs_f64(),
        ]
    };
    Ok(phases.into_iter().map(figures).collect())
}

/// The median, and its text with the range.
fn summary(mut figures: Vec<f64>) -> (f64, String) {
    figures.sort_by(f64::total_cmp);
    let (median, least, most) = (figures[figures.len() / 2], figures[0], figures[figures.len() - 1]);
    (median, format!("{median:.1} ({least:.1}–{most:.1})"))
}

/// Runs both systems this many times, and returns a Markdown table.
pub fn measure(runs: u64, extent: &Extent) -> Result<Vec<String>, String> {
    let mut results = [Vec::new(), Vec::new()];
    for _ in 0..runs {
        results[0].push(run(&mut Redis::start()?, extent)?);
        results[1].push(run(&mut Cluster::start(3, &[("appendfsync", "everysec")]), extent)?);
        eprintln!("p99.9 and seconds of Redis and Dynamis: {:.1?}", results.each_ref().map(|all| all.last()));
    }
    let mut lines = vec![
        "| Phase | Redis, p99.9 ms | Dynamis, p99.9 ms | Ratio | Seconds, Redis / Dynamis |".to_owned(),
        "|---|--:|--:|--:|--:|".to_owned(),
    ];
    for (at, name) in PHASES.into_iter().enumerate() {
        let of = |figure: usize| results.each_ref().map(|all| summary(all.iter().map(|run| run[at][figure]).collect()));
        let ([(theirs, redis), (ours, dynamis)], [(their_s, _), (our_s, _)]) = (of(0), of(1));
        let seconds = if at % 2 == 1 { format!("{their_s:.1} / {our_s:.1}") } else { String::new() };
        lines.push(format!("| {name} | {redis} | {dynamis} | {:.2} | {seconds} |", ours / theirs));
    }
    Ok(lines)
}
