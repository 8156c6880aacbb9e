//! A Dynamis cluster as the source of a migration. It reads majorities, and polls one node with `DYN.CHANGES`.

use super::changes::contains;
use super::ends::{SHORT_WAIT, SourceEnd};
use super::listener::Shared;
use crate::cli::cluster::Cluster;
use crate::cli::connection::Endpoint;
use crate::cli::feed::{CALM, Status};
use crate::cli::pace::Pace;
use crate::cli::side::{Side, index};
use bytes::Bytes;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(5);

pub struct FromDynamis {
    cluster: Cluster,
    /// The client for `DYN.CHANGES`. It stays with its node, because each new connection has missed changes.
    feed: Cluster,
    shared: Shared,
    polled_at: Option<Instant>,
    missed_at: Option<Instant>,
}

impl FromDynamis {
    pub fn connect(endpoints: Vec<Endpoint>, shared: Shared) -> Result<FromDynamis, String> {
        if let Some(database) = shared.selection.named_databases().find(|database| index(*database).is_err()) {
            return Err(format!("the source has no database {database}, so nothing was changed; correct --db"));
        }
        let cluster = Cluster::connect(endpoints, shared.timeout, Pace::new(u64::MAX))?;
        Ok(FromDynamis { feed: cluster.duplicate(cluster.current), cluster, shared, polled_at: None, missed_at: None })
    }

    pub fn cluster_id(&self) -> &str {
        self.cluster.info("cluster_id")
    }

    /// Sends a `DYN.CHANGES` request, and notes the changes. Returns whether they are complete.
    fn poll(&mut self, catches_up: bool) -> Result<bool, String> {
        let previous = self.polled_at.replace(Instant::now());
        let (status, listed) = self.feed.changes(catches_up)?;
        let (selection, mut changes) = (&self.shared.selection, self.shared.changes.lock());
        if status == Status::Missed {
            (changes.needs_pass, self.missed_at) = (true, previous.map(|_| Instant::now()));
        }
        for (database, key) in listed.into_iter().map(|(database, key)| (u64::from(database), key)) {
            if selection.target(database).is_some() && selection.matches(&key) {
                changes.add(database, key, previous.unwrap_or_else(Instant::now));
            }
        }
        Ok(status == Status::Complete)
    }
}

impl SourceEnd for FromDynamis {
    fn side(&mut self) -> &mut dyn Side {
        &mut self.cluster
    }

    fn watch(&mut self) -> Result<(), String> {
        self.poll(false).map(drop)
    }

    fn is_connected(&self) -> bool {
        self.missed_at.is_none_or(|at| at.elapsed() >= CALM)
    }

    fn identifies_writes(&self) -> bool {
        false
    }

    fn catch_up(&mut self) -> Result<bool, String> {
        self.poll(true)
    }

    /// A read can see a write that has not ended, and so has no report yet.
    fn await_reports(&mut self, database: u64, keys: &[Bytes]) -> Result<bool, String> {
        let deadline = Instant::now() + SHORT_WAIT;
        loop {
            self.watch()?;
            let changes = self.shared.changes.lock();
            let are_reported = keys.iter().all(|key| contains(&changes.dirty, database, key));
            if are_reported || changes.needs_pass || Instant::now() >= deadline {
                return Ok(!changes.needs_pass);
            }
            drop(changes);
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn may_have_unreported_writes(&mut self) -> Result<bool, String> {
        let is_complete = self.catch_up()?;
        Ok(std::mem::take(&mut self.shared.changes.lock().needs_pass) || !is_complete)
    }

    fn obstacle(&mut self) -> Result<Option<String>, String> {
        self.cluster.missing_node()
    }

    fn require_stable(&mut self) -> Result<(), String> {
        self.cluster.require_stable()
    }
}
