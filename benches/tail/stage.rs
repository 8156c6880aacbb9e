//! The sequence of events that is applied to the nodes while the load runs.
//!
//! Each phase verifies that its event really occurred. Otherwise a phase could, for example, report good latency for
//! draining a backlog that never existed.

use crate::batch::Plan;
use crate::generator::{Control, Load};
use crate::harness::cluster::Cluster;
use crate::harness::info;
use crate::harness::still_disk::StillDisk;
use crate::reckoning::phase::Phase;
use crate::reckoning::plot::Mark;
use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// One more than N, so that a fallback node exists to store hints.
pub const NODES: usize = 4;
/// The node that fails.
pub const VICTIM: usize = 2;
const OTHERS: [usize; 3] = [0, 1, 3];
/// Smaller tables hold hints or metadata, and are not counted.
const TABLE_BYTES_MIN: u64 = 1 << 20;
/// The smallest allowed limit on hints, which leaves the repair to anti-entropy.
const HINT_BYTES_MIN: &str = "1024";
/// The directories are polled rarely, because polling uses the cores that are being measured.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// A large value, and how often one is written.
const LARGE_BYTES: usize = 16 << 20;
const LARGE_EVERY: Duration = Duration::from_secs(1);
/// How long the disk stalls.
const STILL_SECONDS: f64 = 1.0;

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

struct Stage {
    cluster: Cluster,
    control: Control,
    scale: f64,
    phases: Vec<Phase>,
    marks: Vec<Mark>,
    facts: Vec<String>,
    /// The large tables found on the nodes' disks so far.
    tables: HashSet<PathBuf>,
    /// The large tables that appeared during the current phase.
    new_tables: Vec<PathBuf>,
}

/// Starts the load and plays all phases. Phases' lengths are multiplied by `scale`.
pub fn play(
    cluster: Cluster,
    disk: Option<StillDisk>,
    addresses: &[SocketAddr],
    plan: &Plan,
    per_second: u64,
    scale: f64,
) -> Result<Run, String> {
    let control = Control::start(addresses, plan, per_second)?;
    let (phases, marks, facts) = (Vec::new(), Vec::new(), Vec::new());
    let (tables, new_tables) = (HashSet::new(), Vec::new());
    let mut stage = Stage { cluster, control, scale, phases, marks, facts, tables, new_tables };
    // The disk must be dropped before the cluster in whose directory it is mounted.
    let disk = disk;
    stage.look_for_tables();
    stage.quiet();
    stage.memtables();
    stage.large_values();
    stage.hints()?;
    stage.exchange()?;
    if let Some(disk) = &disk {
        stage.still_disk(disk);
    }
    let load = stage.control.stop()?;
    if let Some(error) = &load.tally.first_error {
        stage.facts.push(format!("Some requests failed. The first error was: {error}."));
    }
    Ok(Run { phases: stage.phases, marks: stage.marks, load, facts: stage.facts })
}

impl Stage {
    fn quiet(&mut self) {
        let begun = self.begin("quiet");
        self.last(begun, 10.0);
    }

    fn memtables(&mut self) {
        self.begin("memtables fill, rotate and are flushed");
        let least = self.now() + self.seconds(10.0);
        let most = self.now() + self.seconds(40.0);
        let homes = |stage: &Stage| -> HashSet<PathBuf> {
            stage.new_tables.iter().filter_map(|table| stage.owner(table)).collect()
        };
        while self.now() < least || (self.now() < most && homes(self).len() < NODES) {
            self.look_for_tables();
        }
        self.end();
    }

    /// One client writes large values, one after the other.
    fn large_values(&mut self) {
        let begun = self.begin("a client writes one 16 MiB value per second");
        let (end, mut took) = (begun + self.seconds(10.0), Vec::new());
        while self.now() < end {
            let sent = self.now();
            write_large_value(&self.cluster);
            took.push(self.now() - sent);
            self.rest_until((sent + LARGE_EVERY).min(end));
        }
        self.end();
        let longest_ms = took.iter().max().map_or(0, Duration::as_millis);
        self.facts.push(format!("The slowest of {} writes of 16 MiB took {longest_ms} ms.", took.len()));
    }

    /// Stops a node cleanly. The other nodes store hints, and deliver them when it returns.
    fn hints(&mut self) -> Result<(), String> {
        let begun = self.begin("the third node is stopped (SIGTERM); hints accumulate");
        self.mark("stopped");
        self.cluster.nodes[VICTIM].sigterm();
        self.last(begun, 8.0);
        let pending = self.total("hints_pending");
        let begun = self.begin("it restarts; hinted handoff runs");
        self.come_back();
        let most = self.now() + self.seconds(25.0);
        while self.now() < most && self.total("hints_pending") > 0 {
            self.look_for_tables();
        }
        let took = self.now().saturating_sub(self.phases_begin());
        let left = self.total("hints_pending");
        self.last(begun, 12.0);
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
        self.last(begun, 8.0);
        let before: i64 = OTHERS.iter().map(|node| info::number(&self.cluster, *node, "exchange_bytes")).sum();
        let begun = self.begin("it restarts; anti-entropy repairs it");
        self.come_back();
        self.last(begun, 15.0);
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

    fn still_disk(&mut self, disk: &StillDisk) {
        let begun = self.begin("the third node's disk stalls for 1 s (frozen file system)");
        self.rest_until(self.now() + self.seconds(3.0));
        let mut freezer = disk.stand_still(STILL_SECONDS);
        self.mark("disk stalls");
        let _ = freezer.wait();
        self.mark("resumes");
        self.last(begun, 10.0);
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
            for table in large_tables(&node.dir) {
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
    let answer = cluster.nodes[0].connect().ask(&[b"SET", &b"large"[..], &vec![b'x'; LARGE_BYTES]]);
    assert!(!answer.is_error(), "{answer}");
}

/// The large tables of a node's engine.
fn large_tables(dir: &Path) -> Vec<PathBuf> {
    let files = |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let spaces = files(dir.join("objects/keyspaces"));
    let tables = spaces.flat_map(|space| files(space.join("tables")));
    tables.filter(|table| table.metadata().is_ok_and(|data| data.len() >= TABLE_BYTES_MIN)).collect()
}
