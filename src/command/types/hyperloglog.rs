//! The HyperLogLog commands, which estimate the number of distinct elements using a sketch stored in a string.
//!
//! # Contract
//! - The sketch has Redis's byte format ([`Sketch`]), so `GET`, `DUMP` and `RESTORE` can exchange it with Redis.
//! - `PFCOUNT` never writes. Redis caches the last estimate in the value, but in Dynamis that write could undo
//!   a concurrent deletion.
//! - Commands see concurrent sketches as their union, and the next write replaces them with it.

use super::held::wrong_type;
use super::{Call, Effect};
use crate::domain::collection::{Held, Write};
use crate::domain::sketch::{Invalid, Registers, Sketch};
use crate::resp::reply::Reply;

/// Decodes a key's sketch. Returns `None` if the key does not exist.
fn held(held: &Held) -> Result<Option<Sketch>, Reply> {
    match held {
        Held::Nothing => Ok(None),
        Held::String(bytes) => Sketch::read(bytes).map(Some).map_err(|invalid| match invalid {
            Invalid::OtherString => Reply::error("WRONGTYPE Key is not a valid HyperLogLog string value."),
            Invalid::Corrupted => Reply::error("INVALIDOBJ Corrupted HLL object detected"),
        }),
        Held::Collection(_) => Err(wrong_type()),
    }
}

fn written(sketch: &Sketch, reply: Reply) -> Result<Effect, Reply> {
    Ok(Effect { reply, writes: vec![(0, Write::Update(sketch.bytes()))] })
}

/// `PFADD key [element …]`: 1 if the estimate may have changed or the key is new, 0 otherwise.
pub fn pfadd(call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let before = keys.first().map_or(Ok(None), held)?;
    let is_new = before.is_none();
    let mut sketch = before.unwrap_or_default();
    let added = call.arguments[2..].iter().filter(|element| sketch.add(element)).count();
    if is_new || added > 0 { written(&sketch, Reply::Integer(1)) } else { Effect::reply(Reply::Integer(0)) }
}

/// `PFCOUNT key [key …]`: estimates the number of distinct elements in the union of the keys.
pub fn pfcount(_call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let mut all = Registers::default();
    for sketch in keys.iter().map(held) {
        sketch?.iter().for_each(|sketch| all.join(sketch));
    }
    Effect::reply(Reply::number(all.estimate()))
}

/// `PFMERGE destination [source …]`: adds everything that was added to the sources.
pub fn pfmerge(_call: &Call<'_>, keys: &[Held]) -> Result<Effect, Reply> {
    let (mut all, mut any_dense) = (Registers::default(), false);
    for sketch in keys.iter().map(held) {
        if let Some(sketch) = sketch? {
            any_dense |= sketch.is_dense();
            all.join(&sketch);
        }
    }
    let mut merged = keys.first().map_or(Ok(None), held)?.unwrap_or_default();
    if any_dense {
        merged.make_dense();
    }
    merged.raise_all(&all);
    written(&merged, Reply::Ok)
}
