//! A latency histogram for each phase of a request, which shows where requests spend their time.
//!
//! Contract: while `latency-tracking` is on, each round of a batch adds one sample for each phase that it went through.
//! Skipped phases are not recorded, so a phase's count shows how often the phase occurred.

use super::latency::histogram::Histogram;
use crate::command::step::{Step, Waiting};
use crate::command::table::Entry;
use crate::coordinator::request::waits::Waits;
use crate::session::Session;
use tokio::time::Instant;

/// The commands without operations whose waits are for this node's own disk or CPU, even in a cluster.
const LOCAL_COMMANDS: [&str; 8] =
    ["acl|save", "config|rewrite", "debug", "dyn.get", "info", "lcs", "memory|stats", "save"];

/// A phase in which a request spends time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Receiving a request that arrives in several pieces, from the first to the last.
    Receive,
    /// Waiting for memory, or for other large writes.
    Turn,
    /// Waiting for keys that other requests hold.
    Lock,
    /// Using this node's storage and CPU.
    Storage,
    /// Waiting for this node to fsync its log.
    Fsync,
    /// Waiting for responses from other nodes.
    Peers,
}

impl Phase {
    pub const ALL: [Phase; 6] = [Phase::Receive, Phase::Turn, Phase::Lock, Phase::Storage, Phase::Fsync, Phase::Peers];

    /// The name used in metrics, latency events and the slow log.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Receive => "receive",
            Phase::Turn => "turn",
            Phase::Lock => "lock",
            Phase::Storage => "storage",
            Phase::Fsync => "fsync",
            Phase::Peers => "peers",
        }
    }

    /// The microseconds spent in this phase, out of a round that took `took_us`.
    pub fn of(self, waits: &Waits, took_us: u64) -> u64 {
        match self {
            Phase::Receive => 0,
            Phase::Turn => waits.turn_us,
            Phase::Lock => waits.lock_us,
            Phase::Storage => waits.own_us(took_us),
            Phase::Fsync => waits.fsync_us,
            Phase::Peers => waits.peers_us,
        }
    }
}

/// Makes a step that waits without operations, such as a scan or a flush, count its time as a wait for other nodes. A
/// script reports the waits of its transaction instead.
pub fn count_wait(is_single_node: bool, session: &Session, entry: &Entry, step: Step) -> Step {
    if is_single_node || entry.command.runs_script() || LOCAL_COMMANDS.contains(&&*entry.name) {
        return step;
    }
    let caller = session.caller.clone();
    let counted = move |waiting: Waiting| -> Waiting {
        Box::pin(async move {
            let since = Instant::now();
            let reply = waiting.await;
            caller.waits.add(Waits::for_peers(since, None));
            reply
        })
    };
    match step {
        Step::Wait(waiting) => Step::Wait(counted(waiting)),
        Step::Start(start) => Step::Start(Box::new(move || counted(start()))),
        step => step,
    }
}

/// The histograms, in the order of [`Phase::ALL`].
#[derive(Debug, Default)]
pub struct Phases([Box<Histogram>; Phase::ALL.len()]);

impl Phases {
    /// Records the duration of a phase.
    pub fn add(&self, phase: Phase, us: u64) {
        self.0[phase as usize].add(us, 1);
    }

    /// Splits the duration of a round into phases, and records each.
    pub fn round(&self, took_us: u64, waits: Waits) {
        let waits = waits.within(took_us);
        for phase in [Phase::Turn, Phase::Lock, Phase::Fsync, Phase::Peers] {
            match phase.of(&waits, took_us) {
                0 => {}
                us => self.add(phase, us),
            }
        }
        self.add(Phase::Storage, waits.own_us(took_us));
    }

    pub fn times(&self, phase: Phase) -> &Histogram {
        &self.0[phase as usize]
    }

    /// Resets all histograms.
    pub fn clear(&self) {
        self.0.iter().for_each(|times| times.clear());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_is_recorded_only_in_the_phases_that_occurred() {
        let phases = Phases::default();
        phases.round(100, Waits::default());
        phases.round(100, Waits { peers_us: 1000, ..Waits::default() });
        phases.round(100, Waits { fsync_us: 60, turn_us: 30, ..Waits::default() });
        let counted = |phase| phases.times(phase).by_doubling().last().map_or(0, |(_, count)| *count);
        assert_eq!(Phase::ALL.map(counted), [0, 1, 0, 3, 1, 1]);
        assert_eq!(phases.times(Phase::Storage).percentile_us(0.0), Some(0), "one round only waited for peers");
        phases.clear();
        assert_eq!(Phase::ALL.map(counted), [0; 6]);
    }
}
