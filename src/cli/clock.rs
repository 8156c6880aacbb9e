//! A server's clock. Deadlines are judged by it, because the clock of the machine that runs a subcommand may be wrong.

use crate::runtime::env::wall_ms;
use std::collections::BTreeMap;
use std::time::Instant;

/// One reading of a clock, from which its later times are computed.
#[derive(Clone, Copy)]
pub struct Clock {
    read_ms: u64,
    read_at: Instant,
}

impl Clock {
    /// The clock of the server that has just returned these `INFO` fields. Redis reports it since version 6.2.
    pub fn of(info: &BTreeMap<String, String>) -> Clock {
        match info.get("server_time_usec").and_then(|time| time.parse::<u64>().ok()) {
            Some(time_us) => Clock { read_ms: time_us / 1000, read_at: Instant::now() },
            None => Clock::local(),
        }
    }

    /// This machine's clock.
    pub fn local() -> Clock {
        Clock { read_ms: wall_ms(), read_at: Instant::now() }
    }

    /// The current time, in Unix milliseconds.
    pub fn now_ms(self) -> u64 {
        self.read_ms + self.read_at.elapsed().as_millis() as u64
    }

    /// Like [`Clock::now_ms`], but both the reading and the time since then are rounded up.
    pub fn upper_bound_ms(self) -> u64 {
        self.now_ms() + 2
    }
}
