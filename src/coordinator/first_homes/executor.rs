//! Finds the node that should execute a transaction.

use super::{FirstHomes, home};
use crate::dynamo::first_home::{Choice, TICK};
use crate::membership::view::View;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

impl FirstHomes {
    /// Returns the first available candidate. If a candidate has not responded recently, this waits up to `wait_max`
    /// for a probe, because a transaction that is sent to a failed node would end in doubt.
    pub(in crate::coordinator) async fn executor(
        self: &Arc<Self>,
        view: &View,
        candidates: &[u16],
        wait_max: Duration,
    ) -> Option<usize> {
        let mut started = None;
        loop {
            let changed = self.changed.notified();
            match self.with_leases(|leases, now| leases.executor(candidates.iter().map(|at| home(view, *at, &[])), now))
            {
                Choice::At(node) => return view.index_of_tag(node),
                Choice::Wait if started.get_or_insert_with(Instant::now).elapsed() < wait_max => {}
                _ => return None,
            }
            let _ = Box::pin(timeout(TICK, changed)).await;
        }
    }
}
