//! Runs a geo search that stores its result, reading only the cells of a large source that the search covers.
//!
//! The first round reads the member at the center, if the command names one. The second round reads the cells.

use super::changing::Changing;
use super::excerpt::{Excerpt, ask};
use super::many::Many;
use crate::command::arguments::target::or_reply;
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::types::geo::search::ranges;
use crate::domain::collection::{AccessPattern, Collection, Ends, Held, Kind};
use crate::dynamo::message::operation::Outcome;
use crate::resp::reply::Reply;

pub(super) fn begin(many: Many) -> Step {
    let source = usize::from(many.command.without_members.contains(&0));
    let mut reads: Operations =
        many.targets.iter().map(|key| key.clone().operation(ask(AccessPattern::First(1), []))).collect();
    reads.push(many.targets[source].clone().operation(ask(AccessPattern::Named, many.request.arguments.clone())));
    Step::Ask(reads, Then::With(Box::new(move |outcomes, now_ms| or_reply(read_cells(many, source, outcomes, now_ms)))))
}

fn read_cells(many: Many, source: usize, mut outcomes: Outcomes, now_ms: u64) -> Result<Step, Reply> {
    let named = outcomes.pop();
    let mut keys = outcomes.into_iter().map(|outcome| Excerpt::of(outcome, now_ms)).collect::<Result<Vec<_>, _>>()?;
    let is_sorted_set = matches!(keys[source].held, Held::Collection(Collection { kind: Kind::SortedSet, .. }));
    let mut cells = Vec::new();
    if is_sorted_set && keys[source].omitted > 0 {
        extend(&mut keys[source].held, named, now_ms)?;
        cells = ranges(&many.request.arguments, keys[source].members());
    }
    let read = |(from, below)| {
        let span =
            AccessPattern::Span { ends: Ends::Scores(from, below), is_reverse: false, skipped: 0, count: usize::MAX };
        many.targets[source].clone().operation(ask(span, []))
    };
    let reads: Operations = cells.into_iter().map(read).collect();
    let store = move |outcomes: Outcomes, now_ms| {
        let mut held: Vec<Held> = keys.into_iter().map(|key| key.held).collect();
        extend(&mut held[source], outcomes, now_ms)?;
        Ok(Changing::begin(&many.targets, many.evaluate_held(&held, now_ms)?))
    };
    match reads.is_empty() {
        true => store(Outcomes::new(), now_ms),
        false => Ok(Step::Ask(reads, Then::With(Box::new(move |outcomes, now_ms| or_reply(store(outcomes, now_ms)))))),
    }
}

/// Adds the members of excerpts, which may overlap.
fn extend(held: &mut Held, excerpts: impl IntoIterator<Item = Outcome>, now_ms: u64) -> Result<(), Reply> {
    let Held::Collection(Collection { members, .. }) = held else { return Ok(()) };
    for outcome in excerpts {
        members.extend_from_slice(Excerpt::of(outcome, now_ms)?.members());
    }
    members.sort_unstable_by(|one, other| one.name.cmp(&other.name));
    members.dedup_by(|one, other| one.name == other.name);
    Ok(())
}
