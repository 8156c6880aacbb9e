//! Runs [updates](crate::domain::update) during a rolling upgrade from release 0bff53c1, whose nodes cannot evaluate
//! them.
//!
//! The client's node reads the key, evaluates the commands itself, and sends an edit that applies only if the key is
//! unchanged. Otherwise the outcome is [`Outcome::Raced`], and the commands start again.

use super::read_budget::set_allowances;
use super::waits::Times;
use crate::coordinator::{Asker, Coordinator};
use crate::domain::object::watch_version::WatchVersion;
use crate::domain::update::Evaluated;
use crate::dynamo::message::operation::{Edit, EditResult, Operation, OperationKind, Outcome};
use crate::replica::write::update::work_for;
use std::pin::Pin;
use std::sync::Arc;
use tokio::time::Instant;

impl Coordinator {
    /// Runs a batch in two rounds: the first with a read in place of each update, and the second with their edits. No
    /// operation of a batch follows an update of its key, so this keeps their order.
    pub(super) fn run_without_updates<'a>(
        self: &'a Arc<Self>,
        mut operations: Vec<Operation>,
        asker: Asker<'a>,
    ) -> Pin<Box<dyn Future<Output = (Vec<Outcome>, Times)> + Send + 'a>> {
        Box::pin(async move {
            asker.read_budget.inspect(|read_budget| set_allowances(&mut operations, read_budget));
            let mut updates = Vec::new();
            for (at, operation) in
                operations.iter_mut().enumerate().filter(|(_, operation)| operation.kind.updates().is_some())
            {
                let kind = std::mem::replace(&mut operation.kind, OperationKind::GetString);
                updates.push((at, Operation { kind, ..operation.clone() }));
            }
            let (mut outcomes, times) = self.run_from(operations, asker, Instant::now()).await;
            let now_ms = asker.acks.map_or_else(|| self.now_ms(), |acks| self.now_ms_for(acks));
            let (mut edits, mut pending) = (Vec::new(), Vec::new());
            for (at, operation) in updates {
                let Outcome::Got(object) = &mut outcomes[at] else { continue };
                // The sample of a paged collection has no version that the first home could compare.
                let seen =
                    (!object.may_stand_for_more(now_ms)).then(|| WatchVersion::of_live(&operation.key, object, now_ms));
                let (object, requests) =
                    (std::mem::take(object).into_held(), operation.kind.updates().unwrap_or_default());
                match self.replica.evaluate_updates((&operation.key, &object), requests, now_ms) {
                    Err(failure) => outcomes[at] = failure.into(),
                    Ok(Evaluated { replies, update }) => match work_for(update) {
                        None => outcomes[at] = Outcome::from_replies(replies),
                        Some(work) => {
                            edits.push(Operation {
                                kind: OperationKind::Edit(Box::new(Edit { work, seen, is_atomic: true })),
                                ..operation
                            });
                            pending.push((at, replies));
                        }
                    },
                }
            }
            let (written, more) = self.run_from(edits, asker, Instant::now()).await;
            for ((at, replies), outcome) in pending.into_iter().zip(written) {
                outcomes[at] = match outcome {
                    Outcome::Edited(edited) if edited.result == EditResult::Unchanged => Outcome::Raced,
                    Outcome::Edited(mut edited) => {
                        edited.result = EditResult::Replies(replies);
                        Outcome::Edited(edited)
                    }
                    outcome => outcome,
                };
            }
            (outcomes, times.and(more))
        })
    }
}
