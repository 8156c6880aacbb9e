//! `INCREX`: an increment with bounds and an expiry. Replies, errors and the order of error checks match Redis 8.8.

use crate::command::arguments::{Lifetime, is, parse_integer, syntax_error};
use crate::command::types::update::{Updated, string};
use crate::domain::update::{KeyState, Request, Update};
use crate::resp::reply::Reply;
use crate::util::long_double::LongDouble;
use bytes::Bytes;

/// The arithmetic of `BYINT` or `BYFLOAT`.
trait Number: Copy + PartialOrd + Default {
    /// Completes the error for text that is not such a number.
    const EXPECTED: &'static str;
    /// The error if the distance to a bound cannot be represented.
    const TOO_FAR: &'static str;

    fn from_text(text: &[u8]) -> Option<Self>;
    fn limits() -> (Self, Self);
    fn sum(self, other: Self) -> Option<Self>;
    fn difference(self, other: Self) -> Option<Self>;
    fn stored(self) -> String;
    fn reply(self, resp3: bool) -> Reply;

    /// Parses a number. `name` says what it is, for the error.
    fn read(text: &[u8], name: &str) -> Result<Self, Reply> {
        Self::from_text(text).ok_or_else(|| Reply::error(format!("ERR {name} is not {}", Self::EXPECTED)))
    }

    fn finite(self, name: &str) -> Result<Self, Reply> {
        let (min, max) = Self::limits();
        (min..=max)
            .contains(&self)
            .then_some(self)
            .ok_or_else(|| Reply::error(format!("ERR {name} cannot be Infinity")))
    }
}

impl Number for i64 {
    const EXPECTED: &'static str = "an integer or out of range";
    const TOO_FAR: &'static str = "ERR applied increment would overflow";

    fn from_text(text: &[u8]) -> Option<i64> {
        parse_integer(text)
    }

    fn limits() -> (i64, i64) {
        (i64::MIN, i64::MAX)
    }

    fn sum(self, other: i64) -> Option<i64> {
        self.checked_add(other)
    }

    fn difference(self, other: i64) -> Option<i64> {
        self.checked_sub(other)
    }

    fn stored(self) -> String {
        self.to_string()
    }

    fn reply(self, _resp3: bool) -> Reply {
        Reply::Integer(self)
    }
}

impl Number for LongDouble {
    const EXPECTED: &'static str = "a valid float";
    const TOO_FAR: &'static str = "ERR applied increment would be Infinity";

    fn from_text(text: &[u8]) -> Option<LongDouble> {
        LongDouble::parse(text)
    }

    fn limits() -> (LongDouble, LongDouble) {
        (LongDouble::largest().negated(), LongDouble::largest())
    }

    fn sum(self, other: LongDouble) -> Option<LongDouble> {
        self.plus(other)
    }

    fn difference(self, other: LongDouble) -> Option<LongDouble> {
        self.plus(other.negated())
    }

    fn stored(self) -> String {
        self.text()
    }

    fn reply(self, resp3: bool) -> Reply {
        // `Reply::Double` would round the number to 64 bits.
        if resp3 { Reply::Encoded(format!(",{}\r\n", self.text()).into()) } else { Reply::text(self.text()) }
    }
}

#[derive(Clone, Copy)]
enum Increment {
    Integer(i64),
    Float(LongDouble),
}

/// The options, none of which may be repeated. The bounds are parsed later, because they have the increment's type.
#[derive(Default)]
struct Options<'a> {
    increment: Option<Increment>,
    lower: Option<&'a Bytes>,
    upper: Option<&'a Bytes>,
    saturates: bool,
    lifetime: Lifetime,
    /// `ENX`: an existing expiry takes precedence over `lifetime`.
    keeps_expiry: bool,
}

impl<'a> Options<'a> {
    fn read(mut rest: &'a [Bytes]) -> Result<Options<'a>, Reply> {
        let mut options = Options::default();
        while !rest.is_empty() {
            rest = &rest[options.take(rest)?..];
            if options.lifetime == Lifetime::Keep || (options.lifetime == Lifetime::Persist && options.keeps_expiry) {
                return Err(syntax_error());
            }
        }
        Ok(options)
    }

    /// Consumes the first option, and returns the number of arguments used.
    fn take(&mut self, rest: &'a [Bytes]) -> Result<usize, Reply> {
        match rest {
            [name, amount, ..] if is(name, "BYINT") && self.increment.is_none() => {
                self.increment = Some(Increment::Integer(i64::read(amount, "Increment")?));
            }
            [name, amount, ..] if is(name, "BYFLOAT") && self.increment.is_none() => {
                let amount = LongDouble::read(amount, "Increment")?.finite("BYFLOAT increment")?;
                self.increment = Some(Increment::Float(amount));
            }
            [name, bound, ..] if is(name, "LBOUND") && self.lower.is_none() => self.lower = Some(bound),
            [name, bound, ..] if is(name, "UBOUND") && self.upper.is_none() => self.upper = Some(bound),
            [name, ..] if is(name, "SATURATE") && !self.saturates => {
                self.saturates = true;
                return Ok(1);
            }
            [name, ..] if is(name, "ENX") && !self.keeps_expiry => {
                self.keeps_expiry = true;
                return Ok(1);
            }
            _ if self.lifetime == Lifetime::Unstated => return self.lifetime.take(rest, 0).ok_or_else(syntax_error),
            _ => return Err(syntax_error()),
        }
        Ok(2)
    }

    fn bounds<N: Number>(&self) -> Result<(N, N), Reply> {
        let (min, max) = N::limits();
        let lower = self.lower.map_or(Ok(min), |bound| N::read(bound, "LBOUND"))?;
        let upper = self.upper.map_or(Ok(max), |bound| N::read(bound, "UBOUND"))?;
        if lower > upper { Err(Reply::error("ERR LBOUND can't be greater than UBOUND")) } else { Ok((lower, upper)) }
    }

    /// Whether the command sets or removes the key's expiry.
    fn changes_expiry(&self, had_expiry: bool) -> bool {
        match self.lifetime {
            Lifetime::Until(..) => !(self.keeps_expiry && had_expiry),
            Lifetime::Persist => had_expiry,
            Lifetime::Unstated | Lifetime::Keep => false,
        }
    }

    fn apply<N: Number>(&self, amount: N, state: &KeyState, resp3: bool, now_ms: u64) -> Updated {
        let (lower, upper) = self.bounds::<N>()?;
        if self.keeps_expiry && self.lifetime == Lifetime::Unstated {
            return Err(Reply::error("ERR ENX flag requires an expiration"));
        }
        let requested = self.lifetime.moment(now_ms, "increx")?;
        let zero = N::default();
        let old = string(state)?.map_or(Ok(zero), |text| N::read(&text, "value")?.finite("value"))?;
        let reply = |value: N, applied: N| Reply::Array(vec![value.reply(resp3), applied.reply(resp3)]);
        let new = match old.sum(amount) {
            Some(sum) if (lower..=upper).contains(&sum) => sum,
            _ if !self.saturates => return Ok((reply(old, zero), Update::Keep)),
            sum if sum.map_or(amount > zero, |sum| sum > upper) => upper,
            _ => lower,
        };
        let applied = new.difference(old).ok_or_else(|| Reply::error(N::TOO_FAR))?;
        let update = match if self.changes_expiry(state.expiry.is_some()) { requested } else { state.expiry } {
            Some(at) if at <= now_ms && state.exists() => Update::Delete,
            Some(at) if at <= now_ms => Update::Keep,
            expiry => Update::Put(new.stored().into(), expiry),
        };
        Ok((reply(new, applied), update))
    }
}

/// `INCREX key [BYINT n|BYFLOAT n] [LBOUND n] [UBOUND n] [SATURATE] [EX s|PX ms|EXAT s|PXAT ms|PERSIST] [ENX]`: the new
/// value and the increment that was applied. Without `SATURATE`, a result outside the bounds changes nothing.
pub fn increx(request: &Request, state: &KeyState, now_ms: u64) -> Updated {
    let options = Options::read(&request.arguments[2..])?;
    match options.increment.unwrap_or(Increment::Integer(1)) {
        Increment::Integer(amount) => options.apply(amount, state, request.resp3, now_ms),
        Increment::Float(amount) => options.apply(amount, state, request.resp3, now_ms),
    }
}

/// Whether an `INCREX` that has written its key has also set or removed the expiry.
pub fn changes_expiry(arguments: &[Bytes], had_expiry: bool) -> bool {
    Options::read(&arguments[2..]).is_ok_and(|options| options.changes_expiry(had_expiry))
}
