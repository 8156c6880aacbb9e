//! The commands of each Redis type, with one module per type. Most are pure functions called *evaluators*, which take the
//! contents of the keys, and return a reply and the changes to apply. Writes of a whole key are [updates](update).
//!
//! # Contract
//! - An evaluator receives every key that its command names, read with quorum R. It never waits and never writes.
//! - Arity, replies, errors and the order of error checks match Redis 7.0.

pub mod names;
pub mod held;
pub mod needs;
pub mod update;
pub mod any;
pub mod string;
pub mod hash;
pub mod field_options;
pub mod field_expiry;
pub mod set;
pub mod random;
pub mod many;
pub mod blocking;
pub mod sorted_set;
pub mod list;
pub mod stream;
pub mod sort;
pub mod bloom;
pub mod geo;
pub mod hyperloglog;
pub mod in_place;
pub mod json;

use crate::domain::allowance::Allowance;
use crate::domain::collection::{Held, Ordered, Request, Write};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// One request, as an evaluator sees it.
#[derive(Clone, Copy, Debug)]
pub struct Call<'a> {
    /// The request's arguments, starting with the command's name.
    pub arguments: &'a [Bytes],
    /// The coordinator's clock, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether the client uses RESP3. Only replies whose structure depends on the protocol need this.
    pub resp3: bool,
    /// A random seed for SPOP and related commands. Each request gets a different one.
    pub seed: u64,
    /// The memory allowance for results that can be much larger than the request's arguments and keys.
    pub allowance: &'a Allowance,
}

impl<'a> Call<'a> {
    pub fn of(Request { arguments, resp3, seed, allowance, .. }: &'a Request, now_ms: u64) -> Call<'a> {
        Call { arguments, now_ms, resp3: *resp3, seed: *seed, allowance }
    }
}

/// The result of evaluating a request.
#[derive(Clone, Debug, PartialEq)]
pub struct Effect {
    /// The reply to send once all writes have finished.
    pub reply: Reply,
    /// The writes, each with the index of its key in the request.
    pub writes: Vec<(usize, Write)>,
}

/// Evaluates a request. `keys` has the contents of the request's keys in argument order, including any destination. The
/// function is called again with newer contents if another client wrote to a key in the meantime.
pub type Evaluate = fn(&Call<'_>, keys: &[Held]) -> Result<Effect, Reply>;

/// Evaluates a request on the members of its only key, which it looks up as it needs them.
pub type EvaluateIndex = fn(&Call<'_>, members: &dyn Ordered) -> Result<Effect, Reply>;

/// Returns the extra keys that a request needs, given the contents of the keys read so far. The caller reads them,
/// appends them to `keys`, and repeats until no more are returned. Only SORT uses this, for its patterns.
pub type FurtherKeys = fn(&Call<'_>, keys: &[Held]) -> Result<Vec<Bytes>, Reply>;

impl Effect {
    /// A reply that changes nothing.
    pub fn reply(reply: Reply) -> Result<Effect, Reply> {
        Ok(Effect { reply, writes: Vec::new() })
    }
}

#[cfg(test)]
mod tests;
