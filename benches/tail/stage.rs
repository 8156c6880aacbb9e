//! The sequence of events that is applied to the nodes while the load runs.
//!
//! Each phase verifies that its event really occurred. Otherwise a phase could, for example, report good latency for
//! draining a backlog that never existed.

use crate::batch::Plan;
use crate::generator::{Control, Load};
use crate::harness::cluster::Cluster;
use crate::harness::still_disk::StillDisk;
use crate::harness::{info, node};
use crate::statistics::phase::Phase;
use crate::statistics::plot::Mark;
use std::collections::HashSet;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The size of the cluster before a node joins.
pub const NODES: usize = 5;
/// The smallest default cache size. It keeps memtables small enough to fill during a phase.
pub const CACHE_BYTES: &str = "64mb";
pub const SETTINGS: [(&str, &str); 2] = [("cache-bytes", CACHE_BYTES), ("appendfsync", "everysec")];
/// The round-trip time between two nodes.
pub const ROUND_TRIP_MS: u64 = 2;
const DISTANT_ROUND_TRIP_MS: u64 = 80;
/// How long the paused node stops, and how long it then runs.
const PAUSE: [Duration; 2] = [Duration::from_millis(50), Duration::from_millis(150)];
/// The time allowed for a slow node to give up its role as first home node.
const STEP_BACK_TIME: Duration = Duration::from_secs(10);
/// The phase of the join ends after this time, even if the node is still copying.
const JOIN_TIME_MAX: Duration = Duration::from_secs(30);
/// The node that fails.
pub const VICTIM: usize = 2;
const OTHERS: [usize; 4] = [0, 1, 3, 4];
/// The smallest allowed limit on hints, which leaves the repair to anti-entropy.
const HINT_BYTES_MIN: &str = "1024";
/// The directories are polled rarely, because polling uses the cores that are being measured.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The load alone would take minutes to fill a memtable, so one client adds values of this size.
const BULK_BYTES: usize = 32 << 10;
const BULK_KEYS_PER_POLL: usize = 10;
/// The size of a large value, and how often one is written.
const LARGE_BYTES: usize = 16 << 20;
const LARGE_EVERY: Duration = Duration::from_secs(1);
/// How long the disk stalls.
const STILL_SECONDS: f64 = 1.0;

type Scenario = fn(&mut Stage) -> Result<(), String>;

/// The scenarios in the order in which they run. The slow node is restarted after each slow period, so that it becomes
/// a first home node again.
pub const SCENARIOS: [(&str, Scenario); 9] = [
    ("flush", Stage::memtables),
    ("large", Stage::large_values),
    ("backup", Stage::backup),
    ("distant", Stage::distant),
    ("stop", Stage::hints),
    ("paused", Stage::paused),
    ("kill", Stage::exchange),
    ("disk", Stage::still_disk),
    ("join", Stage::join),
];

/// The results of a run.
pub struct Run {
    /// The phases in order. Each starts when the previous one ends.
    pub phases: Vec<Phase>,
    /// The events and their times.
    pub marks: Vec<Mark>,
    /// Every request.
    pub load: Load,
    /// What the phases did, in sentences.
    pub facts: Vec<String>,
}

/// The state of a run in progress.
pub struct Stage {
    /// This must be dropped before the cluster in whose directory it is mounted.
    disk: Option<StillDisk>,
    /// The periods in which the requests to [`VICTIM`] do not count.
    excluded: Vec<Range<Duration>>,
    cluster: Cluster,
    control: Control,
    scale: f64,
    phases: Vec<Phase>,
    marks: Vec<Mark>,
    facts: Vec<String>,
    /// The SSTables found on the nodes' disks so far.
    tables: HashSet<PathBuf>,
    /// The SSTables that appeared during the current phase.
    new_tables: Vec<PathBuf>,
}

/// Starts the load and plays the quiet phase and the named scenarios. Phases' lengths are multiplied by `scale`.
pub fn play(
    cluster: Cluster,
    disk: Option<StillDisk>,
    addresses: &[SocketAddr],
    plan: &Plan,
    per_second: u64,
    scale: f64,
    scenarios: &[String],
) -> Result<Run, String> {
    let control = Control::start(addresses, plan, per_second)?;
    let (phases, marks, facts) = (Vec::new(), Vec::new(), Vec::new());
    let (tables, new_tables) = (HashSet::new(), Vec::new());
    let mut stage =
        Stage { disk, excluded: Vec::new(), cluster, control, scale, phases, marks, facts, tables, new_tables };
    stage.look_for_tables();
    stage.quiet();
    for (_, scenario) in SCENARIOS.iter().filter(|(name, _)| scenarios.iter().any(|wanted| wanted == name)) {
        scenario(&mut stage)?;
    }
    let mut load = stage.control.stop()?;
    load.samples.retain(|sample| {
        let due = Duration::from_micros(sample.due_us.into());
        usize::from(sample.node) != VICTIM || !stage.excluded.iter().any(|period| period.contains(&due))
    });
    if let Some(error) = &load.tally.first_error {
        stage.facts.push(format!("Some requests failed. The first error was: {error}."));
    }
    Ok(Run { phases: stage.phases, marks: stage.marks, load, facts: stage.facts })
}

impl Stage {
    fn quiet(&mut self) {
        let begun = self.begin("quiet");
        self.last(begun, 15.0);
    }

    fn memtables(&mut self) -> Result<(), String> {
        self.begin("a bulk writer fills memtables, which are flushed");
        let least = self.now() + self.seconds(10.0);
        let most = self.now() + self.seconds(15.0);
        let (mut writer, value, mut keys) = (self.cluster.connect(VICTIM), "x".repeat(BULK_BYTES), 0..);
        let homes = |stage: &Stage| -> HashSet<PathBuf> {
            stage.new_tables.iter().filter_map(|table| stage.owner(table)).collect()
        };
        while self.now() < least || (self.now() < most && homes(self).len() < NODES) {
            for key in keys.by_ref().take(BULK_KEYS_PER_POLL) {
                writer.done(&format!("SET bulk:{key} {value}"));
            }
            self.look_for_tables();
        }
        self.end_without_victim();
        Ok(())
    }

    /// One client writes large values, one after the other.
    fn large_values(&mut self) -> Result<(), String> {
        let begun = self.begin("a client writes one 16 MiB value per second");
        let (end, mut took) = (begun + self.seconds(10.0), Vec::new());
        while self.now() < end {
            let sent = self.now();
            write_large_value(&self.cluster);
            took.push(self.now() - sent);
            self.rest_until((sent + LARGE_EVERY).min(end));
        }
        self.end_without_victim();
        let longest_ms = took.iter().max().map_or(0, Duration::as_millis);
        self.facts.push(format!("The slowest of {} writes of 16 MiB took {longest_ms} ms.", took.len()));
        Ok(())
    }

    /// Takes full backups, one after the other.
    fn backup(&mut self) -> Result<(), String> {
        let begun = self.begin("a backup runs");
        let (source, mut count) = (format!("redis://{}", self.cluster.nodes[VICTIM].address), 0);
        while self.now() < begun + self.seconds(8.0) {
            let repository = tempfile::tempdir().map_err(|error| format!("cannot create a repository: {error}"))?;
            let mut command = Command::new(node::binary());
            command.args(["backup", "create"]).arg(repository.path()).args(["--from", &source]);
            let output = command.output().map_err(|error| format!("cannot start the backup: {error}"))?;
            if !output.status.success() {
                return Err(format!("the backup failed: {}", String::from_utf8_lossy(&output.stderr)));
            }
            count += 1;
            self.look_for_tables();
        }
        self.end_without_victim();
        self.facts.push(format!("A full backup took {:.1} s.", ((self.now() - begun) / count).as_secs_f64()));
        Ok(())
    }

    fn distant(&mut self) -> Result<(), String> {
        self.cluster.links().set_round_trip(&[VICTIM], &OTHERS, DISTANT_ROUND_TRIP_MS);
        self.slow_node("80 ms away", Stage::look_for_tables);
        self.cluster.links().set_round_trip(&[VICTIM], &OTHERS, ROUND_TRIP_MS);
        Ok(())
    }

    fn paused(&mut self) -> Result<(), String> {
        self.slow_node("paused for 50 of every 200 ms", |stage| {
            let resume_at = stage.now() + PAUSE[0];
            stage.cluster.nodes[VICTIM].freeze();
            std::thread::sleep(resume_at.saturating_sub(stage.now()));
            stage.cluster.nodes[VICTIM].thaw();
            stage.look_for_tables();
            std::thread::sleep((resume_at + PAUSE[1]).saturating_sub(stage.now()));
        });
        Ok(())
    }

    fn has_stepped_back(&self) -> bool {
        info::text(&self.cluster, VICTIM, "first_home_stepped_back").is_some_and(|flag| flag == "1")
    }

    /// Repeats `step` during two phases: while the slow node may still be a first home, and afterwards.
    fn slow_node(&mut self, state: &str, step: fn(&mut Stage)) {
        // The node may have stepped back in an earlier phase, so wait until it is a first home node again.
        let deadline = self.now() + self.seconds(60.0);
        while self.has_stepped_back() && self.now() < deadline {
            self.look_for_tables();
        }
        let (since, mut stepped_back) = (self.now(), None);
        for (part, duration) in [("the first 10 s", STEP_BACK_TIME), ("afterwards", self.seconds(10.0))] {
            let begun = self.begin(&format!("the third node is {state}: {part}"));
            while self.now() < begun + duration {
                step(self);
                if stepped_back.is_none() && self.has_stepped_back() {
                    stepped_back = Some(self.now() - since);
                    self.mark("steps back");
                }
            }
            self.end_without_victim();
        }
        self.facts.push(match stepped_back {
            Some(after) => format!("The node that was {state} stepped back after {:.1} s.", after.as_secs_f64()),
            None => format!("The node that was {state} did not step back."),
        });
    }

    fn join(&mut self) -> Result<(), String> {
        let begun = self.begin("a sixth node joins");
        let seed = self.cluster.nodes[0].bus.to_string();
        self.cluster.add(&seed, &SETTINGS);
        self.cluster.links().set_round_trip(&[NODES], &Vec::from_iter(0..NODES), ROUND_TRIP_MS);
        self.cluster.nodes[NODES].start();
        let (mut has_begun, mut has_ended) = (false, false);
        while !has_ended && self.now() < begun + JOIN_TIME_MAX {
            self.look_for_tables();
            let is_stable = info::text(&self.cluster, 0, "ring_phase").is_some_and(|phase| phase == "stable");
            (has_begun, has_ended) = (has_begun || !is_stable, has_begun && is_stable);
        }
        if !has_begun {
            return Err("a node was started, but the ring did not change".to_owned());
        }
        let verb = if has_ended { "took" } else { "was still running after" };
        self.facts.push(format!("The join {verb} {:.1} s.", (self.now() - begun).as_secs_f64()));
        self.last(begun, 10.0);
        if has_ended {
            let begun = self.begin("after the join, while any old copies are removed");
            self.last(begun, 10.0);
        }
        Ok(())
    }

    /// Stops a node cleanly. The other nodes store hints, and deliver them when it returns.
    fn hints(&mut self) -> Result<(), String> {
        let begun = self.begin("the third node is stopped (SIGTERM); hints accumulate");
        self.mark("stopped");
        self.cluster.nodes[VICTIM].sigterm();
        self.last(begun, 6.0);
        let pending = self.total("hints_pending");
        let begun = self.begin("it restarts; hinted handoff runs");
        self.come_back();
        let most = self.now() + self.seconds(15.0);
        while self.now() < most && self.total("hints_pending") > 0 {
            self.look_for_tables();
        }
        let took = self.now().saturating_sub(self.phases_begin());
        let left = self.total("hints_pending");
        self.last(begun, 10.0);
        if pending == 0 {
            return Err("a node was down, but no hints were stored".to_owned());
        }
        let rest = if left == 0 { String::new() } else { format!(", except for {left} that remained") };
        self.facts.push(format!("{pending} hints were delivered within {:.1} s{rest}.", took.as_secs_f64()));
        Ok(())
    }

    /// Kills a node while almost no hints can be stored, so that anti-entropy must repair it.
    fn exchange(&mut self) -> Result<(), String> {
        self.bound_hints(HINT_BYTES_MIN);
        let begun = self.begin("the third node is killed (kill -9)");
        self.mark("killed");
        self.cluster.nodes[VICTIM].kill9();
        self.last(begun, 6.0);
        let before: i64 = OTHERS.iter().map(|node| info::number(&self.cluster, *node, "exchange_bytes")).sum();
        let begun = self.begin("it restarts; anti-entropy repairs it");
        self.come_back();
        self.last(begun, 12.0);
        let spent = self.total("exchange_bytes") - before;
        self.bound_hints("1gb");
        if spent <= 0 {
            return Err("a node came back and no exchange moved anything".to_owned());
        }
        self.facts.push(format!(
            "After the kill, anti-entropy transferred {:.1} MB (hints were limited to 1 KB).",
            spent as f64 / 1e6
        ));
        Ok(())
    }

    fn still_disk(&mut self) -> Result<(), String> {
        let Some(disk) = self.disk.take() else { return Ok(()) };
        let begun = self.begin("the third node's disk stalls for 1 s (frozen file system)");
        self.rest_until(self.now() + self.seconds(3.0));
        let mut freezer = disk.stand_still(STILL_SECONDS);
        self.mark("disk stalls");
        let _ = freezer.wait();
        self.mark("resumes");
        self.disk = Some(disk);
        self.last(begun, 8.0);
        Ok(())
    }

    fn come_back(&mut self) {
        self.cluster.nodes[VICTIM].restart();
        self.mark("back");
        self.control.call_home();
    }

    fn bound_hints(&self, bytes: &str) {
        for node in self.cluster.nodes.iter().filter(|node| node.runs()) {
            node.connect().done(&format!("CONFIG SET hint-bytes-max {bytes}"));
        }
    }

    fn total(&self, name: &str) -> i64 {
        info::total(&self.cluster, name)
    }

    fn now(&self) -> Duration {
        self.control.begun.elapsed()
    }

    fn seconds(&self, seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds * self.scale)
    }

    fn mark(&mut self, text: &str) {
        self.marks.push(Mark { at: self.now(), text: text.to_owned() });
    }

    /// Starts a phase, and returns its start time.
    fn begin(&mut self, name: &str) -> Duration {
        eprintln!("{:5.1} s: {name}", self.now().as_secs_f64());
        let begin = self.phases.last().map_or(Duration::ZERO, |phase| phase.end);
        self.phases.push(Phase { name: name.to_owned(), begin, end: begin, tables: 0 });
        self.new_tables.clear();
        begin
    }

    fn phases_begin(&self) -> Duration {
        self.phases.last().map_or(Duration::ZERO, |phase| phase.begin)
    }

    /// Ends the running phase.
    fn end(&mut self) {
        let (now, tables) = (self.now(), self.new_tables.len() as u64);
        if let Some(phase) = self.phases.last_mut() {
            (phase.end, phase.tables) = (now, tables);
        }
    }

    /// Ends the running phase, and leaves the clients of [`VICTIM`] out of its figures.
    fn end_without_victim(&mut self) {
        self.end();
        self.excluded.extend(self.phases.last().map(|phase| phase.begin..phase.end));
    }

    /// Waits until the current phase has lasted at least `seconds`, and ends it.
    fn last(&mut self, begun: Duration, seconds: f64) {
        self.rest_until(begun + self.seconds(seconds));
        self.end();
    }

    fn rest_until(&mut self, until: Duration) {
        while self.now() < until {
            self.look_for_tables();
        }
    }

    /// Records new tables, and then sleeps briefly.
    fn look_for_tables(&mut self) {
        for node in &self.cluster.nodes {
            for table in sstables(&node.dir) {
                if self.tables.insert(table.clone()) {
                    self.new_tables.push(table);
                }
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    fn owner(&self, table: &Path) -> Option<PathBuf> {
        self.cluster.nodes.iter().map(|node| node.dir.clone()).find(|dir| table.starts_with(dir))
    }
}

/// Writes the value of [`Stage::large_values`]. Call it once before the load, because a virtual machine's first access
/// to that much memory takes a second.
pub fn write_large_value(cluster: &Cluster) {
    let answer = cluster.connect(VICTIM).ask(&[b"SET", &b"large"[..], &vec![b'x'; LARGE_BYTES]]);
    assert!(!answer.is_error(), "{answer}");
}

fn sstables(dir: &Path) -> Vec<PathBuf> {
    let files = std::fs::read_dir(dir.join("objects/sstables")).into_iter().flatten().flatten();
    files
        .map(|entry| entry.path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "sst"))
        .collect()
}
