//! Finds the keys that have expired on this node, for expiry notifications.
//!
//! # Contract
//! - While nothing watches for expiries, overwriting a key that has an expiry costs one check of a number, and other
//!   operations cost nothing.
//! - Only the keys that the [due index](super::due_index) names are read.
//! - If an expired key is overwritten or garbage-collected before the search finds it, that operation adds the
//!   expiry to the due index. The index spills to disk, so it holds any number of them.

pub mod filter;

use super::due::DueBefore;
use super::due_index::{Consumer, UNPUBLISHED};
use crate::domain::key::StorageKey;
use crate::domain::object::indexed::Indexed;
use crate::dynamo::expiry_events::Expiry;
use crate::dynamo::message::keys::State;
use crate::dynamo::message::transaction::decode;
use crate::replica::Replica;
use crate::storage::error::StorageError;

impl Replica {
    /// The limits of a search at this time.
    fn expired_before(&self, now_ms: u64) -> DueBefore {
        [if self.expired.watches_keys() { now_ms + 1 } else { 0 }, now_ms + 1, now_ms + 1]
    }

    /// Whether a search may find anything. Does not read the disk.
    pub fn has_expiries(&self, now_ms: u64) -> bool {
        let has_queued = self.summaries.tally.lock().due.is_due(UNPUBLISHED, now_ms + 1);
        has_queued || (self.expired.is_watched() && self.is_due(Consumer::Events, self.expired_before(now_ms)))
    }

    /// Moves a page of expiries from the due index to `found`. Returns whether there are more. Reads the disk.
    pub fn take_expiries(&self, now_ms: u64, found: &mut Vec<Expiry>) -> Result<bool, StorageError> {
        let has_more_records = self.expired.is_watched() && self.read_expiries(now_ms, found)?;
        let _reading = self.summaries.layers.read_recursive();
        let (queued, has_more) = self.step(UNPUBLISHED, now_ms + 1)?;
        found.extend(queued.iter().filter_map(|entry| decode::<Expiry>(entry.key.get(size_of::<u64>()..)?)));
        Ok(has_more || has_more_records)
    }

    fn read_expiries(&self, now_ms: u64, found: &mut Vec<Expiry>) -> Result<bool, StorageError> {
        self.visit_due(Consumer::Events, self.expired_before(now_ms), &mut |key, record| {
            let Some((key, object)) = self.scanned(key.database(), key.as_bytes(), record.map(|record| &record[..]))
            else {
                return Ok(());
            };
            match State::until_ms_of(&object) {
                0 => {}
                at_ms if at_ms <= now_ms => found.extend(self.expired.of_key(key, &object, at_ms)),
                _ => {
                    let of_index = |index: &Indexed| index.nearest_sibling_deadlines(now_ms);
                    let nearest =
                        if record.is_none() { self.store.read_indexed(key.as_bytes(), of_index)? } else { None };
                    let nearest = nearest.unwrap_or_else(|| object.nearest_deadlines(now_ms));
                    nearest.next.into_iter().for_each(|at_ms| self.remind(Consumer::Events, at_ms, &key));
                    found.extend(self.expired.of_fields(&key, nearest));
                }
            }
            Ok(())
        })
    }

    /// Lets a search find an expiry from the given time on, whatever becomes of its record.
    pub fn queue_expiry(&self, from_ms: u64, expiry: &Expiry) {
        // The deadline comes first, so that expiries that are postponed together keep their order.
        let entry = postcard::to_extend(expiry, expiry.at_ms.to_be_bytes().to_vec()).expect("a vector can grow");
        self.summaries.tally.lock().due.enqueue(UNPUBLISHED, from_ms, &entry);
    }

    /// Queues the expired fields of a large hash, before a change that may remove them.
    #[inline]
    pub(in crate::replica) fn queue_expired_fields(&self, key: &StorageKey, indexed: &Indexed, now_ms: u64) {
        if self.expired.is_watched()
            && !indexed.is_over(now_ms)
            && let Some(expiry) = self.expired.of_fields(key, indexed.nearest_deadlines(now_ms))
        {
            self.queue_expiry(expiry.at_ms, &expiry);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::key::StorageKey;
    use crate::domain::object::{Object, Sibling};
    use crate::replica::summary::expired::filter::ExpiryFilter;
    use bytes::Bytes;

    fn object(hlc: u64, expiry: Option<u64>) -> Object {
        let dot = Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(1) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from_static(b"v")), expiry));
        object
    }

    #[test]
    fn replacing_an_expired_value_records_an_expiry_but_extending_it_does_not() {
        let (expired, key) = (ExpiryFilter::default(), StorageKey::new(0, b"k").unwrap());
        let noted = |before: &Object, after: &Object| {
            Vec::from_iter(expired.of_change(&key, before, after, 100).map(|expiry| expiry.at_ms))
        };
        assert!(noted(&object(5, Some(60)), &object(6, None)).is_empty(), "recording is off");
        expired.watch(Some(50));
        assert_eq!(noted(&object(5, Some(60)), &object(6, None)), [60]);
        assert_eq!(noted(&object(5, Some(60)), &Object::default()), [60], "garbage-collected");
        assert!(noted(&object(5, Some(60)), &object(5, Some(500))).is_empty(), "the expiry was extended");
        assert!(noted(&object(5, Some(101)), &object(6, None)).is_empty(), "the value had not expired");
        assert!(noted(&object(5, Some(49)), &object(6, None)).is_empty(), "it expired before recording began");
        assert!(noted(&Object::default(), &object(6, Some(1))).is_empty(), "the key did not exist");
        expired.watch_keys(None);
        assert!(noted(&object(5, Some(60)), &object(6, None)).is_empty(), "only fields are watched");
    }
}
