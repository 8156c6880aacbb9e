//! `LATENCY GRAPH`: draws the samples of an event as ASCII art.
//!
//! Contract: the format matches Redis. A title and a rule are followed by up to 80 samples side by side, drawn in four
//! rows with `_`, `o` and `#` above `|`. The age of each sample is written vertically below it.

use super::events::Sample;
use std::fmt::Write;

/// The number of samples per line.
const COLUMNS: usize = 80;

/// Rows of the drawing.
const ROWS: usize = 4;

/// The characters for the top of a bar, from lowest to highest.
const HEIGHTS: [char; 3] = ['_', 'o', '#'];

/// Draws an event's samples, oldest first.
pub fn draw(event: &str, samples: &[Sample], most_ms: u64, now_s: u64) -> String {
    let took = || samples.iter().map(|sample| sample.took_ms);
    let (high, low) = (took().max().unwrap_or(0), took().min().unwrap_or(0));
    let mut out = String::new();
    // Writing to a String cannot fail.
    let _ = writeln!(out, "{event} - high {high} ms, low {low} ms (all time high {most_ms} ms)");
    let _ = writeln!(out, "{}", "-".repeat(COLUMNS));
    for (number, part) in samples.chunks(COLUMNS).enumerate() {
        if number > 0 {
            out.push('\n');
        }
        for row in 0..ROWS {
            out.extend(part.iter().map(|sample| cell(step(sample.took_ms - low, high - low), ROWS - row - 1)));
            out.push('\n');
        }
        // A blank row, then the labels.
        let labels: Vec<Vec<char>> =
            part.iter().map(|sample| ago(now_s.saturating_sub(sample.at_s)).chars().collect()).collect();
        let longest = labels.iter().map(Vec::len).max().unwrap_or(0);
        let _ = writeln!(out, "{}", " ".repeat(part.len()));
        for at in 0..longest {
            out.extend(labels.iter().map(|label| label.get(at).copied().unwrap_or(' ')));
            out.push('\n');
        }
    }
    out
}

/// Scales a value to a bar height, measured in thirds of a row.
fn step(value: u64, highest: u64) -> usize {
    let steps = (ROWS * HEIGHTS.len()) as u64;
    (value * steps / highest.max(1)).min(steps - 1) as usize
}

/// The character in `row` (0 is the bottom) of a bar of height `step`.
fn cell(step: usize, row: usize) -> char {
    match step.checked_sub(row * HEIGHTS.len()) {
        None => ' ',
        Some(height) => HEIGHTS.get(height).copied().unwrap_or('|'),
    }
}

fn ago(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..86_400 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86_400),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn graph_matches_redis() {
        let sample = |at_s, took_ms| Sample { at_s, took_ms };
        let drawn = draw("command", &[sample(0, 100), sample(990, 300), sample(1000, 500)], 700, 1000);
        let expected = [
            "command - high 500 ms, low 100 ms (all time high 700 ms)",
            &"-".repeat(80),
            "  #",
            " _|",
            " ||",
            "_||",
            "   ",
            "110",
            "60s",
            "ms ",
            "",
        ];
        assert_eq!(drawn, expected.join("\n"));
        assert_eq!(draw("x", &[sample(0, 5)], 5, 0).lines().nth(5), Some("_"), "equal samples are at the bottom");
    }
}
