//! Converts numbers as C does, because scripts can observe the results.

use mlua::Value;

/// The number in a Lua value. mlua reports whole numbers as integers, although Lua 5.1 has only doubles.
pub fn of(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(number) => Some(number as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Truncates as x86-64 does: NaN and numbers that are out of range become the lowest integer.
pub fn truncate(number: f64) -> i64 {
    if number < -(i64::MIN as f64) { number as i64 } else { i64::MIN }
}

/// Formats as `%.{precision}g` does. The precision must be at least 1.
pub fn format(number: f64, precision: usize) -> String {
    if !number.is_finite() {
        return number.to_string().to_lowercase();
    }
    let scientific = format!("{number:.*e}", precision - 1);
    let (mantissa, exponent) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    if (-4..precision as i32).contains(&exponent) {
        let decimals = (precision as i32 - 1 - exponent) as usize;
        return trim_zeros(&format!("{number:.decimals$}")).to_owned();
    }
    format!("{}e{exponent:+03}", trim_zeros(mantissa))
}

fn trim_zeros(digits: &str) -> &str {
    if digits.contains('.') { digits.trim_end_matches('0').trim_end_matches('.') } else { digits }
}

/// Parses the longest number at the start of `text`, as `strtod` does. Returns the number and its length in bytes.
pub fn parse_prefix(text: &[u8]) -> Option<(f64, usize)> {
    let start = usize::from(matches!(text.first(), Some(b'+' | b'-')));
    let (magnitude, length) = parse_unsigned(&text[start..])?;
    Some((if text[0] == b'-' { -magnitude } else { magnitude }, start + length))
}

/// Whether `text` starts with `prefix`, ignoring ASCII case.
pub fn starts_with_word(text: &[u8], prefix: &str) -> bool {
    text.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
}

fn parse_unsigned(text: &[u8]) -> Option<(f64, usize)> {
    for (word, number) in [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)] {
        if starts_with_word(text, word) {
            return Some((number, word.len()));
        }
    }
    if starts_with_word(text, "0x")
        && let Some((mantissa, exponent)) = split(&text[2..], 16, b'p')
    {
        let digits = mantissa.chars().filter_map(|digit| digit.to_digit(16));
        let whole = digits.fold(0.0, |sum, digit| sum * 16.0 + f64::from(digit));
        let places = mantissa.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let power = exponent.get(1..).and_then(|digits| digits.parse().ok()).unwrap_or(0.0) - 4.0 * places as f64;
        let number = if whole == 0.0 { 0.0 } else { whole * power.exp2() };
        return Some((number, 2 + mantissa.len() + exponent.len()));
    }
    let (mantissa, exponent) = split(text, 10, b'e')?;
    let length = mantissa.len() + exponent.len();
    Some((str::from_utf8(&text[..length]).ok()?.parse().ok()?, length))
}

/// Finds a mantissa with at least one digit, and the exponent that follows it, including its marker.
fn split(text: &[u8], radix: u32, marker: u8) -> Option<(&str, &str)> {
    let skip = |from: usize, radix| from + text[from..].iter().take_while(|&&b| char::from(b).is_digit(radix)).count();
    let whole = skip(0, radix);
    let mantissa = if text.get(whole) == Some(&b'.') { skip(whole + 1, radix) } else { whole };
    if whole == 0 && mantissa <= 1 {
        return None;
    }
    let mut end = mantissa;
    if text.get(mantissa).map(u8::to_ascii_lowercase) == Some(marker) {
        let digits = mantissa + 1 + usize::from(matches!(text.get(mantissa + 1), Some(b'+' | b'-')));
        end = Some(skip(digits, 10)).filter(|&end| end > digits).unwrap_or(mantissa);
    }
    Some(str::from_utf8(&text[..end]).ok()?.split_at(mantissa))
}
