//! Defines a section of INFO with one row per field, which holds its name, its value and, if it has one, its metric.

use std::fmt::Write;

/// Appends a line.
pub(super) fn line(out: &mut String, text: std::fmt::Arguments<'_>) {
    // Writing to a String cannot fail.
    let _ = write!(out, "{text}\r\n");
}

/// Defines a function that appends the section's `name:value` lines to its last argument, and a constant that lists the
/// section's metrics. The statements in the braces run first, and the values may use their variables.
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
        pub(super) fn $function($($argument: $type,)* out: &mut String) {
            $($statements)*
            $(super::section::line(out, format_args!(concat!($name, ":{}"), $value));)*
        }

        pub(super) const $metrics: &[super::metric::Metric] = &[$($($metric.of_field($name),)?)*];
    };
}
pub(super) use section;
