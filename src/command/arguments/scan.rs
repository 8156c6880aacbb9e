//! The cursor and the options of SCAN, HSCAN, SSCAN and ZSCAN.

use super::{integer, is, syntax_error};
use crate::domain::collection::Kind;
use crate::resp::reply::Reply;
use crate::util::glob;
use bytes::Bytes;

/// The number of keys that `SCAN` returns without a `COUNT` option.
const COUNT_DEFAULT: usize = 10;

/// The approximate maximum number of keys that one `SCAN` returns.
const COUNT_MAX: usize = 100_000;

/// The options of `SCAN`, `HSCAN`, `SSCAN` or `ZSCAN`.
#[derive(Clone, Debug, PartialEq)]
pub struct Options {
    /// The `MATCH` pattern; `None` matches every name.
    pub pattern: Option<Bytes>,
    /// The requested number of results per call.
    pub count: usize,
    /// The `TYPE` filter; `None` matches every type.
    pub kind: Option<Bytes>,
    /// Whether `NOVALUES` or `NOSCORES` was given.
    pub only_names: bool,
}

impl Options {
    /// Parses the options after the cursor. If an option is repeated, the last one wins.
    pub fn read(arguments: &[Bytes]) -> Result<Options, Reply> {
        Options::read_for(None, arguments)
    }

    /// Like [`Options::read`], but for the members of a `collection` if one is given.
    pub fn read_for(collection: Option<Kind>, arguments: &[Bytes]) -> Result<Options, Reply> {
        let mut options = Options { pattern: None, count: COUNT_DEFAULT, kind: None, only_names: false };
        for option in split(arguments) {
            match option {
                [name, count] if is(name, "COUNT") => {
                    let count = integer(count)?;
                    if count < 1 {
                        return Err(syntax_error());
                    }
                    options.count = usize::try_from(count).unwrap_or(usize::MAX).min(COUNT_MAX);
                }
                // A lone `*` also matches the empty name.
                [name, pattern] if is(name, "MATCH") => options.pattern = Some(pattern.clone()).filter(|it| it != "*"),
                [name, kind] if collection.is_none() && is(name, "TYPE") => options.kind = Some(kind.clone()),
                [name] if is(name, "NOVALUES") && collection != Some(Kind::Hash) => {
                    return Err(Reply::error("ERR NOVALUES option can only be used in HSCAN"));
                }
                [name] if is(name, "NOSCORES") && collection != Some(Kind::SortedSet) => {
                    return Err(Reply::error("ERR NOSCORES option can only be used in ZSCAN"));
                }
                [name] if is_flag(name) => options.only_names = true,
                _ => return Err(syntax_error()),
            }
        }
        Ok(options)
    }

    /// Whether a name matches the pattern.
    pub fn wants(&self, key: &[u8]) -> bool {
        self.pattern.as_ref().is_none_or(|pattern| glob::matches(pattern, key, false))
    }
}

fn is_flag(option: &[u8]) -> bool {
    is(option, "NOVALUES") || is(option, "NOSCORES")
}

/// Splits the arguments after the cursor into options, each with its value if it has one.
pub fn split(mut rest: &[Bytes]) -> impl Iterator<Item = &[Bytes]> {
    std::iter::from_fn(move || {
        let length = if is_flag(rest.first()?) { 1 } else { rest.len().min(2) };
        rest.split_off(..length)
    })
}

/// Parses a cursor as Redis does with `strtoul`: it may have a sign, and an empty string is 0.
pub fn read_cursor(argument: &[u8]) -> Option<u64> {
    let text = argument.split(|byte| *byte == 0).next().unwrap_or_default();
    let (negative, digits) = match text {
        [] => return Some(0),
        [b'-', digits @ ..] => (true, digits),
        [b'+', digits @ ..] => (false, digits),
        digits => (false, digits),
    };
    // Rust's parser would accept a second sign.
    let number: u64 = std::str::from_utf8(digits).ok().filter(|text| !text.starts_with('+'))?.parse().ok()?;
    Some(if negative { number.wrapping_neg() } else { number })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;

    #[test]
    fn cursors_are_parsed_as_in_redis() {
        for (argument, cursor) in [
            (&b"0"[..], Some(0)),
            (b"", Some(0)),
            (b"00", Some(0)),
            (b"+5", Some(5)),
            (b"-0", Some(0)),
            (b"-1", Some(u64::MAX)),
            (b"5\0x", Some(5)),
            (b"18446744073709551615", Some(u64::MAX)),
            (b"18446744073709551616", None),
            (b"x", None),
            (b"0x", None),
            (b" 0", None),
            (b"0 ", None),
            (b"-", None),
            (b"+-1", None),
            (b"-+1", None),
            (b"\xff", None),
        ] {
            assert_eq!(read_cursor(argument), cursor, "{}", argument.escape_ascii());
        }
    }

    #[test]
    fn options_may_come_in_any_order_and_the_last_duplicate_wins() {
        let read = |text: &str| Options::read(&arguments(text)).unwrap();
        assert_eq!(
            Options::read(&[]).unwrap(),
            Options { pattern: None, count: COUNT_DEFAULT, kind: None, only_names: false }
        );
        let options = read("match a* Count 5 TYPE list count 7 type String");
        assert_eq!(
            options,
            Options { pattern: Some("a*".into()), count: 7, kind: Some("String".into()), only_names: false }
        );
        assert!(read("MATCH *").wants(b"") && !read("MATCH a").wants(b"b"));
        assert_eq!(read("COUNT 9223372036854775807").count, COUNT_MAX);
        for wrong in ["COUNT 0", "COUNT -3", "COUNT", "MATCH", "TYPE", "FOO 1", "MATCH a b"] {
            assert_eq!(Options::read(&arguments(wrong)), Err(syntax_error()), "{wrong}");
        }
        assert_eq!(
            Options::read(&arguments("COUNT x")),
            Err(Reply::error("ERR value is not an integer or out of range"))
        );
    }
}
