//! A barrier that holds some of this node's work back, and shows when the work that has passed it is finished.
//!
//! # Contract
//! - The barrier is closed while it has a *latch*. A latch with a time limit is removed once that has passed and anything
//!   waits for it. The failure of the node that set it therefore blocks no work for longer.
//! - No latch is set while anything is waiting, so several latches cannot add up to a longer delay.
//! - While the barrier is open, a [`Section`] touches only a counter of its own thread.

use crate::domain::causality::NodeTag;
use crate::util::grace_period::{Section, Sections};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// How long a latch is kept after its time limit if nothing waits for it.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);

/// The barriers that a [hold](super::holds) can close.
#[derive(Default)]
pub struct Barriers {
    /// Every command of this node's clients, and every transaction that it executes, passes this barrier.
    pub commands: Barrier,
    /// Every commit of several keys passes this barrier.
    pub commits: Barrier,
}

#[derive(Default)]
pub struct Barrier {
    /// Whether there are latches, which may have expired.
    is_closed: AtomicBool,
    latches: Mutex<Vec<Latch>>,
    changed: Notify,
    sections: Sections,
    guards: Arc<AtomicUsize>,
    waiters: Arc<AtomicUsize>,
}

struct Latch {
    id: u64,
    /// The nodes that have closed the same barrier.
    nodes: Vec<NodeTag>,
    until: Option<Instant>,
    /// Whether no other node has done what the barrier holds back.
    is_intact: bool,
}

/// Counts as work that has passed a barrier until it is dropped. Unlike a [`Section`], it does not borrow the barrier.
pub struct Guard(Arc<AtomicUsize>);

impl Guard {
    fn new(count: &Arc<AtomicUsize>) -> Guard {
        count.fetch_add(1, SeqCst);
        Guard(count.clone())
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

/// Passing the barrier.
impl Barrier {
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(SeqCst)
    }

    #[inline]
    pub fn try_enter(&self) -> Option<Section<'_>> {
        self.admit(self.sections.enter())
    }

    pub async fn enter(&self) -> Section<'_> {
        self.pass(|| self.try_enter()).await
    }

    pub fn try_guard(&self) -> Option<Guard> {
        self.admit(Guard::new(&self.guards))
    }

    pub async fn guard(&self) -> Guard {
        self.pass(|| self.try_guard()).await
    }

    /// The work is counted before this check, so a hold that begins just after the check sees it.
    #[inline]
    fn admit<T>(&self, counted: T) -> Option<T> {
        (!self.is_closed()).then_some(counted)
    }

    async fn pass<T>(&self, try_pass: impl Fn() -> Option<T>) -> T {
        loop {
            if let Some(passed) = try_pass() {
                return passed;
            }
            Box::pin(self.opened()).await;
        }
    }

    /// Waits until the barrier is open.
    pub async fn opened(&self) {
        let _waiter = Guard::new(&self.waiters);
        loop {
            let changed = self.changed.notified();
            self.expire();
            let until = self.latches.lock().first().map(|latch| latch.until);
            match until {
                Some(Some(until)) => drop(timeout_at(until, changed).await),
                Some(None) => changed.await,
                None => return,
            }
        }
    }

    /// Records that another node has done what the barrier holds back. This spoils the latches that do not include it.
    #[inline]
    pub fn note_work_of(&self, node: NodeTag) {
        if self.is_closed() {
            self.latches.lock().iter_mut().for_each(|latch| latch.is_intact &= latch.nodes.contains(&node));
        }
    }

    /// Whether a node has closed the same barrier. Returns `None` if the barrier is open.
    #[inline]
    pub fn includes(&self, node: NodeTag) -> Option<bool> {
        self.is_closed().then(|| self.expire())?;
        self.latches.lock().first().map(|latch| latch.nodes.contains(&node))
    }
}

/// Closing and opening the barrier.
impl Barrier {
    /// Sets a latch, unless anything is waiting.
    pub fn close(&self, id: u64, nodes: Vec<NodeTag>, limit: Option<Duration>) -> bool {
        self.close_if(|_| true, Latch::new(id, nodes, limit))
    }

    /// Like [`Barrier::close`], unless the barrier is closed already.
    pub fn close_alone(&self, id: u64, nodes: Vec<NodeTag>, limit: Option<Duration>) -> bool {
        self.expire();
        self.close_if(<[Latch]>::is_empty, Latch::new(id, nodes, limit))
    }

    fn close_if(&self, allow: impl FnOnce(&[Latch]) -> bool, latch: Latch) -> bool {
        self.update(|latches| {
            // A latch that its node has abandoned may never be waited for.
            latches.retain(|other| other.until.is_none_or(|until| Instant::now() < until + ABANDONED_AFTER));
            let is_allowed = self.waiters.load(SeqCst) == 0 && allow(latches);
            latches.extend(is_allowed.then_some(latch));
            is_allowed
        })
    }

    /// Changes the nodes and the time limit of a latch. Returns false if it has been removed.
    pub fn renew(&self, id: u64, nodes: Vec<NodeTag>, limit: Option<Duration>) -> bool {
        let mut latches = self.latches.lock();
        let Some(latch) = latches.iter_mut().find(|latch| latch.id == id) else { return false };
        *latch = Latch { is_intact: latch.is_intact, ..Latch::new(id, nodes, limit) };
        true
    }

    /// Removes a latch. Returns whether it has lasted until now, and nothing has spoiled it.
    pub fn open(&self, id: u64) -> bool {
        self.update(|latches| {
            latches.extract_if(.., |latch| latch.id == id).next().is_some_and(|latch| latch.is_intact)
        })
    }

    fn expire(&self) {
        let has_expired = |latch: &Latch| latch.until.is_some_and(|until| until <= Instant::now());
        self.update(|latches| latches.retain(|latch| !has_expired(latch)));
    }

    fn update<T>(&self, change: impl FnOnce(&mut Vec<Latch>) -> T) -> T {
        let mut latches = self.latches.lock();
        let (before, result) = (latches.len(), change(&mut latches));
        self.is_closed.store(!latches.is_empty(), SeqCst);
        if latches.len() < before {
            self.changed.notify_waiters();
        }
        result
    }

    pub fn has_sections(&self) -> bool {
        !self.sections.grace_period().is_over()
    }

    pub fn has_guards(&self) -> bool {
        self.guards.load(SeqCst) > 0
    }
}

impl Latch {
    fn new(id: u64, nodes: Vec<NodeTag>, limit: Option<Duration>) -> Latch {
        Latch { id, nodes, until: limit.map(|limit| Instant::now() + limit), is_intact: true }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::env::poll_once;

    const LIMIT: Option<Duration> = Some(Duration::from_secs(1));

    #[tokio::test(start_paused = true)]
    async fn a_latch_outlasts_its_limit_only_if_nothing_waits() {
        let barrier = Barrier::default();
        assert!(barrier.close(1, Vec::new(), LIMIT));
        tokio::time::sleep(Duration::from_secs(2)).await;
        assert!(barrier.open(1));

        assert!(barrier.close(2, Vec::new(), LIMIT));
        let (started, _guard) = (Instant::now(), barrier.guard().await);
        assert_eq!(Some(started.elapsed()), LIMIT);
        assert!(barrier.has_guards() && !barrier.renew(2, Vec::new(), LIMIT) && !barrier.open(2));
    }

    #[tokio::test]
    async fn latches_overlap_only_while_nothing_waits() {
        let barrier = Barrier::default();
        assert!(barrier.close(1, Vec::new(), None) && barrier.close(2, Vec::new(), None));
        assert!(!barrier.close_alone(3, Vec::new(), None));
        let mut waiting = Box::pin(barrier.enter());
        assert!(poll_once(&mut waiting).is_none());
        assert!(barrier.open(1) && barrier.open(2) && !barrier.close(3, Vec::new(), None));
        let _section = waiting.await;
        assert!(barrier.close(3, Vec::new(), None) && barrier.has_sections());
    }
}
