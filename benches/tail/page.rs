//! Publishes the results of a benchmark.

use crate::statistics::marked;

const PAGE: &str = "docs/measurements.md";

/// Replaces the part of the page between the markers with this name, or appends it if the page has none.
pub fn record(lines: &[String], name: &str) -> Result<(), String> {
    let text = std::fs::read_to_string(PAGE).map_err(|error| format!("{PAGE} cannot be read: {error}"))?;
    let (begin, end) = (format!("<!-- {name} -->"), format!("<!-- end of {name} -->"));
    let appended = || format!("{text}\n{begin}\n{}\n{end}\n", lines.join("\n"));
    let new = marked::replaced(&text, &begin, &end, lines).unwrap_or_else(appended);
    std::fs::write(PAGE, new).map_err(|error| format!("{PAGE} cannot be written: {error}"))
}
