//! Parses floating-point arguments (C's `double`) as Redis does with `strtod`.

use crate::resp::reply::Reply;
use crate::util::long_double::digits;
use rustc_apfloat::Float;
use rustc_apfloat::ieee::Double;

/// Parses a double. Whitespace, NaN, overflow and underflow cause Redis's error.
pub fn double(argument: &[u8]) -> Result<f64, Reply> {
    double_or(argument, "ERR value is not a valid float")
}

/// Like [`double`], with a custom error message.
pub fn double_or(argument: &[u8], error: &str) -> Result<f64, Reply> {
    read(argument).filter(|(_, fits)| *fits).map(|(number, _)| number).ok_or_else(|| Reply::error(error))
}

/// Parses a bound of a score range leniently: leading whitespace is allowed, an empty string is 0, a NUL ends the
/// number, and overflow yields infinity.
pub fn range_end(argument: &[u8]) -> Option<f64> {
    read_less_strictly(argument).map(|(number, _)| number)
}

/// Parses a `SORT` weight like [`range_end`], but rejects overflow and underflow.
pub fn sort_weight(argument: &[u8]) -> Option<f64> {
    read_less_strictly(argument).filter(|(_, fits)| *fits).map(|(number, _)| number)
}

fn read_less_strictly(argument: &[u8]) -> Option<(f64, bool)> {
    let text = argument.split(|byte| *byte == 0).next().unwrap_or_default();
    if text.is_empty() {
        return Some((0.0, true));
    }
    let is_space = |byte: &u8| matches!(byte, b' ' | b'\t'..=b'\r');
    read(&text[text.iter().position(|byte| !is_space(byte))?..])
}

/// Parses all of `text`. Returns the number, and whether it is within the range of a double.
fn read(text: &[u8]) -> Option<(f64, bool)> {
    let text = std::str::from_utf8(text).ok()?;
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    if unsigned.starts_with("0x") || unsigned.starts_with("0X") {
        let number = f64::from_bits(digits::<Double>(&unsigned.to_ascii_lowercase())?.to_bits() as u64);
        return Some((if text.starts_with('-') { -number } else { number }, true));
    }
    let number: f64 = text.parse().ok().filter(|number: &f64| !number.is_nan())?;
    let mantissa = unsigned.split(['e', 'E']).next().unwrap_or_default();
    let is_too_great = number.is_infinite() && mantissa.contains(|c: char| c.is_ascii_digit());
    let is_too_small = number == 0.0 && mantissa.contains(|c: char| matches!(c, '1'..='9'));
    Some((number, !is_too_great && !is_too_small))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Every case was checked against Redis 7.0.15.
    #[test]
    fn doubles_are_parsed_as_in_redis() {
        for (text, number) in [
            ("1", 1.0),
            ("-1.5e3", -1500.0),
            ("+.5", 0.5),
            ("5.", 5.0),
            ("0x10", 16.0),
            ("-0x1.8p1", -3.0),
            ("inf", f64::INFINITY),
            ("-Infinity", f64::NEG_INFINITY),
            ("4.9e-324", 5e-324),
            ("0e-999", 0.0),
        ] {
            assert_eq!(double(text.as_bytes()), Ok(number), "{text}");
        }
        for text in ["", " 1", "1 ", "nan", "abc", "1e999", "1e-999", "0x", "1_0", "1e", ".", "1\0"] {
            assert_eq!(double(text.as_bytes()), Err(Reply::error("ERR value is not a valid float")), "{text:?}");
        }
    }

    #[test]
    fn range_bounds_are_parsed_leniently() {
        for (text, number) in [("", 0.0), (" 5", 5.0), ("5\0x", 5.0), ("1e999", f64::INFINITY), ("1e-999", 0.0)] {
            assert_eq!(range_end(text.as_bytes()), Some(number), "{text:?}");
        }
        for text in [" ", "5 ", "nan", "x"] {
            assert_eq!(range_end(text.as_bytes()), None, "{text:?}");
        }
    }
}
