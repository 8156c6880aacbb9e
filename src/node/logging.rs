//! Logging to standard error, with the level set by `loglevel` and the format by `log-format`. Both can change at run
//! time.
//!
//! # Contract
//! - With `log-format json`, each line is one JSON object with `time` (UTC), `level`, `message` and `fields`. This
//!   includes panics.
//! - Both formats escape control characters, so callers may log any text from a client or another node, and each
//!   entry stays on one line.
//! - Each log statement has a rate limit, so callers may log in a loop: a lasting fault cannot fill a disk or bury other
//!   lines.

use crate::config::{LogFormat, LogLevel};
use parking_lot::Mutex;
use serde::{Serialize, Serializer};
use serde_json::Value;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::HashMap;
use std::fmt::{Debug, Display, Write};
use std::io::{IsTerminal, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, Format, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Registry, fmt, reload};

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

/// Logs Dynamis's events at the configured level, every audit line, and only warnings and errors from libraries.
fn filter(level: LogLevel) -> Targets {
    let own = match level {
        LogLevel::Debug => LevelFilter::TRACE,
        LogLevel::Verbose => LevelFilter::DEBUG,
        LogLevel::Notice => LevelFilter::INFO,
        LogLevel::Warning => LevelFilter::WARN,
    };
    Targets::new()
        .with_default(own.min(LevelFilter::WARN))
        .with_target("dynamis", own)
        .with_target(AUDIT, LevelFilter::INFO)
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
            Some(suppressed) if self.is_json.load(Ordering::Relaxed) => write_json(event, suppressed, writer),
            Some(0) => self.text.format_event(ctx, writer, event),
            Some(suppressed) => {
                let mut line = String::new();
                self.text.format_event(ctx, Writer::new(&mut line), event)?;
                writeln!(writer, "{} suppressed={suppressed}", line.trim_end())
            }
        }
    }
}

/// Whether a terminal or a log reader may treat the character as a line break or a command.
fn needs_escape(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}' | '\u{2029}')
}

/// A writer that replaces control characters with escape sequences such as `\n`.
struct Escaping<W>(W);

impl<W: Write> Write for Escaping<W> {
    fn write_str(&mut self, text: &str) -> std::fmt::Result {
        text.chars().try_for_each(|c| match needs_escape(c) {
            true => write!(self.0, "{}", c.escape_default()),
            false => self.0.write_char(c),
        })
    }
}

/// Formats the message and the fields of an event with control characters escaped.
struct EscapedFields;

impl<'w> FormatFields<'w> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, writer: Writer<'w>, fields: R) -> std::fmt::Result {
        DefaultFields::new().format_fields(Writer::new(&mut Escaping(writer)), fields)
    }
}

/// Writes an event as a line of JSON. `suppressed` counts the lines that the rate limit dropped before it.
fn write_json(event: &Event<'_>, suppressed: u64, mut out: Writer<'_>) -> std::fmt::Result {
    let mut line = JsonLine { level: event.metadata().level().as_str(), ..JsonLine::default() };
    SystemTime.format_time(&mut Writer::new(&mut line.time))?;
    event.record(&mut line);
    if suppressed > 0 {
        line.fields.push(("suppressed", suppressed.into()));
    }
    // JSON allows some control characters and line separators in a string, but a terminal or a log reader acts on them.
    for c in serde_json::to_string(&line).map_err(|_| std::fmt::Error)?.chars() {
        match needs_escape(c) {
            true => write!(out, "\\u{:04x}", u32::from(c))?,
            false => out.write_char(c)?,
        }
    }
    writeln!(out)
}

#[derive(Default, Serialize)]
struct JsonLine {
    time: String,
    level: &'static str,
    message: String,
    #[serde(serialize_with = "as_object")]
    fields: Vec<(&'static str, Value)>,
}

/// Keeps the fields in the order of their statement.
fn as_object<S: Serializer>(fields: &[(&'static str, Value)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(fields.iter().map(|(name, value)| (name, value)))
}

impl Visit for JsonLine {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.message = value.to_owned(),
            name => self.fields.push((name, value.into())),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.fields.push((field.name(), value.into()));
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        match value.is_finite() {
            true => self.fields.push((field.name(), value.into())),
            false => self.record_debug(field, &value),
        }
    }
}

/// A statement may write this many lines at once, which is a few for each node of a large cluster.
const BURST: u32 = 100;

/// After a burst, a statement may write one line per interval.
const INTERVAL: Duration = Duration::from_secs(5);

const AUDIT: &str = "dynamis::command::observe::audit";

/// The modules that pass on unrelated lines through one statement: backtraces, the output of `redis.log`, and the audit.
const UNLIMITED: [&str; 3] = ["dynamis::node::logging", "dynamis::lua::redis", AUDIT];

/// The state of each statement that has logged.
#[derive(Default)]
struct RateLimits(Mutex<HashMap<Identifier, Bucket>>);

impl RateLimits {
    /// Returns `None` if the line must be dropped, and otherwise the number dropped since the statement's last line.
    fn admit(&self, statement: &Metadata<'_>) -> Option<u64> {
        // An operator who turns on debug output wants all of it.
        if *statement.level() > Level::INFO || UNLIMITED.iter().any(|module| statement.target().starts_with(module)) {
            return Some(0);
        }
        self.0.lock().entry(statement.callsite()).or_default().admit(Instant::now())
    }
}

#[derive(Default)]
struct Bucket {
    /// When the statement may write a whole burst again.
    full_at: Option<Instant>,
    suppressed: u64,
}

impl Bucket {
    fn admit(&mut self, now: Instant) -> Option<u64> {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + INTERVAL;
        if full_at > now + BURST * INTERVAL {
            self.suppressed += 1;
            return None;
        }
        self.full_at = Some(full_at);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing_subscriber::Layer;
    use tracing_subscriber::layer::Context;

    #[test]
    fn only_control_characters_are_escaped() {
        let mut line = Escaping(String::new());
        line.write_str("a\r\nb\u{85}\u{2028}\u{1b}[2J \"é\" \\").unwrap();
        assert_eq!(line.0, r#"a\r\nb\u{85}\u{2028}\u{1b}[2J "é" \"#);
    }

    /// A layer that captures log lines.
    struct Capture(Arc<Mutex<String>>);

    impl<S: tracing::Subscriber> Layer<S> for Capture {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            write_json(event, 0, Writer::new(&mut *self.0.lock())).unwrap();
        }
    }

    #[test]
    fn each_event_is_one_object_on_one_line() {
        let kept = Arc::new(Mutex::new(String::new()));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(Capture(kept.clone())), || {
            let (error, share) = (std::io::Error::other("a \"b\"\n\\\u{1b}[0mc\u{85}\u{2028}"), f64::NAN);
            tracing::warn!(%error, keys = 3, left = -1, is_done = true, share, half = 0.5, "it {} on", "goes");
            tracing::error!("");
        });
        let kept = kept.lock();
        let lines: Vec<&str> = kept.lines().collect();
        let rest = lines[0].split_once("Z\",").expect("the time is UTC").1;
        assert_eq!(
            rest,
            r#""level":"WARN","message":"it goes on","fields":{"error":"a \"b\"\n\\\u001b[0mc\u0085\u2028","keys":3,"left":-1,"is_done":true,"share":"NaN","half":0.5}}"#
        );
        assert!(lines[1].ends_with(r#""level":"ERROR","message":"","fields":{}}"#), "{}", lines[1]);
        assert_eq!(lines.len(), 2);
    }

    #[test]
    fn a_flood_is_cut_to_one_line_per_interval_and_a_pause_restores_the_burst() {
        let (mut bucket, start) = (Bucket::default(), Instant::now());
        let mut flood =
            |intervals: u32| Vec::from_iter((0..150).filter_map(|_| bucket.admit(start + intervals * INTERVAL)));
        assert_eq!(flood(0), [0; 100]);
        assert_eq!([flood(1), flood(2)], [[50], [149]]);
        assert_eq!(flood(1000).len(), 100);
    }
}
