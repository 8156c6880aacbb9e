//! Limits on the size and age of hints, and scheduling of the rescan that finds copies whose hints were dropped (Dynamo
//! paper §4.6).
//!
//! When a home node stays down for a long time, its hints reach their limit. The hinted copies cannot be dropped,
//! because one of them may be the only copy of a write. This node drops only the hints, after durably *marking* that it
//! holds copies without hints (orphans) for that home node. Once the home node is back and has received most of the
//! remaining hints, this node scans its whole store and recreates the missing ones.
//!
//! ```text
//!             too many bytes, or too old: persist the mark, then drop hints
//!   [ hinted ] ------------------------------------------------------------------> [ marked ]
//!       ^                                                                              |
//!       +------------------------------------------------------------------------------+
//!         the home node is reachable and most hints are delivered: hint every orphan again, then clear the mark
//! ```
//!
//! # Contract
//! - The scheduler takes the state and the time, and returns one [`HintTask`]. It returns the next task only after
//!   [`HintScheduler::ended`]. A node's tasks never overlap, so a mark is never cleared while hints are being dropped.
//! - Hints that exceed a home node's byte limit are trimmed immediately. The hints of an unreachable node are checked
//!   for age eight times per [`HintLimits::ttl_ms`]. The hints of a reachable node never expire, because they are about
//!   to be delivered.
//! - A failed task is retried after a pause. The task that has waited longest runs first.
//!
//! # Non-goals
//! The limits never delete an object, and they never delay or fail a client's request.

use crate::domain::causality::NodeTag;
use std::collections::BTreeMap;

/// The minimum and maximum interval between checks for old hints, in milliseconds.
const CHECK_INTERVAL_MS: (u64, u64) = (250, 600_000);

/// The delay before a failed or ineffective rescan is retried, in milliseconds.
const PAUSE_MS: u64 = 2000;

/// The limits on the hints for one home node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HintLimits {
    /// How old a hint may become, in milliseconds.
    pub ttl_ms: u64,
    /// The maximum total size of the hinted copies.
    pub bytes_max: u64,
}

impl HintLimits {
    /// The size to which a home node's hints are trimmed when they exceed the byte limit.
    pub fn bytes_trimmed(&self) -> u64 {
        self.bytes_max - self.bytes_max / 8
    }

    /// Whether `bytes` of hints leave enough capacity to add hints for orphans.
    pub fn has_room(&self, bytes: u64) -> bool {
        bytes <= self.bytes_max / 2
    }
}

/// The state of the hints for one home node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HomeHints {
    pub home: NodeTag,
    /// The approximate total size of the hinted copies.
    pub bytes: u64,
    /// Whether new hints for this node are no longer recorded.
    pub full: bool,
    /// Some copies for it may have no hint.
    pub has_orphans: bool,
    /// Whether the node appears to be up.
    pub reachable: bool,
}

/// A maintenance task for one home node's hints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HintTask {
    /// Measure the node's hints. If they are too large or too old, persist the orphan mark and drop the excess.
    Trim(NodeTag),
    /// Recreate the hints for all of the node's orphans, then clear the mark.
    Rescan(NodeTag),
}

/// When a task was last attempted for a home node.
#[derive(Clone, Copy, Debug, Default)]
struct Tried {
    trim_ms: Option<u64>,
    rescan_ms: Option<u64>,
}

/// Schedules the trimming of hints and the rescans for orphans.
#[derive(Clone, Debug, Default)]
pub struct HintScheduler {
    tried: BTreeMap<NodeTag, Tried>,
    in_flight: bool,
}

impl HintScheduler {
    /// Returns the task to run now, if any.
    pub fn next(&mut self, now_ms: u64, bounds: HintLimits, all_hints: &[HomeHints]) -> Option<HintTask> {
        if self.in_flight {
            return None;
        }
        self.tried.retain(|home, _| all_hints.iter().any(|home_hints| home_hints.home == *home));
        let due = all_hints.iter().filter_map(|home_hints| self.due(now_ms, bounds, home_hints));
        let (_, task) = due.min_by_key(|(since, _)| *since)?;
        self.in_flight = true;
        match task {
            HintTask::Trim(home) => self.tried.entry(home).or_default().trim_ms = Some(now_ms),
            HintTask::Rescan(home) => self.tried.entry(home).or_default().rescan_ms = Some(now_ms),
        }
        Some(task)
    }

    /// Records that the current task has ended, whether or not it succeeded.
    pub fn ended(&mut self) {
        self.in_flight = false;
    }

    /// The task that is due for a home node, and when it was last attempted.
    fn due(&self, now_ms: u64, bounds: HintLimits, home_hints: &HomeHints) -> Option<(Option<u64>, HintTask)> {
        let tried = self.tried.get(&home_hints.home).copied().unwrap_or_default();
        let has_elapsed =
            |last: Option<u64>, pause_ms: u64| last.is_none_or(|last| now_ms >= last.saturating_add(pause_ms));
        let over = home_hints.bytes > bounds.bytes_max && !home_hints.full;
        let interval_ms = (bounds.ttl_ms / 8).clamp(CHECK_INTERVAL_MS.0, CHECK_INTERVAL_MS.1);
        if over && has_elapsed(tried.trim_ms, CHECK_INTERVAL_MS.0) {
            return Some((tried.trim_ms, HintTask::Trim(home_hints.home)));
        }
        if home_hints.has_orphans
            && home_hints.reachable
            && bounds.has_room(home_hints.bytes)
            && has_elapsed(tried.rescan_ms, PAUSE_MS)
        {
            return Some((tried.rescan_ms, HintTask::Rescan(home_hints.home)));
        }
        let old = home_hints.bytes > 0 && !home_hints.reachable && has_elapsed(tried.trim_ms, interval_ms);
        old.then_some((tried.trim_ms, HintTask::Trim(home_hints.home)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const BOUNDS: HintLimits = HintLimits { ttl_ms: 80_000, bytes_max: 1000 };
    const A: NodeTag = NodeTag(1);
    const B: NodeTag = NodeTag(2);

    fn down(home: NodeTag, bytes: u64) -> HomeHints {
        HomeHints { home, bytes, full: false, has_orphans: false, reachable: false }
    }

    #[test]
    fn excess_hints_are_trimmed_at_once_and_age_is_checked_periodically() {
        let mut scheduler = HintScheduler::default();
        assert_eq!(scheduler.next(0, BOUNDS, &[down(A, 0)]), None);
        assert_eq!(scheduler.next(0, BOUNDS, &[down(A, 10)]), Some(HintTask::Trim(A)));
        assert_eq!(scheduler.next(0, BOUNDS, &[down(A, 10)]), None, "one at a time");
        scheduler.ended();
        assert_eq!(scheduler.next(9999, BOUNDS, &[down(A, 10)]), None);
        assert_eq!(scheduler.next(9999, BOUNDS, &[down(A, 1001)]), Some(HintTask::Trim(A)));
        scheduler.ended();
        let full = HomeHints { full: true, has_orphans: true, ..down(A, 1001) };
        assert_eq!(
            scheduler.next(10_300, BOUNDS, &[full]),
            None,
            "hints that are already marked as full are not trimmed again"
        );
        assert_eq!(scheduler.next(20_000, BOUNDS, &[full]), Some(HintTask::Trim(A)), "the age check is due");
        scheduler.ended();
        let back = HomeHints { reachable: true, ..down(A, 900) };
        assert_eq!(scheduler.next(90_000, BOUNDS, &[back]), None, "hints for a reachable node do not expire");
    }

    #[test]
    fn orphans_are_rescanned_once_the_home_node_has_received_most_hints() {
        let mut scheduler = HintScheduler::default();
        let has_orphans = |bytes, reachable| HomeHints { full: true, has_orphans: true, reachable, ..down(A, bytes) };
        assert_eq!(scheduler.next(0, BOUNDS, &[has_orphans(0, false)]), None);
        assert_eq!(scheduler.next(0, BOUNDS, &[has_orphans(501, true)]), None);
        assert_eq!(scheduler.next(0, BOUNDS, &[has_orphans(500, true)]), Some(HintTask::Rescan(A)));
        scheduler.ended();
        assert_eq!(
            scheduler.next(1999, BOUNDS, &[has_orphans(0, true)]),
            None,
            "an unfinished rescan is retried after a pause"
        );
        assert_eq!(scheduler.next(2000, BOUNDS, &[has_orphans(0, true)]), Some(HintTask::Rescan(A)));
    }

    proptest! {
        #[test]
        fn no_home_node_is_starved(bytes in proptest::collection::vec(0u64..2000, 2..20), back in any::<bool>()) {
            let mut scheduler = HintScheduler::default();
            let mut seen = std::collections::BTreeSet::new();
            for (at, bytes) in bytes.iter().cycle().take(40).enumerate() {
                let all_hints =
                    [down(B, *bytes), HomeHints { has_orphans: true, full: true, reachable: back, ..down(A, 100) }];
                if let Some(task) = scheduler.next(at as u64 * 10_000, BOUNDS, &all_hints) {
                    seen.insert(format!("{task:?}"));
                    prop_assert_ne!(task, if back { HintTask::Trim(A) } else { HintTask::Rescan(A) });
                    scheduler.ended();
                }
            }
            let wanted = format!("{:?}", if back { HintTask::Rescan(A) } else { HintTask::Trim(A) });
            prop_assert!(seen.contains(&wanted), "{:?}", seen);
        }
    }
}
