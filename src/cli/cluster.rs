//! A client of a Dynamis cluster, which takes turns among the nodes that the operator has named and avoids those that
//! fail.

use super::clock::Clock;
use super::connection::{Connection, Endpoint, is_permanent};
use super::pace::Pace;
use super::progress::notice;
use crate::command::rdb::record::Record;
use crate::domain::key::DATABASES;
use crate::dynamo::snapshot::Coverage;
use crate::resp::reply::Reply;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// How long a node is avoided after it has failed.
const AVOIDED_FOR: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A series of retries reports its reason whenever it has lasted this much longer.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The longest single `DYN.STABLE`, which keeps it well within the timeout of a connection.
const STABLE_WAIT_MAX: Duration = Duration::from_secs(5);

/// `DYN.STABLE` takes less than this in a healthy cluster.
pub const STABLE_SOON: Duration = Duration::from_secs(5);

/// Whether an error line means that nothing was changed, and that the same request may succeed later.
pub fn is_transient(line: &str) -> bool {
    ["UNAVAILABLE", "NOREPLICAS", "LOADING", "BUSY ", "TRYAGAIN", "MISCONF", "OOM"]
        .iter()
        .any(|prefix| line.starts_with(prefix))
}

/// Bounds a series of retries.
pub struct RetryBudget {
    limit: Duration,
    failing_since: Option<Instant>,
    reports: u32,
}

impl RetryBudget {
    pub fn new(limit: Duration) -> RetryBudget {
        RetryBudget { limit, failing_since: None, reports: 0 }
    }

    /// Resets the time limit after a success.
    pub fn renew(&mut self) {
        (self.failing_since, self.reports) = (None, 0);
    }

    /// Waits before the next attempt, or returns the error once attempts have failed for too long.
    pub fn wait(&mut self, error: &str) -> Result<(), String> {
        let (waited, limit_s) = (self.failing_since.get_or_insert_with(Instant::now).elapsed(), self.limit.as_secs());
        if waited >= self.limit {
            return Err(format!("{error} (gave up after {limit_s} s)"));
        }
        if waited >= REPORT_INTERVAL * (self.reports + 1) {
            self.reports += 1;
            notice(&format!("waiting ({} of at most {limit_s} s): {error}", waited.as_secs()));
        }
        std::thread::sleep(RETRY_DELAY);
        Ok(())
    }
}

/// The snapshot that a backup reads.
struct Snapshot {
    id: String,
    coverage: Coverage,
    /// Why the snapshot can no longer be read. New connections then read the live data.
    loss: OnceLock<String>,
}

struct Node {
    endpoint: Endpoint,
    /// The connection, and the database that it has selected.
    connection: Option<(Connection, Option<u8>)>,
    failed_at: Option<Instant>,
}

/// The connections of one thread.
pub struct Cluster {
    nodes: Vec<Node>,
    /// The number of the node in use.
    pub current: usize,
    /// How long to wait for nodes that are down.
    pub timeout: Duration,
    pub pace: Arc<Pace>,
    id: Arc<OnceLock<String>>,
    snapshot: Option<Arc<Snapshot>>,
    /// The N of each database that has been selected.
    replicas: [u8; DATABASES as usize],
    /// Whether each of those databases has the policy `CONFLICT newest`.
    keeps_newest: [bool; DATABASES as usize],
    pub clock: Clock,
    /// The latest `INFO`, and when it was read.
    info: (BTreeMap<String, String>, Option<Instant>),
}

fn refused(line: String) -> io::Error {
    io::Error::new(if is_transient(&line) { ErrorKind::Other } else { ErrorKind::PermissionDenied }, line)
}

fn snapshot_command<'a>(arguments: &[&'a str], coverage: Coverage) -> Vec<&'a str> {
    let option = (coverage == Coverage::Partial).then_some("PARTIAL");
    ["DYN.SNAPSHOT"].iter().chain(arguments).copied().chain(option).collect()
}

fn explain_refused_snapshot(line: &str) -> &str {
    if line.starts_with("NOPERM") {
        "the user may not take snapshots; add +dyn.snapshot to its ACL rules"
    } else if line.starts_with("ERR unknown") {
        "the node runs a release without snapshots; upgrade the cluster"
    } else {
        line.trim_start_matches("NOSNAPSHOT ")
    }
}

fn call(connection: &mut Connection, arguments: &[&str]) -> io::Result<Reply> {
    match connection.call(arguments)? {
        Reply::Error(line) if line.starts_with("ERR unknown") => {
            Err(refused("it is not a Dynamis node of this release".to_owned()))
        }
        Reply::Error(line) => Err(refused(line)),
        reply => Ok(reply),
    }
}

impl Cluster {
    /// Connects to one of the nodes. If none answers, the addresses are probably wrong, so it does not wait.
    pub fn connect(endpoints: Vec<Endpoint>, timeout: Duration, pace: Pace) -> Result<Cluster, String> {
        let mut cluster = Cluster::of(endpoints, Duration::ZERO, Arc::new(pace), Arc::default());
        cluster.connection(0)?;
        cluster.timeout = timeout;
        cluster.read_clock()?;
        cluster.poll()?;
        Ok(cluster)
    }

    fn of(endpoints: Vec<Endpoint>, timeout: Duration, pace: Arc<Pace>, id: Arc<OnceLock<String>>) -> Cluster {
        let nodes =
            endpoints.into_iter().map(|endpoint| Node { endpoint, connection: None, failed_at: None }).collect();
        Cluster {
            nodes,
            current: 0,
            timeout,
            pace,
            id,
            snapshot: None,
            replicas: Default::default(),
            keeps_newest: Default::default(),
            clock: Clock::local(),
            info: Default::default(),
        }
    }

    /// Creates another client for the same nodes. It has no connections yet, and starts with the node at index `first`.
    pub fn duplicate(&self, first: usize) -> Cluster {
        let endpoints = self.nodes.iter().map(|node| node.endpoint.clone()).collect();
        Cluster {
            current: first % self.nodes.len(),
            snapshot: self.snapshot.clone(),
            clock: self.clock,
            ..Cluster::of(endpoints, self.timeout, self.pace.clone(), self.id.clone())
        }
    }

    /// Sets [`Cluster::clock`] by the current node.
    pub fn read_clock(&mut self) -> Result<(), String> {
        self.clock = Clock::of(&self.call(self.selected(), &["INFO", "server"])?.info_fields());
        Ok(())
    }

    /// The user name for logging in.
    pub fn user(&self) -> &str {
        self.nodes[self.current].endpoint.user.as_deref().unwrap_or("default")
    }

    /// Moves on to the next node that has not failed recently, if there is one.
    pub fn rotate(&mut self) {
        let mut others = (1..=self.nodes.len()).map(|step| (self.current + step) % self.nodes.len());
        let is_usable = |at: &usize| self.nodes[*at].failed_at.is_none_or(|at| at.elapsed() >= AVOIDED_FOR);
        self.current = others.find(is_usable).unwrap_or((self.current + 1) % self.nodes.len());
    }

    /// Closes the current connection and switches to the next node. Returns the error, prefixed with the failed node's
    /// address.
    pub fn fail_over(&mut self, error: &dyn std::fmt::Display) -> String {
        let node = &mut self.nodes[self.current];
        (node.connection, node.failed_at) = (None, Some(Instant::now()));
        let error = format!("{}: {error}", node.endpoint);
        self.rotate();
        error
    }

    /// A connection that has selected a database, and uses a majority for R and W.
    pub fn connection(&mut self, database: u8) -> Result<&mut Connection, String> {
        let (mut patience, mut failures) = (RetryBudget::new(self.timeout), 0);
        while let Err(error) = self.prepare(database) {
            let message = format!("cannot use {}", self.fail_over(&error));
            failures += 1;
            if is_permanent(&error) || (self.timeout.is_zero() && failures >= self.nodes.len()) {
                return Err(message);
            } else if failures >= self.nodes.len() {
                patience.wait(&message)?;
            }
        }
        Ok(&mut self.nodes[self.current].connection.as_mut().expect("it was just prepared").0)
    }

    fn prepare(&mut self, database: u8) -> io::Result<()> {
        let node = &mut self.nodes[self.current];
        let (connection, selected) = match &mut node.connection {
            Some(open) => open,
            None => node.connection.insert((Connection::open(&node.endpoint)?, None)),
        };
        if *selected == Some(database) {
            return Ok(());
        }
        let is_new = selected.is_none();
        if is_new {
            call(connection, &["DYN.BACKGROUND", "CLIENT"])?;
        }
        let index = database.to_string();
        let policy = call(connection, &["DYN.DATABASE", &index])?;
        let replicas = policy.field("n").integer() as u8;
        if is_new {
            let id = call(connection, &["INFO", "dynamo"])?.info_fields().remove("cluster_id").unwrap_or_default();
            if *self.id.get_or_init(|| id.clone()) != id {
                return Err(refused("it belongs to another cluster than the other nodes".to_owned()));
            }
            if let Some(snapshot) = self.snapshot.as_ref().filter(|snapshot| snapshot.loss.get().is_none())
                && let Reply::Error(line) =
                    connection.call(&snapshot_command(&["USE", &snapshot.id], snapshot.coverage))?
            {
                let Some(why) = line.strip_prefix("NOSNAPSHOT ") else { return Err(refused(line)) };
                snapshot.loss.get_or_init(|| why.to_owned());
            }
        }
        call(connection, &["SELECT", &index])?;
        let majority = (replicas / 2 + 1).to_string();
        call(connection, &["DYN.QUORUM", "R", &majority, "W", &majority])?;
        (*selected, self.replicas[usize::from(database)]) = (Some(database), replicas);
        self.keeps_newest[usize::from(database)] = policy.field("conflict").to_text() == "newest";
        Ok(())
    }

    /// Whether a database would keep all siblings of a record. `CONFLICT newest` drops those of strings.
    pub fn holds_siblings(&mut self, database: u8, record: &Record) -> Result<bool, String> {
        if record.older.is_empty() || record.kind().is_some() {
            return Ok(true);
        }
        self.connection(database)?;
        Ok(!self.keeps_newest[usize::from(database)])
    }

    /// Sends an idempotent request, and retries until it succeeds or fails permanently.
    pub fn try_call(&mut self, database: u8, arguments: &[impl AsRef<[u8]>]) -> Result<Reply, String> {
        let mut patience = RetryBudget::new(self.timeout);
        loop {
            let error = match self.connection(database)?.call(arguments) {
                Ok(Reply::Error(line)) if is_transient(&line) || line.starts_with("NOQUORUM") => self.fail_over(&line),
                Ok(reply) => return Ok(reply),
                Err(error) => self.fail_over(&error),
            };
            patience.wait(&error)?;
        }
    }

    /// Like [`Cluster::try_call`], but also treats an error reply as a failure.
    pub fn call(&mut self, database: u8, arguments: &[impl AsRef<[u8]>]) -> Result<Reply, String> {
        match self.try_call(database, arguments)? {
            Reply::Error(line) => Err(format!("{} failed: {line}", arguments[0].as_ref().escape_ascii())),
            reply => Ok(reply),
        }
    }

    /// The currently selected database.
    fn selected(&self) -> u8 {
        self.nodes[self.current].connection.as_ref().and_then(|(_, selected)| *selected).unwrap_or(0)
    }

    /// Reads `INFO` and the background budget in it, at most once a second.
    pub fn poll(&mut self) -> Result<(), String> {
        if self.info.1.is_none_or(|at| at.elapsed() >= Duration::from_secs(1)) {
            self.info = (self.call(self.selected(), &["INFO", "dynamo"])?.info_fields(), Some(Instant::now()));
            self.pace.set_budget(self.info("background_budget").parse().unwrap_or(u64::MAX));
        }
        Ok(())
    }

    /// A field of the latest `INFO`.
    pub fn info(&self, name: &str) -> &str {
        self.info.0.get(name).map_or("", String::as_str)
    }

    /// The number of nodes that were down at the latest poll.
    pub fn members_down(&self) -> usize {
        self.info("members_down").parse().unwrap_or(0)
    }

    /// Waits until enough nodes are up for every key to have a majority of its home nodes. Without a majority, a write
    /// could miss the copy that it should replace.
    pub fn wait_for_majority(&mut self, database: u8) -> Result<(), String> {
        let mut patience = RetryBudget::new(self.timeout);
        loop {
            self.connection(database)?;
            self.poll()?;
            let replicas =
                usize::from(self.replicas[usize::from(database)]).min(self.info("members").parse().unwrap_or(1));
            if self.members_down() < replicas.div_ceil(2) {
                return Ok(());
            }
            self.rotate();
            patience.wait(&format!(
                "{} nodes are down, so some keys have no majority; DYN.MEMBERS shows them",
                self.members_down()
            ))?;
        }
    }

    /// Waits until all earlier writes are on the disks of all their home nodes. The inner error explains a timeout.
    pub fn wait_until_stable(&mut self, limit: Duration) -> Result<Result<(), String>, String> {
        let deadline = Instant::now() + limit;
        loop {
            let wait_ms = deadline.saturating_duration_since(Instant::now()).min(STABLE_WAIT_MAX).as_millis().max(1);
            let why = match self.connection(self.selected())?.call(&["DYN.STABLE", &wait_ms.to_string()]) {
                Ok(Reply::Error(line)) if is_transient(&line) => line.trim_start_matches("TRYAGAIN ").to_owned(),
                Ok(Reply::Error(line)) => return Err(format!("DYN.STABLE failed: {line}")),
                Ok(_) => return Ok(Ok(())),
                Err(error) => self.fail_over(&error),
            };
            if Instant::now() >= deadline {
                return Ok(Err(why));
            }
            self.rotate();
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Names a node that is down, which would keep [`Cluster::require_stable`] waiting.
    pub fn missing_node(&mut self) -> Result<Option<String>, String> {
        self.poll()?;
        Ok(if self.members_down() == 0 { None } else { self.wait_until_stable(RETRY_DELAY)?.err() })
    }

    /// Calls [`Cluster::wait_until_stable`] with the operator's timeout, and prints the reason if the wait is long.
    pub fn require_stable(&mut self) -> Result<(), String> {
        let Err(why) = self.wait_until_stable(STABLE_SOON.min(self.timeout))? else { return Ok(()) };
        notice(&format!("waiting: {why}"));
        self.wait_until_stable(self.timeout)?
    }

    /// Takes a snapshot, which this client and its later duplicates then read. The inner error says why there is none.
    pub fn take_snapshot(&mut self, coverage: Coverage) -> Result<Result<(), String>, String> {
        let mut patience = RetryBudget::new(self.timeout);
        let id = loop {
            let why = match self.connection(self.selected())?.call(&snapshot_command(&["CREATE"], coverage)) {
                Ok(Reply::Error(line)) if is_transient(&line) => self.fail_over(&line.trim_start_matches("TRYAGAIN ")),
                Ok(Reply::Error(line)) => return Ok(Err(explain_refused_snapshot(&line).to_owned())),
                Ok(id) => break id.to_text(),
                Err(error) => self.fail_over(&error),
            };
            if let Err(why) = patience.wait(&why) {
                return Ok(Err(why));
            }
        };
        self.set_snapshot(Some(Arc::new(Snapshot { id, coverage, loss: OnceLock::new() })));
        Ok(Ok(()))
    }

    /// Releases the snapshot, if there is one. An error says why some reads have used the live data instead.
    pub fn release_snapshot(&mut self) -> Result<(), String> {
        let Some(snapshot) = self.set_snapshot(None) else { return Ok(()) };
        // A failure is harmless, because the snapshot also expires.
        let connection = self.nodes[self.current].connection.as_mut();
        if connection.is_some_and(|(open, _)| call(open, &["DYN.SNAPSHOT", "RELEASE", &snapshot.id]).is_err()) {
            self.nodes[self.current].connection = None;
        }
        snapshot.loss.get().cloned().map_or(Ok(()), Err)
    }

    /// Closes the other connections, because each selects its snapshot when it opens. Returns the previous snapshot.
    fn set_snapshot(&mut self, snapshot: Option<Arc<Snapshot>>) -> Option<Arc<Snapshot>> {
        let others = self.nodes.iter_mut().enumerate().filter(|(at, _)| *at != self.current);
        others.for_each(|(_, node)| node.connection = None);
        std::mem::replace(&mut self.snapshot, snapshot)
    }

    /// The generation of each database, which changes when it is flushed or swapped.
    pub fn generations(&mut self) -> Result<Vec<String>, String> {
        let generation = |database| {
            let page = self.call(database, &["DYN.SCAN", "0", "SLOTS", "0", "0", "COUNT", "1"])?;
            Ok(page.items().get(1).map(Reply::to_text).unwrap_or_default())
        };
        (0..DATABASES).map(generation).collect()
    }

    /// Estimates the number of keys from one node's share. Unlike an exact count, this never scans the store.
    pub fn estimated_key_count(&mut self) -> Result<u64, String> {
        self.poll()?;
        let (members, mut total) = (self.info("members").parse::<u64>().unwrap_or(1).max(1), 0);
        let keyspace = self.call(self.selected(), &["INFO", "keyspace"])?.info_fields();
        for database in 0..DATABASES {
            let counts = keyspace.get(&format!("db{database}")).and_then(|line| line.strip_prefix("keys="));
            if let Some(keys) = counts.and_then(|counts| counts.split(',').next()?.parse::<u64>().ok()) {
                let policy = self.call(self.selected(), &["DYN.DATABASE", &database.to_string()])?;
                total += keys * members / policy.field("n").integer().unsigned_abs().clamp(1, members);
            }
        }
        Ok(total)
    }

    /// The number of keys in all databases.
    pub fn key_count(&mut self) -> Result<u64, String> {
        (0..DATABASES).map(|database| Ok(self.call(database, &["DBSIZE"])?.integer().unsigned_abs())).sum()
    }
}
