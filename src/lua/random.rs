//! `math.random` and `math.randomseed`, with the POSIX `lrand48` generator that Redis uses.
//!
//! A seeded script gets the same numbers as in Redis. Any other run starts from a fresh seed, so that it cannot observe
//! an earlier script, and so that different threads and nodes do not repeat each other's numbers.

use super::native::{Call, one};
use mlua::{Error, MultiValue, Result, Value};
use std::hash::{BuildHasher, RandomState};

const MULTIPLIER: u64 = 0x5_DEEC_E66D;
const INCREMENT: u64 = 0xB;
const STATE_MASK: u64 = (1 << 48) - 1;
const SEED_LOW_BITS: u64 = 0x330E;
const RANGE: u64 = i32::MAX as u64;

/// `math.random`
pub fn random(call: &Call) -> Result<MultiValue> {
    let previous = call.state.random.get().unwrap_or_else(|| RandomState::new().hash_one(()));
    let next = previous.wrapping_mul(MULTIPLIER).wrapping_add(INCREMENT) & STATE_MASK;
    call.state.random.set(Some(next));
    let fraction = ((next >> 17) % RANGE) as f64 / RANGE as f64;
    let bound = |at| call.integer(at).map(|bound| f64::from(bound as i32));
    let (low, high) = match call.arguments.len() {
        0 => return one(Value::Number(fraction)),
        1 => (1.0, bound(1)?),
        2 => (bound(1)?, bound(2)?),
        _ => return Err(Error::runtime("wrong number of arguments")),
    };
    if low > high {
        return Err(call.bad_argument(call.arguments.len(), "interval is empty"));
    }
    one(Value::Number((fraction * (high - low + 1.0)).floor() + low))
}

/// `math.randomseed`
pub fn seed(call: &Call) -> Result<MultiValue> {
    call.state.random.set(Some(u64::from(call.integer(1)? as u32) << 16 | SEED_LOW_BITS));
    Ok(MultiValue::new())
}
