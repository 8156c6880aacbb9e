//! A latency histogram for each phase of a request, which shows where requests spend their time.
//!
//! Contract: while `latency-tracking` is on, each round of a batch adds one sample for each phase that it went through.
//! Skipped phases are not recorded, so a phase's count shows how often the phase occurred.

use super::latency::histogram::Histogram;
use crate::coordinator::request::waits::Waits;

/// What a request's time is made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// It came in several pieces: from the first to the last.
    Receive,
    /// It waited for memory, or behind other large writes.
    Turn,
    /// This node's own storage and processor.
    Storage,
    /// This node's log was forced to the disk.
    Fsync,
    /// Other nodes answered.
    Peers,
}

impl Phase {
    /// All of them.
    pub const ALL: [Phase; 5] = [Phase::Receive, Phase::Turn, Phase::Storage, Phase::Fsync, Phase::Peers];

    /// Its name for operators.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Receive => "receive",
            Phase::Turn => "turn",
            Phase::Storage => "storage",
            Phase::Fsync => "fsync",
            Phase::Peers => "peers",
        }
    }

    /// How much of a round that took so long it was, in microseconds.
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
    /// A phase took so long.
    pub fn add(&self, phase: Phase, us: u64) {
        self.0[phase as usize].add(us, 1);
    }

    /// A round took so long, and waited for this.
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

    /// The times of a phase.
    pub fn times(&self, phase: Phase) -> &Histogram {
        &self.0[phase as usize]
    }

    /// Forgets all.
    pub fn clear(&self) {
        self.0.iter().for_each(|times| times.clear());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_counts_in_the_phases_that_it_had() {
        let phases = Phases::default();
        phases.round(100, Waits::default());
        phases.round(100, Waits { peers_us: 1000, ..Waits::default() });
        phases.round(100, Waits { fsync_us: 60, turn_us: 30, ..Waits::default() });
        let counted = |phase| phases.times(phase).by_doubling().last().map_or(0, |(_, count)| *count);
        assert_eq!(Phase::ALL.map(counted), [0, 1, 3, 1, 1]);
        assert_eq!(phases.times(Phase::Storage).percentile_us(0.0), Some(0), "all the time was others'");
        phases.clear();
        assert_eq!(Phase::ALL.map(counted), [0; 5]);
    }
}
