//! `ZADD` and `ZINCRBY`.
//!
//! # Contract
//! - Integer increments use [`Change::Add`], so concurrent increments on different nodes all count. A floating-point
//!   sum depends on the order of its terms, so other increments write the score computed from the value that was read.
//!   A regional database stores that score as an [increment](crate::domain::object::sum).
//! - A member that is named twice is written once, with its final score.

use super::SORTED_SET;
use crate::command::arguments::double::double;
use crate::command::arguments::{is, syntax_error};
use crate::command::types::held::{Scored, change, members};
use crate::command::types::names::{Lookup, Names};
use crate::command::types::{Call, Effect};
use crate::domain::collection::{Change, Held};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// 2^53, above which a double cannot represent every integer.
const EXACT_INTEGER_MAX: f64 = 9_007_199_254_740_992.0;

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Options {
    only_new: bool,
    only_known: bool,
    only_greater: bool,
    only_less: bool,
    counts_changed: bool,
    adds: bool,
}

impl Options {
    /// Parses the options after the key, and returns them with the index of the first score.
    fn read(arguments: &[Bytes]) -> (Options, usize) {
        let mut options = Options::default();
        let mut at = 2;
        while let Some(argument) = arguments.get(at) {
            let option = match argument {
                argument if is(argument, "NX") => &mut options.only_new,
                argument if is(argument, "XX") => &mut options.only_known,
                argument if is(argument, "GT") => &mut options.only_greater,
                argument if is(argument, "LT") => &mut options.only_less,
                argument if is(argument, "CH") => &mut options.counts_changed,
                argument if is(argument, "INCR") => &mut options.adds,
                _ => break,
            };
            *option = true;
            at += 1;
        }
        (options, at)
    }

    fn check(self, pairs: usize) -> Result<(), Reply> {
        let together = |names| Err(Reply::error(format!("ERR {names} options at the same time are not compatible")));
        if self.only_new && self.only_known {
            return together("XX and NX");
        }
        if [self.only_new, self.only_greater, self.only_less].iter().filter(|is_set| **is_set).count() > 1 {
            return together("GT, LT, and/or NX");
        }
        if self.adds && pairs > 1 {
            return Err(Reply::error("ERR INCR option supports a single increment-element pair"));
        }
        Ok(())
    }

    /// The member's new score, or `None` if the options prevent the update.
    fn score(self, before: Option<f64>, given: f64) -> Result<Option<f64>, Reply> {
        let Some(before) = before else { return Ok(Some(given).filter(|_| !self.only_known)) };
        if self.only_new {
            return Ok(None);
        }
        let after = if self.adds { before + given } else { given };
        if after.is_nan() {
            return Err(Reply::error("ERR resulting score is not a number (NaN)"));
        }
        let is_kept = (self.only_greater && after <= before) || (self.only_less && after >= before);
        Ok(Some(after).filter(|_| !is_kept))
    }
}

/// `ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member [score member …]`: returns the number of members added, plus
/// those changed if `CH` is given. With `INCR`, it returns the new score.
pub fn zadd(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let (options, start) = Options::read(call.arguments);
    add(call, keys, options, start)
}

/// `ZINCRBY key increment member`: the new score.
pub fn zincrby(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    // Redis reads ZADD's options here, too.
    let (options, start) = Options::read(call.arguments);
    add(call, keys, Options { adds: true, ..options }, start)
}

fn add(call: &Call<'_>, keys: &[Held], options: Options, start: usize) -> Result<Effect, Reply> {
    let (pairs, rest) = call.arguments[start..].as_chunks::<2>();
    if !rest.is_empty() || pairs.is_empty() {
        return Err(syntax_error());
    }
    options.check(pairs.len())?;
    let scores: Vec<f64> = pairs.iter().map(|[score, _]| double(score)).collect::<Result<_, _>>()?;
    let amount = scores.first().copied().filter(|_| options.adds && !options.only_new);
    let lookup = Lookup::new(members(keys, 0, SORTED_SET)?, pairs.len());
    let kept = |name: &Bytes| lookup.get(name).map(|member| Scored::of(member).score);
    let mut written = Names::with_capacity(pairs.len());
    let (mut new, mut changed, mut last) = (0, 0, None);
    for ([_, name], given) in pairs.iter().zip(scores) {
        let before = written.get(name).copied().or_else(|| kept(name));
        last = options.score(before, given)?;
        let Some(after) = last else { continue };
        match before {
            None => new += 1,
            Some(before) if before != after => changed += 1,
            Some(_) => continue,
        }
        written.insert(name, after);
    }
    let changes = written.into_entries().into_iter().map(|(name, score)| {
        match amount.and_then(|amount| integer_increment(kept(name).unwrap_or(0.0), amount)) {
            Some(amount) => Change::Add(name.clone(), amount),
            None => Change::Put(Scored { score, name }.kept()),
        }
    });
    let reply = match options.adds {
        true => last.map_or(Reply::Null, Reply::Double),
        false => Reply::number(if options.counts_changed { new + changed } else { new }),
    };
    change(reply, SORTED_SET, changes.collect())
}

/// Returns the increment as an integer, if it and both the old and new scores are exact integers.
fn integer_increment(before: f64, amount: f64) -> Option<i64> {
    let is_whole = |number: f64| number.fract() == 0.0 && number.abs() < EXACT_INTEGER_MAX;
    (is_whole(before) && is_whole(amount) && is_whole(before + amount)).then_some(amount as i64)
}

#[cfg(test)]
mod tests {
    use crate::command::types::tests::support::check;

    #[test]
    fn only_scores_that_change_are_written() {
        check(&[
            ("ZADD z 1 a 4 b 5 d", ":1; z: put b=4, put d=5"),
            ("ZADD z CH 1 a 4 b 5 d", ":2; z: put b=4, put d=5"),
            ("ZADD z 7 a 8 a", ":0; z: put a=8"),
            ("ZADD z GT 0 a 9 b", ":0; z: put b=9"),
            ("ZADD z XX 9 x", ":0"),
            ("ZADD z NX 9 a", ":0"),
        ]);
    }

    #[test]
    fn integer_increments_are_deltas_and_others_overwrite() {
        check(&[
            ("ZINCRBY z 2 a", "\"3\"; z: add 2 to a"),
            ("ZINCRBY z 2 new", "\"2\"; z: add 2 to new"),
            ("ZINCRBY z 0 new", "\"0\"; z: add 0 to new"),
            ("ZINCRBY z 0 a", "\"1\""),
            ("ZINCRBY z 0.5 a", "\"1.5\"; z: put a=1.5"),
            ("ZINCRBY z 1 b", "\"3.5\"; z: put b=3.5"),
            ("ZINCRBY z 9007199254740992 a", "\"9007199254740992\"; z: put a=9007199254740992"),
            ("ZINCRBY z inf a", "\"inf\"; z: put a=inf"),
            ("ZADD z INCR 2 a", "\"3\"; z: add 2 to a"),
            ("ZADD z NX INCR 2 new", "\"2\"; z: put new=2"),
            ("ZADD z LT INCR 2 a", "$nil"),
        ]);
    }
}
