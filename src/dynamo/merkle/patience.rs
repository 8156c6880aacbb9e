//! Postpones the costly steps of periodic anti-entropy until a difference has lasted.
//!
//! Home nodes collect the same garbage up to a second apart, and differ meanwhile. That would cost a pass over a whole
//! large collection for one removed member, or over a whole large leaf for one expired key.
//!
//! # Contract
//! - A difference is real once it has been seen unchanged for [`LASTING_MS`].
//! - A leaf whose difference keeps changing is still listed after [`POSTPONED_MAX`] comparisons, because the changes could
//!   hide a real one. A collection that keeps changing is not compared: a node that applies a change to it either has all
//!   of the writer's earlier state, or requests that state.
//! - Comparisons that causal stability or a ring change waits for postpone nothing.

use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use std::collections::BTreeMap;

const LASTING_MS: u64 = 2_500;
const POSTPONED_MAX: u32 = 32;

/// A leaf with this many keys is costly to list.
pub const COSTLY_KEYS_MIN: u64 = 512;

/// The maximum number of differences that are remembered. Others count as real at once.
const REMEMBERED_MAX: usize = 1 << 15;

/// A difference that has not been seen for this long makes room for others.
const REMEMBERED_MS: u64 = 600_000;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Leaf { database: u8, index: u32 },
    Collection(StorageKey),
}

#[derive(Debug)]
struct Sighting {
    fingerprint: u128,
    since_ms: u64,
    postponed: u32,
}

#[derive(Debug, Default)]
pub struct Patience {
    seen: BTreeMap<(NodeTag, Subject), Sighting>,
    swept_ms: u64,
}

impl Patience {
    /// Records that the subject differs from a peer's, and returns whether to repair it now. The fingerprint changes
    /// whenever the difference does.
    pub fn has_lasted(&mut self, peer: NodeTag, subject: Subject, fingerprint: u128, now_ms: u64) -> bool {
        if now_ms >= self.swept_ms + REMEMBERED_MS {
            self.seen.retain(|_, sighting| now_ms < sighting.since_ms + REMEMBERED_MS);
            self.swept_ms = now_ms;
        }
        let (is_leaf, id) = (matches!(subject, Subject::Leaf { .. }), (peer, subject));
        let last = self.seen.remove(&id);
        let since_ms =
            last.as_ref().filter(|last| last.fingerprint == fingerprint).map_or(now_ms, |last| last.since_ms);
        let postponed = last.map_or(0, |last| last.postponed) + u32::from(is_leaf);
        let is_real = now_ms >= since_ms + LASTING_MS || postponed > POSTPONED_MAX || self.seen.len() >= REMEMBERED_MAX;
        if !is_real {
            self.seen.insert(id, Sighting { fingerprint, since_ms, postponed });
        }
        is_real
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAF: Subject = Subject::Leaf { database: 0, index: 7 };

    #[test]
    fn a_difference_is_real_once_it_has_not_changed_for_a_while() {
        let mut patience = Patience::default();
        let mut sees = |peer, fingerprint, now_ms| patience.has_lasted(NodeTag(peer), LEAF, fingerprint, now_ms);
        assert!(!sees(1, 10, 0) && !sees(1, 11, LASTING_MS) && !sees(1, 11, 2 * LASTING_MS - 1));
        assert!(!sees(2, 11, 2 * LASTING_MS), "each peer has its own differences");
        assert!(sees(1, 11, 2 * LASTING_MS));
    }

    #[test]
    fn a_busy_leaf_is_listed_in_the_end_but_a_busy_collection_is_not_compared() {
        let collection = Subject::Collection(StorageKey::new(0, b"key").unwrap());
        for (subject, repairs) in [(LEAF, 1), (collection, 0)] {
            let mut patience = Patience::default();
            let sees =
                |step: &u32| patience.has_lasted(NodeTag(1), subject.clone(), (*step).into(), (*step * 1000).into());
            assert_eq!((0..=POSTPONED_MAX).filter(sees).count(), repairs);
        }
    }
}
