//! Read repair (Dynamo paper §5), as the second phase of a read.
//!
//! A read may find a write that has never reached its quorum. If it returned that write while too few home nodes had it,
//! a later read could miss it. When a stale home node cannot be repaired, another one therefore gets the copy instead.
//! If none can take it, a strict read fails, and a sloppy one answers as it does whenever it lacks a majority.

use super::Verdict;
use smallvec::SmallVec;

/// The quorum machine of one key's read repair.
#[derive(Clone, Debug)]
pub struct Repair {
    /// How many more home nodes must have the result before the read may return it.
    pub(super) missing: usize,
    /// The number of outstanding responses.
    pub(super) awaited: usize,
    /// The home nodes that have not been tried, with the best one last.
    pub(super) spares: SmallVec<[u16; 4]>,
    /// Whether the read answers even if no further home node can take its result.
    pub(super) sloppy: bool,
}

impl Repair {
    /// Handles the response of a node, or its failure. Returns a further node to send the result to.
    pub fn answered(&mut self, has_result: bool) -> Option<u16> {
        self.awaited -= 1;
        self.missing = self.missing.saturating_sub(has_result.into());
        let spare = if self.awaited < self.missing { self.spares.pop() } else { None };
        self.awaited += usize::from(spare.is_some());
        spare
    }

    /// Whether the read may return its result. This is pending until the last response.
    pub fn verdict(&self) -> Verdict {
        match (self.awaited, self.missing) {
            (0, 1..) if !self.sloppy => Verdict::Lost,
            (0, _) => Verdict::Won,
            _ => Verdict::Pending,
        }
    }
}
