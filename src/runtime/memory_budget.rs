//! The memory budget for large values: a request or frame reserves memory here before it holds a large amount.
//!
//! A [`Holder`] reserves memory for one request or one frame. Each allocation has a [`Share`], which counts against the
//! budget for as long as the allocation is in use. [`policy`](crate::runtime::memory_budget::policy) defines the
//! admission rules.
//!
//! # Contract
//! - Only values of [`BUDGETED_BYTES_MIN`] or more are counted, and small values when one batch has many of them. Other work
//!   neither reserves memory nor waits.
//! - A wait times out after [`WAIT_MAX`] with [`NoSpace`], and reserves nothing in that case.
//! - A value that is attached to its share ([`Share::cover`]) counts until the last reference to it is dropped,
//!   wherever that happens.
//! - Nothing that outlives a request may keep a share or a reservation. Its holder may have the overdraft, in which
//!   case all other holders wait until it releases the memory.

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

/// From so many bytes on a value is counted.
pub const BUDGETED_BYTES_MIN: usize = 64 * 1024;

/// How long anybody waits for memory.
pub const WAIT_MAX: Duration = Duration::from_secs(60);

/// Others held the memory for as long as one waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("other requests held the memory for large values for too long")]
pub struct NoSpace;

/// The memory for large values. See the module.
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
    /// Who waits, and how they hear that they need not any longer.
    hearing: HashMap<HolderId, oneshot::Sender<()>>,
}

/// How the memory for large values does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemoryStats {
    /// Bytes that may be held before everybody has to wait.
    pub limit_bytes: u64,
    /// Bytes that are held.
    pub used_bytes: u64,
    /// How many wait.
    pub waiting: usize,
    /// How many ever had to.
    pub waits: u64,
    /// How many of those waited in vain.
    pub refusals: u64,
}

impl Memory {
    /// So many bytes, all free.
    pub fn new(limit_bytes: u64) -> Arc<Memory> {
        Memory::with_request_limit(limit_bytes, limit_bytes.max(sizes::REQUEST_BYTES_USUAL))
    }

    /// A budget of `limit_bytes`, in which a single request may hold at most `request_bytes_max`.
    pub fn with_request_limit(limit_bytes: u64, request_bytes_max: u64) -> Arc<Memory> {
        Arc::new(Memory {
            request_bytes_max,
            state: Mutex::new(State { admission: Admission::new(limit_bytes), hearing: HashMap::new() }),
            next: AtomicU64::new(0),
            waits: AtomicU64::new(0),
            refusals: AtomicU64::new(0),
            is_wanted: AtomicBool::new(false),
        })
    }

    /// Somebody who may want some.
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

    /// Whether anybody waits.
    pub fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// A look at it.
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

    /// Changes the books, and tells those who need not wait any longer.
    fn change(&self, change: impl FnOnce(&mut Admission) -> Vec<HolderId>) {
        let mut state = self.state.lock();
        for granted in change(&mut state.admission) {
            if let Some(told) = state.hearing.remove(&granted) {
                // If nobody hears it, the holder is about to be dropped, and gives it back then.
                let _ = told.send(());
            }
        }
        self.is_wanted.store(state.admission.waiting() > 0, Ordering::Relaxed);
    }
}

/// A request, or a frame of another node, that may hold large values. What it has left is free again when it is dropped.
pub struct Holder {
    memory: Arc<Memory>,
    lane: Lane,
    id: HolderId,
    /// Granted, and not in use yet.
    spare_bytes: AtomicU64,
    is_used: AtomicBool,
}

impl Holder {
    /// Waits until so many bytes more may be held. They are for the shares taken next.
    pub async fn reserve(&self, bytes: u64) -> Result<(), NoSpace> {
        self.reserve_within(WAIT_MAX, bytes).await
    }

    /// Waits until so many bytes are reserved, together with what is already.
    pub async fn ensure(&self, bytes: u64) -> Result<(), NoSpace> {
        match bytes.saturating_sub(self.spare_bytes.load(Ordering::Acquire)) {
            0 => Ok(()),
            missing => self.reserve(missing).await,
        }
    }

    async fn reserve_within(&self, allowed: Duration, bytes: u64) -> Result<(), NoSpace> {
        let (told, hear) = oneshot::channel();
        {
            let mut state = self.books();
            if state.admission.ask(self.lane, self.id, bytes) {
                self.spare_bytes.fetch_add(bytes, Ordering::AcqRel);
                return Ok(());
            }
            state.hearing.insert(self.id, told);
            self.memory.is_wanted.store(true, Ordering::Relaxed);
        }
        self.memory.waits.fetch_add(1, Ordering::Relaxed);
        let waiting = Waiting { holder: self, bytes };
        let heard = tokio::time::timeout(allowed, hear).await;
        drop(waiting);
        if !matches!(heard, Ok(Ok(()))) {
            self.memory.refusals.fetch_add(1, Ordering::Relaxed);
            return Err(NoSpace);
        }
        Ok(())
    }

    /// Reserves so many bytes if nobody has to wait for that.
    pub fn try_reserve(&self, bytes: u64) -> bool {
        let granted = self.books().admission.try_ask(self.lane, self.id, bytes);
        self.spare_bytes.fetch_add(if granted { bytes } else { 0 }, Ordering::AcqRel);
        granted
    }

    /// The share of something that is in memory already, whether there is room or not; out of what is reserved, if that is enough.
    pub fn take(self: &Arc<Self>, bytes: u64) -> Share {
        if !self.take_spare(bytes) {
            self.books().admission.charge(self.id, bytes);
        }
        Share { holder: self.clone(), bytes }
    }

    /// The same if there is room; else it is to be let go.
    pub fn try_take(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        let has = self.take_spare(bytes) || self.books().admission.try_ask(self.lane, self.id, bytes);
        has.then(|| Share { holder: self.clone(), bytes })
    }

    /// As [`Holder::try_take`], and also by the overdraft of its lane if no other holder has that.
    pub fn try_overdraw(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        let has = self.take_spare(bytes) || self.books().admission.try_overdraw(self.lane, self.id, bytes);
        has.then(|| Share { holder: self.clone(), bytes })
    }

    /// What it holds without what is only reserved.
    pub fn used_bytes(&self) -> u64 {
        self.held_bytes().saturating_sub(self.spare_bytes.load(Ordering::Acquire))
    }

    /// All that it holds, in use or not.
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

    /// For whom it holds something.
    pub fn lane(&self) -> Lane {
        self.lane
    }

    /// Whether it ever held anything.
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Gives back what is reserved and not in use.
    pub fn give_back(&self) {
        match self.spare_bytes.swap(0, Ordering::AcqRel) {
            0 => {}
            spare => self.release(spare),
        }
    }

    /// The books, in which it is about to stand.
    fn books(&self) -> MutexGuard<'_, State> {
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

/// Ends a wait that is over, or of which nobody wants to know any more.
struct Waiting<'a> {
    holder: &'a Holder,
    bytes: u64,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let Holder { memory, id, spare_bytes, .. } = self.holder;
        memory.change(|admission| admission.give_up(*id));
        // A grant may arrive just as the wait is abandoned. It becomes a reservation, so that `give_back` releases it.
        if memory.state.lock().hearing.remove(id).is_none() {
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
    /// So many bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds another share of the same holder.
    pub fn join(&mut self, mut other: Share) {
        self.bytes += std::mem::take(&mut other.bytes);
    }

    /// A part of it, to be let go of apart; at most what is left.
    pub fn part(&mut self, bytes: u64) -> Share {
        let bytes = bytes.min(self.bytes);
        self.bytes -= bytes;
        Share { holder: self.holder.clone(), bytes }
    }

    /// The same value, which from now on counts for as long as anybody has a copy of it.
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
    /// Let go of after the value.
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
    async fn a_covered_value_counts_until_its_last_copy_is_let_go() {
        let memory = Memory::new(100);
        let holder = memory.holder(Lane::Client);
        holder.reserve(60).await.unwrap();
        let value = holder.take(50).cover(Bytes::from_static(b"value"));
        assert_eq!((&value[..], used(&memory)), (&b"value"[..], 60), "out of what is reserved");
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
    async fn who_waits_goes_on_when_there_is_room_and_leaves_nothing_when_it_gives_up() {
        let memory = Memory::new(100);
        let [first, overdraft, second, third] = [(); 4].map(|()| memory.holder(Lane::Client));
        let share = first.take(100);
        overdraft.reserve(1).await.unwrap();
        assert!(second.try_take(1).is_none() && !second.try_reserve(1) && !memory.is_wanted());
        // As when a client goes away while it waits.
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
    async fn nobody_waits_for_ever() {
        let memory = Memory::new(100);
        let [first, overdraft, second] = [(); 3].map(|()| memory.holder(Lane::Client));
        let _share = first.take(100);
        overdraft.reserve(1).await.unwrap();
        assert_eq!(second.reserve_within(Duration::from_millis(5), 1).await, Err(NoSpace));
        assert_eq!((memory.stats().refusals, used(&memory)), (1, 101));
    }
}
