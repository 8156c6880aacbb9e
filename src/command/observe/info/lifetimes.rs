//! `avg_ttl`: the average remaining time to live of the expiring keys in each database.
//!
//! Contract: [`Lifetimes::look`] samples a few keys ([`crate::replica::summary::expiry_estimate`]), at most once per
//! [`REFRESH_INTERVAL`]. A stalled disk does not block the caller. The samples are absolute expiry times, so they stay
//! valid until the next refresh.

use crate::domain::key::DATABASES;
use crate::replica::Replica;
use crate::runtime::env::{Instant, random_u64, spawn_blocking};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a sample stays fresh.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// How long `INFO` waits for a new sample.
const LOADING_TIMEOUT: Duration = Duration::from_millis(200);

/// The mean expiry time of the keys in each stored database.
type MeanExpiries = [Option<u64>; DATABASES as usize];

/// The most recent sample of expiry times.
#[derive(Debug, Default)]
pub struct Lifetimes {
    means: Mutex<MeanExpiries>,
    sampled_at: Mutex<Option<Instant>>,
}

impl Lifetimes {
    /// The mean time to live in a stored database, in milliseconds, or 0 if no key has an expiry.
    pub fn left_ms(&self, database: u8, now_ms: u64) -> u64 {
        self.means.lock()[usize::from(database)].map_or(0, |at_ms| at_ms.saturating_sub(now_ms))
    }

    /// Whether a new sample is needed: the last one is stale, and some key has an expiry.
    pub fn is_old(&self, replica: &Replica) -> bool {
        let is_old = self.sampled_at.lock().is_none_or(|sampled_at| sampled_at.elapsed() >= REFRESH_INTERVAL);
        is_old && (0..DATABASES).any(|database| replica.keyspace(database).1 > 0)
    }

    /// Takes a new sample.
    pub async fn look(self: Arc<Self>, replica: Arc<Replica>) {
        *self.sampled_at.lock() = Some(Instant::now());
        let loading = spawn_blocking(move || {
            let mean = |database| replica.mean_expiry_ms(database, random_u64).unwrap_or_default();
            *self.means.lock() = std::array::from_fn(|database| mean(database as u8));
        });
        // If the sample finishes late, the next INFO uses it.
        drop(timeout(LOADING_TIMEOUT, loading).await);
    }
}
