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
//!
//! A [narrowed](WatchVersion::narrowed) version of a [`stream`] ignores the writes to its consumer groups.

pub mod stream;

use super::Object;
use super::digest::{Digest, of_members};
use super::value::{Metadata, Value};
use crate::domain::causality::{Context, Hlc};
use crate::domain::key::StorageKey;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use stream::Outline;

/// The state of a key when it was read.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WatchVersion {
    /// The digest of the live siblings.
    live: Digest,
    seen: Context,
    /// The context is complete above this timestamp, because no home node had garbage-collected further.
    gc_watermark: Hlc,
    /// The digest of a stream's [`Outline`]. Only [`WatchVersion::encoded`] sends it, after the other fields.
    #[serde(skip)]
    outline: Option<Digest>,
}

impl WatchVersion {
    /// The version of an object that was read at `now_ms`. `gc_watermark` is an upper bound for the home nodes that
    /// were read.
    pub fn of(key: &StorageKey, object: &Object, now_ms: u64, gc_watermark: Hlc) -> WatchVersion {
        let version = WatchVersion::with(live(key, object, now_ms), object.context.clone());
        version.with_outline(key, Outline::of(object, now_ms)).settled(gc_watermark)
    }

    /// Builds a version from the digest of the live siblings and a context, assuming that nothing has been
    /// garbage-collected.
    pub(super) fn with(live: Digest, seen: Context) -> WatchVersion {
        WatchVersion { live, seen, gc_watermark: Hlc(0), outline: None }
    }

    pub(super) fn with_outline(self, key: &StorageKey, outline: Option<Outline>) -> WatchVersion {
        WatchVersion { outline: outline.map(|outline| outline.digest(key)), ..self }
    }

    /// A version that ignores the context, so that only a different digest counts as a change.
    fn of_digest(live: Digest) -> WatchVersion {
        WatchVersion::with(live, Context::new()).settled(Hlc(u64::MAX))
    }

    /// Reduces the version of a stream to its outline, if it has one. A node of release 0.8 would always find such a
    /// version changed.
    pub fn narrowed(self) -> WatchVersion {
        self.outline.map_or(self, WatchVersion::of_digest)
    }

    /// Sets the upper bound on the GC watermarks of the home nodes that were read.
    pub fn settled(self, gc_watermark: Hlc) -> WatchVersion {
        WatchVersion { gc_watermark, ..self }
    }

    /// Encodes the version as the reply to a [request](crate::domain::collection::AccessPattern::Version) for it.
    pub fn encoded(&self) -> Bytes {
        postcard::to_allocvec(&(self, self.outline)).unwrap_or_default().into()
    }

    pub fn decode(encoded: &[u8]) -> Option<WatchVersion> {
        let (version, rest) = postcard::take_from_bytes(encoded).ok()?;
        // Release 0.8 neither sends the outline nor reads it.
        Some(WatchVersion { outline: postcard::from_bytes(rest).unwrap_or_default(), ..version })
    }

    /// The version of a key without a value. Only a live value counts as a change, whatever the key's history is.
    pub fn of_nothing(key: &StorageKey) -> WatchVersion {
        WatchVersion::of_live(key, &Metadata::default(), 0)
    }

    /// A version that covers only the live siblings, and ignores values that are written and removed in between.
    pub fn of_live<V: Value>(key: &StorageKey, object: &Object<V>, now_ms: u64) -> WatchVersion {
        WatchVersion::of_digest(live(key, object, now_ms))
    }

    /// Whether an object that was read at `now_ms` has changed since this version.
    pub fn is_touched<V: Value>(&self, key: &StorageKey, object: &Object<V>, now_ms: u64) -> bool {
        self.is_touched_by(&WatchVersion::with(live(key, object, now_ms), object.context.clone()))
    }

    /// Whether a later version shows a change since this one.
    pub fn is_touched_by(&self, later: &WatchVersion) -> bool {
        let unseen =
            |(actor, hlc): &(_, Hlc)| *hlc > self.gc_watermark && self.seen.get(actor).is_none_or(|seen| seen < *hlc);
        let is_same = self.live == later.live || Some(self.live) == later.outline;
        !is_same || later.seen.entries().iter().any(unseen)
    }

    /// About how much memory the version takes, in bytes.
    pub fn bytes(&self) -> usize {
        size_of::<WatchVersion>() + size_of_val(self.seen.entries())
    }
}

/// The digest of what a reader sees.
fn live<V: Value>(key: &StorageKey, object: &Object<V>, now_ms: u64) -> Digest {
    if object.live(now_ms).any(|sibling| sibling.name.is_some()) {
        // There may be millions of members, so they are not copied.
        let digests = object.live(now_ms).fold(0u128, |sum, sibling| sum.wrapping_add(sibling.digest()));
        return of_members(digests, object.lifetime, key);
    }
    let siblings = object.live(now_ms).cloned().collect();
    Object { context: Context::new(), siblings, lifetime: object.lifetime }.digest(key)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::object::test_support::{concurrent, dot, key, sibling, value};
    use crate::domain::policy::Conflict;
    use proptest::prelude::*;

    const NOW_MS: u64 = 1_000;

    fn touched(before: &Object, after: &Object, now_ms: u64) -> bool {
        WatchVersion::of(&key(), before, NOW_MS, Hlc(0)).is_touched(&key(), after, now_ms)
    }

    #[test]
    fn only_an_expiry_after_the_watch_counts_as_a_change() {
        let expiring = concurrent([sibling(1, 5, Some("v"), Some(NOW_MS + 10))]);
        assert!(!touched(&expiring, &expiring, NOW_MS + 9));
        assert!(touched(&expiring, &expiring, NOW_MS + 10));
        let expired = concurrent([sibling(1, 5, Some("v"), Some(NOW_MS))]);
        assert!(!touched(&expired, &expired, NOW_MS + 9));
        assert!(!touched(&expired, &Object::default(), NOW_MS + 9), "even after garbage collection");
    }

    #[test]
    fn only_a_live_value_changes_the_version_of_an_absent_key() {
        let nothing = WatchVersion::of_nothing(&key());
        let gone = concurrent([sibling(1, 5, None, None), sibling(1, 6, Some("v"), Some(NOW_MS))]);
        assert!(!nothing.is_touched(&key(), &Metadata::default(), NOW_MS));
        assert!(!nothing.is_touched(&key(), &gone, NOW_MS));
        assert!(nothing.is_touched(&key(), &gone, NOW_MS - 1));
    }

    #[test]
    fn a_write_followed_by_a_delete_counts_as_a_change() {
        assert!(touched(&Object::default(), &concurrent([sibling(1, 9, None, None)]), NOW_MS));
        assert!(touched(&concurrent([sibling(1, 5, None, None)]), &concurrent([sibling(1, 9, None, None)]), NOW_MS));
    }

    #[test]
    fn an_expiry_or_an_increment_counts_as_a_change() {
        let before = concurrent([sibling(1, 5, Some("1"), None)]);
        let mut expires = before.clone();
        expires.expire(NOW_MS, Hlc(9), Some(NOW_MS + 100));
        assert!(touched(&before, &expires, NOW_MS));
        let mut counted = before.clone();
        counted.siblings[0].increments.push((dot(2, 1).actor, Hlc(9), 1.into()));
        assert!(touched(&before, &counted, NOW_MS));
    }

    #[test]
    fn garbage_that_another_home_node_still_has_is_not_a_change() {
        // The first read saw home nodes that had collected the tombstone and node 2's old write. The second sees one
        // that has not.
        let mut longer = concurrent([sibling(1, 5, None, None)]);
        longer.context.add(dot(2, 3));
        let mark = WatchVersion::of(&key(), &Object::default(), NOW_MS, Hlc(5));
        assert!(!mark.is_touched(&key(), &longer, NOW_MS));
        assert!(WatchVersion::of(&key(), &Object::default(), NOW_MS, Hlc(4)).is_touched(&key(), &longer, NOW_MS));
    }

    proptest! {
        /// Any copy that has a later write shows a change. Without such a write, no existing copy does.
        #[test]
        fn every_later_write_is_detected(
            before in proptest::collection::vec((1u64..4, any::<bool>()), 0..4),
            after in proptest::collection::vec((1u64..4, 0u8..3), 0..4),
        ) {
            let (mut copy, mut hlc) = (Object::default(), 10);
            for (node, lives) in before {
                hlc += 1;
                copy.overwrite(sibling(node, hlc, lives.then_some("v"), None));
            }
            let mark = WatchVersion::of(&key(), &copy, NOW_MS, Hlc(10));
            prop_assert!(!mark.is_touched(&key(), &copy, NOW_MS));
            let (stale, mut changed) = (copy.clone(), false);
            for (node, what) in after {
                hlc += 1;
                match what {
                    0 => copy.overwrite(value(node, hlc)),
                    1 => copy.overwrite(sibling(node, hlc, None, None)),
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
