//! Formats a log line as a JSON object with time, level, message and fields.

use super::escape::needs_escape;
use std::fmt::{Debug, Display, Write};
use tracing::Event;
use tracing::field::{Field, Visit};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// Writes an event and the end of its line. `suppressed` counts the lines that the rate limit dropped before it.
pub(super) fn write(event: &Event<'_>, suppressed: u64, mut out: Writer<'_>) -> std::fmt::Result {
    let mut time = String::new();
    SystemTime.format_time(&mut Writer::new(&mut time))?;
    let mut found = JsonFields::default();
    event.record(&mut found);
    if suppressed > 0 {
        found.add("suppressed", suppressed);
    }
    writeln!(
        out,
        "{{\"time\":\"{time}\",\"level\":\"{}\",\"message\":{},\"fields\":{{{}}}}}",
        event.metadata().level(),
        if found.message.is_empty() { "\"\"" } else { &found.message },
        found.fields
    )
}

/// An event's message and fields, encoded as JSON.
#[derive(Default)]
struct JsonFields {
    message: String,
    fields: String,
}

impl JsonFields {
    /// Adds a field whose value is JSON already.
    fn add(&mut self, name: &str, value: impl Display) {
        if !self.fields.is_empty() {
            self.fields.push(',');
        }
        quote(name, &mut self.fields);
        // Writing to a String cannot fail.
        let _ = write!(self.fields, ":{value}");
    }
}

impl Visit for JsonFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        let mut quoted = String::with_capacity(value.len() + 2);
        quote(value, &mut quoted);
        match field.name() {
            "message" => self.message = quoted,
            _ => self.add(field.name(), quoted),
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.add(field.name(), value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.add(field.name(), value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.add(field.name(), value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        match value.is_finite() {
            true => self.add(field.name(), value),
            false => self.record_debug(field, &value),
        }
    }
}

fn quote(text: &str, out: &mut String) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            '\n' => out.push_str("\\n"),
            '\t' => out.push_str("\\t"),
            // Writing to a String cannot fail.
            c if needs_escape(c) => drop(write!(out, "\\u{:04x}", u32::from(c))),
            c => out.push(c),
        }
    }
    out.push('"');
}

#[cfg(test)]
mod tests {
    use super::*;
    use parking_lot::Mutex;
    use std::sync::Arc;
    use tracing_subscriber::Layer;
    use tracing_subscriber::layer::{Context, SubscriberExt};

    /// A layer that captures log lines.
    struct Capture(Arc<Mutex<String>>);

    impl<S: tracing::Subscriber> Layer<S> for Capture {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            write(event, 0, Writer::new(&mut *self.0.lock())).unwrap();
        }
    }

    #[test]
    fn each_event_is_one_object_on_one_line() {
        let kept = Arc::new(Mutex::new(String::new()));
        tracing::subscriber::with_default(tracing_subscriber::registry().with(Capture(kept.clone())), || {
            let (error, share) = (std::io::Error::other("a \"b\"\n\\\u{1b}[0mc"), f64::NAN);
            tracing::warn!(%error, keys = 3, left = -1, is_done = true, share, half = 0.5, "it {} on", "goes");
            tracing::error!("");
        });
        let kept = kept.lock();
        let lines: Vec<&str> = kept.lines().collect();
        let rest = lines[0].split_once("Z\",").expect("the time is UTC").1;
        assert_eq!(
            rest,
            r#""level":"WARN","message":"it goes on","fields":{"error":"a \"b\"\n\\\u001b[0mc","keys":3,"left":-1,"is_done":true,"share":"NaN","half":0.5}}"#
        );
        assert!(lines[1].ends_with(r#""level":"ERROR","message":"","fields":{}}"#), "{}", lines[1]);
        assert_eq!(lines.len(), 2);
    }
}
