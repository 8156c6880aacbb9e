//! Gathers the transactions that compete for a key at one executor.
//!
//! Transactions with different lowest keys run on different nodes, even if they share another key. Their groups then
//! take turns at its lock instead of sharing commits. After a few such collisions the key gets a *detour*, which names
//! the executor for every transaction that declares the key. If detours disagree, the node with the lowest tag wins, so
//! the scripts of one job queue run at one executor even though they declare different keys.
//!
//! Times are measured from an arbitrary origin.

use crate::domain::causality::NodeTag;
use crate::domain::key::Token;
use crate::dynamo::message::transaction::GroupId;
use foldhash::HashMap;
use std::time::Duration;

/// The most keys that have a detour, and the most whose collisions are counted.
const KEYS_MAX: usize = 1024;

/// The number of groups that a key must collide with. Fewer collisions happen by chance, or when an executor changes.
const COLLISIONS_MIN: u8 = 4;

/// The count starts again if a key has had no collision for this long.
const COLLISION_GAP_MAX: Duration = Duration::from_secs(2);

/// How long a detour lasts.
const LIFETIME: Duration = Duration::from_secs(30);

/// The detours that one node knows.
#[derive(Debug, Default)]
pub struct Detours {
    /// The executor of each key, and when its detour ends.
    executors: HashMap<Token, (NodeTag, Duration)>,
    /// The number of each key's collisions, and the group and time of the last one.
    collisions: HashMap<Token, (u8, GroupId, Duration)>,
}

impl Detours {
    /// The executor for a transaction, if any of its keys has a detour.
    pub fn executor(&self, keys: &[Token], now: Duration) -> Option<NodeTag> {
        let detours = keys.iter().filter_map(|key| self.executors.get(key));
        detours.filter(|(_, until)| now < *until).map(|(executor, _)| *executor).min()
    }

    /// Records that another executor's group holds a key. Returns whether the key needs a detour.
    pub fn collided(&mut self, key: Token, holder: GroupId, now: Duration) -> bool {
        if self.collisions.len() >= KEYS_MAX {
            self.collisions.clear();
        }
        let (count, last, at) = self.collisions.entry(key).or_insert((1, holder, now));
        if *last != holder {
            *count = if now <= *at + COLLISION_GAP_MAX { *count + 1 } else { 1 };
            (*last, *at) = (holder, now);
        }
        *count >= COLLISIONS_MIN && self.collisions.remove(&key).is_some()
    }

    /// Adds a detour, unless the key has one to a lower node.
    pub fn add(&mut self, key: Token, executor: NodeTag, now: Duration) {
        if self.executors.len() >= KEYS_MAX {
            self.executors.clear();
        }
        if self.executor(&[key], now).is_none_or(|current| executor <= current) {
            self.executors.insert(key, (executor, now + LIFETIME));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::Hlc;

    #[test]
    fn only_frequent_collisions_with_different_groups_cause_a_detour() {
        let needs_detour = |groups: [u64; 4], gap_s: u64| {
            let mut detours = Detours::default();
            groups.into_iter().any(|number| {
                let holder = GroupId { timestamp: Hlc(number), executor: NodeTag(1) };
                detours.collided(Token(1), holder, Duration::from_secs(number * gap_s))
            })
        };
        assert!(needs_detour([1, 2, 3, 4], 1));
        assert!(!needs_detour([1, 2, 2, 3], 1));
        assert!(!needs_detour([1, 2, 3, 4], 3));
    }

    #[test]
    fn the_lowest_executor_wins_until_its_detour_ends() {
        let mut detours = Detours::default();
        for (key, executor) in [(1, 7), (2, 5), (2, 6)] {
            detours.add(Token(key), NodeTag(executor), Duration::ZERO);
        }
        let keys = [1, 2, 3].map(Token);
        assert_eq!([Duration::ZERO, LIFETIME].map(|now| detours.executor(&keys, now)), [Some(NodeTag(5)), None]);
    }
}
