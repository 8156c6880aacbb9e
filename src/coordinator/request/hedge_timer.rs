//! The timer for hedged reads, which cut tail latency (§6.1) by sending an unanswered read to one more home node.
//!
//! All reads share one timer, because a timer per read would cost a system call per read under light load.
//!
//! # Contract
//! A [scheduled](HedgeTimer::schedule) [`InFlightBatch`] is hedged when its delay expires, or up to [`COARSE`] later.
//! The delay then doubles each time, for at most [`HEDGES_MAX`] hedges, until the batch ends or has no node left to
//! ask.

use super::in_flight_batch::InFlightBatch;
use crate::dynamo::quorum::get::HEDGES_MAX;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

/// The minimum interval between two checks of the list.
const COARSE: Duration = Duration::from_millis(1);

/// A scheduled hedge of one batch.
struct Hedge {
    in_flight: Weak<InFlightBatch>,
    delay: Duration,
    hedges_left: u32,
}

/// The scheduled hedges, ordered by due time and then by arrival.
#[derive(Default)]
struct List {
    hedges: BTreeMap<(Instant, u64), Hedge>,
    came: u64,
}

impl List {
    /// Adds a hedge, and returns whether it is now the earliest.
    fn put(&mut self, now: Instant, hedge: Hedge) -> bool {
        self.came += 1;
        let place = (now + hedge.delay, self.came);
        self.hedges.insert(place, hedge);
        self.hedges.first_key_value().is_some_and(|(first, _)| *first == place)
    }

    /// Removes the earliest hedge if it is due.
    fn take(&mut self, now: Instant) -> Option<Hedge> {
        let first = self.hedges.first_entry()?;
        (first.key().0 <= now).then(|| first.remove())
    }

    fn due(&self) -> Option<Instant> {
        self.hedges.first_key_value().map(|((due, _), _)| *due)
    }
}

/// The timer that all hedged reads share.
#[derive(Default)]
pub struct HedgeTimer {
    list: Mutex<List>,
    wake: Notify,
}

impl HedgeTimer {
    /// Hedges a batch after `delay`, unless it has finished by then.
    pub fn schedule(&self, in_flight: &Arc<InFlightBatch>, delay: Duration) {
        self.put(Hedge { in_flight: Arc::downgrade(in_flight), delay, hedges_left: HEDGES_MAX });
    }

    fn put(&self, hedge: Hedge) {
        if self.list.lock().put(Instant::now(), hedge) {
            self.wake.notify_one();
        }
    }

    /// Runs the hedges as they become due, forever.
    pub async fn watch(&self) {
        loop {
            let due = self.list.lock().due();
            let Some(due) = due else {
                self.wake.notified().await;
                continue;
            };
            let rested = Instant::now() + COARSE;
            if due > rested && timeout_at(due, self.wake.notified()).await.is_ok() {
                continue;
            }
            sleep_until(rested).await;
            while let Some(hedge) = self.next() {
                self.hedge(hedge);
            }
        }
    }

    fn next(&self) -> Option<Hedge> {
        self.list.lock().take(Instant::now())
    }

    fn hedge(&self, Hedge { in_flight, delay, hedges_left }: Hedge) {
        let Some(alive) = in_flight.upgrade() else { return };
        if alive.hedge() && hedges_left > 1 {
            self.put(Hedge { in_flight, delay: delay * 2, hedges_left: hedges_left - 1 });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hedges_fire_in_time_order_and_only_a_new_earliest_wakes_the_timer() {
        let now = Instant::now();
        let (mut list, ms) = (List::default(), Duration::from_millis);
        let hedge = |delay| Hedge { in_flight: Weak::new(), delay, hedges_left: 1 };
        assert_eq!(list.due(), None);
        assert_eq!([20, 30, 10, 10].map(|after| list.put(now, hedge(ms(after)))), [true, false, true, false]);
        assert_eq!(list.due(), Some(now + ms(10)));
        let mut rung = |after| std::iter::from_fn(|| list.take(now + ms(after))).map(|hedge| hedge.delay).collect();
        let rung: [Vec<Duration>; 3] = [rung(9), rung(20), rung(40)];
        assert_eq!(rung, [vec![], vec![ms(10), ms(10), ms(20)], vec![ms(30)]]);
    }
}
