//! Holds back this node's writes and commits while the cluster takes a [snapshot](crate::dynamo::snapshot).
//!
//! # Contract
//! - A pause ends by itself at its time limit, so the failure of the node that began it blocks no writer.
//! - After a pause, the gate stays open for at least as long.

use super::barrier::{Barrier, Guard};
use crate::domain::causality::NodeTag;
use crate::dynamo::message::snapshot::SnapshotId;
use crate::util::grace_period::Section;
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The gate through which all writes of this node's clients pass.
#[derive(Default)]
pub struct WriteGate {
    barrier: Barrier,
    latest: Mutex<Option<Pause>>,
}

#[derive(Clone, Copy)]
struct Pause {
    id: SnapshotId,
    since: Instant,
    /// When it has ended, or will end at the latest.
    until: Instant,
    longest_before: Duration,
}

impl Pause {
    fn longest(self) -> Duration {
        self.longest_before.max(self.until.min(Instant::now()) - self.since)
    }

    fn lasts_for(self, id: SnapshotId) -> bool {
        self.id == id && Instant::now() < self.until
    }
}

impl WriteGate {
    /// Admits plain writes, unless they are paused.
    #[inline]
    pub fn try_write(&self) -> Option<Section<'_>> {
        self.barrier.try_enter()
    }

    /// Waits until plain writes may start.
    pub async fn write(&self) -> Section<'_> {
        self.barrier.enter().await
    }

    /// Waits until a commit may start. The result prevents snapshots until it is dropped.
    pub async fn commit(&self) -> Guard {
        self.barrier.guard().await
    }

    /// Admits a commit, unless writes are paused.
    pub fn try_commit(&self) -> Option<Guard> {
        self.barrier.try_guard()
    }

    /// Whether writes are paused, or a pause has expired and no write has come since.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.barrier.is_closed()
    }

    /// Whether a plain write is in flight.
    pub fn has_writes(&self) -> bool {
        self.barrier.has_sections()
    }

    pub fn has_commits(&self) -> bool {
        self.barrier.has_guards()
    }

    /// Begins a pause that `nodes` take part in. Returns false during another pause, and shortly after one.
    pub fn pause(&self, id: SnapshotId, nodes: Vec<NodeTag>, limit: Duration) -> bool {
        let (mut latest, now) = (self.latest.lock(), Instant::now());
        let is_too_soon = latest.is_some_and(|Pause { since, until, .. }| now < until + (until - since));
        if is_too_soon || !self.barrier.close_alone(id, nodes, Some(limit)) {
            return false;
        }
        let longest_before = latest.map_or(Duration::ZERO, Pause::longest);
        *latest = Some(Pause { id, since: now, until: now + limit, longest_before });
        true
    }

    /// Records that a node has sent a request which may write. This invalidates the current pause if that node does not
    /// take part in it.
    #[inline]
    pub fn note_writer(&self, node: NodeTag) {
        self.barrier.note_work_of(node);
    }

    /// Ends a pause. Returns whether it was valid until now.
    pub fn resume(&self, id: SnapshotId) -> bool {
        let is_intact = self.barrier.open(id);
        let mut latest = self.latest.lock();
        let Some(pause) = latest.as_mut().filter(|pause| pause.lasts_for(id)) else { return false };
        pause.until = Instant::now();
        is_intact
    }

    pub fn is_paused_for(&self, id: SnapshotId) -> bool {
        self.latest.lock().is_some_and(|pause| pause.lasts_for(id))
    }

    /// The longest pause since the node started.
    pub fn longest_pause(&self) -> Duration {
        self.latest.lock().map_or(Duration::ZERO, Pause::longest)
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
