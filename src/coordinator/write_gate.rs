//! Holds back this node's writes and commits while the cluster takes a [snapshot](crate::dynamo::snapshot).
//!
//! # Contract
//! - A pause ends by itself at its time limit, so the failure of the node that began it blocks no writer.
//! - After a pause, the gate stays open for at least as long. Pauses therefore cannot add up to a longer one.
//! - While the gate is open, a plain write touches only a counter of its own thread.

use crate::domain::causality::NodeTag;
use crate::dynamo::message::snapshot::SnapshotId;
use crate::util::grace_period::{Section, Sections};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// The gate through which all writes of this node's clients pass.
#[derive(Default)]
pub struct WriteGate {
    /// Set during a pause, and possibly for a while after the pause has expired.
    is_closed: AtomicBool,
    state: Mutex<State>,
    opened: Notify,
    writes: Sections,
    commits: Arc<AtomicUsize>,
}

#[derive(Default)]
struct State {
    pause: Option<Pause>,
    open_until: Option<Instant>,
    longest: Duration,
}

struct Pause {
    id: SnapshotId,
    since: Instant,
    until: Instant,
    nodes: Vec<NodeTag>,
    is_intact: bool,
}

/// Prevents snapshots until it is dropped. Its holder changes several keys that belong together.
pub struct CommitGuard(Arc<AtomicUsize>);

impl Drop for CommitGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl WriteGate {
    /// Admits plain writes, unless they are paused.
    #[inline]
    pub fn try_write(&self) -> Option<Section<'_>> {
        self.admit(self.writes.enter())
    }

    /// Waits until plain writes may start.
    pub async fn write(&self) -> Section<'_> {
        self.enter(|| self.writes.enter()).await
    }

    /// Waits until a commit may start.
    pub async fn commit(&self) -> CommitGuard {
        self.enter(|| self.commit_guard()).await
    }

    /// Admits a commit, unless writes are paused.
    pub fn try_commit(&self) -> Option<CommitGuard> {
        self.admit(self.commit_guard())
    }

    fn commit_guard(&self) -> CommitGuard {
        self.commits.fetch_add(1, SeqCst);
        CommitGuard(self.commits.clone())
    }

    /// Returns the guard unless the gate is closed. The guard is created before this check, so a pause that begins just
    /// after the check sees it.
    #[inline]
    fn admit<T>(&self, guard: T) -> Option<T> {
        (!self.is_closed()).then_some(guard)
    }

    /// Whether writes are paused, or a pause has just expired.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(SeqCst)
    }

    async fn enter<T>(&self, guard: impl Fn() -> T) -> T {
        loop {
            if let Some(guard) = self.admit(guard()) {
                return guard;
            }
            let opened = self.opened.notified();
            let until = self.state().pause.as_ref().map(|pause| pause.until);
            if let Some(until) = until {
                let _ = Box::pin(timeout_at(until, opened)).await;
            }
        }
    }

    /// Whether a plain write is in flight.
    pub fn has_writes(&self) -> bool {
        !self.writes.grace_period().is_over()
    }

    pub fn has_commits(&self) -> bool {
        self.commits.load(SeqCst) > 0
    }

    /// Begins a pause that `nodes` take part in. Returns false during another pause, and shortly after one.
    pub fn pause(&self, id: SnapshotId, nodes: Vec<NodeTag>, limit: Duration) -> bool {
        let (mut state, now) = (self.state(), Instant::now());
        if state.pause.is_some() || state.open_until.is_some_and(|until| now < until) {
            return false;
        }
        state.pause = Some(Pause { id, since: now, until: now + limit, nodes, is_intact: true });
        self.is_closed.store(true, SeqCst);
        true
    }

    /// Records that a node has sent a request which may write. This invalidates the current pause if that node does not
    /// take part in it.
    #[inline]
    pub fn note_writer(&self, node: NodeTag) {
        if self.is_closed.load(SeqCst)
            && let Some(pause) = &mut self.state().pause
        {
            pause.is_intact &= pause.nodes.contains(&node);
        }
    }

    /// Ends a pause. Returns whether it was valid until now.
    pub fn resume(&self, id: SnapshotId) -> bool {
        self.end_if(&mut self.state(), |pause| pause.id == id).is_some_and(|pause| pause.is_intact)
    }

    pub fn is_paused_for(&self, id: SnapshotId) -> bool {
        self.state().pause.as_ref().is_some_and(|pause| pause.id == id)
    }

    /// The longest pause since the node started.
    pub fn longest_pause(&self) -> Duration {
        self.state().longest
    }

    /// Locks the state, and ends a pause that has expired.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        self.end_if(&mut state, |pause| pause.until <= Instant::now());
        state
    }

    fn end_if(&self, state: &mut State, condition: impl FnOnce(&mut Pause) -> bool) -> Option<Pause> {
        let pause = state.pause.take_if(condition)?;
        let length = pause.until.min(Instant::now()) - pause.since;
        state.open_until = Some(pause.since + 2 * length);
        state.longest = state.longest.max(length);
        self.is_closed.store(false, SeqCst);
        self.opened.notify_waiters();
        Some(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::timeout;

    const LIMIT: Duration = Duration::from_secs(3600);
    const BRIEFLY: Duration = Duration::from_millis(10);

    #[tokio::test]
    async fn a_pause_counts_earlier_writers_and_holds_back_later_ones() {
        let gate = WriteGate::default();
        let earlier = (gate.write().await, gate.commit().await);
        assert!(gate.pause(1, Vec::new(), LIMIT));
        assert!(gate.has_writes() && gate.has_commits());
        drop(earlier);
        let mut later = Box::pin(async { tokio::join!(gate.write(), gate.commit()) });
        assert!(!gate.pause(2, Vec::new(), LIMIT), "pauses do not overlap");
        assert!(!gate.resume(2), "only its own snapshot ends a pause");
        assert!(timeout(BRIEFLY, &mut later).await.is_err());
        assert!(!gate.has_writes() && !gate.has_commits());
        assert!(gate.resume(1));
        assert!(timeout(BRIEFLY, later).await.is_ok());
    }

    #[tokio::test]
    async fn an_abandoned_pause_expires() {
        let gate = WriteGate::default();
        assert!(gate.pause(1, Vec::new(), BRIEFLY));
        drop(gate.write().await);
        assert_eq!(gate.longest_pause(), BRIEFLY);
        assert!(!gate.resume(1));
    }

    #[tokio::test]
    async fn a_write_from_a_node_that_has_not_paused_invalidates_the_pause() {
        for (writer, is_valid) in [(NodeTag(1), true), (NodeTag(2), false)] {
            let gate = WriteGate::default();
            assert!(gate.pause(1, vec![NodeTag(1)], LIMIT));
            gate.note_writer(writer);
            assert_eq!(gate.resume(1), is_valid);
        }
    }
}
