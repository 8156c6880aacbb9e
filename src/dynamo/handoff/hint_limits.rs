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

/// The least and the longest time between two looks for old hints, in milliseconds.
const LOOKS_MS: (u64, u64) = (250, 600_000);

/// How long a task that failed, or was of no use, rests, in milliseconds.
const PAUSE_MS: u64 = 2000;

/// How much may be hinted for one home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HintLimits {
    /// How old a hint may become, in milliseconds.
    pub ttl_ms: u64,
    /// Bytes of copies kept for one home.
    pub bytes_max: u64,
}

impl HintLimits {
    /// What is left of a home's hints that were trimmed for its bytes.
    pub fn bytes_trimmed(&self) -> u64 {
        self.bytes_max - self.bytes_max / 8
    }

    /// Whether so little lies there that orphaned copies may be added.
    pub fn has_room(&self, bytes: u64) -> bool {
        bytes <= self.bytes_max / 2
    }
}

/// What is hinted for one home.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HomeHints {
    /// The home.
    pub home: NodeTag,
    /// Bytes of copies, about.
    pub bytes: u64,
    /// Nothing more is noted for it.
    pub full: bool,
    /// Some copies for it may have no hint.
    pub has_orphans: bool,
    /// Whether it seems to answer.
    pub reachable: bool,
}

/// Something to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HintTask {
    /// Count what lies there for this home; mark it and drop hints if that is too much, or too old.
    Trim(NodeTag),
    /// Hint every orphaned copy for this home anew, then take its mark away.
    Rescan(NodeTag),
}

/// When a task for a home was last tried.
#[derive(Clone, Copy, Debug, Default)]
struct Tried {
    trim_ms: Option<u64>,
    rescan_ms: Option<u64>,
}

/// The machine. See the module.
#[derive(Clone, Debug, Default)]
pub struct HintScheduler {
    tried: BTreeMap<NodeTag, Tried>,
    in_flight: bool,
}

impl HintScheduler {
    /// What to do now.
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

    /// The tasks has ended, well or not.
    pub fn ended(&mut self) {
        self.in_flight = false;
    }

    /// What a home's hints need now, and since when it was not tried.
    fn due(&self, now_ms: u64, bounds: HintLimits, home_hints: &HomeHints) -> Option<(Option<u64>, HintTask)> {
        let tried = self.tried.get(&home_hints.home).copied().unwrap_or_default();
        let rested = |last: Option<u64>, pause_ms: u64| last.is_none_or(|last| now_ms >= last.saturating_add(pause_ms));
        let over = home_hints.bytes > bounds.bytes_max && !home_hints.full;
        let look_ms = (bounds.ttl_ms / 8).clamp(LOOKS_MS.0, LOOKS_MS.1);
        if over && rested(tried.trim_ms, LOOKS_MS.0) {
            return Some((tried.trim_ms, HintTask::Trim(home_hints.home)));
        }
        if home_hints.has_orphans
            && home_hints.reachable
            && bounds.has_room(home_hints.bytes)
            && rested(tried.rescan_ms, PAUSE_MS)
        {
            return Some((tried.rescan_ms, HintTask::Rescan(home_hints.home)));
        }
        let old = home_hints.bytes > 0 && !home_hints.reachable && rested(tried.trim_ms, look_ms);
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

    fn away(home: NodeTag, bytes: u64) -> HomeHints {
        HomeHints { home, bytes, full: false, has_orphans: false, reachable: false }
    }

    #[test]
    fn too_much_is_trimmed_at_once_and_what_is_old_eight_times_in_its_life() {
        let mut scheduler = HintScheduler::default();
        assert_eq!(scheduler.next(0, BOUNDS, &[away(A, 0)]), None);
        assert_eq!(scheduler.next(0, BOUNDS, &[away(A, 10)]), Some(HintTask::Trim(A)));
        assert_eq!(scheduler.next(0, BOUNDS, &[away(A, 10)]), None, "one at a time");
        scheduler.ended();
        assert_eq!(scheduler.next(9999, BOUNDS, &[away(A, 10)]), None);
        assert_eq!(scheduler.next(9999, BOUNDS, &[away(A, 1001)]), Some(HintTask::Trim(A)));
        scheduler.ended();
        let full = HomeHints { full: true, has_orphans: true, ..away(A, 1001) };
        assert_eq!(scheduler.next(10_300, BOUNDS, &[full]), None, "it is known to be full");
        assert_eq!(scheduler.next(20_000, BOUNDS, &[full]), Some(HintTask::Trim(A)), "for its age");
        scheduler.ended();
        let back = HomeHints { reachable: true, ..away(A, 900) };
        assert_eq!(scheduler.next(90_000, BOUNDS, &[back]), None, "what is about to be delivered does not age");
    }

    #[test]
    fn strays_are_sought_when_their_home_is_back_and_has_taken_most_of_the_rest() {
        let mut scheduler = HintScheduler::default();
        let has_orphans = |bytes, reachable| HomeHints { full: true, has_orphans: true, reachable, ..away(A, bytes) };
        assert_eq!(scheduler.next(0, BOUNDS, &[has_orphans(0, false)]), None);
        assert_eq!(scheduler.next(0, BOUNDS, &[has_orphans(501, true)]), None);
        assert_eq!(scheduler.next(0, BOUNDS, &[has_orphans(500, true)]), Some(HintTask::Rescan(A)));
        scheduler.ended();
        assert_eq!(scheduler.next(1999, BOUNDS, &[has_orphans(0, true)]), None, "a search that found no end rests");
        assert_eq!(scheduler.next(2000, BOUNDS, &[has_orphans(0, true)]), Some(HintTask::Rescan(A)));
    }

    proptest! {
        #[test]
        fn nobody_waits_for_ever(bytes in proptest::collection::vec(0u64..2000, 2..20), back in any::<bool>()) {
            let mut scheduler = HintScheduler::default();
            let mut seen = std::collections::BTreeSet::new();
            for (at, bytes) in bytes.iter().cycle().take(40).enumerate() {
                let all_hints = [away(B, *bytes), HomeHints { has_orphans: true, full: true, reachable: back, ..away(A, 100) }];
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
