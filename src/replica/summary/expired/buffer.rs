//! A bounded buffer of the keys that have expired, from which expiry events are published.

use crate::domain::key::{KEY_BYTES_MAX, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::field_expiry::NearestDeadlines;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::value::Value;
use crate::dynamo::expiry_events::{Expired, Expiry, Published};
use crate::dynamo::message::keys::State;
use bytes::Bytes;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum number of buffered keys.
pub(super) const NOTED_MAX: usize = 1 << 18;

/// The expired keys whose events have not been published yet.
#[derive(Debug)]
pub struct ExpiredKeys {
    /// The earliest expiry time to record, in Unix milliseconds, or `u64::MAX` if recording is off.
    from_ms: AtomicU64,
    /// The earliest expiry time to record for whole keys, in addition to `from_ms`. It is `u64::MAX` while only the
    /// expiries of hash fields are recorded.
    keys_from_ms: AtomicU64,
    pub(super) noted: Mutex<Vec<Expiry>>,
    /// What other nodes have published since the last search.
    published: Mutex<Vec<Published>>,
}

impl Default for ExpiredKeys {
    fn default() -> ExpiredKeys {
        ExpiredKeys {
            from_ms: AtomicU64::new(u64::MAX),
            keys_from_ms: AtomicU64::new(0),
            noted: Mutex::default(),
            published: Mutex::default(),
        }
    }
}

impl ExpiredKeys {
    /// Whether expiries are being recorded.
    pub fn is_watched(&self) -> bool {
        self.from_ms() != u64::MAX
    }

    /// The earliest expiry time to record, in Unix milliseconds, or `u64::MAX` if recording is off.
    pub fn from_ms(&self) -> u64 {
        self.from_ms.load(Ordering::Relaxed)
    }

    /// Records the events of another node. One that is dropped may be repeated.
    pub fn note_published(&self, events: Vec<Published>) {
        let mut published = self.published.lock();
        if self.is_watched() && published.len() < NOTED_MAX {
            published.extend(events);
        }
    }

    /// Takes the events of other nodes.
    pub fn take_published(&self) -> Vec<Published> {
        std::mem::take(&mut self.published.lock())
    }

    /// The number of buffered keys.
    pub fn waiting(&self) -> usize {
        self.noted.lock().len()
    }

    /// Ignores expiries before `from_ms` from now on. Has no effect if recording is off.
    pub fn forget_before(&self, from_ms: u64) {
        let later = |old: u64| (old != u64::MAX).then(|| old.max(from_ms));
        // An error only means that recording is off.
        let _ = self.from_ms.fetch_update(Ordering::Relaxed, Ordering::Relaxed, later);
    }

    /// Starts recording the expiries from `from_ms` on, or stops if it is `None`.
    pub fn watch(&self, from_ms: Option<u64>) {
        self.from_ms.store(from_ms.unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Starts recording the expiries of whole keys from `from_ms` on, unless they are already being recorded. With
    /// `None`, only fields are recorded.
    pub fn watch_keys(&self, from_ms: Option<u64>) {
        if from_ms.is_none() || !self.is_watched() || !self.watches_keys() {
            self.keys_from_ms.store(from_ms.unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    /// Whether the expiries of keys are wanted, and not only those of hash fields.
    pub fn watches_keys(&self) -> bool {
        self.keys_from_ms.load(Ordering::Relaxed) != u64::MAX
    }

    /// Records an expired key.
    pub(in crate::replica::summary) fn found<V: Value>(
        &self,
        key: StorageKey,
        object: &Object<V>,
        at_ms: u64,
        is_replaced: bool,
    ) {
        let field = object.nearest_deadlines(at_ms).passed.filter(|(at, _)| *at == at_ms).map(|(_, name)| name);
        let what = if field.is_some() { Expired::LastField } else { Expired::Key };
        self.record(Expiry { key, at_ms, what, field, is_replaced });
    }

    /// Records the field that has expired last, if any, in a hash that still exists.
    pub(in crate::replica::summary) fn found_fields(&self, key: &StorageKey, nearest: NearestDeadlines) {
        if let Some((at_ms, name)) = nearest.passed {
            self.record(Expiry {
                key: key.clone(),
                at_ms,
                what: Expired::Fields,
                field: Some(name),
                is_replaced: false,
            });
        }
    }

    /// Records the expired fields of a large hash, before a change that may remove them.
    #[inline]
    pub(in crate::replica) fn note_index(&self, key: &StorageKey, indexed: &Indexed, now_ms: u64) {
        if self.is_watched() && !indexed.is_over(now_ms) {
            self.found_fields(key, indexed.nearest_deadlines(now_ms));
        }
    }

    fn record(&self, expiry: Expiry) {
        let is_wanted = expiry.what != Expired::Key || expiry.at_ms >= self.keys_from_ms.load(Ordering::Relaxed);
        if expiry.at_ms >= self.from_ms() && is_wanted {
            let mut noted = self.noted.lock();
            if noted.len() < NOTED_MAX && noted.last() != Some(&expiry) {
                // Copy the name, so that it does not keep its record or page in memory.
                let field =
                    expiry.field.as_deref().filter(|name| name.len() <= KEY_BYTES_MAX).map(Bytes::copy_from_slice);
                noted.push(Expiry { field, ..expiry });
            }
        }
    }

    /// Records the key if this change replaces values that had expired.
    pub(in crate::replica) fn note<V: Value>(
        &self,
        key: &StorageKey,
        before: &Object<V>,
        after: &Object<V>,
        now_ms: u64,
    ) {
        let at_ms = State::until_ms_of(before);
        if at_ms == 0 || at_ms > now_ms {
            return self.found_fields(key, before.nearest_deadlines(now_ms));
        }
        // If one of the values remains, the change extended its expiry or affected something else.
        let stays = |dot| after.sibling(&dot).is_some_and(|sibling| sibling.value.is_some());
        let mut values = before.siblings.iter().filter(|sibling| sibling.value.is_some());
        if values.all(|sibling| !stays(sibling.dot)) {
            self.found(key.clone(), before, at_ms, true);
        }
    }
}
