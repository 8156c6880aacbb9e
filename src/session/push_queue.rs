//! A client's push queue: pending pub/sub and `MONITOR` messages, bounded by `client-output-buffer-limit`.
//!
//! # Contract
//! - Items leave in arrival order. [`PushQueue::pushed`] counts all the items ever queued, which gives each a sequence
//!   number.
//! - Queued items and items being written (from [`PushQueue::take`] until [`PushQueue::written`]) together exceed the
//!   [`OutputLimit`] by at most one item. Beyond that, [`PushQueue::push`] returns [`Pushed::TooMuch`] once, and the
//!   queue keeps nothing from then on.
//!
//! The queue never waits, does not write to the socket and does not interpret its items.

use crate::config::OutputLimit;
use crate::runtime::env::Instant;
use crate::util::codec::body::Body;
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::time::Duration;

/// The overhead charged for each item, so that many empty items also reach the limit.
const ITEM_WEIGHT_BYTES: usize = 64;

/// The result of queueing an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pushed {
    /// The queue was empty, so the connection's task must be woken.
    First,
    /// The queue already held other items.
    Behind,
    /// The limit was exceeded. All items were discarded, and the client must be disconnected.
    TooMuch,
    /// The client is being disconnected already.
    Closed,
}

/// One client's push queue.
#[derive(Debug, Default)]
pub struct PushQueue(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    items: VecDeque<Bytes>,
    pushed: u64,
    /// The size of the queued items and of those being written, including their overhead.
    weight_bytes: usize,
    /// Since when the queue has been at or above the soft limit.
    soft_limit_since: Option<Instant>,
    closed: bool,
}

impl PushQueue {
    /// Queues an item, which consists of one or more complete, encoded replies.
    pub fn push(&self, item: Bytes, limit: &OutputLimit) -> Pushed {
        let mut state = self.0.lock();
        if state.closed {
            return Pushed::Closed;
        }
        if !state.reaches_soft_limit(limit) {
            // The queue has drained below the soft limit, so its timer starts over.
            state.soft_limit_since = None;
        }
        state.weight_bytes += item.len() + ITEM_WEIGHT_BYTES;
        state.pushed += 1;
        let first = state.items.is_empty();
        state.items.push_back(item);
        if state.exceeds_limit(limit, Instant::now) {
            state.closed = true;
            state.items = VecDeque::new();
            return Pushed::TooMuch;
        }
        if first { Pushed::First } else { Pushed::Behind }
    }

    /// The total number of items ever queued.
    pub fn pushed(&self) -> u64 {
        self.0.lock().pushed
    }

    /// Moves the items with a sequence number below `pushed` to `out`, and stops once it has moved at least `bytes_max`
    /// bytes. Returns their weight, which the caller passes to [`PushQueue::written`].
    pub fn take(&self, pushed: u64, bytes_max: usize, out: &mut Body) -> usize {
        let mut state = self.0.lock();
        let (mut weight, room) = (0, out.len() + bytes_max);
        while out.len() < room && state.pushed - (state.items.len() as u64) < pushed {
            let Some(item) = state.items.pop_front() else { break };
            weight += item.len() + ITEM_WEIGHT_BYTES;
            out.put(&item);
        }
        if state.items.is_empty() && state.items.capacity() > 1024 {
            state.items = VecDeque::new();
        }
        weight
    }

    /// Records that items of this total weight were written to the socket.
    pub fn written(&self, weight_bytes: usize) {
        self.0.lock().weight_bytes -= weight_bytes;
    }

    /// Checks the limit without pushing an item, because the soft limit can expire while the queue is idle.
    pub fn is_overdue(&self, limit: &OutputLimit) -> bool {
        self.0.lock().exceeds_limit(limit, Instant::now)
    }

    /// Returns the number of queued items, and their weight together with that of the items being written.
    pub fn load(&self) -> (usize, usize) {
        let state = self.0.lock();
        (state.items.len(), state.weight_bytes)
    }
}

impl State {
    fn reaches_soft_limit(&self, limit: &OutputLimit) -> bool {
        limit.soft_bytes > 0 && self.weight_bytes as u64 >= limit.soft_bytes
    }

    /// Applies the limits as Redis does. It reads the `clock` only at or above the soft limit.
    fn exceeds_limit(&mut self, limit: &OutputLimit, clock: impl FnOnce() -> Instant) -> bool {
        if limit.hard_bytes > 0 && self.weight_bytes as u64 >= limit.hard_bytes {
            return true;
        }
        if !self.reaches_soft_limit(limit) {
            self.soft_limit_since = None;
            return false;
        }
        let now = clock();
        now.duration_since(*self.soft_limit_since.get_or_insert(now)) > Duration::from_secs(limit.soft_s)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HARD: OutputLimit = OutputLimit { hard_bytes: 1000, soft_bytes: 0, soft_s: 0 };

    fn item(byte: u8, length: usize) -> Bytes {
        Bytes::from(vec![byte; length])
    }

    #[test]
    fn take_returns_items_in_order_up_to_a_sequence_number() {
        let push_queue = PushQueue::default();
        assert_eq!(push_queue.push(item(b'a', 1), &HARD), Pushed::First);
        let after_the_first = push_queue.pushed();
        assert_eq!(push_queue.push(item(b'b', 1), &HARD), Pushed::Behind);
        let mut out = Body::default();
        let weight = push_queue.take(after_the_first, 100, &mut out);
        assert_eq!((out.short(), weight), (Some(&b"a"[..]), 1 + ITEM_WEIGHT_BYTES));
        assert_eq!(push_queue.take(after_the_first, 100, &mut out), 0);
        assert_eq!(push_queue.load(), (1, 2 * (1 + ITEM_WEIGHT_BYTES)), "items in flight still count");
        push_queue.written(weight);
        assert_eq!(push_queue.load(), (1, 1 + ITEM_WEIGHT_BYTES));
        push_queue.push(item(b'c', 1), &HARD);
        assert_eq!(push_queue.take(u64::MAX, 1, &mut out), 1 + ITEM_WEIGHT_BYTES, "exactly one item is taken");
        push_queue.take(u64::MAX, 100, &mut out);
        assert_eq!(out.short(), Some(&b"abc"[..]));
        assert_eq!(push_queue.push(item(b'd', 1), &HARD), Pushed::First);
    }

    #[test]
    fn hard_limit_discards_all_items() {
        let push_queue = PushQueue::default();
        push_queue.push(item(b'a', 900), &HARD);
        let mut out = Body::default();
        push_queue.take(u64::MAX, 1000, &mut out);
        assert_eq!(push_queue.push(item(b'b', 10), &HARD), Pushed::TooMuch, "items in flight count towards the limit");
        assert_eq!(push_queue.push(item(b'b', 10), &HARD), Pushed::Closed);
        assert_eq!(push_queue.take(u64::MAX, 1000, &mut out), 0);
        let unbounded = OutputLimit { hard_bytes: 0, ..HARD };
        let push_queue = PushQueue::default();
        assert_eq!(push_queue.push(item(b'a', 100_000), &unbounded), Pushed::First);
        assert!(!push_queue.is_overdue(&unbounded));
    }

    #[test]
    fn draining_the_queue_resets_the_soft_limit_timer() {
        let limit = OutputLimit { hard_bytes: 0, soft_bytes: 100, soft_s: 0 };
        let push_queue = PushQueue::default();
        for _ in 0..2 {
            assert_eq!(push_queue.push(item(b'a', 100), &limit), Pushed::First);
            push_queue.written(push_queue.take(u64::MAX, 1000, &mut Body::default()));
        }
        push_queue.push(item(b'a', 100), &limit);
        let start = Instant::now();
        while start.elapsed().is_zero() {}
        assert!(push_queue.is_overdue(&limit), "the timer expires if the queue is not drained");
    }

    #[test]
    fn soft_limit_may_be_exceeded_briefly() {
        let limit = OutputLimit { hard_bytes: 1000, soft_bytes: 100, soft_s: 2 };
        let (mut state, start) = (State::default(), Instant::now());
        let mut at = |bytes: usize, seconds: u64| {
            state.weight_bytes = bytes;
            state.exceeds_limit(&limit, || start + Duration::from_secs(seconds))
        };
        assert!(!at(99, 0) && !at(100, 1) && !at(500, 3));
        assert!(!at(99, 4), "the timer is reset below the soft limit");
        assert!(!at(100, 5) && !at(100, 7) && at(100, 8));
        assert!(at(1000, 0), "the hard limit applies immediately");
    }
}
