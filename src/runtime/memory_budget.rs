//! The memory budget for large values: a request or frame reserves memory here before it holds a large amount.
//!
//! A [`Holder`] reserves memory for one request or one frame. Each allocation has a [`Share`], which counts against the
//! budget for as long as the allocation is in use. [`policy`](crate::runtime::memory_budget::policy) defines the
//! admission rules.
//!
//! # Contract
//! - Only values of [`BUDGETED_BYTES_MIN`] or more are counted, and small values when one batch has many of them. Other
//!   work neither reserves memory nor waits.
//! - A wait times out after [`WAIT_MAX`] with [`NoSpace`], and reserves nothing in that case.
//! - A value that is attached to its share ([`Share::cover`]) counts until the last reference to it is dropped,
//!   wherever that happens.
//! - Nothing that outlives a request may keep a share or a reservation. Its holder may have the overdraft, in which
//!   case all other holders wait until it releases the memory.
//!
//! # What counts toward `request_bytes_max`
//! - The request counts as twice its size, plus 256 bytes for each argument after the first 4,096. If it does not fit,
//!   the node skips it and replies `OOM`.
//! - A command that `MULTI` queues counts as its size plus 512 bytes. If it does not fit, `EXEC` fails with
//!   `EXECABORT`.
//! - Data that a command reads counts as its size plus 224 bytes per member. The command waits for memory and is
//!   retried. A key that is named twice counts twice, except in `SUNION`, `SINTER`, `SDIFF` and their variants.
//! - Data that a command builds is reserved before it is allocated. The command waits and is retried, but a write to a
//!   collection fails with `OOM` at once.
//! - Unsent replies count as their size plus 32 bytes per element. A pipeline sends them and continues, whereas
//!   read-only commands in an `EXEC` fail with `OOM`.
//!
//! The first 2 MiB of small values in a batch are not counted, so ordinary requests never take the budget's lock. A
//! pipeline of only `GET` counts no small values. One client has at most 1,024 reads in flight, or 64 reads of whole
//! collections, and a replica stops reading copies for a frame at its own `request_bytes_max`.

pub mod policy;
pub mod allowed;
pub mod sizes;

use crate::runtime::memory_budget::policy::{Admission, HolderId, Lane};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// The minimum size of a value that counts against the budget.
pub const BUDGETED_BYTES_MIN: usize = 64 * 1024;

/// The maximum time to wait for memory.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

/// A wait for memory timed out.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("other requests held the memory for large values for too long")]
pub struct NoSpace;

/// A node's memory budget for large values.
pub struct Memory {
    state: Mutex<State>,
    request_bytes_max: u64,
    next: AtomicU64,
    waits: AtomicU64,
    refusals: AtomicU64,
    is_wanted: AtomicBool,
}

struct State {
    admission: Admission,
    /// The waiting holders, each with the channel that notifies it of a grant.
    waiters: HashMap<HolderId, oneshot::Sender<()>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryStats {
    /// The size of the budget.
    pub limit_bytes: u64,
    /// Bytes that are held.
    pub used_bytes: u64,
    /// The number of holders that are waiting now.
    pub waiting: usize,
    /// The total number of waits.
    pub waits: u64,
    /// The number of waits that timed out.
    pub refusals: u64,
}

impl Memory {
    /// Creates a budget of `limit_bytes` with the default limit per request.
    pub fn new(limit_bytes: u64) -> Arc<Memory> {
        Memory::with_request_limit(limit_bytes, limit_bytes.max(sizes::REQUEST_BYTES_USUAL))
    }

    /// A budget of `limit_bytes`, in which a single request may hold at most `request_bytes_max`.
    pub fn with_request_limit(limit_bytes: u64, request_bytes_max: u64) -> Arc<Memory> {
        Arc::new(Memory {
            request_bytes_max,
            state: Mutex::new(State { admission: Admission::new(limit_bytes), waiters: HashMap::new() }),
            next: AtomicU64::new(0),
            waits: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            is_wanted: AtomicBool::new(false),
        })
    }

    /// Creates a holder that can reserve memory in `lane`.
    pub fn holder(self: &Arc<Self>, lane: Lane) -> Arc<Holder> {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        Arc::new(Holder {
            memory: self.clone(),
            lane,
            id,
            spare_bytes: AtomicU64::new(0),
            is_used: AtomicBool::new(false),
        })
    }

    /// The most that a single request may hold, even with the overdraft.
    pub fn request_bytes_max(&self) -> u64 {
        self.request_bytes_max
    }

    /// Whether any holder is waiting for memory.
    pub fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    pub fn stats(&self) -> MemoryStats {
        let state = self.state.lock();
        MemoryStats {
            limit_bytes: state.admission.limit(),
            used_bytes: state.admission.used(),
            waiting: state.admission.waiting(),
            waits: self.waits.load(Ordering::Relaxed),
            refusals: self.refusals.load(Ordering::Relaxed),
        }
    }

    /// Updates the accounts, and wakes the holders whose requests were granted.
    fn change(&self, change: impl FnOnce(&mut Admission) -> Vec<HolderId>) {
        let mut state = self.state.lock();
        for granted in change(&mut state.admission) {
            if let Some(sender) = state.waiters.remove(&granted) {
                // If the receiver is gone, the grant is released at the latest when its holder is dropped.
                let _ = sender.send(());
            }
        }
        self.is_wanted.store(state.admission.waiting() > 0, Ordering::Relaxed);
    }
}

/// The memory account of a client request or of a frame from another node. Dropping it releases its reservation.
pub struct Holder {
    memory: Arc<Memory>,
    lane: Lane,
    id: HolderId,
    /// The bytes that are reserved but not yet in use.
    spare_bytes: AtomicU64,
    is_used: AtomicBool,
}

impl Holder {
    /// Reserves `bytes` more for later shares, and waits if necessary.
    pub async fn reserve(&self, bytes: u64) -> Result<(), NoSpace> {
        self.reserve_within(WAIT_MAX, bytes).await
    }

    /// Raises the reservation to at least `bytes`, and waits if necessary.
    pub async fn ensure(&self, bytes: u64) -> Result<(), NoSpace> {
        match bytes.saturating_sub(self.spare_bytes.load(Ordering::Acquire)) {
            0 => Ok(()),
            missing => self.reserve(missing).await,
        }
    }

    async fn reserve_within(&self, allowed: Duration, bytes: u64) -> Result<(), NoSpace> {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.lock_state();
            if state.admission.ask(self.lane, self.id, bytes) {
                self.spare_bytes.fetch_add(bytes, Ordering::AcqRel);
                return Ok(());
            }
            state.waiters.insert(self.id, sender);
            self.memory.is_wanted.store(true, Ordering::Relaxed);
        }
        self.memory.waits.fetch_add(1, Ordering::Relaxed);
        let waiting = Waiting { holder: self, bytes };
        let outcome = tokio::time::timeout(allowed, receiver).await;
        drop(waiting);
        if !matches!(outcome, Ok(Ok(()))) {
            self.memory.refusals.fetch_add(1, Ordering::Relaxed);
            return Err(NoSpace);
        }
        Ok(())
    }

    /// Reserves `bytes` if that is possible without waiting.
    pub fn try_reserve(&self, bytes: u64) -> bool {
        let granted = self.lock_state().admission.try_ask(self.lane, self.id, bytes);
        self.spare_bytes.fetch_add(if granted { bytes } else { 0 }, Ordering::AcqRel);
        granted
    }

    /// Like [`Holder::try_reserve`], but also claims the lane's overdraft if no other holder has it.
    pub fn try_reserve_with_overdraft(&self, bytes: u64) -> bool {
        let granted = self.lock_state().admission.try_overdraw(self.lane, self.id, bytes);
        self.spare_bytes.fetch_add(if granted { bytes } else { 0 }, Ordering::AcqRel);
        granted
    }

    /// Accounts for memory that is already allocated, even if it exceeds the budget. The share comes out of the
    /// reservation if that is large enough.
    pub fn take(self: &Arc<Self>, bytes: u64) -> Share {
        if !self.take_spare(bytes) {
            self.lock_state().admission.charge(self.id, bytes);
        }
        Share { holder: self.clone(), bytes }
    }

    /// Like [`Holder::take`], but returns `None` if the budget is exhausted. The caller must then drop the value.
    pub fn try_take(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        let has = self.take_spare(bytes) || self.lock_state().admission.try_ask(self.lane, self.id, bytes);
        has.then(|| Share { holder: self.clone(), bytes })
    }

    /// Like [`Holder::try_take`], but also claims the lane's overdraft if no other holder has it.
    pub fn try_overdraw(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        let has = self.take_spare(bytes) || self.lock_state().admission.try_overdraw(self.lane, self.id, bytes);
        has.then(|| Share { holder: self.clone(), bytes })
    }

    /// The bytes in use, excluding the unused reservation.
    pub fn used_bytes(&self) -> u64 {
        self.held_bytes().saturating_sub(self.spare_bytes.load(Ordering::Acquire))
    }

    /// The bytes held, including the unused reservation.
    pub fn held_bytes(&self) -> u64 {
        self.memory.state.lock().admission.held(self.id)
    }

    /// The most that a single request may hold, even with the overdraft.
    pub fn request_bytes_max(&self) -> u64 {
        self.memory.request_bytes_max
    }

    /// Whether others wait for the overdraft that this holder has.
    pub fn blocks_others(&self) -> bool {
        self.is_used() && self.memory.state.lock().admission.blocks_others(self.lane, self.id)
    }

    pub fn lane(&self) -> Lane {
        self.lane
    }

    /// Whether the holder ever held anything.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Releases the unused reservation.
    pub fn give_back(&self) {
        match self.spare_bytes.swap(0, Ordering::AcqRel) {
            0 => {}
            spare => self.release(spare),
        }
    }

    /// Locks the budget's state, and marks this holder as needing cleanup when it is dropped.
    fn lock_state(&self) -> MutexGuard<'_, State> {
        self.is_used.store(true, Ordering::Relaxed);
        self.memory.state.lock()
    }

    fn take_spare(&self, bytes: u64) -> bool {
        let less = |spare: u64| spare.checked_sub(bytes);
        self.spare_bytes.fetch_update(Ordering::AcqRel, Ordering::Acquire, less).is_ok()
    }

    fn release(&self, bytes: u64) {
        self.memory.change(|admission| admission.release(self.id, bytes));
    }
}

impl Drop for Holder {
    fn drop(&mut self) {
        if self.is_used() {
            // No share is left, but a reservation may be.
            self.release(u64::MAX);
        }
    }
}

/// Removes a holder from the queue when its wait ends or is cancelled.
struct Waiting<'a> {
    holder: &'a Holder,
    bytes: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Holder { memory, id, spare_bytes, .. } = self.holder;
        memory.change(|admission| admission.give_up(*id));
        // A grant may arrive just as the wait is abandoned. It becomes a reservation, so that `give_back` releases it.
        if memory.state.lock().waiters.remove(id).is_none() {
            spare_bytes.fetch_add(self.bytes, Ordering::AcqRel);
        }
    }
}

/// Memory in use. It counts until this is dropped.
pub struct Share {
    holder: Arc<Holder>,
    bytes: u64,
}

impl Share {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds another share of the same holder.
    pub fn join(&mut self, mut other: Share) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// Splits off up to `bytes` as a share that can be released separately.
    pub fn part(&mut self, bytes: u64) -> Share {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Share { holder: self.holder.clone(), bytes }
    }

    /// Attaches the share to `value`, so that it counts until the last clone of the returned value is dropped.
    pub fn cover(self, value: Bytes) -> Bytes {
        Bytes::from_owner(Covered { value, _share: self })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.holder.release(self.bytes);
        }
    }
}

struct Covered {
    value: Bytes,
    /// Declared last, so that it is dropped after the value.
    _share: Share,
}

impl AsRef<[u8]> for Covered {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn used(memory: &Memory) -> u64 {
        memory.stats().used_bytes
    }

    #[tokio::test]
    async fn covered_value_counts_until_its_last_clone_is_dropped() {
        let memory = Memory::new(100);
        let holder = memory.holder(Lane::Client);
        holder.reserve(60).await.unwrap();
        let value = holder.take(50).cover(Bytes::from_static(b"value"));
        assert_eq!((&value[..], used(&memory)), (&b"value"[..], 60), "the share comes out of the reservation");
        let part = value.slice(1..2);
        drop(value);
        holder.give_back();
        assert_eq!(used(&memory), 50);
        drop(holder);
        assert_eq!(used(&memory), 50);
        drop(part);
        assert_eq!(used(&memory), 0);
    }

    #[tokio::test]
    async fn waiter_resumes_when_memory_is_freed_and_cancellation_leaks_nothing() {
        let memory = Memory::new(100);
        let [first, overdraft, second, third] = [(); 4].map(|()| memory.holder(Lane::Client));
        let share = first.take(100);
        overdraft.reserve(1).await.unwrap();
        assert!(second.try_take(1).is_none() && !second.try_reserve(1) && !memory.is_wanted());
        // Simulate a client that disconnects while it waits.
        let given_up = tokio::time::timeout(Duration::from_millis(5), third.reserve(1)).await;
        assert!(given_up.is_err() && !memory.is_wanted());
        let waits = async { second.reserve(30).await };
        let (waited, ()) = tokio::join!(waits, async {
            assert!(memory.is_wanted());
            drop(share);
        });
        assert_eq!((waited, used(&memory)), (Ok(()), 31));
        drop((first, overdraft, second, third));
        let stats = memory.stats();
        assert_eq!((stats.used_bytes, stats.waiting, stats.waits, stats.refusals), (0, 0, 2, 0));
    }

    #[tokio::test]
    async fn a_grant_to_an_abandoned_wait_can_be_given_back() {
        let memory = Memory::new(100);
        let [first, second] = [(); 2].map(|()| memory.holder(Lane::Client));
        first.reserve(200).await.unwrap();
        let mut waiting = Box::pin(second.reserve(300));
        assert!(tokio::time::timeout(Duration::ZERO, &mut waiting).await.is_err() && first.blocks_others());
        first.give_back();
        drop(waiting);
        assert_eq!(used(&memory), 300);
        second.give_back();
        assert_eq!(used(&memory), 0);
    }

    #[tokio::test]
    async fn wait_for_memory_times_out() {
        let memory = Memory::new(100);
        let [first, overdraft, second] = [(); 3].map(|()| memory.holder(Lane::Client));
        let _share = first.take(100);
        overdraft.reserve(1).await.unwrap();
        assert_eq!(second.reserve_within(Duration::from_millis(5), 1).await, Err(NoSpace));
        assert_eq!((memory.stats().refusals, used(&memory)), (1, 101));
    }
}
