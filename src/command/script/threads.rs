//! The threads for scripts that cannot run [inline](super::inline). Each has an interpreter of its own.
//!
//! A script that waits has to block its thread, because Lua 5.1 cannot yield across `pcall`.
//!
//! # Contract
//! - The pool grows whenever a job has waited for [`PATIENCE`], so a slow script does not hold up others.
//! - There are at most [`THREADS_MAX`] threads, including those that are stuck in a script. Idle ones end.
//! - A thread also ends with its interpreter, because the allocator would keep the freed heap for that thread.

use crate::lua::STACK_BYTES;
use crate::lua::interpreter::Interpreter;
use crate::runtime::env::{lockstep, spawn};
use crate::util::simulated::is_simulated;
use parking_lot::{Condvar, Mutex};
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// The maximum number of threads.
pub const THREADS_MAX: usize = 64;

/// How long a job waits for a thread before another one is started.
const PATIENCE: Duration = Duration::from_millis(5);

/// How long a job waits for a thread at most.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// A thread ends after it has had no job for this long.
const IDLE_MAX: Duration = Duration::from_secs(60);

const ALL_BUSY: &str = "BUSY all script threads are in use; nothing was changed; try again, or run SCRIPT KILL";

const PANICKED: &str = "ERR the script failed because of an internal error; nothing was changed";

/// A job returns the function that delivers its result.
type Job = Box<dyn FnOnce(Result<&mut Interpreter, String>) -> Box<dyn FnOnce()> + Send>;

/// The pool.
pub struct Threads {
    state: Mutex<State>,
    has_jobs: Condvar,
    memory_bytes_max: usize,
}

#[derive(Default)]
struct State {
    /// The queued jobs, with increasing sequence numbers. A connection waits for each job, which bounds the queue.
    jobs: VecDeque<(u64, Job)>,
    last_number: u64,
    threads: usize,
    /// When the last thread was started.
    grown: Option<Instant>,
}

fn builder() -> std::thread::Builder {
    std::thread::Builder::new().name("script".into()).stack_size(STACK_BYTES)
}

impl Threads {
    /// An empty pool, whose interpreters may each use this much memory.
    pub fn new(memory_bytes_max: usize) -> Arc<Threads> {
        Arc::new(Threads { state: Mutex::default(), has_jobs: Condvar::new(), memory_bytes_max })
    }

    /// Runs a job on a thread. A failure returns the text of the error reply, and means that the job has not run or has
    /// panicked.
    pub async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        job: impl FnOnce(&mut Interpreter) -> T + Send + 'static,
    ) -> Result<T, String> {
        if is_simulated() {
            let limit = self.memory_bytes_max;
            // As on a real thread, the job continues while its caller waits for something else.
            let job = spawn(lockstep::run(builder(), move || Interpreter::new(limit).map(|mut new| job(&mut new))));
            return job.await.unwrap_or_else(|_| Err(PANICKED.to_owned()));
        }
        let (report, mut result) = oneshot::channel();
        let number = {
            let mut state = self.state.lock();
            state.last_number += 1;
            let number = state.last_number;
            let job: Job = Box::new(|interpreter| {
                let result = interpreter.map(job);
                Box::new(|| drop(report.send(result)))
            });
            state.jobs.push_back((number, job));
            if state.threads == 0 {
                self.start_thread(&mut state);
            }
            number
        };
        self.has_jobs.notify_one();
        let mut waited = Duration::ZERO;
        let result = loop {
            if let Ok(result) = timeout(PATIENCE, &mut result).await {
                break result;
            }
            waited += PATIENCE;
            let is_queued = {
                let mut state = self.state.lock();
                let place = state.jobs.binary_search_by_key(&number, |(number, _)| *number);
                match place {
                    Ok(place) if waited >= WAIT_MAX => return Err((state.jobs.remove(place), ALL_BUSY.to_owned()).1),
                    Ok(_) if state.grown.is_none_or(|at| at.elapsed() >= PATIENCE) => self.start_thread(&mut state),
                    _ => {}
                }
                place.is_ok()
            };
            if !is_queued {
                break result.await;
            }
        };
        result.unwrap_or_else(|_| Err(PANICKED.to_owned()))
    }

    fn start_thread(self: &Arc<Self>, state: &mut State) {
        let pool = self.clone();
        state.grown = Some(Instant::now());
        // If no thread can be started, the job fails after `WAIT_MAX`.
        state.threads += usize::from(state.threads < THREADS_MAX && builder().spawn(move || pool.work()).is_ok());
    }

    fn work(&self) {
        let mut interpreter = Interpreter::new(self.memory_bytes_max);
        while let Some(job) = self.next_job() {
            match catch_unwind(AssertUnwindSafe(|| job(interpreter.as_mut().map_err(|line| line.clone())))) {
                Ok(deliver) if interpreter.as_ref().is_ok_and(Interpreter::is_usable) => deliver(),
                ended => {
                    // The heap is freed first, because the result releases its share of the memory budget.
                    drop(interpreter);
                    self.state.lock().threads -= 1;
                    return ended.into_iter().for_each(|deliver| deliver());
                }
            }
        }
    }

    fn next_job(&self) -> Option<Job> {
        let mut state = self.state.lock();
        while state.jobs.is_empty() && !self.has_jobs.wait_for(&mut state, IDLE_MAX).timed_out() {}
        let job = state.jobs.pop_front().map(|(_, job)| job);
        state.threads -= usize::from(job.is_none());
        job
    }
}
