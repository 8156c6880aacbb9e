//! Finds the node that should execute a transaction.

use super::{FirstHomes, home};
use crate::dynamo::first_home::{Choice, TICK};
use crate::membership::view::View;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout};

impl FirstHomes {
    /// The first candidate that is available. A request to a node that has failed would end in doubt, so this waits
    /// for a probe if the node has not responded recently, for at most `wait_max`.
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
