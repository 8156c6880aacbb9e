//! Finds the expired keys and hash fields, so that they can be replaced by tombstones while garbage collection is
//! stalled.

use super::candidates::state::end_of;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::disposal::DisposalBounds;
use crate::domain::object::field_expiry::earlier;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::record::Record;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Held;
use crate::dynamo::merkle::tree::Run;
use crate::replica::Replica;
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::ops::ControlFlow;

/// The maximum number of copies that one search returns.
const FOUND_MAX: usize = 4096;

/// The maximum number of fields that one search returns for one hash, and for all of them.
const FIELDS_MAX: usize = 4096;
const ALL_FIELDS_MAX: usize = 1 << 16;

/// A local copy that has expired, or a hash with expired fields.
#[derive(Clone, Debug)]
pub struct ExpiredCopy {
    /// The key.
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
    /// Returns the copies in these leaves, which must be in ascending order, that are due within `bounds`. `due_ms`
    /// returns when a copy is due, which may be later than its expiry. The caller must
    /// [note](super::candidates::state::GcCandidates::note_expiry) the copies that it wants to get again. Reads the
    /// disk.
    pub fn expired_copies(
        &self,
        (database, leaves): (u8, &[u32]),
        bounds: DisposalBounds,
        due_ms: &dyn Fn(&ExpiredCopy) -> u64,
    ) -> Result<Vec<ExpiredCopy>, StorageError> {
        leaves.iter().for_each(|leaf| self.gc_candidates.unmark_expiry(database, *leaf));
        let (mut found, mut fields, until_ms) = (Vec::new(), 0, bounds.until_ms);
        self.scan_unmarked(database, leaves, &mut |near| {
            let (from, to) = Run::range_of_leaves(near[0], near[near.len() - 1] - near[0] + 1);
            self.store.scan_objects(&from, to.as_ref().map(|to| to.as_slice()), Skip::Indexed, &mut |key, value| {
                let key = StorageKey::from_bytes(Bytes::copy_from_slice(key))
                    .filter(|key| key.database() == database && near.binary_search(&Run::leaf_of(key.token())).is_ok());
                if let Some(copy) = key.and_then(|key| self.expiring_copy(key, value, bounds)) {
                    match if copy.expired_ms > until_ms { copy.expired_ms } else { due_ms(&copy) } {
                        at_ms if at_ms <= until_ms && found.len() < FOUND_MAX && fields < ALL_FIELDS_MAX => {
                            fields += copy.fields.len();
                            found.push(copy);
                        }
                        at_ms => self.gc_candidates.note_expiry(&copy.key, at_ms),
                    }
                }
                ControlFlow::Continue(())
            })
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

    /// Describes a scanned record if it or one of its fields has an expiry. A damaged record is left to anti-entropy.
    fn expiring_copy(&self, key: StorageKey, record: Option<&[u8]>, bounds: DisposalBounds) -> Option<ExpiredCopy> {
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
            Some(record) => decoded(&Bytes::copy_from_slice(record)),
            None => {
                self.inspect_index(&key, of_index).unwrap_or_else(|| decoded(&self.store.get(key.as_bytes()).ok()??))
            }
        }
    }
}
