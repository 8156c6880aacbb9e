//! Decides which expiries are wanted, and describes those that a record shows.

use crate::domain::key::{KEY_BYTES_MAX, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::field_expiry::NearestDeadlines;
use crate::domain::object::value::Value;
use crate::dynamo::expiry_events::{Expired, Expiry};
use crate::dynamo::message::keys::State;
use bytes::Bytes;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The largest key and field that fit into one entry of the due index.
const NAMES_BYTES_MAX: usize = 2 * KEY_BYTES_MAX - 64;

#[derive(Debug)]
pub struct ExpiryFilter {
    /// The earliest expiry time to record, in Unix milliseconds, or `u64::MAX` if recording is off.
    from_ms: AtomicU64,
    /// The earliest expiry time to record for whole keys, in addition to `from_ms`. It is `u64::MAX` while only the
    /// expiries of hash fields are recorded.
    keys_from_ms: AtomicU64,
    /// Whether a recount may have discarded expiries, so that client-side caches have to be flushed.
    pub has_lost: AtomicBool,
}

impl Default for ExpiryFilter {
    fn default() -> ExpiryFilter {
        ExpiryFilter { from_ms: u64::MAX.into(), keys_from_ms: 0.into(), has_lost: false.into() }
    }
}

impl ExpiryFilter {
    /// Whether expiries are being recorded.
    pub fn is_watched(&self) -> bool {
        self.from_ms() != u64::MAX
    }

    /// The earliest expiry time to record, in Unix milliseconds, or `u64::MAX` if recording is off.
    pub fn from_ms(&self) -> u64 {
        self.from_ms.load(Ordering::Relaxed)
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

    /// Extends what is being recorded back to the expiries from `from_ms` on.
    pub fn look_back(&self, from_ms: u64) {
        for start in [&self.from_ms, &self.keys_from_ms] {
            let earlier = |old: u64| (old != u64::MAX).then(|| old.min(from_ms));
            // An error only means that recording is off.
            let _ = start.fetch_update(Ordering::Relaxed, Ordering::Relaxed, earlier);
        }
    }

    /// Whether the expiries of keys are wanted, and not only those of hash fields.
    pub fn watches_keys(&self) -> bool {
        self.keys_from_ms.load(Ordering::Relaxed) != u64::MAX
    }

    /// The expiry of a whole key.
    pub(super) fn of_key<V: Value>(&self, key: StorageKey, object: &Object<V>, at_ms: u64) -> Option<Expiry> {
        let field = object.nearest_deadlines(at_ms).passed.filter(|(at, _)| *at == at_ms).map(|(_, name)| name);
        let what = if field.is_some() { Expired::LastField } else { Expired::Key };
        self.if_wanted(key, at_ms, what, field)
    }

    /// The expiry of the field that has expired last, if any, in a hash that still exists.
    pub(super) fn of_fields(&self, key: &StorageKey, nearest: NearestDeadlines) -> Option<Expiry> {
        let (at_ms, name) = nearest.passed?;
        self.if_wanted(key.clone(), at_ms, Expired::Fields, Some(name))
    }

    /// The expiry that a change may erase from its record.
    pub(in crate::replica) fn of_change<V: Value>(
        &self,
        key: &StorageKey,
        before: &Object<V>,
        after: &Object<V>,
        now_ms: u64,
    ) -> Option<Expiry> {
        let at_ms = State::until_ms_of(before);
        if at_ms == 0 || at_ms > now_ms {
            return self.of_fields(key, before.nearest_deadlines(now_ms));
        }
        // If one of the values remains, the change extended its expiry or affected something else.
        let stays = |dot| after.sibling(&dot).is_some_and(|sibling| sibling.value.is_some());
        if before.siblings.iter().any(|sibling| sibling.value.is_some() && stays(sibling.dot)) {
            return None;
        }
        Some(Expiry { is_replaced: true, ..self.of_key(key.clone(), before, at_ms)? })
    }

    fn if_wanted(&self, key: StorageKey, at_ms: u64, what: Expired, field: Option<Bytes>) -> Option<Expiry> {
        let is_wanted = what != Expired::Key || at_ms >= self.keys_from_ms.load(Ordering::Relaxed);
        let name = field.as_deref().filter(|name| key.as_bytes().len() + name.len() <= NAMES_BYTES_MAX);
        // Copy the name, so that it does not keep its record or page in memory.
        (is_wanted && at_ms >= self.from_ms()).then(|| Expiry {
            key,
            at_ms,
            what,
            field: name.map(Bytes::copy_from_slice),
            is_replaced: false,
        })
    }
}
