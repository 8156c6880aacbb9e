//! Bounds the work of the library functions that neither the poll hook nor the memory limit can interrupt.

use super::native::Call;
use mlua::{MultiValue, Result, Value};

/// The number of steps that takes a few milliseconds at worst.
const STEPS_MAX: f64 = 4e6;

/// The matcher recurses once for each quantifier, so the length of a pattern bounds its stack.
const PATTERN_BYTES_MAX: usize = 512;

/// The length of the longest number that Lua converts to a string.
const NUMBER_BYTES_MAX: usize = 24;

/// Takes a text and a pattern, and stops an inline run if matching them could take long.
pub fn admit_match(call: &Call) -> Result<MultiValue> {
    // `string.gsub` has a large frame, and its callback may call it again.
    call.state.check_stack()?;
    let text_bytes = call.value(1).as_string().map_or(NUMBER_BYTES_MAX, |text| text.as_bytes().len());
    let steps = match call.value(2) {
        Value::String(pattern) if pattern.as_bytes().len() > PATTERN_BYTES_MAX => f64::INFINITY,
        Value::String(pattern) => match_steps(text_bytes, &pattern.as_bytes()),
        _ => match_steps(text_bytes, b"-1e-100"),
    };
    admit(call, steps)
}

/// Takes the count of a loop, and stops an inline run if that is too high.
pub fn admit_loop(call: &Call) -> Result<MultiValue> {
    admit(call, call.to_number(1)?.map_or(0.0, f64::abs))
}

fn admit(call: &Call, steps: f64) -> Result<MultiValue> {
    if steps.is_nan() || steps > STEPS_MAX {
        call.state.stop_if_inline()?;
    }
    Ok(MultiValue::new())
}

/// An upper bound on the steps of Lua's backtracking matcher. It may try every way to divide the text between the
/// skipped prefix and the repetitions.
fn match_steps(text_bytes: usize, pattern: &[u8]) -> f64 {
    let length = text_bytes as f64;
    let (mut steps, mut parts) = ((length + 1.0) * pattern.len() as f64, 1.0);
    for pair in pattern.windows(2) {
        match pair {
            [_, b'?'] => steps *= 2.0,
            [_, b'*' | b'+' | b'-'] | [b'%', b'b' | b'1'..=b'9'] => {
                parts += 1.0;
                steps *= (length + parts) / parts;
            }
            _ => {}
        }
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_patterns_are_admitted_and_explosive_ones_are_not() {
        let is_admitted = |text_bytes, pattern: &str| match_steps(text_bytes, pattern.as_bytes()) <= STEPS_MAX;
        assert!(is_admitted(100, ".*:(.*)") && is_admitted(100_000, "needle"));
        assert!(!is_admitted(100, &"a*".repeat(8)));
        assert!(!is_admitted(30, &"a?".repeat(30)));
        assert!(!is_admitted(100_000, "%b()"));
    }
}
