//! Evidence of a write, which lets WAIT check whether a replica has a write that another node coordinated.

use crate::domain::causality::Context;
use crate::domain::object::Object;
use crate::domain::object::counter::Entry;
use crate::domain::object::request_ids::SOLE_WRITE;
use crate::dynamo::message::operation::Outcome;

/// The data that shows whether a replica has a write.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// The context of the write's coordinator, including the write itself.
    pub context: Context,
    /// The counter entry, if the write was an increment.
    pub entry: Option<Entry>,
}

impl Evidence {
    /// Derives the evidence from a write's outcome.
    pub fn of(outcome: &Outcome) -> Option<Evidence> {
        let (context, entry) = match outcome {
            Outcome::Written(context) => (context.filtered(|actor, _| *actor != SOLE_WRITE), None),
            Outcome::Counted(counted) => (counted.context.clone(), Some(counted.entry)),
            Outcome::Edited(edited) => (edited.context.clone(), edited.entry),
            Outcome::Sequence(steps) => {
                return steps.iter().filter_map(Evidence::of).reduce(|mut all, step| {
                    all.context.join(&step.context);
                    Evidence { entry: step.entry.or(all.entry), ..all }
                });
            }
            _ => return None,
        };
        Some(Evidence { context, entry })
    }

    /// Whether this copy contains the write.
    pub fn is_in(&self, object: &Object) -> bool {
        object.context.descends(&self.context) && self.entry.is_none_or(|entry| object.has_entry(&entry))
    }
}
