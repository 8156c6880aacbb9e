//! Measures the duration of each command in a batch, using only a few clock readings for the whole batch.
//!
//! # Contract
//! - The clock is read at the end of the batch, and before and after each round and each wait. It is never read for an
//!   individual command.
//! - A command's duration runs from the last reading before it started to the first reading after its reply, so it is
//!   never underestimated. Commands in the same round share its duration. A command that replies immediately gets the
//!   duration of the commands that started with it.

use crate::coordinator::request::waits::Waits;
use smallvec::SmallVec;
use tokio::time::Instant;

/// A point in a batch, identified by the number of clock readings before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reading(u32);

/// The clock readings of a batch.
#[derive(Debug)]
pub struct Timings {
    started: Instant,
    readings_us: SmallVec<[u64; 8]>,
    /// The waits between two readings, with the number of readings at their end.
    waits: SmallVec<[(u32, Waits); 1]>,
}

impl Timings {
    pub fn start() -> Timings {
        Timings { started: Instant::now(), readings_us: SmallVec::new(), waits: SmallVec::new() }
    }

    /// When the batch began.
    pub fn started(&self) -> Instant {
        self.started
    }

    /// Reads the clock. See [`Timings::note`].
    pub fn read(&mut self, waits: Waits) -> u64 {
        self.note(Instant::now(), waits)
    }

    /// Records a reading, and the waits since the previous one. Returns the microseconds since the start.
    pub fn note(&mut self, now: Instant, waits: Waits) -> u64 {
        let us = now.duration_since(self.started).as_micros() as u64;
        self.readings_us.push(us);
        if waits != Waits::default() {
            self.waits.push((self.now().0, waits));
        }
        us
    }

    /// The total waits in the time that [`Timings::between_us`] covers.
    pub fn waits_between(&self, began: Reading, answered: Reading) -> Waits {
        let rounds = self.waits.iter().filter(|(ended, _)| began.0 < *ended && *ended <= answered.0 + 1);
        rounds.fold(Waits::default(), |all, (_, waits)| all.and(*waits))
    }

    /// The current point in the batch.
    pub fn now(&self) -> Reading {
        Reading(self.readings_us.len() as u32)
    }

    /// The microseconds between two points. Read the clock after the later point before calling this.
    pub fn between_us(&self, began: Reading, answered: Reading) -> u64 {
        let before = began.0.checked_sub(1).and_then(|at| self.readings_us.get(at as usize)).copied().unwrap_or(0);
        let after = self.readings_us.get(answered.0 as usize).or(self.readings_us.last()).copied().unwrap_or(0);
        after.saturating_sub(before)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_timed_by_the_readings_around_it() {
        let readings_us = SmallVec::from_slice(&[10, 110, 120, 500]);
        let timings = Timings { started: Instant::now(), readings_us, waits: SmallVec::new() };
        let at = Reading;
        assert_eq!(timings.between_us(at(0), at(0)), 10, "answered at once, before the first round");
        assert_eq!(timings.between_us(at(0), at(2)), 120, "answered after the first round");
        assert_eq!(timings.between_us(at(3), at(3)), 500 - 120, "begun after the second");
        assert_eq!(timings.between_us(at(4), at(4)), 0, "nothing was read after it");
    }

    #[test]
    fn a_command_gets_the_waits_of_its_own_rounds() {
        let mut timings = Timings::start();
        let round = |timings: &mut Timings, peers_us| {
            let began = timings.now();
            timings.read(Waits::default());
            timings.read(Waits { peers_us, ..Waits::default() });
            (began, timings.now())
        };
        let (first, second) = (round(&mut timings, 5), round(&mut timings, 70));
        let peers_us = |began, answered| timings.waits_between(began, answered).peers_us;
        assert_eq!((peers_us(first.0, first.1), peers_us(second.0, second.1)), (5, 70));
        assert_eq!((peers_us(first.0, second.1), peers_us(second.1, second.1)), (75, 0));
    }
}
