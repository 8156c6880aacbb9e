//! Runs a command that reads all its keys before it acts, and orders its writes. It also decodes the reply to a request
//! that was evaluated on another node.

use super::excerpt::{Excerpt, ask};
use crate::command::arguments::target::{Target, reply_or_error};
use crate::command::failure;
use crate::command::run::encoded_reply;
use crate::command::step::{Operations, Outcomes, Step, Then};
use crate::command::table::Command;
use crate::command::types::geo::search::ranges;
use crate::command::types::{Call, Effect, Evaluate};
use crate::domain::collection::{AccessPattern, Collection, Ends, Held, Kind, Request, Write};
use crate::dynamo::message::operation::{Edit, OperationKind, Outcome, Work};
use crate::resp::reply::Reply;
use crate::runtime::offload;
use bytes::Bytes;
use smallvec::smallvec;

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
            Some(needs) => ask(needs, self.request.arguments.last().filter(|_| needs == AccessPattern::Named).cloned()),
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
        let members = |held: &Held| if let Held::Collection(collection) = held { collection.members.len() } else { 1 };
        offload::run_if(offload::is_large(held.iter().map(members).sum(), 0), || {
            (self.evaluate)(&Call::of(&self.request, now_ms), held)
        })
    }
}

/// Converts the outcome of a single-key request into its reply.
pub(super) fn answer(mut outcomes: Outcomes, _now_ms: u64) -> Reply {
    reply_or_error(encoded_reply(outcomes.pop()).map(Reply::Encoded))
}

/// The maximum number of retries for a write that races with other changes to its key.
const ATTEMPTS_MAX: u8 = 16;

/// A key and the writes to apply to it.
type Change = (Target, Vec<Write>);

/// Groups the writes by key. Returns the keys that gain members, and then those that only lose members.
fn sorted(targets: &[Target], writes: Vec<(usize, Write)>) -> (Vec<Change>, Vec<Change>) {
    let mut changes: Vec<Change> = Vec::new();
    for (place, write) in writes {
        let Some(target) = targets.get(place) else { continue };
        match changes.iter_mut().find(|(other, _)| other.key() == target.key()) {
            Some((_, writes)) => writes.push(write),
            None => changes.push((target.clone(), vec![write])),
        }
    }
    changes.into_iter().partition(|(_, writes)| !writes.iter().all(Write::frees_space))
}

/// A command that has begun to change its keys: first those that gain members, then those that only lose members.
pub(super) struct Changing {
    /// The changes to make after the current ones.
    waiting: Vec<Change>,
    reply: Reply,
    changed: i64,
    attempts: u8,
    /// Whether a modified key is named twice, as when a destination is also a source.
    names_a_key_twice: bool,
}

impl Changing {
    /// Starts applying the writes of an evaluated command.
    pub(super) fn begin(targets: &[Target], effect: Effect) -> Step {
        let (gaining, losing) = sorted(targets, effect.writes);
        let is_named_twice = |(own, _): &Change| targets.iter().filter(|other| other.key() == own.key()).count() > 1;
        let names_a_key_twice = gaining.iter().any(is_named_twice);
        Changing { waiting: losing, reply: effect.reply, changed: 0, attempts: 0, names_a_key_twice }.write(gaining)
    }

    fn write(mut self, changes: Vec<Change>) -> Step {
        let changes = if changes.is_empty() { std::mem::take(&mut self.waiting) } else { changes };
        if changes.is_empty() {
            return Step::Reply(self.reply);
        }
        let operation = |(target, writes): &Change| {
            let work = Work::Write { writes: writes.clone(), expiry: None, if_absent: false };
            let edit = Edit { work, seen: None, is_atomic: self.names_a_key_twice };
            target.clone().operation(OperationKind::Edit(Box::new(edit)))
        };
        let operations: Operations = changes.iter().map(operation).collect();
        Step::Ask(operations, Then::Committed(Box::new(move |outcomes, _| self.written(changes, outcomes))))
    }

    fn written(mut self, changes: Vec<Change>, outcomes: Outcomes) -> Step {
        let (mut again, mut failed) = (Vec::new(), None);
        for (change, outcome) in changes.into_iter().zip(outcomes) {
            match outcome {
                Outcome::Edited(_) => self.changed += 1,
                Outcome::Raced if self.attempts < ATTEMPTS_MAX => again.push(change),
                Outcome::Failed(failure) => failed = Some(failure::reply(failure)),
                _ => failed = Some(failure::out_of_step()),
            }
        }
        match failed {
            Some(Reply::Error(line)) if self.changed > 0 => Step::Reply(failure::of_another_key(self.changed, &line)),
            Some(reply) => Step::Reply(reply),
            None => {
                self.attempts += u8::from(!again.is_empty());
                self.write(again)
            }
        }
    }
}

/// Starts a geo search that stores its result, reading only the cells of a large source that the search covers. The
/// first round reads the member at the center, if the command names one. The second round reads the cells.
pub(super) fn store_search(many: Many) -> Step {
    let source = usize::from(many.command.without_members.contains(&0));
    let mut reads: Operations =
        many.targets.iter().map(|key| key.clone().operation(ask(AccessPattern::First(1), []))).collect();
    reads.push(many.targets[source].clone().operation(ask(AccessPattern::Named, many.request.arguments.clone())));
    Step::Ask(reads, Then::try_with(move |outcomes, now_ms| read_cells(many, source, outcomes, now_ms)))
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
    if reads.is_empty() { store(Outcomes::new(), now_ms) } else { Ok(Step::Ask(reads, Then::try_with(store))) }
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

/// Starts `LMPOP` or `ZMPOP`, which run in a transaction. It reads excerpts of all keys, and then pops on a node that
/// stores the first one that is not empty.
pub(super) fn pop_first(many: Many) -> Step {
    let reads = many.reads();
    let then = move |outcomes: Outcomes, now_ms| {
        many.evaluate(outcomes, now_ms).map(|effect| match effect.writes.last() {
            Some((place, _)) => pop(many, *place),
            None => Step::Reply(effect.reply),
        })
    };
    Step::Ask(reads, Then::try_with(then))
}

/// Pops from the key that was found, as if no other had been named.
fn pop(many: Many, place: usize) -> Step {
    let arguments = &many.request.arguments;
    let rest = arguments.iter().skip(2 + many.targets.len());
    let alone = [arguments[0].clone(), Bytes::from_static(b"1"), arguments[2 + place].clone()];
    let arguments: Vec<Bytes> = alone.into_iter().chain(rest.cloned()).collect();
    let request = Request { needs: (many.command.needs)(&arguments), arguments, ..many.request.clone() };
    let operation = many.targets[place].clone().operation(Edit::kind(Work::Run(vec![request])));
    Step::Ask(smallvec![operation], Then::Plain(answer))
}
