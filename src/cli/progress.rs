//! What a subcommand shows: progress and notices on the standard error stream, and a summary on the standard output.

use indicatif::{HumanBytes, HumanCount, HumanDuration};
use parking_lot::Mutex;
use serde_json::Value;
use std::io::{IsTerminal, Write, stderr, stdout};
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// How often progress is shown on a terminal, and in a log.
const TERMINAL_INTERVAL: Duration = Duration::from_millis(250);
const STATUS_LOG_INTERVAL: Duration = Duration::from_secs(2);
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Returns to the start of a terminal's line, and clears it.
const CLEAR: &str = "\r\x1b[K";

/// Prints a line, in place of the progress line if there is one. A closed stream must not end the work.
pub fn notice(text: &str) {
    let _ =
        writeln!(stderr(), "{}dynamis-server: {}", if stderr().is_terminal() { CLEAR } else { "" }, printable(text));
}

/// Keeps text from a server or a file from controlling the terminal.
fn printable(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', " ")
}

/// Quotes, escapes and truncates a key for display.
pub fn shown(key: &[u8]) -> String {
    format!("\"{}{}\"", key[..key.len().min(200)].escape_ascii(), if key.len() > 200 { "…" } else { "" })
}

/// A line that says what a subcommand is doing. On a terminal, each one replaces the last.
pub struct StatusLine {
    due: Instant,
    log_interval: Duration,
}

impl StatusLine {
    pub fn new() -> StatusLine {
        StatusLine { due: Instant::now() + Duration::from_secs(1), log_interval: STATUS_LOG_INTERVAL }
    }

    /// Shows a line, if one is due.
    pub fn show(&mut self, line: impl FnOnce() -> String) {
        if Instant::now() >= self.due {
            let (line, is_terminal) = (line(), stderr().is_terminal());
            self.due = Instant::now() + if is_terminal { TERMINAL_INTERVAL } else { self.log_interval };
            let _ = if is_terminal { write!(stderr(), "{CLEAR}{line}") } else { writeln!(stderr(), "{line}") };
        }
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        if stderr().is_terminal() {
            let _ = write!(stderr(), "{CLEAR}");
        }
    }
}

/// The progress of one phase, to which any thread may add.
pub struct Progress {
    phase: &'static str,
    /// The amount of work, in any unit, or 0 if it is unknown.
    total: u64,
    started: Instant,
    state: Mutex<State>,
}

struct State {
    keys: u64,
    bytes: u64,
    done: u64,
    line: StatusLine,
}

impl Progress {
    pub fn new(phase: &'static str, total: u64) -> Progress {
        let mut line = StatusLine::new();
        line.log_interval = PROGRESS_LOG_INTERVAL;
        Progress {
            phase,
            total,
            started: Instant::now(),
            state: Mutex::new(State { keys: 0, bytes: 0, done: 0, line }),
        }
    }

    /// The bytes that have been counted.
    pub fn bytes(&self) -> u64 {
        self.state.lock().bytes
    }

    /// Counts keys and bytes, and `done` units of work.
    pub fn add(&self, keys: u64, bytes: u64, done: u64) {
        let state = &mut *self.state.lock();
        (state.keys, state.bytes, state.done) = (state.keys + keys, state.bytes + bytes, state.done + done);
        state.line.show(|| {
            let seconds = self.started.elapsed().as_secs_f64();
            let left = seconds * self.total.saturating_sub(state.done) as f64 / state.done.max(1) as f64;
            let left = HumanDuration(Duration::from_secs(left.min(1e9) as u64));
            let estimate = if self.total == 0 { String::new() } else { format!(", about {left} left") };
            format!(
                "{}: {} keys, {}, {}/s{estimate}",
                self.phase,
                HumanCount(state.keys),
                HumanBytes(state.bytes),
                HumanBytes((state.bytes as f64 / seconds) as u64),
            )
        });
    }
}

/// The result of a subcommand that has run to its end.
pub struct Summary {
    /// The human-readable summary.
    pub text: String,
    /// The summary for `--json`.
    pub fields: Value,
    pub status: u8,
}

impl Summary {
    /// The summary of a subcommand whose output is data, to which nothing may be added.
    pub fn silent() -> Summary {
        Summary { text: String::new(), fields: Value::Null, status: 0 }
    }

    pub fn print(self, as_json: bool) -> ExitCode {
        if !self.fields.is_null() {
            let _ = writeln!(stdout(), "{}", if as_json { self.fields.to_string() } else { printable(&self.text) });
        }
        ExitCode::from(self.status)
    }
}

/// The time since `started` in seconds, with one decimal.
pub fn seconds(started: Instant) -> f64 {
    (started.elapsed().as_secs_f64() * 10.0).round() / 10.0
}
