//! Describes how a field of INFO is exported to Prometheus: its metric's name, type, unit and help text.

/// A Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases, except after a restart or `CONFIG RESETSTAT`.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution of observations over buckets.
    Histogram,
}

impl Kind {
    pub fn name(self) -> &'static str {
        match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        }
    }
}

/// The metric that exports one `INFO` field.
#[derive(Debug)]
pub struct Metric {
    /// The field name in INFO.
    pub field: &'static str,
    /// The Prometheus metric name.
    pub name: &'static str,
    pub kind: Kind,
    /// Divides the `INFO` value to convert it to the metric's unit.
    pub divisor: f64,
    /// Whether negative values are valid. If not, a negative value means unknown.
    pub is_signed: bool,
    /// The description in the `# HELP` line.
    pub help: &'static str,
}

pub(super) const fn counter(name: &'static str, help: &'static str) -> Metric {
    Metric { field: "", name, kind: Kind::Counter, divisor: 1.0, is_signed: false, help }
}

pub(super) const fn gauge(name: &'static str, help: &'static str) -> Metric {
    Metric { kind: Kind::Gauge, ..counter(name, help) }
}

impl Metric {
    pub(super) const fn of_field(self, field: &'static str) -> Metric {
        Metric { field, ..self }
    }

    /// INFO's value is divided by `divisor` to get the metric's unit.
    pub(super) const fn per(self, divisor: f64) -> Metric {
        Metric { divisor, ..self }
    }

    pub(super) const fn signed(self) -> Metric {
        Metric { is_signed: true, ..self }
    }
}
