//! Reads a certificate's expiry time from its DER encoding (RFC 5280, section 4.1), parsing no more than necessary.

use super::der::{element, fields};

/// The moment after which an X.509 certificate is no longer valid, in Unix seconds; `None` if it cannot be read.
pub fn expires_s(certificate: &[u8]) -> Option<i64> {
    let validity = fields(certificate)?.validity;
    let (_, _, after) = element(validity)?;
    let (kind, time, _) = element(after)?;
    time_s(kind, time)
}

/// `YYMMDDHHMMSSZ` or `YYYYMMDDHHMMSSZ`.
fn time_s(kind: u8, text: &[u8]) -> Option<i64> {
    const UTC: u8 = 0x17;
    let digits: Vec<i64> = text.strip_suffix(b"Z")?.iter().map(|digit| i64::from(*digit) - 48).collect();
    if digits.iter().any(|digit| !(0..=9).contains(digit)) {
        return None;
    }
    let pairs: Vec<i64> = digits.chunks_exact(2).map(|pair| pair[0] * 10 + pair[1]).collect();
    let (year, rest) = match (kind, &pairs[..]) {
        (UTC, [year, rest @ ..]) => (if *year < 50 { 2000 + year } else { 1900 + year }, rest),
        (_, [century, year, rest @ ..]) => (century * 100 + year, rest),
        _ => return None,
    };
    let [month @ 1..=12, day, hour, minute, second] = *rest else { return None };
    Some(((days(year, month, day) * 24 + hour) * 60 + minute) * 60 + second)
}

/// Days from 1970-01-01 to a date of the Gregorian calendar: years begin in March, so that the leap day ends them.
fn days(year: i64, month: i64, day: i64) -> i64 {
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let (era, of_era) = (year.div_euclid(400), year.rem_euclid(400));
    era * 146_097 + of_era * 365 + of_era / 4 - of_era / 100 + (month * 153 + 2) / 5 + day - 1 - 719_468
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn times_are_read_in_both_ways() {
        assert_eq!(time_s(0x17, b"700101000000Z"), Some(0));
        assert_eq!(time_s(0x17, b"261220182432Z"), Some(1_797_791_072));
        assert_eq!(time_s(0x18, b"20261220182432Z"), Some(1_797_791_072));
        assert_eq!(time_s(0x18, b"20000229000000Z"), Some(951_782_400));
        for wrong in [&b"261220182432"[..], b"2612201824Z", b"261320182432Z", b"26122018243xZ", b""] {
            assert_eq!(time_s(0x17, wrong), None);
        }
    }

    proptest! {
        #[test]
        fn any_bytes_are_read_or_refused(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = expires_s(&bytes);
        }
    }
}
