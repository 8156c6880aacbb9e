//! Parses the arguments of `LMPOP` and `ZMPOP`, which pop from the first non-empty key.

use crate::command::arguments::{integer_from, is, syntax_error};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// A parsed `LMPOP` or `ZMPOP` request.
#[derive(Debug)]
pub struct Pop<'a> {
    /// The keys, in order.
    pub keys: &'a [Bytes],
    /// Whether to pop from the tail of a list, or the highest scores of a sorted set.
    pub from_end: bool,
    /// The maximum number of members to pop.
    pub count: usize,
}

impl<'a> Pop<'a> {
    /// Parses `numkeys key [key …] end [COUNT count]`. `from_end` interprets the `end` argument.
    pub fn read(arguments: &'a [Bytes], from_end: impl Fn(&[u8]) -> Option<bool>) -> Result<Pop<'a>, Reply> {
        let (number, rest) = arguments.split_first().ok_or_else(syntax_error)?;
        let number = integer_from(1, number, "ERR numkeys should be greater than 0")?;
        let (keys, rest) =
            usize::try_from(number).ok().and_then(|keys| rest.split_at_checked(keys)).ok_or_else(syntax_error)?;
        let (end, options) = rest.split_first().ok_or_else(syntax_error)?;
        let from_end = from_end(end).ok_or_else(syntax_error)?;
        let count = match options {
            [] => 1,
            [name, count, rest @ ..] if is(name, "COUNT") => {
                let count = integer_from(1, count, "ERR count should be greater than 0")?;
                if !rest.is_empty() {
                    return Err(syntax_error());
                }
                count as usize
            }
            _ => return Err(syntax_error()),
        };
        Ok(Pop { keys, from_end, count })
    }
}
