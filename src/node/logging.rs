//! Logging to standard error, with the level set by `loglevel` and the format by `log-format`. Both can change at run
//! time.
//!
//! # Contract
//! - With `log-format json`, each line is one JSON object with `time` (UTC), `level`, `message` and `fields`. This
//!   includes panics.
//! - Both formats escape control characters, so callers may log any text from a client.
//! - Each log statement has a [rate limit](rate_limit), so callers may log in a loop.

mod escape;
mod json;
mod rate_limit;

use crate::config::{LogFormat, LogLevel};
use escape::{EscapedFields, Escaping};
use rate_limit::RateLimits;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::fmt::{Display, Write as _};
use std::io::{IsTerminal, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{Format, Writer};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt};

/// A handle for changing the log's level and format at run time.
#[derive(Clone)]
pub struct LogHandle {
    filter: reload::Handle<Targets, Registry>,
    is_json: Arc<AtomicBool>,
}

impl LogHandle {
    pub fn set(&self, level: LogLevel, format: LogFormat) {
        // Fails only when the subscriber is gone, that is, at the very end of the process.
        let _ = self.filter.reload(filter(level));
        self.is_json.store(format == LogFormat::Json, Ordering::Relaxed);
    }

    /// Reports the error with which the process is about to exit.
    pub fn refuse(&self, error: &dyn Display) {
        match self.is_json.load(Ordering::Relaxed) {
            true => tracing::error!("{error}"),
            false => print_error(error),
        }
    }
}

/// Prints an error as one line on standard error. Unlike `eprintln!`, it does not panic if the terminal has been
/// closed.
pub fn print_error(error: &dyn Display) {
    let mut line = Escaping(String::new());
    let _ = write!(line, "dynamis-server: {error}");
    let _ = std::io::stderr().write_all((line.0 + "\n").as_bytes());
}

/// Starts logging. Call once in a process.
pub fn start(level: LogLevel, format: LogFormat) -> LogHandle {
    let (filter, handle) = reload::Layer::new(filter(level));
    let is_json = Arc::new(AtomicBool::new(format == LogFormat::Json));
    let lines = fmt::layer()
        .fmt_fields(EscapedFields)
        .event_format(Lines {
            text: fmt::format().with_target(false),
            is_json: is_json.clone(),
            limits: RateLimits::default(),
        })
        .with_writer(std::io::stderr)
        .with_ansi(std::io::stderr().is_terminal());
    // A second start in one process (tests) keeps the first log.
    let _ = tracing_subscriber::registry().with(filter).with(lines).try_init();
    log_panics();
    LogHandle { filter: handle, is_json }
}

/// Sends panics through the log, because a panic's message may contain text from a client.
fn log_panics() {
    std::panic::set_hook(Box::new(|panic| {
        let at = panic.location().map(ToString::to_string).unwrap_or_default();
        let why = panic.payload().downcast_ref::<String>().map(String::as_str);
        let why = why.or(panic.payload().downcast_ref::<&str>().copied()).unwrap_or_default();
        tracing::error!(at, "a thread panicked; this is a bug, please report it: {why}");
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            backtrace.to_string().lines().for_each(|frame| tracing::error!("{frame}"));
        }
    }));
}

/// Logs Dynamis's events at the configured level, and only warnings and errors from libraries.
fn filter(level: LogLevel) -> Targets {
    let own = match level {
        LogLevel::Debug => LevelFilter::TRACE,
        LogLevel::Verbose => LevelFilter::DEBUG,
        LogLevel::Notice => LevelFilter::INFO,
        LogLevel::Warning => LevelFilter::WARN,
    };
    Targets::new().with_default(own.min(LevelFilter::WARN)).with_target("dynamis", own)
}

/// Writes events as text or as JSON.
struct Lines {
    text: Format,
    limits: RateLimits,
    is_json: Arc<AtomicBool>,
}

impl<S, N> FormatEvent<S, N> for Lines
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, ctx: &FmtContext<'_, S, N>, mut writer: Writer<'_>, event: &Event<'_>) -> std::fmt::Result {
        match self.limits.admit(event.metadata()) {
            None => Ok(()),
            Some(suppressed) if self.is_json.load(Ordering::Relaxed) => json::write(event, suppressed, writer),
            Some(0) => self.text.format_event(ctx, writer, event),
            Some(suppressed) => {
                let mut line = String::new();
                self.text.format_event(ctx, Writer::new(&mut line), event)?;
                writeln!(writer, "{} suppressed={suppressed}", line.trim_end())
            }
        }
    }
}
