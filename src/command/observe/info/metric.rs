//! Describes how a field of INFO is exported to Prometheus: its metric's name, type, unit and help text.

use std::fmt::{Display, Formatter};

/// What a metric does over time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It only rises, but for a restart or `CONFIG RESETSTAT`.
    Counter,
    /// It rises and falls.
    Gauge,
    /// It counts by size.
    Histogram,
}

impl Display for Kind {
    fn fmt(&self, f: &mut Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Kind::Counter => "counter",
            Kind::Gauge => "gauge",
            Kind::Histogram => "histogram",
        })
    }
}

/// One figure.
#[derive(Debug)]
pub struct Metric {
    /// Its name in INFO.
    pub field: &'static str,
    /// Its name for Prometheus.
    pub name: &'static str,
    /// What it does over time.
    pub kind: Kind,
    /// How many of INFO's units make one of Prometheus's.
    pub divisor: f64,
    /// Whether it may be negative; otherwise that means that it is not known.
    pub is_signed: bool,
    /// What it is.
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
