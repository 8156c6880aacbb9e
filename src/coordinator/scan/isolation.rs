//! Lets `KEYS` and `DBSIZE` see whole transactions.
//!
//! They [hold](crate::coordinator::holds) the commits of several keys back. A scan that takes so long that a commit has
//! stopped waiting is repeated on a [snapshot](crate::coordinator::snapshot).
//!
//! # Out of scope
//! Writes of single keys continue meanwhile. Where no single majority orders all writes, scans are not isolated at all.

use super::Scan;
use crate::coordinator::holds::Hold;
use crate::coordinator::request::placement::with_r;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::hold::Held;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::snapshot::Obstacle;
use crate::dynamo::snapshot::Coverage;
use crate::runtime::env::spawn;

impl Scan {
    /// Runs `read` on a copy of this scan, once or twice, so that its result includes all or nothing of each transaction.
    pub async fn isolated<T, F>(&self, read: impl Fn(Scan) -> F) -> Result<T, Failure>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        let (coordinator, scan) = (&self.coordinator, || self.over(self.cover.clone(), 0));
        if !self.needs_isolation() {
            return read(scan()).await;
        }
        let resets = coordinator.membership().resets.digest();
        if let Ok(hold) = Hold::begin(&coordinator.participant, Held::Commits, |_, _| Ok(())).await {
            let result = read(scan()).await?;
            if hold.end().await && coordinator.membership().resets.digest() == resets {
                return Ok(result);
            }
        }
        let snapshots = coordinator.snapshots.clone();
        let snapshot = snapshots.create(Coverage::Full).await.map_err(|obstacle| match obstacle {
            Obstacle::NoMajority | Obstacle::Silent => Failure::ValueUnknown,
            _ => Failure::Busy,
        })?;
        let (id, reading) = (snapshot.id, read(scan().in_snapshot(Some(snapshot))));
        // A task of its own releases the snapshot even if the client disconnects.
        let released = async move {
            let result = reading.await;
            snapshots.release(id).await;
            result
        };
        spawn(released).await.unwrap_or(Err(Failure::Aborted))
    }

    fn needs_isolation(&self) -> bool {
        let view = self.coordinator.glance();
        let policy = with_r(view.policy(self.database), self.r);
        let holds_commands = self.transaction.as_ref().is_some_and(|open| open.hold.get().is_some());
        self.coordinator.is_strict(&view, self.database, policy)
            && !view.is_regional(policy)
            && !holds_commands
            && !is_broken(Mutation::ScansSeeHalfCommits)
    }
}
