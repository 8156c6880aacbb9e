//! Admission control for large values: decides how much memory each request and each frame may hold.
//!
//! Holders are admitted while memory is available. Once it runs out, one holder at a time may exceed the limit by as
//! much as it needs to finish. Memory is therefore always released eventually, however full the budget is and however
//! much more the admitted holders request.
//!
//! # Contract
//! - A *holder* (a client's request, or a frame from another node) belongs to one [`Lane`] and may request memory more
//!   than once. Granted memory counts until the holder releases it.
//! - A request that fits within its lane's limit is granted, after those already waiting in that lane. Among the
//!   holders that do not fit, one per lane gets the *overdraft*: all its requests are granted, and it keeps the
//!   overdraft until it holds no memory.
//! - The holder with the overdraft therefore never waits for memory, and every other holder waits only for holders that
//!   can finish. This also prevents deadlock across nodes, as long as work in one lane waits only for work in later
//!   lanes.
//! - Usage exceeds the limit by at most the memory of the overdraft holders, plus memory that was
//!   [charged](Admission::charge) without a request.
//!
//! This module only keeps the accounts: it never blocks, and it does not know what the memory is for.

#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};

/// The kind of work that a holder does. Work in one lane may wait only for work in later lanes, on any node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Requests of this node's clients.
    Client,
    /// Requests that other nodes forwarded.
    Forwarded,
    /// Replica data that other nodes send.
    Replica,
}

/// The budget divided by this number is reserved for the replica lane. Otherwise, client requests on two nodes could
/// each hold the memory that the other's replication needs.
const REPLICA_SHARE: u64 = 4;

pub type HolderId = u64;

/// A waiting request for memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Demand {
    holder: HolderId,
    bytes: u64,
}

#[derive(Debug, Default)]
struct Queue {
    overdraft: Option<HolderId>,
    waiting: VecDeque<Demand>,
}

/// The memory accounts of all holders, and the queue of each lane.
#[derive(Debug)]
pub struct Admission {
    limit: u64,
    used: u64,
    held: HashMap<HolderId, u64>,
    lanes: [Queue; 3],
}

impl Admission {
    /// Creates empty accounts for a budget of `limit` bytes.
    pub fn new(limit: u64) -> Admission {
        Admission { limit, used: 0, held: HashMap::new(), lanes: Default::default() }
    }

    /// The size of the budget in bytes.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Bytes that are held.
    pub fn used(&self) -> u64 {
        self.used
    }

    /// The bytes granted to one holder.
    pub fn held(&self, holder: HolderId) -> u64 {
        self.held.get(&holder).copied().unwrap_or_default()
    }

    /// The number of waiting holders.
    pub fn waiting(&self) -> usize {
        self.lanes.iter().map(|lane| lane.waiting.len()).sum()
    }

    /// Whether a holder has the overdraft of its lane while others wait in that lane.
    pub fn blocks_others(&self, lane: Lane, holder: HolderId) -> bool {
        let queue = &self.lanes[lane as usize];
        queue.overdraft == Some(holder) && !queue.waiting.is_empty()
    }

    /// Requests more memory. If this returns false, the holder is queued until [`Admission::release`] or
    /// [`Admission::give_up`] returns its id, and must make no other request in the meantime.
    pub fn ask(&mut self, lane: Lane, holder: HolderId, bytes: u64) -> bool {
        let queue = &mut self.lanes[lane as usize];
        let overdraws = queue.overdraft == Some(holder);
        let granted = overdraws || (queue.waiting.is_empty() && self.admit(lane, holder, bytes));
        match granted {
            true => self.charge(holder, bytes),
            false => self.lanes[lane as usize].waiting.push_back(Demand { holder, bytes }),
        }
        granted
    }

    /// Requests more memory without waiting. It uses the overdraft only if the holder already has it.
    pub fn try_ask(&mut self, lane: Lane, holder: HolderId, bytes: u64) -> bool {
        let granted = self.lanes[lane as usize].overdraft == Some(holder) || self.fits(lane, bytes);
        if granted {
            self.charge(holder, bytes);
        }
        granted
    }

    /// Requests more memory without waiting, and claims the overdraft if that is needed and free.
    pub fn try_overdraw(&mut self, lane: Lane, holder: HolderId, bytes: u64) -> bool {
        let granted = self.admit(lane, holder, bytes);
        if granted {
            self.charge(holder, bytes);
        }
        granted
    }

    /// Accounts for memory that is already allocated, regardless of the limit.
    pub fn charge(&mut self, holder: HolderId, bytes: u64) {
        self.used += bytes;
        *self.held.entry(holder).or_default() += bytes;
    }

    /// Releases some of a holder's memory. Returns the holders whose requests are now granted, in order.
    pub fn release(&mut self, holder: HolderId, bytes: u64) -> Vec<HolderId> {
        let Some(held) = self.held.get_mut(&holder) else { return Vec::new() };
        let bytes = bytes.min(*held);
        *held -= bytes;
        self.used -= bytes;
        if *held == 0 {
            self.held.remove(&holder);
            let overdrafts = self.lanes.iter_mut().map(|lane| &mut lane.overdraft);
            overdrafts.filter(|overdraft| **overdraft == Some(holder)).for_each(|overdraft| *overdraft = None);
        }
        self.grant()
    }

    /// Cancels a holder's wait without releasing its memory. Returns the holders whose requests are now granted, in
    /// order.
    pub fn give_up(&mut self, holder: HolderId) -> Vec<HolderId> {
        self.lanes.iter_mut().for_each(|lane| lane.waiting.retain(|demand| demand.holder != holder));
        self.grant()
    }

    fn fits(&self, lane: Lane, bytes: u64) -> bool {
        let kept_free = if lane == Lane::Replica { 0 } else { self.limit / REPLICA_SHARE };
        self.used.saturating_add(bytes) <= self.limit - kept_free
    }

    /// Whether a request can be granted. It claims the overdraft if that is needed and free.
    fn admit(&mut self, lane: Lane, holder: HolderId, bytes: u64) -> bool {
        let fits = self.fits(lane, bytes);
        let overdraft = &mut self.lanes[lane as usize].overdraft;
        if !fits && overdraft.is_none() {
            *overdraft = Some(holder);
        }
        fits || *overdraft == Some(holder)
    }

    fn grant(&mut self) -> Vec<HolderId> {
        let mut granted = Vec::new();
        // Serve the later lanes first, because the earlier lanes wait for them.
        for lane in [Lane::Replica, Lane::Forwarded, Lane::Client] {
            while let Some(Demand { holder, bytes }) = self.lanes[lane as usize].waiting.front().copied()
                && self.admit(lane, holder, bytes)
            {
                self.lanes[lane as usize].waiting.pop_front();
                self.charge(holder, bytes);
                granted.push(holder);
            }
        }
        granted
    }
}
