//! Redis or Valkey as the source of a migration, with one [listener] on each primary.

use super::ends::{SHORT_WAIT, SourceEnd};
use super::listener::{self, Offsets, Shared};
use crate::cli::connection::Endpoint;
use crate::cli::side::Side;
use crate::cli::source::Source;
use crate::cli::source::identity::require_one_data_set;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

pub struct FromRedis {
    servers: Source,
    shared: Shared,
    listeners: HashMap<String, Arc<Offsets>>,
    /// The offset that each listener had received at the latest [`SourceEnd::watch`].
    received: Vec<u64>,
    /// Each primary's count of unsaved changes and the time of its last save, when they were last read.
    write_counts: Vec<[Option<String>; 2]>,
}

impl FromRedis {
    pub fn connect(endpoints: Vec<Endpoint>, shared: Shared) -> Result<FromRedis, String> {
        require_one_data_set(&endpoints)?;
        let servers = Source::connect(endpoints, shared.timeout, Some(shared.history.clone()))?;
        Ok(FromRedis { servers, shared, listeners: HashMap::new(), received: Vec::new(), write_counts: Vec::new() })
    }
}

impl SourceEnd for FromRedis {
    fn side(&mut self) -> &mut dyn Side {
        &mut self.servers
    }

    fn watch(&mut self) -> Result<(), String> {
        let (primaries, mut has_changed) = (self.servers.primaries()?, false);
        for (_, offsets) in self.listeners.extract_if(|address, _| !primaries.contains(address)) {
            offsets.is_cancelled.store(true, SeqCst);
            has_changed = true;
        }
        for address in primaries {
            let start = |address: &String| listener::start(self.shared.clone(), self.servers.endpoint(address));
            has_changed |= !self.listeners.contains_key(&address);
            self.listeners.entry(address).or_insert_with_key(start);
        }
        self.received = self.listeners.values().map(|offsets| offsets.received.load(SeqCst)).collect();
        self.shared.changes.lock().needs_pass |= has_changed;
        Ok(())
    }

    fn is_connected(&self) -> bool {
        self.listeners.values().all(|offsets| offsets.is_connected.load(SeqCst))
    }

    fn identifies_writes(&self) -> bool {
        true
    }

    fn catch_up(&mut self) -> Result<bool, String> {
        let (primaries, deadline) = (self.servers.ask_all(&["INFO", "replication"])?, Instant::now() + SHORT_WAIT);
        for (address, info) in &primaries {
            let offset = info.info_fields().get("master_repl_offset").and_then(|offset| offset.parse::<u64>().ok());
            let (Some(offsets), Some(offset)) = (self.listeners.get(address), offset) else { return Ok(false) };
            while offsets.received.load(SeqCst) < offset && offsets.is_connected.load(SeqCst) {
                if Instant::now() >= deadline {
                    return Ok(false);
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        Ok(self.is_connected())
    }

    fn may_have_unreported_writes(&mut self) -> Result<bool, String> {
        // The counts cover all keys, and the writers of keys that are not selected may keep running.
        if !self.shared.selection.is_everything() {
            return Ok(false);
        }
        let mut counts = Vec::new();
        for (_, info) in self.servers.ask_all(&["INFO", "persistence"])? {
            let mut fields = info.info_fields();
            counts.push(["rdb_changes_since_last_save", "rdb_last_save_time"].map(|name| fields.remove(name)));
        }
        Ok(std::mem::replace(&mut self.write_counts, counts) != self.write_counts)
    }

    fn acknowledge(&mut self) {
        for (offsets, received) in self.listeners.values().zip(&self.received) {
            offsets.copied.store(*received, SeqCst);
        }
    }

    fn require_no_split(&mut self) -> Result<(), String> {
        self.servers.require_no_split()
    }
}
