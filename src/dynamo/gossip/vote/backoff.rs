//! Keeps proposers from outbidding each other, by randomized exponential backoff.
//!
//! The duration of a vote depends on the disks, so no fixed delay between proposers is long enough.

use std::time::Duration;

/// The number of saves in a row before a voter learns of a decision: a promise and an acceptance at the proposer and
/// then at the others, and the proposer's new configuration.
const SAVES_PER_VOTE: u32 = 5;

const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// The contention that one voter has seen.
#[derive(Debug, Default)]
pub struct Backoff {
    /// How long it took to save this node's latest vote.
    pub save_time: Duration,
    /// How often this node has been outbid since the last decision.
    defeats: u32,
}

impl Backoff {
    /// Records that another proposer had a higher ballot.
    pub fn outbid(&mut self) {
        self.defeats = self.defeats.saturating_add(1);
    }

    /// Records that a version has been decided.
    pub fn decided(&mut self) {
        self.defeats = 0;
    }

    /// The time that a whole vote spends on disks like this node's.
    pub fn vote_time(&self) -> Duration {
        PAUSE_MAX.min(SAVES_PER_VOTE * self.save_time)
    }

    /// How long this node leaves the vote to another proposer.
    pub fn pause(&self, random: u64) -> Duration {
        let pause = PAUSE_MAX.min((PAUSE_MIN + self.vote_time()) * 2u32.saturating_pow(self.defeats));
        pause + pause * (random % 100) as u32 / 100
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pause_outlasts_a_vote_and_doubles_with_each_defeat_until_a_decision() {
        let mut backoff = Backoff { save_time: Duration::from_millis(400), defeats: 0 };
        for expected_ms in [2_100, 4_200, 8_400].into_iter().chain([15_000; 40]) {
            assert_eq!([0, 50].map(|random| backoff.pause(random).as_millis()), [expected_ms, expected_ms * 3 / 2]);
            backoff.outbid();
        }
        backoff.decided();
        assert_eq!(backoff.pause(0).as_millis(), 2_100);
    }
}
