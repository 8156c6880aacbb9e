//! Watches the rounds whose offers wait for this node's log, so that a disk that hangs blocks few writes.

use crate::runtime::ticks;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// How often overdue rounds are ended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A round that has submitted its note.
pub trait Waiting: Send + Sync {
    /// Ends the round, unless its note has been logged meanwhile.
    fn give_up(self: Arc<Self>);
}

/// The waiting rounds, each with the time from which it is overdue.
#[derive(Default)]
pub struct LogQueue(Mutex<VecDeque<(Instant, Weak<dyn Waiting>)>>);

impl LogQueue {
    pub fn add(&self, due: Instant, round: Weak<dyn Waiting>) {
        self.0.lock().push_back((due, round));
    }

    pub fn remove(&self, round: &dyn Waiting) {
        let mut rounds = self.0.lock();
        if let Some(at) = rounds.iter().position(|(_, other)| std::ptr::addr_eq(other.as_ptr(), round)) {
            rounds.remove(at);
        }
    }

    /// Whether the log is so far behind that writes should lock their keys at the other nodes instead.
    pub fn is_behind(&self) -> bool {
        self.0.lock().front().is_some_and(|(due, _)| *due <= Instant::now())
    }

    /// Ends the rounds that have been overdue for a while. It never returns.
    pub async fn watch(&self) {
        loop {
            ticks::pause(POLL_INTERVAL).await;
            let is_late = |(due, _): &&(Instant, _)| due.elapsed() >= POLL_INTERVAL;
            let rounds = Vec::from_iter(self.0.lock().iter().filter(is_late).map(|(_, round)| round.clone()));
            rounds.iter().filter_map(Weak::upgrade).for_each(Waiting::give_up);
        }
    }
}
