//! Statistics: counters of commands, errors, connections and bytes.
//!
//! Contract: counting a whole batch takes a few additions in the current thread's stripe, and a successful command
//! never takes a lock. The number of tracked error prefixes is bounded ([`ERROR_PREFIXES_MAX`]).

use super::latency::histogram::Histogram;
use super::phases::Phases;
use crate::util::striped::StripedCounter;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum number of error prefixes that are counted separately. Further prefixes count as `OTHER`.
pub const ERROR_PREFIXES_MAX: usize = 128;

/// The statistics of one command.
#[derive(Debug, Default)]
pub struct CommandStats {
    /// The number of calls.
    pub calls: StripedCounter,
    /// The total duration. Each command in a batch is charged an equal share of the batch's time.
    pub microseconds: StripedCounter,
    /// Calls rejected before execution, for example for wrong arity or missing authentication.
    pub rejected: StripedCounter,
    /// Calls that ran and returned an error.
    pub failed: StripedCounter,
    /// The latency histogram, allocated on first use.
    pub times: OnceLock<Box<Histogram>>,
}

/// The server's counters.
#[derive(Debug, Default)]
pub struct Stats {
    /// The statistics of each command, indexed by its number in the command table.
    pub commands: Vec<CommandStats>,
    /// The latency of each request phase.
    pub phases: Phases,
    /// Connections accepted.
    pub connections: StripedCounter,
    /// Connections refused: by protected mode, or because of `maxclients`.
    pub connections_refused: StripedCounter,
    /// Commands run.
    pub commands_run: StripedCounter,
    /// Bytes read from clients.
    pub bytes_in: StripedCounter,
    /// Bytes written to clients.
    pub bytes_out: StripedCounter,
    /// Reads from clients' sockets.
    pub reads: StripedCounter,
    /// Writes to clients' sockets.
    pub writes: StripedCounter,
    /// Error replies sent.
    pub errors: StripedCounter,
    /// Subscribers and monitors that were disconnected for reading too slowly.
    pub slow_subscribers: StripedCounter,
    /// Requests that the ACL denied, by [`Reason`](crate::command::acl::log::Reason).
    pub denials: [StripedCounter; 4],
    /// Reads that found a value.
    pub hits: StripedCounter,
    /// Reads that found no value.
    pub misses: StripedCounter,
    /// Commands that were retried because of a concurrent write.
    pub races: StripedCounter,
    /// Connections that are currently waiting in a command.
    waiting: AtomicU64,
    /// Connections whose clients are currently not reading their replies.
    unread: AtomicU64,
    error_prefixes: Mutex<BTreeMap<String, u64>>,
}

/// A guard that counts a connection until it is dropped.
pub struct WaitGuard<'a>(&'a AtomicU64);

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Stats {
    /// Creates zeroed counters for a command table with `commands` entries.
    pub fn new(commands: usize) -> Stats {
        Stats { commands: (0..commands).map(|_| CommandStats::default()).collect(), ..Stats::default() }
    }

    /// Counts an error line by its prefix.
    pub fn error(&self, line: &str) {
        self.errors.add(1);
        let prefix = line.split(' ').next().unwrap_or_default();
        let mut prefixes = self.error_prefixes.lock();
        let known = prefixes.contains_key(prefix) || prefixes.len() < ERROR_PREFIXES_MAX;
        *prefixes.entry(if known { prefix } else { "OTHER" }.to_string()).or_default() += 1;
    }

    /// The number of error replies with each prefix.
    pub fn error_prefixes(&self) -> Vec<(String, u64)> {
        self.error_prefixes.lock().iter().map(|(prefix, count)| (prefix.clone(), *count)).collect()
    }

    /// Counts a connection as waiting until the guard is dropped.
    pub fn wait(&self) -> WaitGuard<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        WaitGuard(&self.waiting)
    }

    /// The number of connections that are currently waiting in a command.
    pub fn waiting(&self) -> u64 {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Counts a client as not reading its replies, until the guard is dropped. Also returns whether it is the only one.
    pub fn leave_unread(&self) -> (WaitGuard<'_>, bool) {
        let is_first = self.unread.fetch_add(1, Ordering::Relaxed) == 0;
        (WaitGuard(&self.unread), is_first)
    }

    /// The number of clients that are currently not reading their replies.
    pub fn unread(&self) -> u64 {
        self.unread.load(Ordering::Relaxed)
    }

    /// `CONFIG RESETSTAT`.
    pub fn reset(&self) {
        for command in &self.commands {
            for counter in [&command.calls, &command.microseconds, &command.rejected, &command.failed] {
                counter.clear();
            }
            command.times.get().iter().for_each(|times| times.clear());
        }
        self.phases.clear();
        self.denials.iter().for_each(StripedCounter::clear);
        let counters = [
            &self.connections,
            &self.connections_refused,
            &self.commands_run,
            &self.bytes_in,
            &self.bytes_out,
            &self.reads,
            &self.writes,
            &self.errors,
            &self.slow_subscribers,
            &self.hits,
            &self.misses,
            &self.races,
        ];
        counters.into_iter().for_each(StripedCounter::clear);
        self.error_prefixes.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_prefixes_are_counted_separately_up_to_a_limit() {
        let stats = Stats::new(1);
        stats.error("ERR no");
        stats.error("ERR again");
        (0..ERROR_PREFIXES_MAX + 5).for_each(|n| stats.error(&format!("E{n} x")));
        let prefixes = stats.error_prefixes();
        assert!(prefixes.contains(&("ERR".to_string(), 2)));
        assert!(prefixes.contains(&("OTHER".to_string(), 6)));
        assert_eq!(prefixes.len(), ERROR_PREFIXES_MAX + 1);
        stats.reset();
        assert!(stats.error_prefixes().is_empty());
        let guard = stats.wait();
        stats.reset();
        assert_eq!(stats.waiting(), 1);
        drop(guard);
        assert_eq!(stats.waiting(), 0);
        assert_eq!(stats.errors.sum(), 0);
    }
}
