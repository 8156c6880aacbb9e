//! Chooses the time at which the reads of a round check for expiry.
//!
//! A replica may have responded just before a deadline, and then accepted a renewal. Judged when the round ends, its
//! copy would make a key look expired that never was.

use crate::domain::object::Object;
use crate::domain::object::field_expiry::earlier;
use crate::domain::object::packed::PackedString;
use crate::domain::object::value::Value;
use crate::dynamo::message::operation::Outcome;

/// The end of the round, or the moment before the first deadline that has passed during it. The result is never before
/// a write that the round has seen.
pub fn of(outcomes: &[Outcome], started_ms: u64, ended_ms: u64) -> u64 {
    let (mut written_ms, mut deadline) = (0, None);
    for outcome in outcomes.iter().flat_map(steps) {
        let (written, next) = match outcome {
            Outcome::Got(object) => times(object, started_ms),
            Outcome::GotMetadata(metadata) => times(&**metadata, started_ms),
            Outcome::Packed(PackedString { register: (set, at), written, .. }) => {
                (set.max(written).ms(), at.filter(|at_ms| *at_ms > started_ms))
            }
            _ => continue,
        };
        (written_ms, deadline) = (written.max(written_ms), earlier(deadline, next));
    }
    deadline.map_or(ended_ms, |at_ms| (at_ms - 1).max(written_ms).min(ended_ms))
}

fn steps(outcome: &Outcome) -> &[Outcome] {
    if let Outcome::Sequence(steps) = outcome { steps } else { std::slice::from_ref(outcome) }
}

/// When an object was last written, and its first deadline after `after_ms`.
fn times<V: Value>(object: &Object<V>, after_ms: u64) -> (u64, Option<u64>) {
    let deadlines = object.deadlines();
    let all = object.siblings.iter().filter_map(|sibling| deadlines.of(sibling));
    (object.highest().ms(), all.filter(|at_ms| *at_ms > after_ms).min())
}
