//! A latency histogram for each phase of a request, which shows where requests spend their time.
//!
//! Contract: while `latency-tracking` is on, each round of a batch adds one sample for each phase that it went through.
//! Skipped phases are not recorded, so a phase's count shows how often the phase occurred.

use super::latency::histogram::Histogram;
use crate::coordinator::request::waits::Waits;

/// A phase in which a request spends time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Receiving a request that arrives in several pieces, from the first to the last.
    Receive,
    /// Waiting for memory, or for other large writes.
    Turn,
    /// Using this node's storage and CPU.
    Storage,
    /// Waiting for this node to fsync its log.
    Fsync,
    /// Waiting for responses from other nodes.
    Peers,
}

impl Phase {
    pub const ALL: [Phase; 5] = [Phase::Receive, Phase::Turn, Phase::Storage, Phase::Fsync, Phase::Peers];

    /// The name used in metrics, latency events and the slow log.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Receive => "receive",
            Phase::Turn => "turn",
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
            Phase::Storage => waits.own_us(took_us),
            Phase::Fsync => waits.fsync_us,
            Phase::Peers => waits.peers_us,
        }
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
        for phase in [Phase::Turn, Phase::Fsync, Phase::Peers] {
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
        assert_eq!(Phase::ALL.map(counted), [0, 1, 3, 1, 1]);
        assert_eq!(phases.times(Phase::Storage).percentile_us(0.0), Some(0), "one round only waited for peers");
        phases.clear();
        assert_eq!(Phase::ALL.map(counted), [0; 5]);
    }
}
