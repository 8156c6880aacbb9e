//! Records the increments that clients send, and checks the counters after all faults have healed.
//!
//! No client knows a counter's value; each knows only its own increments and their replies. The value must therefore be
//! between the sum of the acknowledged increments and the sum of all that were sent, and must not include rejected
//! increments.

use crate::records::Outcome;
use dynamis::domain::key::StorageKey;
use dynamis::domain::object::Object;
use std::collections::BTreeMap;

/// The number of counters in a run that has any.
pub const COUNTERS: usize = 3;

/// The range of a single increment.
pub const AMOUNTS: std::ops::RangeInclusive<i64> = -3..=9;

/// A client's record of an increment.
#[derive(Clone, Debug)]
pub struct Addition {
    /// The counter.
    pub key: String,
    /// The amount to add.
    pub amount: i64,
    /// How the increment ended.
    pub outcome: Outcome,
}

/// The counters' names.
pub fn names() -> impl Iterator<Item = String> {
    (0..COUNTERS).map(|number| format!("n{number}"))
}

/// Describes every counter whose value is outside its possible range.
pub fn faults(copies: &BTreeMap<StorageKey, Object>, additions: &[Addition]) -> Vec<String> {
    let fault = |(key, copy): (&StorageKey, &Object)| {
        let name = crate::records::shown(key);
        let of_key = || additions.iter().filter(|addition| addition.key == name);
        let (mut least, mut most) = (0, 0);
        for Addition { amount, outcome, .. } in of_key() {
            match outcome {
                Outcome::Acknowledged(_) => (least, most) = (least + amount, most + amount),
                Outcome::Unsure(_) => (least, most) = (least + amount.min(&0), most + amount.max(&0)),
                Outcome::Refused(_) => {}
            }
        }
        let number = copy.shown_value(0).map_or(Ok(0), |value| String::from_utf8_lossy(&value).parse::<i64>());
        let number = number.expect("a counter holds a number");
        let story: Vec<String> = of_key().map(|addition| format!("{addition:?}")).collect();
        let right = (least..=most).contains(&number);
        (!right).then(|| format!("{name}: {number} is not in {least}..={most}: {copy:?}\n{}", story.join("\n")))
    };
    copies.iter().filter_map(fault).collect()
}
