//! Defines a section of INFO with one row per field, which holds its name, its value and, if it has one, its metric.

use super::metric::Metric;
use std::fmt::{Display, Write};

/// Appends a line.
pub(super) fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a String cannot fail.
    let _ = write!(out, "{text}\r\n");
}

/// The value of a field that is also a metric.
pub(super) trait Number: Display {
    fn to_f64(&self) -> f64;
}

macro_rules! integers_are_numbers {
    ($($integer:ty),*) => {
        $(impl Number for $integer {
            fn to_f64(&self) -> f64 {
                *self as f64
            }
        })*
    };
}
integers_are_numbers!(u8, u16, u32, u64, u128, usize, i32, i64);

/// Seconds, which INFO shows with six decimals.
pub(super) struct Seconds(pub(super) f64);

impl Display for Seconds {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "{:.6}", self.0)
    }
}

impl Number for Seconds {
    fn to_f64(&self) -> f64 {
        self.0
    }
}

/// Receives the rows of a section.
pub(super) enum Output<'a> {
    /// The `name:value` lines of all rows.
    Text(&'a mut String),
    /// The metrics whose values are known, in their own units.
    Numbers(&'a mut Vec<(&'static Metric, f64)>),
}

impl Output<'_> {
    /// Adds a row that has a metric.
    pub(super) fn add(&mut self, metric: &'static Metric, value: &dyn Number) {
        match self {
            Output::Text(text) => line(text, format_args!("{}:{value}", metric.field)),
            Output::Numbers(numbers) if metric.is_signed || value.to_f64() >= 0.0 => {
                numbers.push((metric, value.to_f64() / metric.divisor))
            }
            Output::Numbers(_) => {}
        }
    }
}

/// Defines a function that adds the section's rows to an [`Output`], which is its last argument, and a constant that lists
/// the section's metrics. The statements in the braces run first, and the values may use their variables.
///
/// ```text
/// section! {
///     fn clients(server: &Server) -> CLIENTS { let count = server.clients.count(); }
///     "connected_clients": count => gauge("dynamis_connected_clients", "Connected clients."),
///     "blocked_clients": 0,
/// }
/// ```
macro_rules! section {
    (
        fn $function:ident($($argument:ident: $type:ty),*) -> $metrics:ident { $($statements:tt)* }
        $($name:literal: $value:expr $(=> $metric:expr)?,)*
    ) => {
        pub(super) fn $function($($argument: $type,)* out: &mut super::section::Output<'_>) {
            $($statements)*
            $(section!(@row out, $name, $value $(, $metric)?);)*
        }

        pub(super) const $metrics: &[super::metric::Metric] = &[$($($metric.of_field($name),)?)*];
    };
    (@row $out:ident, $name:literal, $value:expr) => {
        if let super::section::Output::Text(text) = $out {
            super::section::line(text, format_args!(concat!($name, ":{}"), $value));
        }
    };
    (@row $out:ident, $name:literal, $value:expr, $metric:expr) => {
        $out.add(&const { $metric.of_field($name) }, &$value)
    };
}
pub(super) use section;

#[cfg(test)]
mod tests {
    use super::super::metric::gauge;
    use super::*;

    const WAIT: Metric = gauge("wait_seconds", "").per(1_000.0).of_field("wait_ms");
    const OFFSET: Metric = gauge("offset", "").signed().of_field("offset");

    #[test]
    fn metrics_use_base_units_and_omit_unknown_values() {
        let (mut text, mut numbers) = (String::new(), Vec::new());
        for mut out in [Output::Text(&mut text), Output::Numbers(&mut numbers)] {
            out.add(&WAIT, &1250);
            out.add(&WAIT, &-1);
            out.add(&OFFSET, &Seconds(-0.5));
        }
        assert_eq!(text, "wait_ms:1250\r\nwait_ms:-1\r\noffset:-0.500000\r\n");
        let numbers: Vec<_> = numbers.into_iter().map(|(metric, value)| (metric.name, value)).collect();
        assert_eq!(numbers, [("wait_seconds", 1.25), ("offset", -0.5)]);
    }
}
