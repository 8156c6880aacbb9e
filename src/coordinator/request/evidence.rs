//! Evidence of a write, which lets WAIT check whether a replica has a write that another node coordinated.

use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::object::Object;
use crate::domain::object::counter::Entry;
use crate::dynamo::message::operation::{Operation, OperationKind, Outcome};

/// The data that shows whether a replica has a write.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// The context of the write's coordinator, including the write itself.
    pub context: Context,
    /// The counter entry, if the write was an increment.
    pub entry: Option<Entry>,
    /// The siblings whose expiry was set, each with the timestamp of its previous expiry. The context does not cover
    /// expiries.
    pub expiries: Vec<(Dot, Hlc)>,
}

impl Evidence {
    /// Derives the evidence from a write's outcome and, if available, its operation.
    pub fn of(operation: Option<&Operation>, outcome: &Outcome, now_ms: u64) -> Option<Evidence> {
        let (context, entry) = match outcome {
            Outcome::Written(context) => (context.clone(), None),
            Outcome::Counted(counted) => (counted.context.clone(), Some(counted.entry)),
            Outcome::Edited(edited) => (edited.context.clone(), edited.entry),
            Outcome::Sequence(steps) => {
                return steps.iter().filter_map(|step| Evidence::of(None, step, now_ms)).reduce(|mut all, step| {
                    all.context.join(&step.context);
                    Evidence { entry: step.entry.or(all.entry), ..all }
                });
            }
            _ => return None,
        };
        let expiries = match operation.map(|operation| &operation.kind) {
            Some(OperationKind::Expire { seen, .. }) => {
                let deadlines = seen.deadlines();
                seen.live(now_ms).map(|sibling| (sibling.dot, deadlines.register(sibling).0)).collect()
            }
            _ => Vec::new(),
        };
        Some(Evidence { context, entry, expiries })
    }

    /// Whether this copy contains the write.
    pub fn is_in(&self, object: &Object) -> bool {
        // If the copy covers the context, a missing sibling has been replaced.
        let deadlines = object.deadlines();
        let is_set = |(dot, before): &(Dot, Hlc)| {
            let sibling = object.sibling(dot);
            sibling.is_none_or(|sibling| deadlines.register(sibling).0 > *before)
        };
        object.context.descends(&self.context)
            && self.entry.is_none_or(|entry| object.has_entry(&entry))
            && self.expiries.iter().all(is_set)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, NodeTag};
    use crate::domain::key::StorageKey;
    use crate::domain::object::Sibling;
    use bytes::Bytes;

    #[test]
    fn a_copy_contains_an_expiry_change_once_its_expiry_timestamp_is_newer() {
        let dot = Dot { hlc: Hlc(5), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(1) } };
        let mut before = Object::default();
        before.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from_static(b"v")), None));
        let mut after = before.clone();
        after.expire(0, Hlc(6), Some(9_000));
        let mut replaced = after.clone();
        let later = Dot { hlc: Hlc(7), ..dot };
        replaced.overwrite(Sibling::new(later, NodeTag(1), Some(Bytes::from_static(b"w")), None));
        let kind = OperationKind::Expire { at: Some(9_000), seen: Box::new(before.clone().into_metadata()) };
        let operation =
            Operation { key: StorageKey::new(0, b"key").unwrap(), kind, r: None, w: None, local: Default::default() };
        let outcome = Outcome::Written(after.context.clone());
        let evidence = Evidence::of(Some(&operation), &outcome, 0).unwrap();
        assert_eq!(before.context, after.context, "an expiry change leaves the context unchanged");
        assert_eq!([&before, &after, &replaced].map(|object| evidence.is_in(object)), [false, true, true]);
        assert!(!evidence.is_in(&Object::default()));
    }
}
