//! `avg_ttl`: the average remaining time to live of the expiring keys in each database.
//!
//! Contract: [`Lifetimes::look`] samples a few keys ([`crate::replica::summary::expiry_estimate`]), at most once per
//! [`KEPT`]. A stalled disk does not block the caller. The samples are absolute expiry times, so they stay valid until
//! the next refresh.

use crate::domain::key::DATABASES;
use crate::replica::Replica;
use crate::runtime::env::{Instant, random_u64, spawn_blocking};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a look is good for.
const KEPT: Duration = Duration::from_secs(1);

/// How long INFO waits for it.
const LOADING_TIMEOUT: Duration = Duration::from_millis(200);

/// When the keys of each stored database expire, in the mean.
type Means = [Option<u64>; DATABASES as usize];

/// What was found last.
#[derive(Debug, Default)]
pub struct Lifetimes {
    means: Mutex<Means>,
    looked: Mutex<Option<Instant>>,
}

impl Lifetimes {
    /// How long the keys of a stored database have left, in milliseconds; 0: none expires.
    pub fn left_ms(&self, database: u8, now_ms: u64) -> u64 {
        self.means.lock()[usize::from(database)].map_or(0, |at_ms| at_ms.saturating_sub(now_ms))
    }

    /// Whether somebody should look: keys expire, and the last look is too long ago.
    pub fn is_old(&self, replica: &Replica) -> bool {
        let is_old = self.looked.lock().is_none_or(|looked| looked.elapsed() >= KEPT);
        is_old && (0..DATABASES).any(|database| replica.keyspace(database).1 > 0)
    }

    /// Looks.
    pub async fn look(self: Arc<Self>, replica: Arc<Replica>) {
        *self.looked.lock() = Some(Instant::now());
        let loading = spawn_blocking(move || {
            let mean = |database| replica.mean_expiry_ms(database, random_u64).unwrap_or_default();
            *self.means.lock() = std::array::from_fn(|database| mean(database as u8));
        });
        // Whoever is late is in time for the next INFO.
        drop(timeout(LOADING_TIMEOUT, loading).await);
    }
}
