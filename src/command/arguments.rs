//! Parses arguments: integers, times, expiries and quorums.
//!
//! # Contract
//! All functions are pure and behave like Redis 7, including the error texts. This covers which arguments are valid
//! integers, the allowed order of options, which options may be repeated (the last one wins), and when an expiry
//! overflows.

pub mod double;
pub mod scan;
pub mod target;

use crate::domain::key::DATABASES;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::time::Duration;

pub use crate::util::codec::integer::parse_integer;

/// `ERR syntax error`
pub fn syntax_error() -> Reply {
    Reply::error("ERR syntax error")
}

/// `ERR invalid expire time in '…' command`
pub fn invalid_expire_time(command: &str) -> Reply {
    Reply::error(format!("ERR invalid expire time in '{command}' command"))
}

/// `ERR wrong number of arguments for '…' command`
pub fn wrong_number_of_arguments(command: &str) -> Reply {
    Reply::error(format!("ERR wrong number of arguments for '{command}' command"))
}

/// Redis's error for a subcommand of `container` that does not exist or has too many arguments.
pub fn wrong_subcommand(container: &str, subcommand: &[u8]) -> Reply {
    let name = String::from_utf8_lossy(subcommand);
    Reply::error(format!("ERR unknown subcommand or wrong number of arguments for '{name}'. Try {container} HELP."))
}

/// Whether an argument equals `option`, ignoring case.
pub fn is(argument: &[u8], option: &str) -> bool {
    argument.eq_ignore_ascii_case(option.as_bytes())
}

/// Whether any argument from position `from` on is this option.
pub fn has_option(arguments: &[Bytes], from: usize, option: &str) -> bool {
    arguments.iter().skip(from).any(|argument| is(argument, option))
}

/// Parses an integer with [`parse_integer`], or returns Redis's error.
pub fn integer(argument: &[u8]) -> Result<i64, Reply> {
    parse_integer(argument).ok_or_else(|| Reply::error("ERR value is not an integer or out of range"))
}

/// Parses an integer of at least `min`. Returns `error` for any invalid input.
pub fn integer_from(min: i64, argument: &[u8], error: &str) -> Result<i64, Reply> {
    parse_integer(argument).filter(|number| *number >= min).ok_or_else(|| Reply::error(error))
}

/// Parses a non-negative count, or returns Redis's error.
pub fn count(argument: &[u8]) -> Result<usize, Reply> {
    integer_from(0, argument, "ERR value is out of range, must be positive").map(|count| count as usize)
}

/// Parses a timeout in milliseconds, or returns Redis's error.
pub fn timeout_ms(argument: &[u8]) -> Result<Duration, Reply> {
    let ms = integer_from(i64::MIN, argument, "ERR timeout is not an integer or out of range")?;
    u64::try_from(ms).map(Duration::from_millis).map_err(|_| Reply::error("ERR timeout is negative"))
}

/// Reads the index of a database.
pub fn database(argument: &[u8]) -> Result<u8, Reply> {
    let index = i32::try_from(integer(argument)?)
        .map_err(|_| Reply::error("ERR value is out of range, value must between -2147483648 and 2147483647"))?;
    let database = u8::try_from(index).ok().filter(|index| *index < DATABASES);
    database.ok_or_else(|| Reply::error("ERR DB index is out of range"))
}

/// Reads a quorum for one request: between 1 and `copies`, the database's N. `name` is `R` or `W`.
pub fn quorum(argument: &[u8], name: &str, copies: u8) -> Result<u8, Reply> {
    u8::try_from(integer(argument)?).ok().filter(|quorum| (1..=copies).contains(quorum)).ok_or_else(|| {
        Reply::error(format!("ERR {name} must be between 1 and {copies}, the number of replicas (N) of this database"))
    })
}

/// How an option specifies an expiry time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// `EX`: seconds from now.
    Ex,
    /// `PX`: milliseconds from now.
    Px,
    /// `EXAT`: Unix seconds.
    ExAt,
    /// `PXAT`: Unix milliseconds.
    PxAt,
}

impl Form {
    /// The form that an option names.
    pub fn of(argument: &[u8]) -> Option<Form> {
        let forms = [("EX", Form::Ex), ("PX", Form::Px), ("EXAT", Form::ExAt), ("PXAT", Form::PxAt)];
        forms.into_iter().find(|(name, _)| is(argument, name)).map(|(_, form)| form)
    }

    pub fn in_seconds(self) -> bool {
        matches!(self, Form::Ex | Form::ExAt)
    }

    pub fn is_relative(self) -> bool {
        matches!(self, Form::Ex | Form::Px)
    }

    /// Parses an expiry time into Unix milliseconds. A zero, negative or overflowing amount causes an error that names
    /// `command`.
    pub fn moment(self, amount: &[u8], now_ms: u64, command: &str) -> Result<u64, Reply> {
        let amount = integer(amount)?;
        let absolute_ms = self.absolute_ms(amount, now_ms).filter(|_| amount > 0);
        absolute_ms.and_then(|at| u64::try_from(at).ok()).ok_or_else(|| invalid_expire_time(command))
    }

    /// Converts `amount` to Unix milliseconds, which may be negative. Returns `None` if that overflows an `i64`.
    pub fn absolute_ms(self, amount: i64, now_ms: u64) -> Option<i64> {
        let amount_ms = if self.in_seconds() { amount.checked_mul(1000)? } else { amount };
        if self.is_relative() { amount_ms.checked_add_unsigned(now_ms) } else { Some(amount_ms) }
    }
}

/// The expiry option of a command.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Lifetime {
    /// No expiry option was given.
    #[default]
    Unstated,
    /// `KEEPTTL`
    Keep,
    /// `PERSIST`
    Persist,
    /// An expiry time. The amount is parsed later, because some commands look up the key first.
    Until(Form, Bytes),
}

impl Lifetime {
    /// Consumes the option at `arguments[at]`, and returns the number of arguments used. Returns `None`, a syntax
    /// error, if it is not an expiry option, lacks its amount, or conflicts with an earlier one. An option may be
    /// repeated.
    pub fn take(&mut self, arguments: &[Bytes], at: usize) -> Option<usize> {
        let argument = arguments.get(at)?;
        if is(argument, "KEEPTTL") && matches!(self, Lifetime::Unstated | Lifetime::Keep) {
            *self = Lifetime::Keep;
            return Some(1);
        }
        if is(argument, "PERSIST") && matches!(self, Lifetime::Unstated | Lifetime::Persist) {
            *self = Lifetime::Persist;
            return Some(1);
        }
        let form = Form::of(argument)?;
        let repeats = |earlier: &Lifetime| matches!(earlier, Lifetime::Until(same, _) if *same == form);
        if *self != Lifetime::Unstated && !repeats(self) {
            return None;
        }
        *self = Lifetime::Until(form, arguments.get(at + 1)?.clone());
        Some(2)
    }

    /// The expiry time, if one was given; see [`Form::moment`].
    pub fn moment(&self, now_ms: u64, command: &str) -> Result<Option<u64>, Reply> {
        match self {
            Lifetime::Until(form, amount) => form.moment(amount, now_ms, command).map(Some),
            _ => Ok(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::arguments::target::test_support::arguments;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn only_canonical_integers_are_accepted(text in "[-+ ]?[0-9]{0,21}") {
            let naive = text.parse::<i64>().ok().filter(|number| number.to_string() == text);
            prop_assert_eq!(parse_integer(text.as_bytes()), naive);
        }

        #[test]
        fn integers_round_trip(number: i64) {
            prop_assert_eq!(parse_integer(number.to_string().as_bytes()), Some(number));
        }
    }

    #[test]
    fn integer_limits_are_accepted_and_malformed_text_is_rejected() {
        for accepted in [i64::MIN, i64::MAX, 0, -1] {
            assert_eq!(parse_integer(accepted.to_string().as_bytes()), Some(accepted));
        }
        for refused in ["", "-", "-0", "01", "+1", " 1", "1 ", "1.5", "9223372036854775808", "-9223372036854775809"] {
            assert_eq!(parse_integer(refused.as_bytes()), None, "{refused:?}");
        }
    }

    #[test]
    fn quorum_must_be_between_one_and_n() {
        assert_eq!(quorum(b"3", "R", 3), Ok(3));
        assert_eq!(quorum(b"1", "R", 3), Ok(1));
        let refused = Reply::error("ERR W must be between 1 and 3, the number of replicas (N) of this database");
        for argument in ["0", "4", "-1", "256", "257"] {
            assert_eq!(quorum(argument.as_bytes(), "W", 3), Err(refused.clone()), "{argument}");
        }
        assert_eq!(quorum(b"x", "W", 3), Err(Reply::error("ERR value is not an integer or out of range")));
    }

    #[test]
    fn expiry_times_are_converted_and_checked_for_overflow() {
        let now_ms = 1_800_000_000_000;
        assert_eq!(Form::Ex.moment(b"10", now_ms, "set"), Ok(now_ms + 10_000));
        assert_eq!(Form::Px.moment(b"10", now_ms, "set"), Ok(now_ms + 10));
        assert_eq!(Form::ExAt.moment(b"10", now_ms, "set"), Ok(10_000));
        assert_eq!(Form::PxAt.moment(b"9223372036854775807", now_ms, "set"), Ok(i64::MAX as u64));
        let invalid = Err(Reply::error("ERR invalid expire time in 'getex' command"));
        for (form, amount) in [
            (Form::Ex, "0"),
            (Form::Px, "-1"),
            (Form::ExAt, "-1"),
            (Form::PxAt, "0"),
            (Form::Ex, "9223372036854775"),
            (Form::ExAt, "9223372036854776"),
            (Form::Px, "9223372036854775807"),
        ] {
            assert_eq!(form.moment(amount.as_bytes(), now_ms, "getex"), invalid, "{form:?} {amount}");
        }
        let no_number = Err(Reply::error("ERR value is not an integer or out of range"));
        assert_eq!(Form::Ex.moment(b"1.5", now_ms, "set"), no_number);
    }

    #[test]
    fn expiry_options_are_mutually_exclusive_but_may_repeat() {
        let take_all = |text: &str| {
            let arguments = arguments(text);
            let (mut lifetime, mut at) = (Lifetime::default(), 0);
            while at < arguments.len() {
                at += lifetime.take(&arguments, at)?;
            }
            Some(lifetime)
        };
        assert_eq!(take_all("ex 10"), Some(Lifetime::Until(Form::Ex, Bytes::from("10"))));
        assert_eq!(take_all("EX 10 eX 20"), Some(Lifetime::Until(Form::Ex, Bytes::from("20"))));
        assert_eq!(take_all("KeepTTL keepttl"), Some(Lifetime::Keep));
        assert_eq!(take_all("PERSIST PERSIST"), Some(Lifetime::Persist));
        for refused in ["ex", "ex 1 px 1", "px 1 pxat 1", "keepttl ex 1", "exat 1 keepttl", "persist keepttl", "nx"] {
            assert_eq!(take_all(refused), None, "{refused}");
        }
    }
}
