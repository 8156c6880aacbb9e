//! Searches for a valid order of the operations on one pair of keys.
//!
//! In a valid order, the model returns the recorded replies, [`Operation::precedes`] holds, and no key changes between
//! its `WATCH` and an `EXEC` that committed. The search visits each position once, and continues from the one
//! that has come furthest. It prefers orders in which few operations with an unknown outcome have taken effect.

use super::history::{Form, Operation, abridged};
use super::model::{Model, State};
use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap, HashSet};
use std::time::Duration;

/// The search fails after this many positions. Only a history with many unknown outcomes has that many.
const POSITIONS_MAX: usize = 20_000;
/// The model copies a value for each position, so the search of large values ends sooner.
const COPIED_BYTES_MAX: usize = 500 << 20;
/// The start of the error of a search that has reached its limit.
pub const GAVE_UP: &str = "The search gave up, so a valid order may exist.\n";
/// How many operations the search backtracks before it assumes that another operation in doubt has taken effect.
const DOUBT_COST: usize = 12;

/// The index of an operation.
type Id = usize;

/// A point in the search.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Position {
    /// The operations that have not been applied, in the order in which they were sent.
    pending: Vec<Id>,
    /// The `WATCH` commands whose `EXEC` is pending.
    watches: Vec<Id>,
    state: State,
}

/// The history of one pair of keys.
pub struct Checker {
    keys: [String; 2],
    positions_max: usize,
    /// The state before the first operation. By default, both keys are absent.
    pub start: State,
    /// Whether a pipeline must keep its order across the two keys.
    pub orders_pipelines: bool,
    operations: Vec<Operation>,
    /// The model's results, so that checking the history again costs little.
    steps: HashMap<(Id, State), Result<State, String>>,
}

impl Checker {
    pub fn new(keys: [String; 2], value_bytes: usize) -> Checker {
        let positions_max = POSITIONS_MAX.min(COPIED_BYTES_MAX / value_bytes.max(1));
        let (start, operations, steps) = Default::default();
        Checker { keys, positions_max, start, orders_pipelines: false, operations, steps }
    }

    pub fn record(&mut self, operations: Vec<Operation>) {
        self.operations.extend(operations);
    }

    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations.iter()
    }

    /// The operations whose outcome is unknown.
    pub fn in_doubt(&self) -> impl Iterator<Item = &Operation> {
        self.operations().filter(|operation| operation.replies.is_none())
    }

    /// Checks the history. The error shows the end of the longest valid order, and why nothing can follow it.
    pub fn check(&mut self, model: &mut Model) -> Result<(), String> {
        let first = Position { pending: self.checkable(), watches: Vec::new(), state: self.start.clone() };
        let (mut position, mut order) = (first, Vec::new());
        let (mut visited, mut seen) = (Vec::<(Position, Vec<Id>)>::new(), HashSet::new());
        let mut untried = BinaryHeap::new();
        'search: while visited.len() < self.positions_max {
            self.apply_reads(model, &mut position, &mut order);
            let left = self.answered(&position.pending).count();
            if left == 0 {
                return Ok(());
            }
            if seen.insert(position.clone()) {
                let assumed = order.len() - self.answered(&order).count();
                for (rank, id) in self.ready(&position).into_iter().enumerate() {
                    let cost = left + DOUBT_COST * (assumed + usize::from(self.operations[id].replies.is_none()));
                    untried.push((Reverse((cost, rank)), visited.len(), id));
                }
                visited.push((position, order));
            }
            (position, order) = loop {
                let Some((_, from, id)) = untried.pop() else { break 'search };
                let (from, order) = &visited[from];
                // If an operation in doubt changes nothing here, it might as well never take effect.
                if let Ok(next) = self.apply(model, from.clone(), id)
                    && (self.operations[id].replies.is_some() || next.state != from.state)
                {
                    break (next, [order, &[id][..]].concat());
                }
            };
        }
        let furthest = visited.iter().min_by_key(|(position, _)| self.answered(&position.pending).count());
        let (position, order) = furthest.expect("the first position was visited");
        let note = if visited.len() == self.positions_max { GAVE_UP } else { "" };
        Err(format!("{note}{}", self.describe(model, position, order)))
    }

    /// The operations to check, in the order in which they were sent. They end at the last idle moment before an action
    /// that [needs its reply](super::history::Action::needs_reply) and has none.
    fn checkable(&self) -> Vec<Id> {
        let mut ids: Vec<Id> = (0..self.operations.len()).collect();
        ids.sort_by_key(|id| self.operations[*id].sent);
        let (mut busy_until, mut last_idle) = (Duration::ZERO, 0);
        for (at, operation) in ids.iter().map(|id| &self.operations[*id]).enumerate() {
            if operation.sent > busy_until {
                last_idle = at;
            }
            if operation.replies.is_none() && operation.action.needs_reply() {
                return ids[..last_idle].to_vec();
            }
            busy_until = busy_until.max(operation.returned);
        }
        ids
    }

    fn answered(&self, ids: &[Id]) -> impl Iterator<Item = &Operation> {
        ids.iter().map(|id| &self.operations[*id]).filter(|operation| operation.replies.is_some())
    }

    /// The operations that wait for no other. They are in the order of their replies, which is usually almost right.
    fn ready(&self, position: &Position) -> Vec<Id> {
        // Nothing is ready that was sent after a pending operation on each key had returned.
        let [one, other] = self.keys.each_ref().map(|key| {
            let first = self.answered(&position.pending).find(|next| next.action.uses(key));
            first.map_or(Duration::MAX, |first| first.returned)
        });
        let early = position.pending.partition_point(|id| self.operations[*id].sent <= one.max(other));
        let early = &position.pending[..early];
        let precedes =
            |first: &Operation, id: Id| first.precedes(&self.operations[id], &self.keys, self.orders_pipelines);
        let is_ready = |id: &Id| !self.answered(early).any(|first| precedes(first, *id));
        let mut ready: Vec<Id> = early.iter().copied().filter(is_ready).collect();
        ready.sort_by_key(|id| self.operations[*id].returned);
        ready
    }

    /// Applies every read that can come next. A read changes nothing, so delaying it could never help.
    fn apply_reads(&mut self, model: &mut Model, position: &mut Position, order: &mut Vec<Id>) {
        let mut applied = None;
        while applied.replace(order.len()) != Some(order.len()) {
            for id in self.ready(position) {
                if self.operations[id].action.form == Form::Read
                    && let Ok(next) = self.apply(model, position.clone(), id)
                {
                    *position = next;
                    order.push(id);
                }
            }
        }
    }

    /// Returns the position after an operation, or the reason why the operation cannot come next.
    fn apply(&mut self, model: &mut Model, mut position: Position, id: Id) -> Result<Position, String> {
        let operation = &self.operations[id];
        position.pending.retain(|pending| *pending != id);
        match operation.action.form {
            Form::Watch => {
                position.watches.push(id);
                position.watches.sort_unstable();
                return Ok(position);
            }
            Form::Multi => position.watches.retain(|watch| self.operations[*watch].sequence != operation.sequence),
            _ => {}
        }
        let step = self.steps.entry((id, position.state.clone())).or_insert_with(|| {
            let step = model.step(&position.state, &self.keys, operation);
            step.map_err(|replies| format!("the model returns {}", abridged(&replies)))
        });
        let state = step.clone()?;
        for (at, key) in self.keys.iter().enumerate() {
            let is_watched = position.watches.iter().any(|watch| self.operations[*watch].action.uses(key));
            if is_watched && state.watched_part(at) != position.state.watched_part(at) {
                return Err(format!("it changes {key} between a WATCH and an EXEC that committed"));
            }
        }
        Ok(Position { state, ..position })
    }

    fn describe(&mut self, model: &mut Model, position: &Position, order: &[Id]) -> String {
        let stuck = self.answered(&position.pending).map(|operation| operation.returned).min().unwrap_or_default();
        // The listing starts from a known state, which is the last sequence that only read and was still correct.
        let begins_inspection = |id: &Id| {
            let first = &self.operations[*id];
            let mut sequence = self.operations().filter(|operation| operation.sequence == first.sequence);
            first.index == 0
                && sequence.all(|read| read.action.form == Form::Read && read.returned < stuck)
                && self.operations().any(|read| read.sequence == first.sequence && read.action.uses(&self.keys[1]))
        };
        let start = order.iter().rposition(begins_inspection).unwrap_or(0);
        let earlier_in_doubt = order[..start].iter().filter(|id| self.operations[**id].replies.is_none());
        let mut lines = vec!["The longest valid order ends with:".to_owned()];
        lines.extend(earlier_in_doubt.map(|id| format!("  (earlier) {}", self.operations[*id])));
        lines.extend(order[start..].iter().map(|id| format!("  {}", self.operations[*id])));
        lines.push("No remaining operation can come next:".to_owned());
        let ready = self.ready(position);
        for id in &position.pending {
            match ready.contains(id).then(|| self.apply(model, position.clone(), *id)) {
                Some(Err(reason)) => lines.push(format!("! {}\n      but {reason}", self.operations[*id])),
                _ if self.operations[*id].sent <= stuck => lines.push(format!("  {}", self.operations[*id])),
                _ => {}
            }
        }
        lines.join("\n").replace(&self.keys[1], "B").replace(&self.keys[0], "A")
    }
}

mod tests {
    use super::super::history::Action;
    use super::Form::{Expiry, Multi, Read, Watch, Write};
    use super::*;
    use crate::harness::reference::Reference;
    use crate::harness::resp::Value;
    use crate::harness::table::words;
    use std::ops::Range;
    use std::time::Duration;

    /// Stands for the reply of an operation whose outcome is unknown.
    const UNKNOWN: i64 = -1;

    /// Checks a history. Each row has a sequence, a period, a command and its integer reply.
    fn is_valid(rows: &[(usize, Range<u64>, Form, &str, i64)]) -> bool {
        let round = rows.iter().cloned().enumerate().map(|(index, (sequence, period, form, line, reply))| Operation {
            action: Action { form, commands: vec![words(line)] },
            sequence,
            index,
            node: 0,
            sent: Duration::from_millis(period.start),
            returned: Duration::from_millis(period.end),
            replies: (reply != UNKNOWN).then(|| Vec::from_iter((form != Expiry).then_some(Value::Integer(reply)))),
        });
        let mut checker = Checker::new(["a", "b"].map(str::to_owned), 0);
        checker.record(round.collect());
        checker.check(&mut Model::start(Reference::Redis7).expect("Redis 7 is installed")).is_ok()
    }

    #[test]
    fn a_read_may_miss_a_write_only_until_it_is_acknowledged_or_read() {
        for (end, first, expected) in [(9, 0, true), (3, 0, false), (9, 1, false)] {
            let rows =
                [(0, 0..end, Write, "INCR a", 1), (1, 1..2, Read, "EXISTS a", first), (2, 4..5, Read, "EXISTS a", 0)];
            assert_eq!(is_valid(&rows), expected);
        }
    }

    #[test]
    fn a_write_in_doubt_takes_effect_at_most_once() {
        for (last, expected) in [(2, true), (3, true), (4, false), (1, false)] {
            let rows =
                [(0, 0..1, Write, "INCR a", UNKNOWN), (1, 2..3, Write, "INCR a", 1), (2, 4..5, Write, "INCR a", last)];
            assert_eq!(is_valid(&rows), expected);
        }
    }

    #[test]
    fn a_read_must_not_see_half_of_a_write() {
        assert!(!is_valid(&[(0, 0..9, Write, "MSETNX a 1 b 1", 1), (1, 1..2, Read, "EXISTS a b", 1)]));
    }

    #[test]
    fn a_pipeline_keeps_its_order_on_one_key() {
        for (client, expected) in [(1, true), (0, false)] {
            assert_eq!(is_valid(&[(0, 0..1, Write, "INCR a", 2), (client, 0..1, Write, "INCR a", 1)]), expected);
        }
    }

    #[test]
    fn a_late_renewal_must_not_bring_back_an_expired_key() {
        for (renewed, seen, expected) in [(1, 1, true), (0, 0, true), (1, 0, false), (0, 1, false)] {
            let rows = [
                (0, 0..1, Write, "INCR a", 1),
                (0, 0..1, Write, "PEXPIREAT a 4", 1),
                (1, 2..9, Write, "PERSIST a", renewed),
                (2, 4..5, Expiry, "a b", 0),
                (3, 6..7, Read, "EXISTS a", seen),
            ];
            assert_eq!(is_valid(&rows), expected);
        }
    }

    #[test]
    fn a_watch_must_not_miss_a_write() {
        for (watch, expected) in [("WATCH b", true), ("WATCH a", false)] {
            let rows = [(0, 0..1, Watch, watch, 0), (1, 2..3, Write, "INCR a", 1), (0, 4..5, Multi, "INCR b", 1)];
            assert_eq!(is_valid(&rows), expected);
        }
    }
}
