//! Runs a command that reads all its keys before it acts, and decodes the reply to a request that was evaluated on
//! another node.

use super::excerpt::{self, Excerpt};
use crate::command::arguments::target::Target;
use crate::command::failure;
use crate::command::step::{Operations, Outcomes};
use crate::command::table::Command;
use crate::command::types::{Call, Effect, Evaluate};
use crate::domain::collection::{AccessPattern, Held, Request};
use crate::dynamo::message::operation::{OperationKind, Outcome};
use crate::resp::reply::Reply;
use crate::runtime::offload;

/// A command that reads all its keys before it does anything.
pub(super) struct Many {
    pub(super) command: &'static Command,
    pub(super) evaluate: Evaluate,
    pub(super) request: Request,
    pub(super) targets: Vec<Target>,
}

impl Many {
    /// Builds the reads of the command's keys.
    pub(super) fn reads(&self) -> Operations {
        let kind = || match self.command.multi_key.reads_excerpts().then_some(self.request.needs) {
            Some(needs) => {
                excerpt::ask(needs, self.request.arguments.last().filter(|_| needs == AccessPattern::Named).cloned())
            }
            None => OperationKind::Get,
        };
        let kind =
            |place| if self.command.without_members.contains(&place) { OperationKind::GetString } else { kind() };
        self.targets.iter().enumerate().map(|(place, target)| target.clone().operation(kind(place))).collect()
    }

    /// Evaluates the command on the outcomes of its reads.
    pub(super) fn evaluate(&self, outcomes: Outcomes, now_ms: u64) -> Result<Effect, Reply> {
        let members = |outcome: &Outcome| if let Outcome::Got(object) = outcome { object.siblings.len() } else { 0 };
        offload::run_if(offload::is_large(outcomes.iter().map(members).sum(), 0), || {
            let held = outcomes.into_iter().map(|outcome| Excerpt::of(outcome, now_ms).map(|excerpt| excerpt.held));
            self.evaluate_held(&held.collect::<Result<Vec<Held>, Reply>>()?, now_ms)
        })
    }

    /// Evaluates the command on the contents of its keys.
    pub(super) fn evaluate_held(&self, held: &[Held], now_ms: u64) -> Result<Effect, Reply> {
        let Request { arguments, resp3, seed, allowance, .. } = &self.request;
        let members = |held: &Held| if let Held::Collection(collection) = held { collection.members.len() } else { 1 };
        offload::run_if(offload::is_large(held.iter().map(members).sum(), 0), || {
            (self.evaluate)(&Call { arguments, now_ms, resp3: *resp3, seed: *seed, allowance }, held)
        })
    }
}

/// Converts the outcome of a single-key request into its reply.
pub(super) fn answer(mut outcomes: Outcomes, _now_ms: u64) -> Reply {
    match outcomes.pop() {
        Some(Outcome::Edited(edited)) => match edited.result.into_replies().pop() {
            Some(Ok(reply)) => Reply::Encoded(reply),
            Some(Err(line)) => Reply::Error(line),
            None => failure::out_of_step(),
        },
        Some(Outcome::Failed(failure)) => failure::reply(failure),
        _ => failure::out_of_step(),
    }
}
