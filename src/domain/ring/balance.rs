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

/// How many nodes a search for a free chain looks behind: past that, moving a little more data is cheaper.
const FREE_SEARCH_MAX: usize = 12;

/// In `row`, the node in `rank` makes room for `enters`.
#[derive(Clone, Copy)]
struct Move {
    row: usize,
    rank: usize,
    leaves: u32,
    enters: u32,
}

/// The rows in which moves are looked for, and where each node stands in them.
struct Reach {
    /// Whether only moves count that move no further data.
    free_only: bool,
    rows: Vec<u32>,
    rows_of: Vec<Vec<u32>>,
}

impl Reach {
    fn new(assignment: &Assignment, stage: &BalanceStage, free_only: bool) -> Reach {
        let in_reach = |row: &u32| !free_only || assignment.has_changed(stage, *row as usize);
        let rows: Vec<u32> = (0..assignment.row_count() as u32).filter(in_reach).collect();
        let mut rows_of = vec![Vec::new(); stage.excess.len()];
        for &row in &rows {
            for &node in assignment.row(row as usize) {
                // A position behind the prefix may be vacant still.
                if let Some(rows) = rows_of.get_mut(node as usize) {
                    rows.push(row);
                }
            }
        }
        Reach { free_only, rows, rows_of }
    }
}

impl Assignment {
    /// Moves nodes along shortest chains until every load is within one of its share, or no chain helps. Chains that
    /// move no further data come first.
    pub(super) fn even_out(&mut self, stage: &mut BalanceStage) {
        for free_only in [true, false] {
            if self.worst(stage, &[]).is_some() {
                let mut reach = Reach::new(self, stage, free_only);
                self.even_out_within(stage, &mut reach);
            }
        }
    }

    /// The most uneven node, of those at least one away from their share. `except` is indexed by node, or empty.
    pub(super) fn worst(&self, stage: &BalanceStage, except: &[bool]) -> Option<u32> {
        let distance = |node: u32| stage.excess[node as usize].abs();
        let is_excepted = |node: u32| except.get(node as usize).is_some_and(|&is_in| is_in);
        let uneven = self.present().iter().copied().filter(|&node| distance(node) >= UNIT && !is_excepted(node));
        uneven.max_by_key(|&node| (distance(node), node))
    }

    fn even_out_within(&mut self, stage: &mut BalanceStage, reach: &mut Reach) {
        let mut hopeless = vec![false; stage.excess.len()];
        for _ in 0..self.row_count() * (stage.prefix + 1) + self.present().len() {
            let Some(node) = self.worst(stage, &hopeless) else { return };
            let Some(chain) = self.chain(stage, reach, node) else {
                hopeless[node as usize] = true;
                continue;
            };
            for step in chain {
                self.make(stage, reach, step);
            }
        }
    }

    /// Makes a move, unless an earlier one of the same chain got in its way.
    fn make(&mut self, stage: &mut BalanceStage, reach: &mut Reach, step: Move) {
        let Move { row, rank, leaves, enters } = step;
        if self.row(row)[rank] != leaves || !self.may_enter(stage, row, rank, enters) {
            return;
        }
        if !self.row(row).contains(&enters) {
            reach.rows_of[enters as usize].push(row as u32);
            reach.rows_of[leaves as usize].retain(|&other| other != row as u32);
        }
        self.rank(stage, row, rank, enters);
    }

    /// The shortest chain from a node with too many to one below its share, or from one above its share to a node with
    /// too few; failing that, the chain that helps most.
    fn chain(&self, stage: &BalanceStage, reach: &Reach, start: u32) -> Option<Vec<Move>> {
        let sheds = stage.excess[start as usize] > 0;
        let need = |node: u32| if sheds { stage.excess[node as usize] } else { -stage.excess[node as usize] };
        let mut came: Vec<Option<Move>> = vec![None; stage.excess.len()];
        let mut queue = VecDeque::from([start]);
        let mut best = start;
        let steps_max = if reach.free_only { FREE_SEARCH_MAX } else { self.present().len() };
        for _ in 0..steps_max {
            let Some(node) = queue.pop_front().filter(|_| need(best) >= 0) else { break };
            let mut visit = |step: Move| {
                let other = if sheds { step.enters } else { step.leaves };
                let known = other == start || came[other as usize].is_some();
                if known
                    || !self.may_enter(stage, step.row, step.rank, step.enters)
                    || reach.free_only && !self.is_free(stage, step.row, step.leaves, step.enters)
                {
                    return false;
                }
                came[other as usize] = Some(step);
                queue.push_back(other);
                if need(other) < need(best) {
                    best = other;
                }
                need(other) < 0
            };
            if sheds {
                self.leaving(stage, reach, node, &mut visit)
            } else {
                self.entering(stage, reach, node, &mut visit)
            }
        }
        if need(start) - need(best) <= UNIT {
            return None;
        }
        let mut chain = Vec::new();
        while let Some(step) = came[best as usize] {
            chain.push(step);
            best = if sheds { step.leaves } else { step.enters };
        }
        Some(chain)
    }

    /// Shows `visit` what may be moves by which `node` leaves a position, until it has seen enough.
    fn leaving(&self, stage: &BalanceStage, reach: &Reach, node: u32, visit: &mut impl FnMut(Move) -> bool) {
        for row in reach.rows_of[node as usize].iter().map(|&row| row as usize) {
            let places = self.row(row);
            let Some(rank) = stage.ranks.clone().find(|&rank| places[rank] == node) else { continue };
            let entrants = if stage.next_only {
                &places[stage.prefix..=stage.prefix]
            } else if reach.free_only {
                self.free_entrants(stage, row, node)
            } else {
                self.present()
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

    /// Shows `visit` what may be moves by which `node` enters a position, until it has seen enough.
    fn entering(&self, stage: &BalanceStage, reach: &Reach, node: u32, visit: &mut impl FnMut(Move) -> bool) {
        let rows = if stage.next_only { &reach.rows_of[node as usize] } else { &reach.rows };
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
