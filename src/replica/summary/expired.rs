//! Finds the keys that have expired on this node, for expiry notifications.
//!
//! # Contract
//! - While nothing watches for expiries, overwriting a key that has an expiry costs one check of a number, and other
//!   operations cost nothing.
//! - Only the keys that the [due index](super::due_index) names are read.
//! - If an expired key is overwritten or garbage-collected before the search finds it, that operation records it.
//! - Memory is bounded: at most [`NOTED_MAX`] keys are recorded between two calls of [`Replica::take_expired`].
//!
//! [`NOTED_MAX`]: buffer::NOTED_MAX

pub mod buffer;

use super::due::DueBefore;
use super::due_index::Consumer;
use crate::domain::object::indexed::Indexed;
use crate::dynamo::expiry_events::Expiry;
use crate::dynamo::message::keys::State;
use crate::replica::Replica;
use crate::storage::error::StorageError;

impl Replica {
    /// The limits of a search at this time.
    pub fn expired_before(&self, now_ms: u64) -> DueBefore {
        [if self.expired.watches_keys() { now_ms + 1 } else { 0 }, now_ms + 1, now_ms + 1]
    }

    /// Records a page of the keys and fields that have expired. Returns whether there are more. Reads the disk.
    pub fn look_for_expired(&self, now_ms: u64) -> Result<bool, StorageError> {
        self.visit_due(Consumer::Events, self.expired_before(now_ms), &mut |key, record| {
            let Some((key, object)) = self.scanned(key.database(), key.as_bytes(), record.map(|record| &record[..]))
            else {
                return Ok(());
            };
            match State::until_ms_of(&object) {
                0 => {}
                at_ms if at_ms <= now_ms => self.expired.found(key, &object, at_ms, false),
                _ => {
                    let of_index = |index: &Indexed| index.nearest_sibling_deadlines(now_ms);
                    let nearest =
                        if record.is_none() { self.store.read_indexed(key.as_bytes(), of_index)? } else { None };
                    let nearest = nearest.unwrap_or_else(|| object.nearest_deadlines(now_ms));
                    nearest.next.into_iter().for_each(|at_ms| self.remind(Consumer::Events, at_ms, &key));
                    self.expired.found_fields(&key, nearest);
                }
            }
            Ok(())
        })
    }

    /// Returns the expiries recorded since the last call, and whether others may have been dropped for lack of room.
    pub fn take_expired(&self) -> (Vec<Expiry>, bool) {
        let noted = std::mem::take(&mut *self.expired.noted.lock());
        let is_full = noted.len() >= buffer::NOTED_MAX;
        (noted, is_full)
    }
}

#[cfg(test)]
mod tests {
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::key::StorageKey;
    use crate::domain::object::Object;
    use crate::domain::object::Sibling;
    use crate::replica::summary::expired::buffer::ExpiredKeys;
    use bytes::Bytes;

    fn object(hlc: u64, expiry: Option<u64>) -> Object {
        let dot = Dot { hlc: Hlc(hlc), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(1) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from_static(b"v")), expiry));
        object
    }

    #[test]
    fn replacing_an_expired_value_records_an_expiry_but_extending_it_does_not() {
        let (expired, key) = (ExpiredKeys::default(), StorageKey::new(0, b"k").unwrap());
        let noted = |before: &Object, after: &Object| {
            expired.note(&key, before, after, 100);
            expired.noted.lock().drain(..).map(|expiry| expiry.at_ms).collect::<Vec<_>>()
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
