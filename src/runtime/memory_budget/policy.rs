//! Admission control for the memory of large values: how much of it each request and each frame may hold.
//!
//! Picture: a yard takes lorries as long as there is room. One lorry at a time is let in although the yard is full, and
//! gets whatever room it needs until it leaves; so the yard empties in the end, however full it is and whatever lorries
//! need once they are inside.
//!
//! # Contract
//! - A *holder* (a client's request, a frame of another node) has one lane, and may ask more than once. What it was granted counts until it
//!   releases it.
//! - What fits within the limit of its [`Lane`] is granted, behind those of that who wait already. Of those for whom there is no room,
//!   one of each lane has the *overdraft*: it is granted all it asks for, and has it until it holds nothing.
//! - So whoever has the overdraft never waits for memory, and whoever waits does so for others that can finish. That holds across
//!   nodes as long as nobody waits for a node whose own wait is in the same lane, or a lower one.
//! - Beyond the limit lies at most what holders of the overdrafts hold, and what was [charged](Admission::charge) unasked.
//!
//! # What it refuses to do
//! It does not wait, and does not know what the bytes are.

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
