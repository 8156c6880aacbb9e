//! Decimal numbers of any length. Their addition is exact, so a sum does not depend on the order of its terms.

/// A number as its shortest text, such as `-0.25`. Numbers are ordered by that text, and not by their value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Decimal(Box<str>);

/// Splits a number into whether it is negative, its integer part and its fraction.
fn split(text: &str) -> (bool, &str, &str) {
    let digits = text.strip_prefix('-').unwrap_or(text);
    let (whole, fraction) = digits.split_once('.').unwrap_or((digits, ""));
    (digits.len() < text.len(), whole, fraction)
}

impl Decimal {
    /// Parses digits with an optional minus sign and point.
    pub fn parse(text: &[u8]) -> Option<Decimal> {
        let (is_negative, whole, fraction) = split(str::from_utf8(text).ok()?);
        let is_valid = !whole.is_empty() && whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit());
        is_valid.then(|| Decimal::new(is_negative, whole, fraction))
    }

    fn new(is_negative: bool, whole: &str, fraction: &str) -> Decimal {
        let (whole, fraction) = (whole.trim_start_matches('0'), fraction.trim_end_matches('0'));
        let sign = if is_negative && whole.len() + fraction.len() > 0 { "-" } else { "" };
        let point = if fraction.is_empty() { "" } else { "." };
        Decimal([sign, if whole.is_empty() { "0" } else { whole }, point, fraction].concat().into())
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// The exact difference.
    pub fn minus(&self, other: &Decimal) -> Decimal {
        let (is_negative, whole, fraction) = split(&other.0);
        self.plus(&Decimal::new(!is_negative, whole, fraction))
    }

    /// The exact sum.
    pub fn plus(&self, other: &Decimal) -> Decimal {
        let (one, other) = (split(&self.0), split(&other.0));
        let point = 1 + one.1.len().max(other.1.len());
        let mut columns = vec![0i8; point + one.2.len().max(other.2.len())];
        for (is_negative, whole, fraction) in [one, other] {
            for (column, digit) in columns[point - whole.len()..].iter_mut().zip(whole.bytes().chain(fraction.bytes()))
            {
                *column += (digit - b'0') as i8 * if is_negative { -1 } else { 1 };
            }
        }
        // If the signs differ, no column exceeds nine, so the first nonzero one outweighs all that follow.
        let sign = columns.iter().find(|column| **column != 0).map_or(1, |column| column.signum());
        let mut carry = 0;
        for column in columns.iter_mut().rev() {
            let sum = *column * sign + carry;
            (*column, carry) = (sum.rem_euclid(10), sum.div_euclid(10));
        }
        let digits: String = columns.into_iter().map(|digit| char::from(b'0' + digit as u8)).collect();
        Decimal::new(sign < 0, &digits[..point], &digits[point..])
    }
}

impl From<i128> for Decimal {
    fn from(number: i128) -> Decimal {
        Decimal(itoa::Buffer::new().format(number).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn thousandths(count: i32) -> Decimal {
        Decimal((f64::from(count) / 1000.0).to_string().into())
    }

    #[test]
    fn parsing_normalizes_numbers_and_rejects_other_text() {
        for (text, normal) in [("-0.0", "0"), ("007.50", "7.5"), ("100", "100"), ("-0.01", "-0.01")] {
            assert_eq!(Decimal::parse(text.as_bytes()).unwrap().as_str(), normal);
        }
        for text in ["", "-", "--1", "1.2.3", "1e3", "inf", " 1"] {
            assert_eq!(Decimal::parse(text.as_bytes()), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn arithmetic_is_exact(a in -20_000..20_000, b in -2_000..2_000) {
            prop_assert_eq!(thousandths(a).plus(&thousandths(b)), thousandths(a + b));
            prop_assert_eq!(thousandths(b).minus(&thousandths(a)), thousandths(b - a));
            prop_assert_eq!(thousandths(a).minus(&thousandths(a)), thousandths(0));
        }
    }
}
