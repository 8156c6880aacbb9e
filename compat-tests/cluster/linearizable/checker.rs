//! Searches for a linearization of one key's history.
//!
//! A linearization is an order of the operations in which the model returns the recorded replies, and in which an
//! operation that returned before another was sent comes first. The search is depth-first and visits each position once.

use super::history::{Operation, abridged};
use super::model::{Model, State};
use std::collections::HashSet;

/// How many earlier operations a violation shows.
const CONTEXT: usize = 16;

/// A point in the search. Every operation before `next` has been applied, except those in `open`.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Position {
    /// The operations that may be applied next.
    open: Vec<usize>,
    next: usize,
    state: State,
}

impl Position {
    /// Opens every operation that was sent before the first open one returned.
    fn advanced(mut self, history: &[Operation]) -> Position {
        while history.get(self.next).is_some_and(|next| self.open.iter().all(|at| next.sent <= history[*at].returned)) {
            self.open.push(self.next);
            self.next += 1;
        }
        // The search tries the last one first, and the order of the replies is usually the right one.
        self.open.sort_by_key(|at| std::cmp::Reverse((history[*at].returned, *at)));
        self
    }

    fn applied(&self) -> usize {
        self.next - self.open.len()
    }
}

/// Checks a history. The error shows the operations around the furthest position that any order reaches.
pub fn check(model: &mut Model, key: &str, mut history: Vec<Operation>) -> Result<(), String> {
    history.sort_by_key(|operation| operation.sent);
    // The model cannot know which members an SPOP without a reply has removed, so the check ends where one is sent.
    let is_unknown_pop = |operation: &Operation| operation.reply.is_none() && operation.request[0] == b"SPOP";
    let end = history.iter().position(is_unknown_pop).unwrap_or(history.len());
    let mut furthest = Position::default().advanced(&history);
    let mut seen = HashSet::new();
    let mut untried: Vec<(Position, usize)> = furthest.open.iter().map(|at| (furthest.clone(), *at)).collect();
    while let Some((mut position, at)) = untried.pop() {
        let Ok(state) = model.step(&position.state, key, &history[at]) else { continue };
        position.open.retain(|open| *open != at);
        let position = Position { state, ..position }.advanced(&history);
        if position.next > end || position.open.iter().all(|at| history[*at].reply.is_none()) {
            return Ok(());
        }
        if seen.insert(position.clone()) {
            untried.extend(position.open.iter().map(|at| (position.clone(), *at)));
            furthest = std::cmp::max_by_key(position, furthest, Position::applied);
        }
    }
    let first_stuck = furthest.open.iter().filter(|at| history[**at].reply.is_some()).min().expect("one is stuck");
    let line = |at: usize| match furthest.open.contains(&at).then(|| model.step(&furthest.state, key, &history[at])) {
        Some(Err(reply)) => format!("! {}\n      Redis returns {}\n", history[at], abridged(&reply)),
        _ => format!("  {}\n", history[at]),
    };
    Err((first_stuck.saturating_sub(CONTEXT)..furthest.next).map(line).collect())
}
