//! Counts the hints that are in the engine when it opens. If there are many, they are counted in the background so that
//! nothing has to wait.
//!
//! # Contract
//! - The count covers the engine's contents at the time of [`HintCount::start`], so later additions and removals can be
//!   counted separately.
//! - Until the count finishes, [`StoreStats::hints`](crate::storage::stats::StoreStats::hints) reports it as unknown.

use std::io;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use super::shared::Shared;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;

/// How long startup waits for the count, so that a small count is available immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(100);

/// Owns the thread that counts the hints, and stops it when dropped.
pub(super) struct HintCount {
    ended: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl HintCount {
    /// Starts counting the hints. Call it before the first write to the store.
    pub(super) fn start(shared: Arc<Shared>) -> io::Result<HintCount> {
        let ended = Arc::new(AtomicBool::new(false));
        let (progress, receiver) = sync_channel(2);
        let stop = ended.clone();
        let thread =
            std::thread::Builder::new().name("hint-count".into()).spawn(move || run(&shared, &stop, &progress))?;
        // The first message means that the scan has taken its snapshot, and the second that it has finished.
        if matches!(receiver.recv(), Ok(Progress::Begun)) {
            let _ = receiver.recv_timeout(RESPONSE_TIMEOUT);
        }
        Ok(HintCount { ended, thread: Some(thread) })
    }
}

impl Drop for HintCount {
    fn drop(&mut self) {
        self.ended.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

enum Progress {
    Begun,
    Done,
}

fn run(shared: &Shared, ended: &AtomicBool, progress: &SyncSender<Progress>) {
    match count(shared, ended, progress) {
        Ok(Some(hints)) => shared.counters.hints_found(hints),
        Ok(None) => {}
        Err(error) => {
            tracing::error!(%error, "could not count the hints, so tombstones will not be garbage-collected until \
                the next start; check this node's disk, then restart the node")
        }
    }
    // The caller of `start` may have stopped waiting.
    let _ = progress.try_send(Progress::Done);
}

/// Counts the hints. Returns `None` if the count was cancelled.
fn count(shared: &Shared, ended: &AtomicBool, progress: &SyncSender<Progress>) -> Result<Option<u64>, StorageError> {
    let mut hints = 0;
    shared.engine.scan(Keyspace::Hints, &[], None, &mut |_, _| {
        if hints == 0 {
            let _ = progress.try_send(Progress::Begun);
        }
        hints += 1;
        if ended.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok((!ended.load(Ordering::Relaxed)).then_some(hints))
}
