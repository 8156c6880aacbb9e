//! The conditions that compare a key's string with an argument: `IFEQ`, `IFNE`, `IFDEQ` and `IFDNE`. They see the value
//! that `GET` returns.

use crate::command::arguments::is;
use crate::resp::reply::Reply;
use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

const DIGEST_DIGITS: usize = 16;

/// The reply of `DIGEST`: the value's 64-bit XXH3 hash, in hexadecimal.
pub fn digest(value: &[u8]) -> String {
    format!("{:0DIGEST_DIGITS$x}", xxh3_64(value))
}

/// How a string is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Comparison {
    by_digest: bool,
    must_match: bool,
}

impl Comparison {
    /// The comparison that an option selects.
    pub fn named(option: &[u8]) -> Option<Comparison> {
        let all = [("IFEQ", false, true), ("IFNE", false, false), ("IFDEQ", true, true), ("IFDNE", true, false)];
        let (_, by_digest, must_match) = all.into_iter().find(|(name, ..)| is(option, name))?;
        Some(Comparison { by_digest, must_match })
    }

    /// Whether any of these options selects a comparison.
    pub fn is_among(options: &[Bytes]) -> bool {
        options.iter().any(|option| Comparison::named(option).is_some())
    }

    /// Whether the condition holds. An absent value matches nothing.
    pub fn holds(self, value: Option<&[u8]>, operand: &[u8]) -> Result<bool, Reply> {
        let matches = match value {
            None => false,
            Some(value) if !self.by_digest => value == operand,
            Some(value) if operand.len() == DIGEST_DIGITS => is(operand, &digest(value)),
            Some(_) => return Err(Reply::error("ERR must be exactly 16 hexadecimal characters")),
        };
        Ok(matches == self.must_match)
    }
}
