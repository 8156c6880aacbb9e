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

/// What a holder works on. Who works on one lane may wait for work on the later ones, here or on another node, and for no other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Requests of this node's clients.
    Client,
    /// Requests that other nodes forwarded.
    Forwarded,
    /// Copies that other nodes bring.
    Replica,
}

/// Of so many parts of the memory one is for replicas alone: clients must not wait for other nodes that wait for them.
const REPLICA_SHARE: u64 = 4;

/// The name of a holder.
pub type HolderId = u64;

/// Somebody who waits.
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

/// The books. See the module.
#[derive(Debug)]
pub struct Admission {
    limit: u64,
    used: u64,
    held: HashMap<HolderId, u64>,
    lanes: [Queue; 3],
}

impl Admission {
    /// Nobody holds anything.
    pub fn new(limit: u64) -> Admission {
        Admission { limit, used: 0, held: HashMap::new(), lanes: Default::default() }
    }

    /// Bytes that may be held before everybody has to wait.
    pub fn limit(&self) -> u64 {
        self.limit
    }

    /// Bytes that are held.
    pub fn used(&self) -> u64 {
        self.used
    }

    /// Bytes that one holds.
    pub fn held(&self, holder: HolderId) -> u64 {
        self.held.get(&holder).copied().unwrap_or_default()
    }

    /// How many wait.
    pub fn waiting(&self) -> usize {
        self.lanes.iter().map(|lane| lane.waiting.len()).sum()
    }

    /// Whether a holder has the overdraft of its lane while others wait in that lane.
    pub fn blocks_others(&self, lane: Lane, holder: HolderId) -> bool {
        let queue = &self.lanes[lane as usize];
        queue.overdraft == Some(holder) && !queue.waiting.is_empty()
    }

    /// Asks for more. False: it waits, until [`Admission::release`] or [`Admission::give_up`] names it. Who waits asks for
    /// nothing else.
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

    /// Asks for more, if that can be had at once; never by an overdraft that the holder does not have already.
    pub fn try_ask(&mut self, lane: Lane, holder: HolderId, bytes: u64) -> bool {
        let granted = self.lanes[lane as usize].overdraft == Some(holder) || self.fits(lane, bytes);
        if granted {
            self.charge(holder, bytes);
        }
        granted
    }

    /// Asks for more, if that can be had at once; also by the overdraft, if that is free.
    pub fn try_overdraw(&mut self, lane: Lane, holder: HolderId, bytes: u64) -> bool {
        let granted = self.admit(lane, holder, bytes);
        if granted {
            self.charge(holder, bytes);
        }
        granted
    }

    /// Counts what is held already.
    pub fn charge(&mut self, holder: HolderId, bytes: u64) {
        self.used += bytes;
        *self.held.entry(holder).or_default() += bytes;
    }

    /// A holder holds so much less. Gives those who need not wait any longer, in order.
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

    /// A holder waits no longer; what it holds stays held. Gives those who need not wait any longer, in order.
    pub fn give_up(&mut self, holder: HolderId) -> Vec<HolderId> {
        self.lanes
            .iter_mut()
            .for_each(|lane| lane.waiting.retain(|requested_change| requested_change.holder != holder));
        self.grant()
    }

    fn fits(&self, lane: Lane, bytes: u64) -> bool {
        let kept_free = if lane == Lane::Replica { 0 } else { self.limit / REPLICA_SHARE };
        self.used.saturating_add(bytes) <= self.limit - kept_free
    }

    /// Whether a holder may have more, perhaps by the overdraft.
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
        // Those come first for whom others wait.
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
