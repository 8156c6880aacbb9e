//! Expiry notifications: decides which home node of a key publishes its `expired` event, and when.
//!
//! Every home node notices the same expiry, but subscribers should see it once. The first reachable home node publishes
//! it and tells the others, which keep it in their due index until then in case that node goes down.
//!
//! # Contract
//! - While all home nodes can reach each other, each expiry that they notice is published once, by one of them.
//! - If a home node goes down before it publishes an event, the next home node publishes it instead, provided that it
//!   learns of the failure within [`KEPT_MS`]. An event is repeated only if that node was not told of it.
//! - Keys that expired before this node started watching produce no event.
//! - Memory is bounded: at most [`ANNOUNCED_MAX`] published events are remembered. A successor may repeat the others.

use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// How long a home node remembers an expiry that another should publish. This exceeds the time to detect a failed node.
pub const KEPT_MS: u64 = 10_000;

/// The maximum number of published events that are remembered.
const ANNOUNCED_MAX: usize = 1 << 18;

/// The part of a key that has expired.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub enum Expired {
    /// Some fields of a hash that still exists.
    Fields,
    /// The last field of a hash, which deletes the key.
    LastField,
    /// The key itself.
    Key,
}

/// The expiry of a key or of hash fields.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Expiry {
    pub key: StorageKey,
    /// When it expired, in Unix milliseconds.
    pub at_ms: u64,
    /// The part that expired.
    pub what: Expired,
    /// One hash field that has this deadline, unless its name is too long to keep.
    pub field: Option<Bytes>,
    /// Whether the expired key has since been overwritten or garbage-collected. If not, other home nodes may have a
    /// later expiry that has not arrived here.
    pub is_replaced: bool,
}

/// An expiry whose event has been published.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Published {
    pub key: StorageKey,
    at_ms: u64,
    is_of_fields: bool,
}

impl Expiry {
    pub fn published(&self) -> Published {
        Published { key: self.key.clone(), at_ms: self.at_ms, is_of_fields: self.what != Expired::Key }
    }

    /// Whether a newer copy of the hash shows that the field was extended or rewritten before its deadline.
    pub fn is_refuted_by(&self, hash: &Object) -> bool {
        let Some(name) = &self.field else { return false };
        let values = || hash.siblings.iter().filter(|sibling| sibling.is_named(Kind::Hash, name));
        values().all(|value| value.field_expiry.deadline() != Some(self.at_ms))
            && values().any(|value| value.dot.hlc.ms() < self.at_ms)
    }
}

/// The events that one home node knows to be published.
#[derive(Debug, Default)]
pub struct ExpiryEvents {
    /// Expiries before this time are not published.
    from_ms: u64,
    announced: BTreeSet<(u64, StorageKey)>,
    /// The latest field deadline that was published for each hash. Its event covers all earlier deadlines too.
    announced_fields: BTreeMap<StorageKey, u64>,
}

impl ExpiryEvents {
    /// Records that all expiries up to `at_ms` have been noticed, and drops those more than [`KEPT_MS`] older. Returns
    /// the earliest expiry time that can still be published.
    pub fn looked(&mut self, at_ms: u64) -> u64 {
        self.forget_before(at_ms.saturating_sub(KEPT_MS));
        self.from_ms
    }

    /// Publishes no earlier expiries from now on.
    pub fn forget_before(&mut self, from_ms: u64) {
        self.from_ms = self.from_ms.max(from_ms);
        while self.announced.first().is_some_and(|(at_ms, _)| *at_ms < self.from_ms) {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        if let Some((at_ms, key)) = self.announced.pop_first()
            && self.announced_fields.get(&key) == Some(&at_ms)
        {
            self.announced_fields.remove(&key);
        }
    }

    /// Whether an event that was already published covers this expiry.
    pub fn is_announced(&self, Expiry { key, at_ms, what, .. }: &Expiry) -> bool {
        (*what == Expired::Fields && self.announced_fields.get(key).is_some_and(|last| at_ms <= last))
            || self.announced.contains(&(*at_ms, key.clone()))
    }

    /// Splits the expiries that a search has found into those that this node publishes now, and those that it keeps for
    /// another home node. `is_first` returns whether it is a key's first reachable home node.
    pub fn split(&self, mut found: Vec<Expiry>, is_first: impl Fn(&StorageKey) -> bool) -> (Vec<Expiry>, Vec<Expiry>) {
        found.retain(|expiry| expiry.at_ms >= self.from_ms && !self.is_announced(expiry));
        // The end of a whole key comes first, because its event covers the fields that expire with it.
        found.sort_by_key(|expiry| (expiry.at_ms, std::cmp::Reverse(expiry.what)));
        found.into_iter().partition(|expiry| is_first(&expiry.key))
    }

    /// Records that this node or another one has published an expiry. A due expiry that is not recorded here can be
    /// noticed again.
    pub fn mark_announced(&mut self, Published { key, at_ms, is_of_fields }: Published) {
        if at_ms >= self.from_ms {
            if self.announced.len() == ANNOUNCED_MAX {
                self.forget_oldest();
            }
            self.announced.insert((at_ms, key.clone()));
            if is_of_fields {
                let last = self.announced_fields.entry(key).or_default();
                *last = at_ms.max(*last);
            }
        }
    }

    /// The events that are still remembered.
    pub fn announced(&self) -> impl Iterator<Item = Published> {
        self.announced.iter().map(|(at_ms, key)| {
            let is_of_fields = self.announced_fields.get(key) == Some(at_ms);
            Published { key: key.clone(), at_ms: *at_ms, is_of_fields }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn expiry(key: u8, at_ms: u64) -> Expiry {
        Expiry { key: StorageKey::new(0, &[key]).unwrap(), at_ms, what: Expired::Key, field: None, is_replaced: false }
    }

    /// Publishes an expiry at its first home node, and returns the number of events.
    fn publish(home: &mut ExpiryEvents, expiry: Expiry) -> usize {
        let (due, _) = home.split(vec![expiry], |_| true);
        due.iter().for_each(|expiry| home.mark_announced(expiry.published()));
        due.len()
    }

    #[test]
    fn expiry_is_published_once_but_a_key_can_expire_again() {
        let mut home = ExpiryEvents::default();
        home.forget_before(100);
        assert_eq!(publish(&mut home, expiry(1, 99)), 0, "it expired before watching started");
        assert_eq!(publish(&mut home, expiry(1, 150)), 1);
        home.looked(200);
        assert_eq!(publish(&mut home, expiry(1, 150)), 0);
        assert_eq!(publish(&mut home, expiry(1, 160)), 1);
    }

    #[test]
    fn other_home_nodes_keep_an_expiry_for_a_limited_time() {
        let (mut home, found) = (ExpiryEvents::default(), vec![expiry(1, 50), expiry(2, 5_000)]);
        assert_eq!(home.split(found.clone(), |_| false), (Vec::new(), found.clone()));
        home.looked(50 + KEPT_MS + 1);
        assert_eq!(home.split(found, |_| false).1, [expiry(2, 5_000)]);
    }

    #[test]
    fn a_successor_skips_what_it_was_told_of() {
        let (mut first, mut successor) = (ExpiryEvents::default(), ExpiryEvents::default());
        [1, 2].into_iter().for_each(|key| first.mark_announced(expiry(key, 5).published()));
        first.announced().for_each(|published| successor.mark_announced(published));
        assert_eq!(successor.split([1, 2, 3].map(|key| expiry(key, 5)).into(), |_| true).0, [expiry(3, 5)]);
    }

    #[test]
    fn any_number_of_expiries_is_published_with_bounded_memory() {
        let (mut home, last_ms) = (ExpiryEvents::default(), ANNOUNCED_MAX as u64);
        assert!((0..=last_ms).all(|at_ms| publish(&mut home, expiry(1, at_ms)) == 1));
        assert_eq!((home.announced().count(), publish(&mut home, expiry(1, last_ms))), (ANNOUNCED_MAX, 0));
    }

    /// An event among three home nodes: a key expires, a node polls, or a node dies and the others detect it.
    #[derive(Clone, Copy, Debug)]
    enum Event {
        Expires(u8),
        Polls(usize),
        Dies(usize),
    }

    fn event() -> impl Strategy<Value = Event> {
        prop_oneof![
            4 => any::<u8>().prop_map(Event::Expires),
            8 => (0..3usize).prop_map(Event::Polls),
            1 => (0..3usize).prop_map(Event::Dies),
        ]
    }

    proptest! {
        /// Each expiry is published at least once, with at most one duplicate for each node that dies.
        #[test]
        fn each_expiry_is_published_by_one_home_node(events in prop::collection::vec(event(), 1..80), may_die: bool) {
            let mut homes: Vec<ExpiryEvents> = (0..3).map(|_| ExpiryEvents::default()).collect();
            let (mut alive, mut expired) = ([true; 3], Vec::new());
            let mut announced: BTreeMap<(u64, StorageKey), usize> = BTreeMap::new();
            let mut poll = |homes: &mut [ExpiryEvents], at: usize, alive: [bool; 3], expired: &[Expiry], now_ms: u64| {
                // A node finds the expired keys again on every poll.
                let first = alive.iter().position(|is_alive| *is_alive);
                for expiry in homes[at].split(expired.to_vec(), |_| first == Some(at)).0 {
                    homes[at].mark_announced(expiry.published());
                    *announced.entry((expiry.at_ms, expiry.key)).or_default() += 1;
                }
                homes[at].looked(now_ms);
            };
            let all = events.len() as u64;
            for (now_ms, event) in (1..).zip(events) {
                match event {
                    Event::Expires(key) => expired.push(expiry(key, now_ms)),
                    Event::Polls(at) if alive[at] => poll(&mut homes, at, alive, &expired, now_ms),
                    Event::Dies(at) if may_die && alive.iter().filter(|is_alive| **is_alive).count() > 1 => alive[at] = false,
                    Event::Polls(_) | Event::Dies(_) => {}
                }
            }
            for at in (0..3).filter(|at| alive[*at]) {
                poll(&mut homes, at, alive, &expired, all + 1);
            }
            let deaths = alive.iter().filter(|is_alive| !**is_alive).count();
            for expiry in expired {
                let times = announced.get(&(expiry.at_ms, expiry.key)).copied().unwrap_or(0);
                prop_assert!((1..=1 + deaths).contains(&times), "published {times} times after {deaths} deaths");
            }
        }
    }
}
