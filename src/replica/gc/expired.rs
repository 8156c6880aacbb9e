//! Finds the expired keys and hash fields, so that they can be replaced by tombstones while garbage collection is
//! stalled.

use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::disposal::DisposalBounds;
use crate::domain::object::field_expiry::earlier;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held;
use crate::dynamo::message::keys::State;
use crate::replica::Replica;
use crate::replica::summary::due_index::Consumer;
use crate::storage::error::StorageError;
use bytes::Bytes;

/// The maximum number of fields that one search returns for one hash, and for all of them.
const FIELDS_MAX: usize = 4096;
const ALL_FIELDS_MAX: usize = 1 << 16;

/// A local copy that has expired, or a hash with expired fields.
#[derive(Clone, Debug)]
pub struct ExpiredCopy {
    pub key: StorageKey,
    /// When its last value or the first of `fields` expired, in Unix milliseconds.
    pub expired_ms: u64,
    /// The size of its values.
    pub bytes: usize,
    /// The summary of a collection that has an index.
    pub summary: Option<Summary>,
    /// The expired fields of a hash that still has live ones.
    pub fields: Vec<Bytes>,
    /// Whether the copy, or one of its fields, is [disposable](crate::domain::object::disposal).
    pub is_disposable: bool,
}

impl Replica {
    /// Returns the copies of these keys that are due within `bounds`. `due_ms` returns when a copy is due, which may be later
    /// than its expiry. The caller must set a [reminder](Replica::remind) for the copies that it wants to get again. Reads
    /// the disk.
    pub fn expired_copies(
        &self,
        keys: &[StorageKey],
        bounds: DisposalBounds,
        due_ms: &dyn Fn(&ExpiredCopy) -> u64,
    ) -> Result<Vec<ExpiredCopy>, StorageError> {
        let (mut found, mut fields, until_ms) = (Vec::new(), 0, bounds.until_ms);
        self.visit_keys(Consumer::Replacer, keys, &mut |key, record| {
            if let Some(copy) = self.expiring_copy(key.clone(), record, bounds) {
                match if copy.expired_ms > until_ms { copy.expired_ms } else { due_ms(&copy) } {
                    at_ms if at_ms <= until_ms && fields < ALL_FIELDS_MAX => {
                        fields += copy.fields.len();
                        found.push(copy);
                    }
                    at_ms => self.remind(Consumer::Replacer, at_ms, key),
                }
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Whether each of these fields is disposable here, or the whole key if there are none. Returns `None` if the copy
    /// cannot be read. Reads the disk.
    pub fn disposable(&self, key: &StorageKey, fields: &[Bytes], bounds: DisposalBounds) -> Option<Vec<bool>> {
        let of_index = |index: &Indexed| match fields {
            [] => vec![index.is_disposable(bounds)],
            _ => fields.iter().map(|name| index.is_disposable_field(name, bounds)).collect(),
        };
        self.inspect_index(key, of_index).or_else(|| {
            let record = self.store.get(key.as_bytes()).ok()?;
            let object = record.as_ref().map(Record::decode).transpose().ok()?.unwrap_or_default().object;
            if fields.is_empty() {
                return Some(vec![object.is_disposable(bounds)]);
            }
            let kept = object.kept_names(bounds);
            Some(fields.iter().map(|name| !kept.contains(&name[..])).collect())
        })
    }

    /// Describes a record if it or one of its fields has an expiry. A damaged record is left to anti-entropy.
    fn expiring_copy(&self, key: StorageKey, record: Option<&Bytes>, bounds: DisposalBounds) -> Option<ExpiredCopy> {
        let until_ms = bounds.until_ms;
        let whole = |expired_ms, bytes, summary, is_disposable| ExpiredCopy {
            key: key.clone(),
            expired_ms,
            bytes,
            summary,
            fields: Vec::new(),
            is_disposable,
        };
        let partial = |expired_ms, fields: Vec<Bytes>| {
            let (bytes, is_disposable) = (fields.iter().map(Bytes::len).sum(), !fields.is_empty());
            ExpiredCopy { fields, ..whole(expired_ms, bytes, None, is_disposable) }
        };
        let of_object = |object: &Object<Held>| match end_of(object) {
            Some(end) if end <= until_ms => Some(whole(end, object.value_bytes(), None, object.is_disposable(bounds))),
            end => {
                Some(partial(earlier(end, object.first_field_deadline())?, object.expired_names(bounds, FIELDS_MAX)))
            }
        };
        let of_index = |index: &Indexed| match index.end() {
            Some(end) if end <= until_ms => {
                Some(whole(end, index.bytes(), Some(index.summary(&key)), index.is_disposable(bounds)))
            }
            end => Some(partial(earlier(end, index.first_field_deadline())?, index.expired_names(bounds, FIELDS_MAX))),
        };
        let decoded = |record: &Bytes| of_object(&Record::decode(record).ok()?.object);
        match record {
            Some(record) => decoded(record),
            None => {
                self.inspect_index(&key, of_index).unwrap_or_else(|| decoded(&self.store.get(key.as_bytes()).ok()??))
            }
        }
    }
}

/// When the last of an object's values expires. Returns `None` if it has no value, or one that never expires.
fn end_of(object: &Object<Held>) -> Option<u64> {
    Some(State::until_ms_of(object)).filter(|until_ms| (1..u64::MAX).contains(until_ms))
}
