//! Queues for commands that have lost a race, such as an `APPEND` whose key changed between its read and its write.
//!
//! If all losers retried at once, only one would win each round, and a client far from the key's first home might
//! never win. They take turns instead, so each node has one retry per key in flight.
//!
//! # Contract
//! - Turns affect only timing. A command that runs without one is still correct.
//! - A command waits only while its queue moves, so a stuck command delays each retry by at most twice [`PATIENCE`].

use crate::domain::key::StorageKey;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::timeout;

/// Keys share this many queues.
const QUEUES: usize = 256;

/// How long a command waits for its queue to move.
const PATIENCE: Duration = Duration::from_millis(50);

/// The queues of one node.
pub struct RetryQueues(Box<[Queue]>);

#[derive(Default)]
struct Queue {
    lock: Arc<Mutex<()>>,
    turns: AtomicU64,
}

/// The next command in the queue starts when this is dropped.
pub type Turn = OwnedMutexGuard<()>;

impl Default for RetryQueues {
    fn default() -> RetryQueues {
        RetryQueues((0..QUEUES).map(|_| Queue::default()).collect())
    }
}

impl RetryQueues {
    /// Waits for a turn at the key. Returns `None` if the queue is stuck.
    pub async fn turn(&self, key: &StorageKey) -> Option<Turn> {
        let queue = &self.0[key.token().0 as usize % QUEUES];
        let mut lock = pin!(queue.lock.clone().lock_owned());
        loop {
            let turns = queue.turns.load(Ordering::Relaxed);
            if let Ok(turn) = timeout(PATIENCE, &mut lock).await {
                queue.turns.fetch_add(1, Ordering::Relaxed);
                return Some(turn);
            }
            if queue.turns.load(Ordering::Relaxed) == turns {
                return None;
            }
        }
    }
}
