//! Hash, set, sorted set and list commands, implemented as pure functions called *evaluators*. An evaluator takes the
//! contents of the keys, and returns a reply and the changes to apply.
//!
//! # Contract
//! - An evaluator receives every key that its command names, read with quorum R. It never waits and never writes.
//! - Arity, replies, errors and the order of error checks match Redis 7.0.

pub mod names;
pub mod scored;
pub mod held;
pub mod listed;
pub mod needs;
pub mod hash;
pub mod set;
pub mod random;
pub mod many;
pub mod blocking;
pub mod sorted_set;
pub mod list;
pub mod stream;
pub mod sort;
pub mod geo;
pub mod hyperloglog;
pub mod in_place;

use crate::domain::allowance::Allowance;
use crate::domain::collection::{Held, Write};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// One request, as an evaluator sees it.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The request's words, the command's name first.
    pub arguments: &'a [Bytes],
    /// The coordinator's clock, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether the client speaks RESP3, where that changes more than [`Reply`] does by itself.
    pub resp3: bool,
    /// Chance, for SPOP and its like: another number for each request.
    pub seed: u64,
    /// Where it claims memory for results that can be much larger than its words and keys.
    pub allowance: &'a Allowance,
}

/// What became of a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Effect {
    /// What the client is told once all writes are done.
    pub reply: Reply,
    /// What changes: the key's place among those given, and how.
    pub writes: Vec<(usize, Write)>,
}

/// Evaluates a request. `keys` holds what each key of the request holds, in the order the request names them (a destination, too).
/// It is called again with newer ones when somebody else wrote meanwhile.
pub type Evaluate = fn(&Call<'_>, keys: &[Held]) -> Result<Effect, Reply>;

/// The keys that a request needs beyond those that it names, given what those hold. They are read and added to `keys` in this order, then it
/// is called again, until it names no more. Only SORT has such keys: those of its patterns.
pub type FurtherKeys = fn(&Call<'_>, keys: &[Held]) -> Result<Vec<Bytes>, Reply>;

impl Effect {
    /// A reply that changes nothing.
    pub fn reply(reply: Reply) -> Result<Effect, Reply> {
        Ok(Effect { reply, writes: Vec::new() })
    }
}

#[cfg(test)]
mod beside_redis;
#[cfg(test)]
mod beside_whole;
#[cfg(test)]
mod trial;
