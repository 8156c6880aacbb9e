//! Runs short scripts *inline*, on the thread that serves their client, which saves two thread switches.
//!
//! # Contract
//! - An inline run never waits. It stops if a command would have to, if it exceeds its [`Budget`], or before a library
//!   call that could take long. It is then rolled back, and the script starts again on a script thread.
//! - A script that was too expensive skips its next [`SKIPPED_RUNS`] inline runs, so little work is done twice.

use crate::lua::interpreter::Interpreter;
use crate::runtime::env::Instant;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// The largest source, and the largest request, of a script that runs inline.
pub const INPUT_BYTES_MAX: usize = 256 << 10;

/// The maximum growth of the Lua heap during an inline run. This also bounds the time of most library functions.
pub const GROWTH_BYTES_MAX: usize = 1 << 20;

/// The memory limit of a serving thread's interpreter, including its compiled scripts.
const INTERPRETER_BYTES_MAX: usize = 16 << 20;

/// How long one script may run inline.
const TIME_MAX: Duration = Duration::from_millis(2);

/// The time between two readings of the clock counts as no more than this, because the thread may have been preempted.
const INTERVAL_MAX: Duration = Duration::from_micros(700);

/// The clock is read once for this many commands.
const CALLS_PER_READING: usize = 8;

/// The most readings of the clock in one run. It bounds a run in the simulation, where computing takes no time.
const READINGS_MAX: usize = 500;

const SKIPPED_RUNS: u8 = 32;

/// The number of expensive scripts that a thread remembers.
const EXPENSIVE_SCRIPTS_MAX: usize = 32;

thread_local! {
    static INTERPRETER: Cell<Option<Box<Interpreter>>> = const { Cell::new(None) };
    /// The digests of expensive scripts, with the number of runs that each still skips.
    static EXPENSIVE: RefCell<Vec<([u8; 40], u8)>> = const { RefCell::new(Vec::new()) };
}

/// Runs a job with this thread's interpreter. Returns `None` if that cannot be created, or if the job panics.
pub fn run<T>(memory_bytes_max: usize, job: impl FnOnce(&mut Interpreter) -> T) -> Option<T> {
    let create = || Interpreter::inline(memory_bytes_max.min(INTERPRETER_BYTES_MAX)).ok().map(Box::new);
    let mut interpreter = INTERPRETER.take().or_else(create)?;
    let result = catch_unwind(AssertUnwindSafe(|| job(&mut interpreter))).ok()?;
    INTERPRETER.set(interpreter.is_usable().then_some(interpreter));
    Some(result)
}

/// Makes a script skip its next inline runs.
pub fn mark_expensive(sha: [u8; 40]) {
    EXPENSIVE.with_borrow_mut(|scripts| {
        scripts.insert(0, (sha, SKIPPED_RUNS));
        scripts.truncate(EXPENSIVE_SCRIPTS_MAX);
    });
}

/// Whether a script skips this inline run.
pub fn skips(sha: &[u8; 40]) -> bool {
    EXPENSIVE.with_borrow_mut(|scripts| {
        scripts.retain(|(_, runs)| *runs > 0);
        let Some((_, runs)) = scripts.iter_mut().find(|(other, _)| other == sha) else { return false };
        *runs -= 1;
        true
    })
}

/// The time that one inline run has used.
#[derive(Default)]
pub struct Budget {
    used: Duration,
    last_reading: Option<Instant>,
    readings: usize,
    calls: usize,
}

impl Budget {
    /// Counts a command, or a poll between commands. Returns whether the run may continue.
    pub fn spend(&mut self, is_call: bool) -> bool {
        self.calls += usize::from(is_call);
        if !is_call || self.calls.is_multiple_of(CALLS_PER_READING) {
            let now = Instant::now();
            self.used += self.last_reading.replace(now).map_or(Duration::ZERO, |last| (now - last).min(INTERVAL_MAX));
            self.readings += 1;
        }
        self.used < TIME_MAX && self.readings < READINGS_MAX
    }
}
