//! Decides when a slow node gives up its role as first home, and when it takes the role back.
//!
//! A node announces each change of its role from one lease duration before the change until one lease duration after
//! it. This has two purposes:
//!
//! - A transaction locks its keys at both the old and the new first home, even if its executor has not yet heard of the
//!   change or the old first home is still finishing writes.
//! - A node steps back only if a majority has confirmed, after the announcement, that they keep their roles. Among
//!   nodes that try at the same time, the last to announce sees all the others, so only a minority can succeed.

use crate::dynamo::message::probe::Role;
use std::time::Duration;

/// The minimum time for which a node steps back. It may seem fast again only because it has less work.
const STEPPED_BACK_MIN: Duration = Duration::from_secs(30);

/// A summary of the peers' latest responses.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Poll {
    /// The size of this node's region, or of the cluster if it has none.
    pub nodes: usize,
    /// The peers that respond.
    pub responding: usize,
    /// The responding peers that find this node slow.
    pub complaining: usize,
    /// The responding peers that are available and are not changing their role.
    pub serving: usize,
    /// The serving peers that were asked after the current phase began.
    pub confirmed: usize,
    /// The longest lease that this node holds or has granted.
    pub lease: Duration,
}

impl Poll {
    /// One complaint is not enough, because the fault may be in that one link.
    pub(super) fn finds_slow(&self) -> bool {
        self.complaining >= 2 && 2 * self.complaining > self.responding
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Steady,
    BeforeChange,
    AfterChange,
}

/// This node's role, and the progress of a change to it.
#[derive(Debug, Default)]
pub(super) struct StepBack {
    has_stepped_back: bool,
    phase: Phase,
    pub(super) phase_start: Duration,
}

impl StepBack {
    pub(super) fn role(&self) -> Role {
        Role { has_stepped_back: self.has_stepped_back, is_changing: self.phase != Phase::Steady }
    }

    pub(super) fn tick(&mut self, poll: Poll, now: Duration) {
        let elapsed = now.saturating_sub(self.phase_start);
        let is_slow = poll.finds_slow() || (self.has_stepped_back && elapsed < STEPPED_BACK_MIN);
        let should_step_back = is_slow && 2 * poll.serving > poll.nodes;
        self.phase = match self.phase {
            Phase::Steady if should_step_back == self.has_stepped_back => return,
            Phase::Steady => Phase::BeforeChange,
            _ if elapsed < poll.lease => return,
            Phase::BeforeChange if self.has_stepped_back || 2 * poll.confirmed > poll.nodes => {
                self.has_stepped_back = !self.has_stepped_back;
                Phase::AfterChange
            }
            Phase::BeforeChange | Phase::AfterChange => Phase::Steady,
        };
        self.phase_start = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW: Poll =
        Poll { nodes: 5, responding: 4, complaining: 3, serving: 3, confirmed: 3, lease: Duration::from_secs(2) };

    /// Returns the second of each change in the role, followed by the new role's two flags.
    fn changes(poll: impl Fn(u64) -> Poll) -> Vec<(u64, bool, bool)> {
        let mut node = StepBack::default();
        let change = |second| {
            let before = node.role();
            node.tick(poll(second), Duration::from_secs(second));
            let role = node.role();
            (role != before).then_some((second, role.has_stepped_back, role.is_changing))
        };
        (0..60).filter_map(change).collect()
    }

    #[test]
    fn a_change_is_announced_before_and_after_and_lasts_half_a_minute() {
        let changes = changes(|second| if second < 5 { SLOW } else { Poll { complaining: 0, ..SLOW } });
        assert_eq!(changes[..3], [(0, false, true), (2, true, true), (4, true, false)]);
        assert_eq!(changes[3..], [(34, true, true), (36, false, true), (38, false, false)]);
    }

    #[test]
    fn stepping_back_needs_complaints_and_confirmations_from_a_majority() {
        assert!(changes(|_| Poll { complaining: 2, ..SLOW }).is_empty());
        assert!(changes(|_| Poll { confirmed: 2, ..SLOW }).iter().all(|(_, has_stepped_back, _)| !has_stepped_back));
    }

    #[test]
    fn a_node_returns_early_if_too_few_others_serve() {
        let changes = changes(|second| if second < 5 { SLOW } else { Poll { serving: 2, ..SLOW } });
        assert_eq!(changes.last(), Some(&(9, false, false)));
    }
}
