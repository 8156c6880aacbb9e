//! A watchdog for batches in flight. It guarantees that a waiting caller eventually gets an outcome, even if a response
//! never arrives.
//!
//! Requests to peers have their own deadlines, which the links enforce. The watchdog covers the remaining cases: a
//! stalled local disk, and responses lost through a bug. It should never fire in normal operation.
//!
//! # Contract
//! - A batch that has a waiting caller and is still writing [`GRACE`] after its deadline is abandoned
//!   ([`InFlightBatch::give_up`]).
//! - Watching a batch costs one list entry and no timer.

use super::in_flight_batch::InFlightBatch;
use crate::runtime::ticks;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// How long after its deadline a batch may still wait for this node's own disk.
const GRACE: Duration = Duration::from_secs(5);

/// How long any other batch may wait. It may wait for transactions several times, and each wait has its own limit.
const WAITING_MAX: Duration = Duration::from_secs(90);

/// How often the watchdog checks for overdue batches.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The batches whose callers are waiting.
#[derive(Default)]
pub struct Overdue(Mutex<Places>);

#[derive(Default)]
struct Places {
    all: Vec<Option<Weak<InFlightBatch>>>,
    free: Vec<usize>,
}

/// A batch's entry in the watchdog's list. Dropping it removes the entry.
pub struct Awaited<'a> {
    overdue: &'a Overdue,
    place: usize,
}

impl Overdue {
    /// Watches a batch until the returned guard is dropped.
    pub fn watch_batch(&self, in_flight: &Arc<InFlightBatch>) -> Awaited<'_> {
        let mut places = self.0.lock();
        let place = places.free.pop().unwrap_or_else(|| {
            places.all.push(None);
            places.all.len() - 1
        });
        places.all[place] = Some(Arc::downgrade(in_flight));
        Awaited { overdue: self, place }
    }

    /// Runs forever, and abandons the batches that have waited for too long.
    pub async fn watch(&self) {
        loop {
            ticks::pause(POLL_INTERVAL).await;
            self.look(Instant::now());
        }
    }

    fn look(&self, now: Instant) {
        let waiting: Vec<Arc<InFlightBatch>> = self.0.lock().all.iter().flatten().filter_map(Weak::upgrade).collect();
        waiting
            .iter()
            .filter(|in_flight| now >= in_flight.deadline() + GRACE)
            .filter(|in_flight| in_flight.is_writing() || now >= in_flight.deadline() + WAITING_MAX)
            .for_each(|in_flight| in_flight.give_up());
    }
}

impl Drop for Awaited<'_> {
    fn drop(&mut self) {
        let mut places = self.overdue.0.lock();
        places.all[self.place] = None;
        places.free.push(self.place);
    }
}
