//! The version of a key that `WATCH` records, in order to detect later changes.
//!
//! # Contract
//! [`WatchVersion::is_touched`] returns true if the given object shows a write that took effect after the version was
//! recorded: a new value, a delete, an expiry that was set or removed, or an increment. It also returns true if a value
//! that was live has expired. A write that had failed or was in flight when the version was recorded, and has become
//! visible only now, also counts if it left a value or if its timestamp is above what any home node considered causally
//! stable at the time.
//!
//! Garbage collection does not count as a change. It removes old context entries, tombstones and expired siblings, at
//! different times on different nodes. If an absent key is written, deleted and garbage-collected, all after the
//! version was recorded, no trace remains and the change is not detected; the key is absent, as it was before.

use super::Object;
use super::digest::{Digest, of_members};
use super::value::{Metadata, Value};
use crate::domain::causality::{Context, Hlc};
use crate::domain::key::StorageKey;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A key as a reader saw it. See the module.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WatchVersion {
    /// What was live.
    live: Digest,
    /// All that had been seen.
    seen: Context,
    /// What was seen lacks nothing from above it: no home had forgotten that.
    gc_watermark: Hlc,
}

impl WatchVersion {
    /// Takes the mark of what was read at `now_ms`. `gc_watermark`: no home that was read had a higher one.
    pub fn of(key: &StorageKey, object: &Object, now_ms: u64, gc_watermark: Hlc) -> WatchVersion {
        WatchVersion { live: live(key, object, now_ms), seen: object.context.clone(), gc_watermark }
    }

    /// The mark of a key whose live siblings have this digest, and which has seen that; as if nothing were settled.
    pub(super) fn with(live: Digest, seen: Context) -> WatchVersion {
        WatchVersion { live, seen, gc_watermark: Hlc(0) }
    }

    /// The same mark, where no home that was read had a higher GC watermark than this.
    pub fn settled(self, gc_watermark: Hlc) -> WatchVersion {
        WatchVersion { gc_watermark, ..self }
    }

    /// As it is told to who has [asked](crate::domain::collection::AccessPattern::Version) for it.
    pub fn encoded(&self) -> Bytes {
        postcard::to_allocvec(self).unwrap_or_default().into()
    }

    /// Reads that.
    pub fn decode(told: &[u8]) -> Option<WatchVersion> {
        postcard::from_bytes(told).ok()
    }

    /// The mark of a key without a value: only a live one touches it, whatever was there before.
    pub fn of_nothing(key: &StorageKey) -> WatchVersion {
        WatchVersion::of_live(key, &Metadata::default(), 0)
    }

    /// The mark of what lives alone: what came and went meanwhile does not touch it.
    pub fn of_live<V: Value>(key: &StorageKey, object: &Object<V>, now_ms: u64) -> WatchVersion {
        WatchVersion { live: live(key, object, now_ms), seen: Context::new(), gc_watermark: Hlc(u64::MAX) }
    }

    /// Whether the key was touched since, as far as the object, read at `now_ms`, shows.
    pub fn is_touched<V: Value>(&self, key: &StorageKey, object: &Object<V>, now_ms: u64) -> bool {
        self.is_touched_by(&WatchVersion::with(live(key, object, now_ms), object.context.clone()))
    }

    /// The same, as far as a later mark shows.
    pub fn is_touched_by(&self, later: &WatchVersion) -> bool {
        let unseen =
            |(actor, hlc): &(_, Hlc)| *hlc > self.gc_watermark && self.seen.get(actor).is_none_or(|seen| seen < *hlc);
        self.live != later.live || later.seen.entries().iter().any(unseen)
    }

    /// About how much memory it takes, in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<WatchVersion>() + size_of_val(self.seen.entries())
    }
}

/// The digest of what a reader sees.
fn live<V: Value>(key: &StorageKey, object: &Object<V>, now_ms: u64) -> Digest {
    if object.live(now_ms).any(|sibling| sibling.name.is_some()) {
        // They may be millions, and are not copied.
        let digests = object.live(now_ms).fold(0u128, |sum, sibling| sum.wrapping_add(sibling.digest()));
        return of_members(digests, object.lifetime, key);
    }
    let siblings = object.live(now_ms).cloned().collect();
    Object { context: Context::new(), siblings, lifetime: object.lifetime }.digest(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Dot, NodeTag};
    use crate::domain::object::Sibling;
    use crate::domain::policy::Conflict;
    use proptest::prelude::*;

    const NOW_MS: u64 = 1_000;

    fn key() -> StorageKey {
        StorageKey::new(0, b"k").unwrap()
    }

    fn dot(node: u64, hlc: u64) -> Dot {
        Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(node), actor_epoch: Hlc(1) } }
    }

    /// A sibling of node 1; `value` `None`: a tombstone.
    fn sibling(hlc: u64, value: Option<&'static str>, expiry: Option<u64>) -> Sibling {
        Sibling::new(dot(1, hlc), NodeTag(1), value.map(Bytes::from), expiry)
    }

    fn object(siblings: Vec<Sibling>) -> Object {
        let mut context = Context::new();
        siblings.iter().for_each(|sibling| context.add(sibling.dot));
        Object { context, siblings, ..Object::default() }
    }

    fn touched(before: &Object, after: &Object, now_ms: u64) -> bool {
        WatchVersion::of(&key(), before, NOW_MS, Hlc(0)).is_touched(&key(), after, now_ms)
    }

    #[test]
    fn a_value_that_expired_since_is_touched_and_one_that_had_expired_before_is_not() {
        let expiring = object(vec![sibling(5, Some("v"), Some(NOW_MS + 10))]);
        assert!(!touched(&expiring, &expiring, NOW_MS + 9));
        assert!(touched(&expiring, &expiring, NOW_MS + 10));
        let expired = object(vec![sibling(5, Some("v"), Some(NOW_MS))]);
        assert!(!touched(&expired, &expired, NOW_MS + 9));
        assert!(!touched(&expired, &Object::default(), NOW_MS + 9), "and swept away meanwhile");
    }

    #[test]
    fn nothing_is_touched_by_what_lives_and_not_by_what_is_gone() {
        let nothing = WatchVersion::of_nothing(&key());
        let gone = object(vec![sibling(5, None, None), sibling(6, Some("v"), Some(NOW_MS))]);
        assert!(!nothing.is_touched(&key(), &Metadata::default(), NOW_MS));
        assert!(!nothing.is_touched(&key(), &gone, NOW_MS));
        assert!(nothing.is_touched(&key(), &gone, NOW_MS - 1));
    }

    #[test]
    fn written_and_deleted_again_is_touched() {
        assert!(touched(&Object::default(), &object(vec![sibling(9, None, None)]), NOW_MS));
        assert!(touched(&object(vec![sibling(5, None, None)]), &object(vec![sibling(9, None, None)]), NOW_MS));
    }

    #[test]
    fn an_expiry_or_an_increment_is_a_touch() {
        let before = object(vec![sibling(5, Some("1"), None)]);
        let mut expires = before.clone();
        expires.expire(NOW_MS, Hlc(9), Some(NOW_MS + 100));
        assert!(touched(&before, &expires, NOW_MS));
        let mut counted = before.clone();
        counted.siblings[0].increments.push((dot(2, 1).actor, Hlc(9), 1));
        assert!(touched(&before, &counted, NOW_MS));
    }

    #[test]
    fn what_another_home_has_not_forgotten_yet_is_no_touch() {
        // The reader saw homes that had forgotten the tombstone and node 2's old write; the next one asked has not.
        let mut longer = object(vec![sibling(5, None, None)]);
        longer.context.add(dot(2, 3));
        let mark = WatchVersion::of(&key(), &Object::default(), NOW_MS, Hlc(5));
        assert!(!mark.is_touched(&key(), &longer, NOW_MS));
        assert!(WatchVersion::of(&key(), &Object::default(), NOW_MS, Hlc(4)).is_touched(&key(), &longer, NOW_MS));
    }

    proptest! {
        /// Any write after the mark is noticed through any copy that has it; without one, no copy that was there counts.
        #[test]
        fn whatever_is_written_is_noticed(
            before in proptest::collection::vec((1u64..4, any::<bool>()), 0..4),
            after in proptest::collection::vec((1u64..4, 0u8..3), 0..4),
        ) {
            let (mut copy, mut hlc) = (Object::default(), 10);
            for (node, lives) in before {
                hlc += 1;
                let value = lives.then(|| Bytes::from_static(b"v"));
                copy.overwrite(Sibling::new(dot(node, hlc), NodeTag(node), value, None));
            }
            let mark = WatchVersion::of(&key(), &copy, NOW_MS, Hlc(10));
            prop_assert!(!mark.is_touched(&key(), &copy, NOW_MS));
            let (stale, mut changed) = (copy.clone(), false);
            for (node, what) in after {
                hlc += 1;
                match what {
                    0 => copy.overwrite(Sibling::new(dot(node, hlc), NodeTag(node), Some(Bytes::from_static(b"v")), None)),
                    1 => copy.overwrite(Sibling::new(dot(node, hlc), NodeTag(node), None, None)),
                    _ if copy.live(NOW_MS).next().is_some() => copy.expire(NOW_MS, Hlc(hlc), Some(NOW_MS + hlc)),
                    _ => continue,
                }
                changed = true;
            }
            let read = copy.merge(stale, Conflict::Siblings);
            prop_assert_eq!(mark.is_touched(&key(), &read, NOW_MS), changed);
        }
    }
}
