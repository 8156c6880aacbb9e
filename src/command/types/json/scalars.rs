//! The JSON commands that edit numbers, strings and booleans.

use super::job::{Job, finish, wrong_value};
use super::limits::VALUE_STEPS;
use super::path::Path;
use super::text::{Node, Number, Type, begin_entry, inside, unquote};
use crate::command::types::Effect;
use crate::resp::reply::Reply;

/// `JSON.NUMINCRBY key path number`
pub fn increment(job: Job<'_>) -> Result<Effect, Reply> {
    calculate(job, i64::checked_add, |old, operand| old + operand)
}

/// `JSON.NUMMULTBY key path number`
pub fn multiply(job: Job<'_>) -> Result<Effect, Reply> {
    calculate(job, i64::checked_mul, |old, operand| old * operand)
}

/// `JSON.NUMPOWBY key path number`
pub fn power(job: Job<'_>) -> Result<Effect, Reply> {
    calculate(job, |old, exponent| old.checked_pow(u32::try_from(exponent).ok()?), f64::powf)
}

/// Replies with the new numbers: as an array in RESP3, and as JSON text in RESP2.
fn calculate(
    job: Job<'_>,
    on_integers: fn(i64, i64) -> Option<i64>,
    on_floats: fn(f64, f64) -> f64,
) -> Result<Effect, Reply> {
    let (path, operand) = (job.path(2)?, job.value(3)?);
    let operand = Node::root(&operand.text);
    let (results, edits) = job.edit_each(&path, Type::Number, |node, edits| {
        if operand.kind() != Type::Number {
            return Err(Reply::error("ERR bad input number"));
        }
        job.budget.spend(2 * VALUE_STEPS)?;
        let new = match (node.number(), operand.number()) {
            (Number::Integer(old), Number::Integer(operand)) => {
                Number::Integer(on_integers(old, operand).ok_or_else(|| Reply::error("ERR numeric overflow"))?)
            }
            (old, operand) => Number::Float(on_floats(old.as_float(), operand.as_float())),
        };
        if !new.as_float().is_finite() {
            return Err(Reply::error("ERR result is not a number"));
        }
        edits.replace(&node, text_of(new))?;
        Ok(new)
    })?;
    let reply = if job.resp3 {
        Reply::Array(results.into_iter().map(|result| result.map_or(Reply::Null, Number::reply)).collect())
    } else if path.is_legacy {
        let last = results.into_iter().flatten().next_back();
        Reply::Bulk(text_of(last.ok_or_else(|| path.not_found(" or does not contains a number"))?).into())
    } else {
        let mut text = vec![b'['];
        for result in results {
            begin_entry(&mut text, &[]);
            match result {
                Some(new) => new.write(&mut text),
                None => text.extend_from_slice(b"null"),
            }
        }
        text.push(b']');
        Reply::Bulk(text.into())
    };
    finish(reply, edits.apply()?)
}

fn text_of(value: Number) -> Vec<u8> {
    let mut text = Vec::new();
    value.write(&mut text);
    text
}

/// `JSON.STRAPPEND key [path] string`: the new length in bytes.
pub fn append(job: Job<'_>) -> Result<Effect, Reply> {
    let path = if job.at_most(4)?.arguments.len() == 4 { job.path(2)? } else { Path::parse(b".", job.budget)? };
    let tail = job.value(job.arguments.len() - 1)?;
    let tail = Node::root(&tail.text);
    let added = unquote(tail.text).len();
    job.edit(&path, (Type::String, "a string"), |node, edits| {
        if tail.kind() != Type::String {
            return Err(wrong_value("string", &tail));
        }
        job.budget.spend(node.text.len())?;
        edits.insert(node.end() - 1, inside(tail.text))?;
        Ok(Reply::number(unquote(node.text).len() + added))
    })
}

/// `JSON.TOGGLE key path`: the new value, as 1 or 0, or as text for a legacy path.
pub fn toggle(job: Job<'_>) -> Result<Effect, Reply> {
    let path = job.path(2)?;
    job.edit(&path, (Type::Boolean, "a bool"), |node, edits| {
        let new = node.text != b"true";
        let text = if new { "true" } else { "false" };
        edits.replace(&node, text.as_bytes())?;
        Ok(if path.is_legacy { Reply::text(text) } else { Reply::Integer(i64::from(new)) })
    })
}
