//! The background I/O worker: two threads that perform slow disk operations so that commits do not wait for them.
//!
//! One thread fsyncs the log and does the other work that is due every second: it writes the commit id and checks the
//! free space. The other writes large values to blob files before their batch is queued.
//!
//! # Contract
//! - Only one [`IoTask`] runs at a time, and its completion is reported once. A panic in it counts as a failed fsync.
//! - Large values are written one at a time, in submission order. Light work ([`Submission::is_light`]) may overtake
//!   them. All other submissions stay behind them, so a caller that waits for everything submitted so far also waits
//!   for these values.
//! - The two threads never wait for each other.
//! - Without threads, the caller runs the task itself, and no values are written ahead of their commit.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex};

use crate::runtime::env::Instant;

use super::queue::{INLINE_RECORD_BYTES_MAX, Submission};
use super::settings::Fsync;
use super::shared::Shared;
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::error::StorageError;

/// How many threads there are: one for each kind of work.
pub(super) const THREADS: usize = 2;

/// What is to be done, beside a look at the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct IoTask {
    /// The last batch, whose commit id is the last thing in the engine; `None` if nothing is to be synced.
    pub sync: Option<CommitId>,
    pub begun: Instant,
    /// A group waits for nothing but the sync.
    pub awaited: bool,
}

/// How a sync went.
pub(super) struct IoDone {
    pub io_task: IoTask,
    pub synced: Result<(), StorageError>,
}

impl IoTask {
    /// Does it.
    pub(super) fn run(self, shared: &Shared) -> IoDone {
        let synced = self.sync.map_or(Ok(()), |_| shared.engine.sync());
        if self.awaited {
            return IoDone { io_task: self, synced };
        }
        if let Some(data_dir) = &shared.data_dir {
            if let (Some(commit_id), Ok(())) = (self.sync, &synced)
                && let Err(error) = data_dir.write_commit_id(commit_id)
            {
                tracing::warn!(%error, "could not write the commit id; will retry at the next fsync; check this \
                    node's disk");
            }
            if let Err(error) = data_dir.sync_commit_id() {
                tracing::warn!(%error, "could not fsync the commit id; will retry; check this node's disk");
            }
        }
        IoDone { io_task: self, synced }
    }
}

/// What is due each second beside a sync: the room of replaced values, and a look at the free space.
pub(super) fn upkeep(shared: &Shared) {
    if let Err(error) = shared.engine.tidy() {
        tracing::warn!(%error, "could not reclaim the space of replaced values; will retry; check this node's disk");
    }
    shared.look_at_disk();
}

/// Writes the large values of a submission to blob files.
pub(super) fn write_blobs_ahead(shared: &Shared, submission: &Submission) {
    let touched = submission.parts.touched.iter().filter(|_| submission.is_large());
    let records = touched.filter_map(|entry_id| shared.pending_writes.peek(*entry_id));
    let sync = submission.sync || shared.fsync() == Fsync::Always;
    records
        .filter(|record| record.bytes() > INLINE_RECORD_BYTES_MAX)
        .for_each(|record| shared.engine.write_blobs_ahead(&record, sync));
}

/// What a thread is to do next.
pub(super) enum Next {
    /// A task.
    Io(IoTask),
    /// To write a submission's large values, and to queue it then.
    Blobs(Submission),
}

/// See the module.
pub(super) struct IoWorker {
    has_threads: bool,
    /// How many submissions are here. Whoever submits looks at this first.
    waiting: AtomicUsize,
    state: Mutex<State>,
    /// There is something to do.
    came: Condvar,
    /// A task has ended.
    ended: Condvar,
}

#[derive(Default)]
struct State {
    wanted: Option<IoTask>,
    done: Option<IoDone>,
    blobs: VecDeque<Submission>,
    /// A thread writes some.
    writes_blobs: bool,
    /// No more submissions are let in.
    refuses_blobs: bool,
    closed: bool,
}

impl State {
    /// No submission is here, nor will one come.
    fn is_drained(&self) -> bool {
        self.refuses_blobs && self.blobs.is_empty() && !self.writes_blobs
    }
}

impl IoWorker {
    /// A worker. With `has_threads` [`THREADS`] threads must do what [`IoWorker::next`] says, until it says no more.
    pub(super) fn new(has_threads: bool) -> IoWorker {
        IoWorker {
            has_threads,
            waiting: AtomicUsize::new(0),
            state: Mutex::default(),
            came: Condvar::new(),
            ended: Condvar::new(),
        }
    }

    /// Whether a task is done by somebody else than who hands it out.
    pub(super) fn has_threads(&self) -> bool {
        self.has_threads
    }

    /// Hands a task out. The one before must have been heard of.
    pub(super) fn submit(&self, shared: &Shared, io_task: IoTask) {
        if self.has_threads {
            self.state.lock().wanted = Some(io_task);
            self.came.notify_one();
        } else {
            let done = io_task.run(shared);
            if !io_task.awaited {
                upkeep(shared);
            }
            self.state.lock().done = Some(done);
        }
    }

    /// Whether [`IoWorker::wait`] would not wait.
    pub(super) fn is_done(&self) -> bool {
        self.state.lock().done.is_some()
    }

    /// How the task went, when it has ended; once.
    pub(super) fn done(&self) -> Option<IoDone> {
        self.state.lock().done.take()
    }

    /// Waits for the task that was handed out last.
    pub(super) fn wait(&self) -> IoDone {
        let mut state = self.state.lock();
        loop {
            if let Some(done) = state.done.take() {
                return done;
            }
            self.ended.wait(&mut state);
        }
    }

    /// Keeps a submission whose large values are to be written first, or that has to stay behind such a one; else gives it back.
    pub(super) fn keep(&self, submission: Submission) -> Option<Submission> {
        let has_to_wait = submission.is_large() || self.waiting.load(Ordering::Acquire) > 0;
        if !self.has_threads || !has_to_wait {
            return Some(submission);
        }
        let mut state = self.state.lock();
        if state.refuses_blobs {
            return Some(submission);
        }
        self.waiting.fetch_add(1, Ordering::AcqRel);
        state.blobs.push_back(submission);
        drop(state);
        self.came.notify_one();
        None
    }

    /// Lets no more submissions in. Whether none is here; otherwise [`IoWorker::blobs_written`] says when the last has gone.
    pub(super) fn refuse_blobs(&self) -> bool {
        let mut state = self.state.lock();
        state.refuses_blobs = true;
        state.is_drained()
    }

    /// What a thread is to do next; waits for it. `None`: the thread is to end.
    pub(super) fn next(&self) -> Option<Next> {
        let mut state = self.state.lock();
        loop {
            if let Some(io_task) = state.wanted.take() {
                return Some(Next::Io(io_task));
            }
            if !state.writes_blobs
                && let Some(submission) = state.blobs.pop_front()
            {
                state.writes_blobs = true;
                return Some(Next::Blobs(submission));
            }
            if state.closed {
                return None;
            }
            self.came.wait(&mut state);
        }
    }

    /// A thread has done a task.
    pub(super) fn finish(&self, done: IoDone) {
        self.state.lock().done = Some(done);
        self.ended.notify_all();
    }

    /// A thread has written a submission's large values, and queued it. Whether that was the last there will ever be.
    pub(super) fn blobs_written(&self) -> bool {
        self.waiting.fetch_sub(1, Ordering::AcqRel);
        let mut state = self.state.lock();
        state.writes_blobs = false;
        state.is_drained()
    }

    /// The threads end when they have done what is here.
    pub(super) fn close(&self) {
        self.state.lock().closed = true;
        self.came.notify_all();
    }
}
