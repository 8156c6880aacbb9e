//! The read budget of a client: how much its requests may keep of large values that are read for them.
//!
//! # Contract
//! - Large values are kept as long as they fit the ration and the node's [`Memory`](crate::memory); one alone always fits the ration.
//!   The rest is *left out* ([`Outcome::Crowded`](crate::message::operation::Outcome::Crowded)), mostly unread.
//! - After [`Ration::widen`] what was left out can be asked for again. Nobody has to wait for it while holding on to what others
//!   need: see [`admission`](crate::admission).
//! - Small values are neither counted nor left out, unless they are read behind a large one that was.

use crate::admission::Lane;
use crate::memory::{Holder, LARGE_BYTES, Memory, Share};
use crate::object::Object;
use crate::object::indexed::listing::Listing;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// What is kept at a time to begin with.
const FIRST_BYTES: u64 = 8 << 20;

/// By how much the ration grows when it was too small for a single request.
const GROWTH: u64 = 8;

/// What even a slow network and disk take in a millisecond (16 MB/s).
const BYTES_PER_MS_MIN: u64 = 16 << 10;

/// How much more time a request has that reads or writes so many bytes.
pub(super) fn time_to_move(bytes: u64) -> Duration {
    Duration::from_millis(bytes / BYTES_PER_MS_MIN)
}

/// A ration. See the module.
pub struct Ration {
    /// Who holds what is kept.
    pub holder: Arc<Holder>,
    most_bytes: AtomicU64,
    kept_bytes: AtomicU64,
    /// What the first value that was left out takes.
    wanted_bytes: AtomicU64,
}

impl Ration {
    /// The ration of whoever holds nothing yet.
    pub fn new(holder: Arc<Holder>) -> Arc<Ration> {
        let [kept_bytes, wanted_bytes] = [0, 0].map(AtomicU64::new);
        Arc::new(Ration { holder, most_bytes: AtomicU64::new(FIRST_BYTES), kept_bytes, wanted_bytes })
    }

    /// A ration of whatever there is.
    pub fn unlimited() -> Arc<Ration> {
        Ration::new(Memory::new(u64::MAX).holder(Lane::Client))
    }

    /// Whether something was left out: whatever is asked for now would only be in the way of that.
    pub fn is_over(&self) -> bool {
        self.wanted_bytes.load(Relaxed) > 0
    }

    /// The bytes of the large values that are kept.
    pub(super) fn kept_bytes(&self) -> u64 {
        self.kept_bytes.load(Relaxed)
    }

    /// Keeps what was read; `None` if it is left out.
    pub(super) fn keep(&self, object: Object) -> Option<Object> {
        match self.share(large_bytes(&object)) {
            None => Some(object),
            Some(share) => Some(covered(object, share?)),
        }
    }

    /// The share of something that was read; `None` if that is small, and `Some(None)` if it is left out.
    fn share(&self, bytes: u64) -> Option<Option<Share>> {
        if bytes < LARGE_BYTES as u64 {
            return None;
        }
        let kept = self.kept_bytes.load(Relaxed);
        let fits = kept == 0 || kept + bytes <= self.most_bytes.load(Relaxed);
        let share = if fits { self.holder.try_take(bytes) } else { None };
        let counted = if share.is_some() { &self.kept_bytes } else { &self.wanted_bytes };
        counted.fetch_add(bytes, Relaxed);
        Some(share)
    }

    /// Whether it is a client of this node that asks: others cannot be told members one after the other.
    pub(super) fn is_clients(&self) -> bool {
        self.holder.lane() == Lane::Client
    }

    /// Keeps a listing; `None` if it is left out.
    pub(super) fn keep_listing(&self, listing: Listing) -> Option<Listing> {
        let bytes = listing.bytes() as u64;
        match self.share(bytes) {
            None => Some(listing),
            Some(share) => Some(listing.keeping(share?.cover(Bytes::from_static(b"listing")))),
        }
    }

    /// What was kept is written: as much may be kept again.
    pub fn renew(&self) {
        self.holder.give_back();
        self.most_bytes.store(FIRST_BYTES, Relaxed);
        self.kept_bytes.store(0, Relaxed);
        self.wanted_bytes.store(0, Relaxed);
    }

    /// What was kept since the last time is not, after all.
    pub(super) fn read_anew(&self) {
        self.kept_bytes.store(0, Relaxed);
        self.wanted_bytes.store(0, Relaxed);
    }

    /// Leaves out all that is read from now on.
    pub fn close(&self) {
        self.wanted_bytes.store(1, Relaxed);
    }

    /// Whether there is room for a value that another node is about to send; how large it is will show.
    pub(super) fn expects_long(&self) -> bool {
        let has_room = self.holder.try_reserve(LARGE_BYTES as u64);
        if !has_room {
            self.wanted_bytes.fetch_add(LARGE_BYTES as u64, Relaxed);
        }
        has_room
    }

    /// Keeps what came from another node, and cannot be left out any more.
    pub(super) fn take_in(&self, object: Object) -> Object {
        match large_bytes(&object) {
            0 => object,
            bytes => covered(object, self.holder.take(bytes)),
        }
    }

    /// Makes room for what was left out; waits for it. `got_on`: something could be answered since the last time. False: it is more
    /// than one request may have, or others held the memory for too long.
    pub async fn widen(&self, got_on: bool) -> bool {
        let wanted = self.wanted_bytes.swap(0, Relaxed);
        let most = if got_on { FIRST_BYTES } else { self.most_bytes.load(Relaxed).saturating_mul(GROWTH) };
        let alone_max = self.holder.request_bytes_max();
        self.holder.give_back();
        let left = alone_max.saturating_sub(self.holder.held_bytes());
        let most = most.max(wanted).min(left);
        let is_enough = most >= wanted && (got_on || most > self.most_bytes.load(Relaxed));
        self.most_bytes.store(most, Relaxed);
        self.kept_bytes.store(0, Relaxed);
        is_enough && self.holder.reserve(most).await.is_ok()
    }
}

/// Bytes of the large values of an object; a collection is one.
fn large_bytes(object: &Object) -> u64 {
    if object.has_members() {
        let bytes = object.encoded_bytes();
        return if bytes >= LARGE_BYTES { bytes as u64 } else { 0 };
    }
    let values = object.siblings.iter().filter_map(|sibling| sibling.value.as_ref());
    values.map(Bytes::len).filter(|bytes| *bytes >= LARGE_BYTES).sum::<usize>() as u64
}

/// The object, whose large values count as long as anybody has one of them.
fn covered(mut object: Object, mut share: Share) -> Object {
    if object.has_members() {
        let bytes = object.encoded_bytes() as u64;
        // Whoever reads one member reads them all.
        if let Some(name) = object.siblings.iter_mut().find_map(|sibling| sibling.name.as_mut()) {
            name.name = share.part(bytes).cover(std::mem::take(&mut name.name));
        }
        return object;
    }
    let values = object.siblings.iter_mut().filter_map(|sibling| sibling.value.as_mut());
    for value in values.filter(|value| value.len() >= LARGE_BYTES) {
        let own = share.part(value.len() as u64);
        *value = own.cover(std::mem::take(value));
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::object::Sibling;

    fn value(bytes: usize) -> Object {
        let dot = Dot { hlc: Hlc(9), actor: Actor { node: NodeTag(3), actor_epoch: Hlc(4) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(3), Some(vec![7; bytes].into()), None));
        object
    }

    #[tokio::test]
    async fn a_few_large_values_are_kept_at_a_time_and_all_small_ones() {
        let memory = Memory::new(64 << 20);
        let ration = Ration::new(memory.holder(Lane::Client));
        let kept: Vec<_> = (0..9).map_while(|_| ration.keep(value(1 << 20))).collect();
        assert_eq!((kept.len(), memory.stats().used_bytes), (8, 8 << 20));
        assert!(ration.is_over() && ration.keep(value(LARGE_BYTES - 1)).is_some());
        drop(kept);
        assert!(ration.widen(true).await && !ration.is_over());
        assert!(ration.keep(value(9 << 20)).is_some(), "one alone always fits");
        assert!(ration.keep(value(LARGE_BYTES)).is_none());
        assert!(ration.widen(false).await);
        let kept: Vec<_> = (0..70).map_while(|_| ration.keep(value(1 << 20))).collect();
        assert_eq!(kept.len(), 64, "who could not be answered gets more");
    }

    #[tokio::test]
    async fn no_request_gets_more_than_there_may_be_for_one() {
        let memory = Memory::new(1 << 20);
        let ration = Ration::new(memory.holder(Lane::Client));
        let mut held = Vec::new();
        let widened = loop {
            held.push(ration.holder.take(100 << 20));
            ration.wanted_bytes.store(100 << 20, Relaxed);
            if !ration.widen(true).await {
                break held.len();
            }
        };
        assert_eq!(widened as u64, memory.request_bytes_max() / (100 << 20));
    }
}
