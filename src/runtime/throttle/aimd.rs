//! An adaptive rate limit: a token bucket with additive increase and multiplicative decrease (AIMD) that sets how many
//! bytes per second repair may transfer (§6.5 of the Dynamo paper).
//!
//! While requests meet their latency target, repair speeds up gradually. When they miss it, repair halves its rate,
//! repeatedly if necessary. It never stops completely, because the replicas must converge eventually.
//!
//! # Contract
//! - This is a pure state machine: the caller supplies events and the time. Once a second, the driver reports the
//!   latencies of that second's requests ([`RateLimit::second`]). A task calls [`RateLimit::take`] before it transfers
//!   data.
//! - The rate stays between [`Settings::bytes_per_s_max`] and that maximum divided by [`FLOOR_PART`].
//! - The rate is halved in each second in which the 99th percentile exceeds the target, both for that second and for
//!   the last [`WINDOW_SECONDS`]. It rises by the maximum divided by [`STEP_PART`] in each second in which the window's
//!   99th percentile meets the target.
//! - It is also halved, down to the maximum divided by [`DISTURBED_PART`], in each busy second in which background work
//!   has raised the 99th percentile well above its *quiet level*, which is that of the last busy seconds without such
//!   work.
//! - A request for bytes is granted in full. It may overdraw the bucket, and later requests then wait until the debt is
//!   repaid. Over any interval, the total granted is at most that interval's allowance, plus a quarter of a second's
//!   allowance, plus one request.
//!
//! The limiter does not know what the bytes are for and has no priorities: callers are served in arrival order.

#[cfg(test)]
mod tests;

use crate::util::histogram;
use std::collections::VecDeque;

/// Seconds over which latencies are remembered.
pub const WINDOW_SECONDS: usize = 10;

/// The minimum rate is the maximum divided by this number, so repair never starves.
pub const FLOOR_PART: u64 = 32;

/// While latency is above its quiet level but meets the target, the minimum rate is the maximum divided by this number.
pub const DISTURBED_PART: u64 = 8;

/// Latency may rise above its quiet level by half of that level, or by this many microseconds.
const DISTURBANCE_US_MIN: u64 = 1000;

/// A second is busy if it has at least this many requests. Fewer have no meaningful 99th percentile.
const BUSY_REQUESTS: u64 = 100;

/// It is also busy with this many requests from other nodes. A joining node gets only the writes, and of only some keys.
const BUSY_PEER_REQUESTS: u64 = 20;

/// Each second, the rate may rise by the maximum divided by this number.
pub const STEP_PART: u64 = 16;

/// Four [buckets](crate::util::histogram) for each doubling.
const BITS: u32 = 2;

/// The number of latency buckets, which is enough for latencies of a minute.
pub const BUCKETS: usize = 108;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The target for the 99th percentile of request latency, in microseconds.
    pub target_us: u64,
    /// The maximum rate. It must be at least [`FLOOR_PART`].
    pub bytes_per_s_max: u64,
}

/// A histogram of request latencies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Latencies([u32; BUCKETS]);

impl Default for Latencies {
    fn default() -> Latencies {
        Latencies([0; BUCKETS])
    }
}

impl Latencies {
    /// The bucket of a latency: below [`BUCKETS`].
    pub fn bucket(latency_us: u64) -> usize {
        histogram::bucket(latency_us, BITS).min(BUCKETS - 1)
    }

    pub fn add(&mut self, bucket: usize, count: u32) {
        let counted = &mut self.0[bucket.min(BUCKETS - 1)];
        *counted = counted.saturating_add(count);
    }

    /// The 99th percentile in microseconds, rounded up by at most 25%. It is zero if there are no samples.
    fn p99_us<'a>(all: impl Iterator<Item = &'a Latencies> + Clone) -> u64 {
        let of = |bucket: usize| all.clone().map(|latencies| u64::from(latencies.0[bucket])).sum::<u64>();
        histogram::percentile((0..BUCKETS).map(of), 99.0).map_or(0, |bucket| histogram::greatest(bucket, BITS))
    }
}

/// A token bucket whose rate adapts to request latency.
#[derive(Clone, Debug)]
pub struct RateLimit {
    settings: Settings,
    window: VecDeque<Latencies>,
    /// The last busy seconds in which nothing was taken.
    quiet: VecDeque<Latencies>,
    is_busy: bool,
    /// Whether any caller has asked for bytes in the current second.
    has_worked: bool,
    bytes_per_s: u64,
    p99_us: u64,
    /// The bytes available now. A negative value is a debt.
    credit_bytes: i64,
    paid_ms: u64,
}

impl RateLimit {
    /// Creates a limiter that starts at the maximum rate.
    pub fn new(settings: Settings, now_ms: u64) -> RateLimit {
        let bytes_per_s = settings.bytes_per_s_max;
        RateLimit {
            settings,
            window: VecDeque::new(),
            quiet: VecDeque::new(),
            is_busy: false,
            has_worked: false,
            bytes_per_s,
            p99_us: 0,
            credit_bytes: 1,
            paid_ms: now_ms,
        }
    }

    pub fn set(&mut self, settings: Settings, now_ms: u64) {
        self.refill(now_ms);
        self.settings = settings;
        self.bytes_per_s = self.bytes_per_s.clamp(self.floor(), settings.bytes_per_s_max);
    }

    /// Records how many requests other nodes have sent for their clients in the [second](RateLimit::second) that has just
    /// ended. A node without clients of its own still delays those.
    pub fn add_peer_requests(&mut self, count: u64) {
        self.is_busy |= count >= BUSY_PEER_REQUESTS;
    }

    /// Records the request latencies of the past second, and adjusts the rate.
    pub fn second(&mut self, latencies: Latencies, now_ms: u64) {
        self.refill(now_ms);
        let last_us = Latencies::p99_us(std::iter::once(&latencies));
        self.is_busy = latencies.0.iter().map(|count| u64::from(*count)).sum::<u64>() >= BUSY_REQUESTS;
        let (has_worked, quiet_us) = (std::mem::take(&mut self.has_worked), Latencies::p99_us(self.quiet.iter()));
        let is_raised = quiet_us > 0 && last_us > quiet_us + DISTURBANCE_US_MIN.max(quiet_us / 2);
        if self.is_busy && !has_worked {
            self.quiet.truncate(WINDOW_SECONDS - 1);
            self.quiet.push_front(latencies.clone());
        }
        self.window.push_back(latencies);
        if self.window.len() > WINDOW_SECONDS {
            self.window.pop_front();
        }
        self.p99_us = Latencies::p99_us(self.window.iter());
        let most = self.settings.bytes_per_s_max;
        self.bytes_per_s = match (self.p99_us > self.settings.target_us, last_us > self.settings.target_us) {
            (true, true) => self.bytes_per_s / 2,
            _ if self.is_busy && has_worked && is_raised => {
                self.bytes_per_s.min((self.bytes_per_s / 2).max(most / DISTURBED_PART))
            }
            // Only earlier seconds missed the target, so keep the current rate.
            (true, false) => self.bytes_per_s,
            (false, _) => self.bytes_per_s.saturating_add(most / STEP_PART).min(most),
        };
        self.bytes_per_s = self.bytes_per_s.max(self.floor());
    }

    /// Tries to take `bytes`. Returns zero on success, or else the milliseconds to wait before retrying.
    pub fn take(&mut self, bytes: u64, now_ms: u64) -> u64 {
        self.refill(now_ms);
        self.has_worked = true;
        if self.credit_bytes <= 0 {
            return (self.credit_bytes.unsigned_abs() + 1).saturating_mul(1000).div_ceil(self.bytes_per_s);
        }
        // Cap the debt at one second of the maximum rate, so that one huge object cannot stall repair for minutes.
        let most = i64::try_from(self.settings.bytes_per_s_max).unwrap_or(i64::MAX);
        self.credit_bytes = self.credit_bytes.saturating_sub_unsigned(bytes).max(-most);
        0
    }

    /// Whether the last second had many requests.
    pub fn is_busy(&self) -> bool {
        self.is_busy
    }

    /// The current rate.
    pub fn bytes_per_s(&self) -> u64 {
        self.bytes_per_s
    }

    pub fn bytes_per_s_max(&self) -> u64 {
        self.settings.bytes_per_s_max
    }

    /// The 99th percentile of the last seconds, in microseconds.
    pub fn p99_us(&self) -> u64 {
        self.p99_us
    }

    fn floor(&self) -> u64 {
        (self.settings.bytes_per_s_max / FLOOR_PART).max(1)
    }

    /// Adds credit for the elapsed time. If that is less than one byte, the time carries over to the next call.
    fn refill(&mut self, now_ms: u64) {
        let passed_ms = now_ms.saturating_sub(self.paid_ms);
        let earned = passed_ms.saturating_mul(self.bytes_per_s) / 1000;
        if earned == 0 {
            return;
        }
        self.paid_ms = now_ms;
        let most = i64::try_from(self.bytes_per_s / 4).unwrap_or(i64::MAX).max(1);
        self.credit_bytes = self.credit_bytes.saturating_add_unsigned(earned).min(most);
    }
}
