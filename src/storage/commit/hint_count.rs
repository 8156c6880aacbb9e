//! Counts the hints that are in the engine when it opens. If there are many, they are counted in the background so that
//! nothing has to wait.
//!
//! # Contract
//! - The count covers the engine's contents at the time of [`start`], so later additions and removals can be
//!   counted separately.
//! - Until the count finishes, [`StoreStats::hints`](crate::storage::stats::StoreStats::hints) reports it as unknown.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use super::shared::Shared;
use crate::runtime::env::OwnedThread;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;

/// How long startup waits for the count, so that a small count is available immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Starts the thread that counts the hints. Call it before the first write to the store.
pub(super) fn start(shared: Arc<Shared>) -> io::Result<OwnedThread> {
    let ended = Arc::new(AtomicBool::new(false));
    let (begun, receiver) = sync_channel(1);
    let seen = ended.clone();
    let stop = move || ended.store(true, Ordering::Relaxed);
    let thread = OwnedThread::spawn("hint-count", move || run(&shared, &seen, &begun), stop)?;
    // The message means that the scan has taken its snapshot. The channel closes when the thread has finished.
    if receiver.recv().is_ok() {
        let _ = receiver.recv_timeout(RESPONSE_TIMEOUT);
    }
    Ok(thread)
}

fn run(shared: &Shared, ended: &AtomicBool, begun: &SyncSender<()>) {
    match count(shared, ended, begun) {
        Ok(Some(hints)) => shared.counters.hints_found(hints),
        Ok(None) => {}
        Err(error) => {
            tracing::error!(%error, "could not count the hints, so tombstones will not be garbage-collected until \
                the next start; check this node's disk, then restart the node")
        }
    }
}

/// Counts the hints. Returns `None` if the count was cancelled.
fn count(shared: &Shared, ended: &AtomicBool, begun: &SyncSender<()>) -> Result<Option<u64>, StorageError> {
    let mut hints = 0;
    shared.engine.scan(Keyspace::Hints, &[], None, &mut |_, _| {
        if hints == 0 {
            let _ = begun.try_send(());
        }
        hints += 1;
        if ended.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok((!ended.load(Ordering::Relaxed)).then_some(hints))
}
