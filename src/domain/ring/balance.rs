//! Load balancing with shortest augmenting paths: chains of moves from overloaded to underloaded nodes.
//!
//! An overloaded node cannot always give a position directly to an underloaded one. It then gives one to an
//! intermediate node, which passes one on, until a position reaches the underloaded node. Breadth-first search finds
//! the shortest such chain. The chains are the augmenting paths of a flow problem (rows → zones of a row → nodes), so
//! when no chain exists, these moves cannot reach a more even assignment.
//!
//! # Termination
//! Every chain reduces the sum of squared excess loads; otherwise the search abandons its starting node. The number of
//! chains also has an upper limit.

use super::assignment::{Assignment, BalanceStage};
use super::shares::UNIT;
use std::collections::VecDeque;

/// The maximum number of nodes that a search for a free chain expands. Beyond that, moving a little more data is
/// cheaper.
const FREE_SEARCH_MAX: usize = 12;

/// Replaces `leaves` with `enters` at position `rank` of `row`.
#[derive(Clone, Copy)]
struct Move {
    row: usize,
    rank: usize,
    leaves: u32,
    enters: u32,
}

/// The rows to search for moves, and which of them contain each node.
struct SearchScope {
    /// Whether to consider only moves that transfer no additional data.
    free_only: bool,
    rows: Vec<u32>,
    rows_of: Vec<Vec<u32>>,
}

impl SearchScope {
    fn new(assignment: &Assignment, stage: &BalanceStage, free_only: bool) -> SearchScope {
        let in_scope = |row: &u32| !free_only || assignment.has_changed(stage, *row as usize);
        let rows: Vec<u32> = (0..assignment.row_count() as u32).filter(in_scope).collect();
        let mut rows_of = vec![Vec::new(); stage.excess.len()];
        for &row in &rows {
            for &node in assignment.row(row as usize) {
                // A position after the prefix may still be vacant.
                if let Some(rows) = rows_of.get_mut(node as usize) {
                    rows.push(row);
                }
            }
        }
        SearchScope { free_only, rows, rows_of }
    }
}

impl Assignment {
    /// Moves nodes along shortest chains until every load is within one of its share, or no chain helps. Chains that
    /// move no further data come first.
    pub(super) fn even_out(&mut self, stage: &mut BalanceStage) {
        for free_only in [true, false] {
            if self.worst(stage, &[]).is_some() {
                let mut scope = SearchScope::new(self, stage, free_only);
                self.even_out_within(stage, &mut scope);
            }
        }
    }

    /// The node that is furthest from its share, if it is off by at least one. `except` is indexed by node, or empty.
    pub(super) fn worst(&self, stage: &BalanceStage, except: &[bool]) -> Option<u32> {
        let distance = |node: u32| stage.excess[node as usize].abs();
        let is_excepted = |node: u32| except.get(node as usize).is_some_and(|&is_in| is_in);
        let uneven = self.present.iter().copied().filter(|&node| distance(node) >= UNIT && !is_excepted(node));
        uneven.max_by_key(|&node| (distance(node), node))
    }

    fn even_out_within(&mut self, stage: &mut BalanceStage, scope: &mut SearchScope) {
        let mut hopeless = vec![false; stage.excess.len()];
        for _ in 0..self.row_count() * (stage.prefix + 1) + self.present.len() {
            let Some(node) = self.worst(stage, &hopeless) else { return };
            let Some(chain) = self.chain(stage, scope, node) else {
                hopeless[node as usize] = true;
                continue;
            };
            for step in chain {
                self.make(stage, scope, step);
            }
        }
    }

    /// Applies a move, unless an earlier move of the same chain has made it invalid.
    fn make(&mut self, stage: &mut BalanceStage, scope: &mut SearchScope, step: Move) {
        let Move { row, rank, leaves, enters } = step;
        if self.row(row)[rank] != leaves || !self.may_enter(stage, row, rank, enters) {
            return;
        }
        if !self.row(row).contains(&enters) {
            scope.rows_of[enters as usize].push(row as u32);
            scope.rows_of[leaves as usize].retain(|&other| other != row as u32);
        }
        self.rank(stage, row, rank, enters);
    }

    /// Finds the shortest chain that links `start` to a node with the opposite imbalance. If there is none, returns the
    /// chain that improves the balance most.
    fn chain(&self, stage: &BalanceStage, scope: &SearchScope, start: u32) -> Option<Vec<Move>> {
        let sheds = stage.excess[start as usize] > 0;
        let need = |node: u32| if sheds { stage.excess[node as usize] } else { -stage.excess[node as usize] };
        let mut reached_by: Vec<Option<Move>> = vec![None; stage.excess.len()];
        let mut queue = VecDeque::from([start]);
        let mut best = start;
        let steps_max = if scope.free_only { FREE_SEARCH_MAX } else { self.present.len() };
        for _ in 0..steps_max {
            let Some(node) = queue.pop_front().filter(|_| need(best) >= 0) else { break };
            let mut visit = |step: Move| {
                let other = if sheds { step.enters } else { step.leaves };
                let known = other == start || reached_by[other as usize].is_some();
                if known
                    || !self.may_enter(stage, step.row, step.rank, step.enters)
                    || scope.free_only && !self.is_free(stage, step.row, step.leaves, step.enters)
                {
                    return false;
                }
                reached_by[other as usize] = Some(step);
                queue.push_back(other);
                if need(other) < need(best) {
                    best = other;
                }
                need(other) < 0
            };
            if sheds {
                self.leaving(stage, scope, node, &mut visit)
            } else {
                self.entering(stage, scope, node, &mut visit)
            }
        }
        if need(start) - need(best) <= UNIT {
            return None;
        }
        let mut chain = Vec::new();
        while let Some(step) = reached_by[best as usize] {
            chain.push(step);
            best = if sheds { step.leaves } else { step.enters };
        }
        Some(chain)
    }

    /// Calls `visit` with each candidate move in which `node` leaves a position, until it returns true.
    fn leaving(&self, stage: &BalanceStage, scope: &SearchScope, node: u32, visit: &mut impl FnMut(Move) -> bool) {
        for row in scope.rows_of[node as usize].iter().map(|&row| row as usize) {
            let places = self.row(row);
            let Some(rank) = stage.ranks.clone().find(|&rank| places[rank] == node) else { continue };
            let entrants = if stage.next_only {
                &places[stage.prefix..=stage.prefix]
            } else if scope.free_only {
                self.free_entrants(stage, row, node)
            } else {
                &self.present
            };
            if entrants
                .iter()
                .filter(|&&enters| self.is_present(enters))
                .any(|&enters| visit(Move { row, rank, leaves: node, enters }))
            {
                return;
            }
        }
    }

    /// Calls `visit` with each candidate move in which `node` enters a position, until it returns true.
    fn entering(&self, stage: &BalanceStage, scope: &SearchScope, node: u32, visit: &mut impl FnMut(Move) -> bool) {
        let rows = if stage.next_only { &scope.rows_of[node as usize] } else { &scope.rows };
        for row in rows.iter().map(|&row| row as usize) {
            let places = self.row(row);
            if stage.next_only && places[stage.prefix] != node {
                continue;
            }
            if stage.ranks.clone().any(|rank| visit(Move { row, rank, leaves: places[rank], enters: node })) {
                return;
            }
        }
    }
}
