//! Searches for a valid order of the operations on one pair of keys.
//!
//! In a valid order, the model returns the recorded replies, [`Operation::precedes`] holds, and no key changes between
//! its `WATCH` and an `EXEC` that committed. The search is depth-first and visits each position once.

use super::history::{Form, Operation, abridged};
use super::model::{Model, State};
use std::collections::{HashMap, HashSet};

/// The index of a round, and of an operation in it.
type Id = (usize, usize);

/// A point in the search. Every operation of the first `rounds` rounds has been applied, except those in `pending`.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Position {
    rounds: usize,
    pending: Vec<Id>,
    /// The `WATCH` commands whose `EXEC` is pending.
    watches: Vec<Id>,
    state: State,
}

/// The history of one pair of keys, as a list of rounds that do not overlap in time.
pub struct Checker {
    keys: [String; 2],
    rounds: Vec<Vec<Operation>>,
    /// The model's results, so that checking the history again costs little.
    steps: HashMap<(Id, State), Result<State, String>>,
}

impl Checker {
    pub fn new(keys: [String; 2]) -> Checker {
        Checker { keys, rounds: Vec::new(), steps: HashMap::new() }
    }

    /// Adds a round that began after all earlier ones had ended.
    pub fn record(&mut self, mut round: Vec<Operation>) {
        // The search tries this order first, because it is usually close to the right one.
        round.sort_by_key(|operation| (operation.replies.is_none(), operation.returned));
        self.rounds.push(round);
    }

    pub fn operations(&self) -> impl Iterator<Item = &Operation> {
        self.rounds.iter().flatten()
    }

    /// Checks the history. The error shows the end of the longest valid order, and why nothing can follow it.
    pub fn check(&mut self, model: &mut Model) -> Result<(), String> {
        // The model cannot know which members an SPOP without a reply has removed, so the check stops before the first
        // round that contains such an SPOP.
        let is_unknown_pop = |pop: &Operation| pop.replies.is_none() && pop.action.commands[0][0] == b"SPOP";
        let end = self.rounds.iter().take_while(|round| !round.iter().any(is_unknown_pop)).count();
        let (mut position, mut order) = (Position::default(), Vec::new());
        let (mut furthest, mut seen, mut untried) = (None::<(Position, Vec<Id>)>, HashSet::new(), Vec::new());
        loop {
            while position.pending.iter().all(|id| self.operation(*id).replies.is_none()) {
                if position.rounds == end {
                    return Ok(());
                }
                position.pending.extend((0..self.rounds[position.rounds].len()).map(|at| (position.rounds, at)));
                position.rounds += 1;
            }
            if seen.insert(position.clone()) {
                let ready = position.pending.iter().rev().filter(|id| self.is_ready(&position, **id));
                untried.extend(ready.map(|id| (position.clone(), order.len(), *id)));
                if furthest.as_ref().is_none_or(|(_, longest)| order.len() > longest.len()) {
                    furthest = Some((position, order.clone()));
                }
            }
            position = loop {
                let Some((from, depth, id)) = untried.pop() else {
                    let (position, order) = furthest.expect("the first position was visited");
                    return Err(self.describe(model, &position, &order));
                };
                if let Ok(next) = self.apply(model, from, id) {
                    order.truncate(depth);
                    order.push(id);
                    break next;
                }
            };
        }
    }

    fn operation(&self, (round, at): Id) -> &Operation {
        &self.rounds[round][at]
    }

    fn is_ready(&self, position: &Position, id: Id) -> bool {
        let must_wait_for = |other: &Id| self.operation(*other).precedes(self.operation(id), &self.keys);
        !position.pending.iter().filter(|other| other.0 == id.0).any(must_wait_for)
    }

    /// Returns the position after an operation, or the reason why the operation cannot come next.
    fn apply(&mut self, model: &mut Model, mut position: Position, id: Id) -> Result<Position, String> {
        let operation = &self.rounds[id.0][id.1];
        position.pending.retain(|pending| *pending != id);
        match operation.action.form {
            Form::Watch => {
                position.watches.push(id);
                position.watches.sort_unstable();
                return Ok(position);
            }
            Form::Multi => {
                position.watches.retain(|watch| watch.0 != id.0 || self.operation(*watch).client != operation.client);
            }
            _ => {}
        }
        let step = self.steps.entry((id, position.state.clone())).or_insert_with(|| {
            let step = model.step(&position.state, &self.keys, operation);
            step.map_err(|replies| format!("the model returns {}", abridged(&replies)))
        });
        let state = step.clone()?;
        for (at, key) in self.keys.iter().enumerate() {
            let is_watched = position.watches.iter().any(|watch| self.operation(*watch).action.uses(key));
            if is_watched && state.watched_part(at) != position.state.watched_part(at) {
                return Err(format!("it changes {key} between a WATCH and an EXEC that committed"));
            }
        }
        Ok(Position { state, ..position })
    }

    fn describe(&mut self, model: &mut Model, position: &Position, order: &[Id]) -> String {
        let mut lines = vec![format!("The longest valid order for {} ends with:", self.keys.join(" and "))];
        // Rounds of writes alternate with rounds that read both keys, so the listing starts from a known state.
        let first_round = position.rounds.saturating_sub(2) / 2 * 2;
        let shown = order.iter().skip_while(|id| id.0 < first_round);
        lines.extend(shown.map(|id| format!("  {}", self.operation(*id))));
        lines.push("No remaining operation can come next:".to_owned());
        for id in &position.pending {
            lines.push(match self.is_ready(position, *id).then(|| self.apply(model, position.clone(), *id)) {
                Some(Err(reason)) => format!("! {}\n      but {reason}", self.operation(*id)),
                _ => format!("  {}", self.operation(*id)),
            });
        }
        lines.join("\n")
    }
}

mod tests {
    use super::super::history::Action;
    use super::Form::{Multi, Read, Watch, Write};
    use super::*;
    use crate::harness::reference::Reference;
    use crate::harness::resp::Value;
    use crate::harness::table::words;
    use std::ops::Range;
    use std::time::Duration;

    /// Checks one round. Each row has a client, a period, a command and its integer reply.
    fn is_valid(rows: &[(usize, Range<u64>, Form, &str, i64)]) -> bool {
        let round = rows.iter().cloned().enumerate().map(|(index, (client, period, form, line, reply))| Operation {
            action: Action { form, commands: vec![words(line)] },
            client,
            index,
            node: 0,
            sent: Duration::from_millis(period.start),
            returned: Duration::from_millis(period.end),
            replies: Some(vec![Value::Integer(reply)]),
        });
        let mut checker = Checker::new(["a", "b"].map(str::to_owned));
        checker.record(round.collect());
        checker.check(&mut Model::start(Reference::Redis7).expect("Redis 7 is installed")).is_ok()
    }

    #[test]
    fn a_read_may_miss_a_write_only_until_it_is_acknowledged() {
        for (end, expected) in [(9, true), (3, false)] {
            let rows =
                [(0, 0..end, Write, "INCR a", 1), (1, 1..2, Read, "EXISTS a", 1), (1, 4..5, Read, "EXISTS a", 0)];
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
    fn a_watch_must_not_miss_a_write() {
        for (watch, expected) in [("WATCH b", true), ("WATCH a", false)] {
            let rows = [(0, 0..1, Watch, watch, 0), (1, 2..3, Write, "INCR a", 1), (0, 4..5, Multi, "INCR b", 1)];
            assert_eq!(is_valid(&rows), expected);
        }
    }
}
