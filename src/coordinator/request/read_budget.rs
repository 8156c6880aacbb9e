//! A client's read budget, which limits the memory that its requests hold for the values they read and for what they
//! [claim](crate::domain::allowance).
//!
//! # Contract
//! - Large values are kept while they fit both the budget and the node's [`Memory`](crate::runtime::memory_budget); a
//!   single value always fits the budget. The rest are *deferred*
//!   ([`Outcome::Deferred`](crate::dynamo::message::operation::Outcome::Deferred)), usually without being read.
//! - After [`ReadBudget::widen`], deferred values can be requested again. No request has to wait for them while holding
//!   memory that others need: see the memory [`policy`](crate::runtime::memory_budget::policy).
//! - The first [`SMALL_BYTES_FREE`] of small values in a batch are neither counted nor deferred, unless they are read
//!   after a large value that was deferred.
//! - A collection counts with its decoded size, which can be ten times its stored size.
//! - A client never gets more than [`Holder::request_bytes_max`].

use crate::domain::allowance::{Account, Allowance, Claim, Refused};
use crate::domain::object::Object;
use crate::domain::object::indexed::listing::Listing;
use crate::dynamo::message::operation::{Operation, OperationKind, Outcome, Work};
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::memory_budget::{BUDGETED_BYTES_MIN, Holder, Memory, Share};
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

/// The initial size of a read budget.
const FIRST_BYTES: u64 = 8 << 20;

/// The bytes of small values that a batch may have without asking the budget, and so without its lock.
const SMALL_BYTES_FREE: u64 = 2 << 20;

/// The maximum number of reads that one client has in flight.
pub const READS_AT_ONCE: usize = 1024;

/// How many reads one read of a whole collection counts as, since a decoded collection is many times its stored size.
pub(super) const COLLECTION_READ_WEIGHT: usize = 16;

/// The factor by which the budget grows if it was too small for a single request.
const GROWTH: u64 = 8;

/// The bytes that a holder may read before it has to ask for more. If the limit is small, this leaves the client some
/// memory for the results that its commands build. A forwarded request cannot ask again, so it may read up to the
/// limit.
fn first_bytes(holder: &Holder) -> u64 {
    match holder.lane() {
        Lane::Forwarded => holder.request_bytes_max(),
        _ => FIRST_BYTES.min(holder.request_bytes_max() / 4),
    }
}

/// The memory that one client's requests may hold.
pub struct ReadBudget {
    /// The client's account in the node's memory budget.
    pub holder: Arc<Holder>,
    most_bytes: AtomicU64,
    kept_bytes: AtomicU64,
    /// The bytes that the deferred reads need.
    wanted_bytes: AtomicU64,
    /// The bytes that commands have claimed since the budget was last widened.
    claimed_bytes: AtomicU64,
    small_bytes: AtomicU64,
    /// Set if the budget could not be widened, so that deferring a claim would not help.
    is_last_try: AtomicBool,
}

impl ReadBudget {
    pub fn new(holder: Arc<Holder>) -> Arc<ReadBudget> {
        let [kept_bytes, wanted_bytes, claimed_bytes, small_bytes] = [0; 4].map(AtomicU64::new);
        let (most_bytes, is_last_try) = (AtomicU64::new(first_bytes(&holder)), AtomicBool::new(false));
        Arc::new(ReadBudget { holder, most_bytes, kept_bytes, wanted_bytes, claimed_bytes, small_bytes, is_last_try })
    }

    /// Creates a budget that is backed by unlimited memory.
    pub fn unlimited() -> Arc<ReadBudget> {
        ReadBudget::new(Memory::new(u64::MAX).holder(Lane::Client))
    }

    /// Whether a read or claim has been deferred. Further reads would only take the memory that it needs.
    pub fn is_over(&self) -> bool {
        self.wanted_bytes.load(Relaxed) > 0
    }

    /// The bytes of the large values that are kept.
    pub(super) fn kept_bytes(&self) -> u64 {
        self.kept_bytes.load(Relaxed)
    }

    /// Charges a read result to the budget. Returns `None` if the read must be deferred.
    pub(in crate::coordinator) fn keep(&self, object: Object) -> Option<Object> {
        match self.share(object.decoded_bytes()) {
            None => Some(object),
            Some(share) => Some(covered(object, share?)),
        }
    }

    /// Takes memory for a value that was read. Returns `None` if the value is exempt, and `Some(None)` if it is
    /// deferred.
    fn share(&self, bytes: u64) -> Option<Option<Share>> {
        if self.is_free(bytes) {
            return None;
        }
        let kept = self.kept_bytes.load(Relaxed);
        let fits = kept == 0 || kept + bytes <= self.most_bytes.load(Relaxed);
        let share = if fits && self.is_within_limit(bytes) { self.holder.try_take(bytes) } else { None };
        let counted = if share.is_some() { &self.kept_bytes } else { &self.wanted_bytes };
        counted.fetch_add(bytes, Relaxed);
        Some(share)
    }

    /// Whether a value is exempt from the budget, because it is among the first small values of its batch.
    pub(super) fn is_free(&self, bytes: u64) -> bool {
        bytes == 0
            || (bytes < BUDGETED_BYTES_MIN as u64 && self.small_bytes.fetch_add(bytes, Relaxed) < SMALL_BYTES_FREE)
    }

    /// Whether the client may hold `bytes` more.
    pub(super) fn is_within_limit(&self, bytes: u64) -> bool {
        self.holder.used_bytes().saturating_add(bytes) <= self.holder.request_bytes_max()
    }

    /// Counts memory that is in use already and cannot be refused.
    pub fn charge(&self, bytes: u64) -> Claim {
        if self.is_free(bytes) { Claim::default() } else { Claim::of(self.holder.take(bytes)) }
    }

    /// Whether the budget belongs to a client of this node. Only such a client can receive a streamed reply.
    pub(super) fn is_clients(&self) -> bool {
        self.holder.lane() == Lane::Client
    }

    /// Charges a listing to the budget. Returns `None` if it must be deferred.
    pub(super) fn keep_listing(&self, listing: Listing) -> Option<Listing> {
        let bytes = listing.bytes() as u64;
        match self.share(bytes) {
            None => Some(listing),
            Some(share) => Some(listing.keeping(share?.cover(Bytes::from_static(b"listing")))),
        }
    }

    /// Resets the budget after the replies have been written.
    pub fn renew(&self) {
        self.holder.give_back();
        self.most_bytes.store(first_bytes(&self.holder), Relaxed);
        self.small_bytes.store(0, Relaxed);
        self.is_last_try.store(false, Relaxed);
        self.claimed_bytes.store(0, Relaxed);
        self.kept_bytes.store(0, Relaxed);
        self.wanted_bytes.store(0, Relaxed);
    }

    /// Resets the count of claims after a draft was dropped, so that its commands can claim the same memory again.
    pub(super) fn claim_again(&self) {
        self.claimed_bytes.store(0, Relaxed);
    }

    /// Defers all reads until the budget is widened.
    pub fn close(&self) {
        self.is_last_try.store(false, Relaxed);
        self.wanted_bytes.store(1, Relaxed);
    }

    /// Whether there is memory for a large value of unknown size that another node is about to send.
    pub(super) fn expects_long(&self) -> bool {
        let has_room = self.holder.try_reserve(BUDGETED_BYTES_MIN as u64);
        if !has_room {
            self.wanted_bytes.fetch_add(BUDGETED_BYTES_MIN as u64, Relaxed);
        }
        has_room
    }

    /// Charges an object that another node has sent. It has already arrived, so it cannot be deferred.
    pub(super) fn take_in(&self, object: Object) -> Object {
        match self.arrived(object.decoded_bytes()) {
            None => object,
            Some(share) => covered(object, share),
        }
    }

    /// Charges another coordinator's outcome. A read is deferred if its result would put the client over its limit.
    pub(in crate::coordinator) fn take_in_outcome(&self, mut outcome: Outcome, is_read: bool) -> Outcome {
        if let Outcome::Sequence(steps) = outcome {
            return Outcome::Sequence(steps.into_iter().map(|step| self.take_in_outcome(step, false)).collect());
        }
        let Some(mut share) = self.arrived(outcome.bytes()) else { return outcome };
        match &mut outcome {
            _ if is_read && !self.is_within_limit(0) => return Outcome::Deferred,
            Outcome::Got(object) => *object = covered(std::mem::take(object), share),
            Outcome::Edited(edited) => {
                for reply in edited.result.replies_mut().iter_mut().flatten() {
                    *reply = share.part(reply.len() as u64).cover(std::mem::take(reply));
                }
            }
            _ => {}
        }
        outcome
    }

    /// Takes memory for a value that another node has sent; `None` if it is exempt. If it does not fit, later reads are
    /// deferred.
    fn arrived(&self, bytes: u64) -> Option<Share> {
        if self.is_free(bytes) {
            return None;
        }
        let is_within_limit = self.is_within_limit(bytes);
        let share = if is_within_limit { self.holder.try_take(bytes) } else { None };
        // A large value was already checked against the budget before it was sent.
        if !is_within_limit || (share.is_none() && bytes < BUDGETED_BYTES_MIN as u64) {
            self.wanted_bytes.fetch_max(bytes, Relaxed);
        }
        Some(share.unwrap_or_else(|| self.holder.take(bytes)))
    }

    /// Waits for enough memory for the deferred reads. `made_progress` says whether any request has been answered since the
    /// last call. Returns false if they need more than one request may use, or if other clients hold the memory for too
    /// long.
    pub async fn widen(&self, made_progress: bool) -> bool {
        let wanted = self.wanted_bytes.swap(0, Relaxed);
        let most = if made_progress {
            first_bytes(&self.holder)
        } else {
            self.most_bytes.load(Relaxed).saturating_mul(GROWTH)
        };
        let alone_max = self.holder.request_bytes_max();
        self.holder.give_back();
        let left = alone_max.saturating_sub(self.holder.held_bytes());
        let most = most.max(wanted).min(left);
        let is_enough = most >= wanted && (made_progress || most > self.most_bytes.load(Relaxed));
        self.most_bytes.store(most, Relaxed);
        self.kept_bytes.store(0, Relaxed);
        self.claimed_bytes.store(0, Relaxed);
        let has_room = is_enough && self.holder.reserve(most).await.is_ok();
        self.is_last_try.store(!has_room, Relaxed);
        has_room
    }
}

impl Account for ReadBudget {
    fn claim(&self, bytes: u64, may_defer: bool) -> Result<Claim, Refused> {
        if self.is_free(bytes) {
            return Ok(Claim::default());
        }
        if bytes > self.holder.request_bytes_max() {
            return Err(Refused::NoMemory);
        }
        let take = || self.is_within_limit(bytes).then(|| self.holder.try_overdraw(bytes)).flatten();
        if !may_defer || self.is_last_try.load(Relaxed) {
            // This claim cannot wait for other clients to free memory, so it is always granted if the client holds
            // little memory.
            let holds_little = self.holder.used_bytes() + bytes <= FIRST_BYTES.min(self.holder.request_bytes_max());
            let share = if holds_little { Some(self.holder.take(bytes)) } else { take() };
            return share.map(Claim::of).ok_or(Refused::NoMemory);
        }
        // A deferred read does not defer this claim, because the memory for that read is freed only by answering the
        // commands whose reads have finished.
        let claimed = self.claimed_bytes.load(Relaxed);
        let fits = claimed == 0 || claimed + bytes <= self.most_bytes.load(Relaxed);
        let share = if fits { take() } else { None };
        let counted = if share.is_some() { &self.claimed_bytes } else { &self.wanted_bytes };
        counted.fetch_add(bytes, Relaxed);
        share.map(Claim::of).ok_or(Refused::Deferred)
    }
}

/// Lets the commands in these operations claim memory from a read budget. A command in an edit cannot be deferred,
/// because later ones would overtake it.
pub(in crate::coordinator) fn set_allowances(operations: &mut [Operation], read_budget: &Arc<ReadBudget>) {
    for operation in operations.iter_mut().flat_map(Operation::steps_mut) {
        let allowance =
            if matches!(operation.kind, OperationKind::Query(_)) { Allowance::deferring } else { Allowance::immediate };
        operation.kind.requests().iter_mut().for_each(|request| request.allowance = allowance(read_budget.clone()));
        if let OperationKind::Edit(edit) = &mut operation.kind
            && let Work::Update(requests) = &mut edit.work
        {
            // Deferring the first update defers them all. Each later update frees the value that it replaces.
            for (at, request) in requests.iter_mut().enumerate() {
                let allowance = if at == 0 { Allowance::deferring } else { Allowance::immediate };
                request.allowance = allowance(read_budget.clone());
            }
        }
    }
}

/// Attaches a memory share to an object. Each large name or value stays charged while a copy of it exists. The rest of
/// the share is tied to the object's first name or value.
fn covered(mut object: Object, mut share: Share) -> Object {
    let mut pieces = object
        .siblings
        .iter_mut()
        .flat_map(|sibling| sibling.name.as_mut().map(|name| &mut name.name).into_iter().chain(sibling.value.as_mut()));
    let first = pieces.next();
    for piece in pieces.filter(|piece| piece.len() >= BUDGETED_BYTES_MIN) {
        *piece = share.part(piece.len() as u64).cover(std::mem::take(piece));
    }
    if let Some(first) = first {
        *first = share.cover(std::mem::take(first));
    }
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};
    use crate::domain::object::Sibling;

    fn value(bytes: usize) -> Object {
        let dot = Dot { hlc: Hlc(9), actor: Actor { node: NodeTag(3), actor_epoch: Hlc(4) } };
        let mut object = Object::default();
        object.overwrite(Sibling::new(dot, NodeTag(3), Some(vec![7; bytes].into()), None));
        object
    }

    #[tokio::test]
    async fn large_values_are_limited_by_the_budget_and_small_ones_are_exempt() {
        let memory = Memory::new(64 << 20);
        let read_budget = ReadBudget::new(memory.holder(Lane::Client));
        let kept: Vec<_> = (0..9).map_while(|_| read_budget.keep(value(1 << 20))).collect();
        assert_eq!((kept.len(), memory.stats().used_bytes), (8, 8 << 20));
        assert!(read_budget.is_over() && read_budget.keep(value(BUDGETED_BYTES_MIN - 1)).is_some());
        drop(kept);
        assert!(read_budget.widen(true).await && !read_budget.is_over());
        assert!(read_budget.keep(value(9 << 20)).is_some(), "a single value always fits");
        assert!(read_budget.keep(value(BUDGETED_BYTES_MIN)).is_none());
        assert!(read_budget.widen(false).await);
        let kept: Vec<_> = (0..70).map_while(|_| read_budget.keep(value(1 << 20))).collect();
        assert_eq!(kept.len(), 64, "the budget grows if no request could be answered");
    }

    #[tokio::test]
    async fn the_budget_never_grows_beyond_the_limit_of_one_request() {
        let memory = Memory::new(1 << 20);
        let read_budget = ReadBudget::new(memory.holder(Lane::Client));
        let mut held = Vec::new();
        let widened = loop {
            held.push(read_budget.holder.take(100 << 20));
            read_budget.wanted_bytes.store(100 << 20, Relaxed);
            if !read_budget.widen(true).await {
                break held.len();
            }
        };
        assert_eq!(widened as u64, memory.request_bytes_max() / (100 << 20));
    }
}
