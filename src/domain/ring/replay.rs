//! Replays the history of joins and leaves, and applies each of them to the assignment.
//!
//! A step balances one prefix of all rows at a time, starting with the anchor; [`crate::domain::ring`] describes the
//! stages. Each stage refills invalid positions, gives a joining node its share, and corrects any remaining imbalance.

use super::assignment::{Assignment, BalanceStage, RingMember, VACANT, draw};
use super::shares::UNIT;
use std::ops::Range;

/// The number of ranks for which data movement is minimized. Nearly every database has this N.
const ANCHOR: usize = 3;

/// The maximum number of rounds in [`Assignment::reconcile`].
const RECONCILE_ROUNDS: usize = 8;

/// Which swaps to consider, from most to least restrictive.
#[derive(Clone, Copy)]
enum Choice {
    Ranked,
    Free,
    Any,
}

/// An event in the membership history. Events with the same sequence number apply in the order of these variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Join(u32),
    Leave(u32),
    Split,
}

/// Replays `history`, which must be sorted by join order. The partition count starts at `row_count`, and doubles at
/// each sequence number in `splits`.
pub(super) fn replay(history: &[&RingMember], row_count: usize, splits: &[u64]) -> Assignment {
    let mut steps = Vec::with_capacity(2 * history.len());
    for (number, member) in history.iter().enumerate() {
        if member.left.is_none_or(|left| left > member.joined) {
            steps.push((member.joined, Event::Join(number as u32)));
            steps.extend(member.left.map(|left| (left, Event::Leave(number as u32))));
        }
    }
    steps.extend(splits.iter().map(|place| (*place, Event::Split)));
    steps.sort_unstable();
    let mut assignment = Assignment::new(history, row_count);
    for (_, event) in steps {
        match event {
            Event::Join(node) => {
                assignment.add(node);
                assignment.rebalance(Some(node));
            }
            Event::Leave(node) => {
                assignment.remove(node);
                assignment.rebalance(None);
            }
            Event::Split => assignment.split(),
        }
    }
    assignment
}

impl Assignment {
    /// Restores the invariants and the balance after a change of members.
    fn rebalance(&mut self, joiner: Option<u32>) {
        // With two zones, balance the first two ranks first, because they determine which nodes can take the third.
        let anchor = if self.zone_count == 2 { 2 } else { ANCHOR }.min(self.width);
        if anchor == 0 {
            return;
        }
        let turns = joiner.map(|node| (node, self.row_order(node)));
        self.rebalance_outside(anchor, 0..anchor, turns.as_ref());
        if anchor < ANCHOR.min(self.width) {
            self.rebalance_outside(ANCHOR, anchor..ANCHOR, turns.as_ref());
            self.reconcile(anchor);
        }
        for prefix in (1..anchor).rev() {
            let mut stage = self.stage(prefix, 0..prefix, true);
            self.swap_inside(&mut stage, joiner);
            self.even_out(&mut stage);
        }
        for prefix in ANCHOR + 1..=self.width {
            self.rebalance_outside(prefix, prefix - 1..prefix, turns.as_ref());
        }
    }

    /// With two zones, changing only the third rank may not balance three ranks, because it matters which nodes share a
    /// row. This alternates between balancing all three ranks and the first two until both are even, which takes a few
    /// rounds.
    fn reconcile(&mut self, anchor: usize) {
        for _ in 0..RECONCILE_ROUNDS {
            let mut whole = self.stage(ANCHOR, 0..ANCHOR, false);
            if self.worst(&whole, &[]).is_none() {
                return;
            }
            self.even_out(&mut whole);
            for next_only in [true, false] {
                let mut stage = self.stage(anchor, 0..anchor, next_only);
                self.even_out(&mut stage);
            }
            let mut third = self.stage(ANCHOR, anchor..ANCHOR, false);
            self.even_out(&mut third);
        }
    }

    fn rebalance_outside(&mut self, prefix: usize, ranks: Range<usize>, turns: Option<&(u32, Vec<u32>)>) {
        let mut stage = self.stage(prefix, ranks, false);
        self.fill(&mut stage);
        if let Some((joiner, rows)) = turns {
            self.take_share(&mut stage, *joiner, rows);
        }
        self.even_out(&mut stage);
    }

    /// The pseudorandom order in which a joining node tries the rows.
    fn row_order(&self, joiner: u32) -> Vec<u32> {
        let mut rows: Vec<(u64, u32)> =
            (0..self.row_count()).map(|row| (draw(self.seed(joiner), row), row as u32)).collect();
        rows.sort_unstable();
        rows.into_iter().map(|(_, row)| row).collect()
    }

    /// Assigns each position that is vacant, or that repeats a zone in its row, to the least loaded eligible node.
    fn fill(&mut self, stage: &mut BalanceStage) {
        for row in 0..self.row_count() {
            for rank in stage.ranks.clone() {
                if self.is_valid_position(stage, row, rank) {
                    continue;
                }
                let fit = self.present.iter().filter(|&&node| self.may_enter(stage, row, rank, node));
                let least = fit.min_by_key(|&&node| {
                    (stage.excess[node as usize] >= 0, stage.excess_sum(node, rank), draw(self.seed(node), row))
                });
                if let Some(&node) = least {
                    self.rank(stage, row, rank, node);
                }
            }
        }
    }

    fn is_valid_position(&self, stage: &BalanceStage, row: usize, rank: usize) -> bool {
        let places = self.row(row);
        let before = places[..rank].iter().filter(|&&other| other != VACANT);
        places[rank] != VACANT
            && (stage.prefix > self.zone_count
                || before.map(|&other| self.zone(other)).all(|zone| zone != self.zone(places[rank])))
    }

    /// Gives the joining node positions until it has its share, in three passes. The first two take from nodes with at
    /// least one position too many, and the first uses only ranks where the move also helps every shorter prefix. The
    /// third takes from any node above its share.
    fn take_share(&mut self, stage: &mut BalanceStage, joiner: u32, turns: &[u32]) {
        for (least, enough, ranked) in [(UNIT, 0, true), (UNIT, 0, false), (1, 1 - UNIT, false)] {
            for &row in turns {
                if stage.excess[joiner as usize] >= enough {
                    break;
                }
                let row = row as usize;
                let occupant = |rank: usize| self.row(row)[rank];
                let victims = stage.ranks.clone().filter(|&rank| {
                    stage.excess[occupant(rank) as usize] >= least
                        && (!ranked || stage.is_underloaded(joiner, rank) && stage.is_overloaded(occupant(rank), rank))
                        && self.may_enter(stage, row, rank, joiner)
                });
                if let Some(rank) = victims.max_by_key(|&rank| (stage.excess[occupant(rank) as usize], rank)) {
                    self.rank(stage, row, rank, joiner);
                }
            }
        }
    }

    /// Swaps nodes in the prefix with the node just after it, for as long as that improves the balance. It first tries
    /// swaps that promote the joining node and also help the shorter prefixes, then swaps that move no additional data,
    /// and then any swap.
    fn swap_inside(&mut self, stage: &mut BalanceStage, joiner: Option<u32>) {
        let mut choices = [Choice::Ranked, Choice::Free, Choice::Any].into_iter().peekable();
        for _ in 0..self.row_count() {
            let Some(&choice) = choices.peek().filter(|_| self.worst(stage, &[]).is_some()) else { return };
            let mut swapped = false;
            for row in 0..self.row_count() {
                let enters = self.row(row)[stage.prefix];
                let is_candidate = match choice {
                    Choice::Ranked => joiner == Some(enters),
                    Choice::Free => self.has_changed(stage, row),
                    Choice::Any => true,
                };
                let swap = if is_candidate { self.best_swap(stage, row, choice) } else { None };
                if let Some(rank) = swap {
                    self.rank(stage, row, rank, enters);
                    swapped = true;
                }
            }
            if !swapped {
                choices.next();
            }
        }
    }

    /// The rank that is best swapped with the position just after the prefix.
    fn best_swap(&self, stage: &BalanceStage, row: usize, choice: Choice) -> Option<usize> {
        let excess = |rank: usize| stage.excess[self.row(row)[rank] as usize];
        let (enters, incoming) = (self.row(row)[stage.prefix], excess(stage.prefix));
        let helps = |&rank: &usize| {
            let leaves = self.row(row)[rank];
            excess(rank) - incoming > UNIT
                && (excess(rank) >= UNIT || incoming <= -UNIT)
                && match choice {
                    Choice::Ranked => stage.is_underloaded(enters, rank) && stage.is_overloaded(leaves, rank),
                    Choice::Free => self.is_free(stage, row, leaves, enters),
                    Choice::Any => true,
                }
        };
        stage.ranks.clone().filter(helps).max_by_key(|&rank| (excess(rank), rank))
    }
}
