//! The leases that a node holds, and the leaves that it trusts under them.

use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{DATABASES, SLOTS};
use crate::dynamo::message::read_lease::{Answer, Claim, Leaf};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

/// A node gives up its lease on a database that it has not read for this long, so that writes stop waiting for it.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The most leaves that wait for the next renewal to be compared. Any other is compared when it is read.
const DOUBTED_MAX: usize = 4096;

/// The slots that each renewal compares, until all have been compared under the current terms.
const SWEPT_SLOTS: u16 = 1024;

/// A reading of both clocks. Either may be the only one that shows a suspension.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Moment {
    pub boot: Duration,
    pub wall: Duration,
}

/// A request for leases that is on its way to all other nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Renewal {
    round: u64,
    /// The databases to ask for.
    pub databases: u16,
    until: Moment,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Holder {
    /// One for every other node.
    leases: BTreeMap<NodeTag, Lease>,
    /// The number of the latest renewal or comparison.
    round: u64,
    /// The comparisons up to this round no longer count.
    void_round: u64,
    /// The leaves of each database by their index. Those of a database that is read take 4 MiB.
    entries: [Vec<Entry>; DATABASES as usize],
    doubted: BTreeSet<Leaf>,
    /// The first slot that has not been compared under the current terms.
    unswept: u16,
    read_until: [Duration; DATABASES as usize],
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Lease {
    granted: Renewal,
    term: Option<u64>,
    is_refused: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Entry {
    sum: u64,
    /// Twice the first round that has compared this sum since it was last revoked, plus one if the sum is trusted.
    state: u64,
}

impl Entry {
    fn round(self) -> u64 {
        self.state / 2
    }
}

impl Holder {
    /// Drops all leases, including those that are being granted, and sets the other nodes of the cluster.
    pub fn restart(&mut self, peers: &[NodeTag]) {
        let granted = Renewal { round: self.round, ..Renewal::default() };
        self.leases = peers.iter().map(|peer| (*peer, Lease { granted, ..Lease::default() })).collect();
        self.revoke_all();
    }

    /// Notes that a client reads a database. Returns whether nobody has done so lately.
    #[inline]
    pub fn note_read(&mut self, database: u8, now: Duration) -> bool {
        std::mem::replace(&mut self.read_until[usize::from(database)], now + IDLE_MAX) <= now
    }

    /// The databases that clients have read lately.
    pub fn wanted(&self, now: Duration) -> u16 {
        (0..DATABASES).filter(|at| self.read_until[usize::from(*at)] > now).fold(0, |mask, at| mask | 1 << at)
    }

    /// Starts a renewal. While one node refuses, the leases of the others would only slow their writes down.
    pub fn renew(&mut self, databases: u16, duration: Duration, now: Moment) -> Renewal {
        let databases = if self.leases.values().any(|lease| lease.is_refused) { 0 } else { databases };
        let until = Moment { boot: now.boot + duration, wall: now.wall + duration };
        Renewal { round: self.next_round(), databases, until }
    }

    /// Handles a node's response to a renewal. `None` stands for a refusal or a failed call.
    pub fn renewed(&mut self, node: NodeTag, renewal: Renewal, term: Option<u64>) {
        let Some(lease) = self.leases.get_mut(&node).filter(|lease| lease.granted.round < renewal.round) else {
            return;
        };
        lease.is_refused = term.is_none();
        if term.is_some() && renewal.databases != 0 {
            lease.granted = renewal;
            if std::mem::replace(&mut lease.term, term) != term && !is_broken(Mutation::TermIgnored) {
                self.revoke_all();
            }
        }
    }

    /// The databases on which every other node's lease is valid.
    #[inline]
    pub fn leased(&self, now: Moment) -> u16 {
        let valid = self.leases.values().map(|Lease { granted: Renewal { databases, until, .. }, .. }| {
            let is_valid =
                now.boot < until.boot && (now.wall < until.wall || is_broken(Mutation::SuspensionKeepsLease));
            if is_valid { *databases } else { 0 }
        });
        valid
            .reduce(|one, next| if is_broken(Mutation::OneLeaseSuffices) { one | next } else { one & next })
            .unwrap_or(0)
    }

    /// Whether a leaf of a [leased](Holder::leased) database, which has this sum now, may be read alone.
    #[inline]
    pub fn trusts(&self, leaf: Leaf, sum: u64) -> bool {
        self.entry(leaf)
            .is_some_and(|own| own.state % 2 == 1 && (own.sum == sum || is_broken(Mutation::ChangedLeafTrusted)))
    }

    #[inline]
    fn entry(&self, Leaf { database, index }: Leaf) -> Option<Entry> {
        self.entries[usize::from(database)].get(index as usize).copied().filter(|own| own.round() > self.void_round)
    }

    /// Returns the number of a new comparison.
    pub fn next_round(&mut self) -> u64 {
        self.round += 1;
        self.round
    }

    /// Notes the sum that a comparison claims for a leaf.
    pub fn claim(&mut self, round: u64, leaf: Leaf, sum: u64) {
        if self.entry(leaf).is_none_or(|own| own.sum != sum) {
            let entries = &mut self.entries[usize::from(leaf.database)];
            entries.resize(entries.len().max((leaf.index as usize + 1).next_power_of_two()), Entry::default());
            entries[leaf.index as usize] = Entry { sum, state: 2 * round };
        }
    }

    /// Trusts the sums that a comparison has found at all home nodes, unless they have been revoked since it began.
    pub fn trust(&mut self, round: u64, claim: &Claim) {
        for leaf in claim.leaves() {
            if self.entry(leaf).is_some_and(|own| own.round() <= round || is_broken(Mutation::OldComparisonTrusted)) {
                self.entries[usize::from(leaf.database)][leaf.index as usize].state |= 1;
            }
        }
    }

    /// Answers another node's claim. `own` is this node's sum, unless it is no home node or a key is locked.
    pub fn answer(&mut self, claim: &Claim, own: Option<u64>, revokes: bool) -> Answer {
        let relies = claim.sum.is_some() && self.entry(claim.leaf).map(|entry| entry.sum) == claim.sum;
        if revokes && !relies && !is_broken(Mutation::ClaimRevokesNothing) {
            self.revoke(claim.leaf);
        }
        Answer { is_same: own.is_some() && own == claim.sum, relies }
    }

    pub fn revoke(&mut self, leaf: Leaf) {
        if let Some(entry) = self.entries[usize::from(leaf.database)].get_mut(leaf.index as usize) {
            *entry = Entry::default();
        }
    }

    pub fn revoke_all(&mut self) {
        (self.void_round, self.unswept) = (self.round, 0);
        self.doubted.clear();
    }

    /// Has a leaf compared with the next renewal, so that its next read need not ask other nodes.
    pub fn doubt(&mut self, leaf: Leaf) {
        if self.doubted.len() < DOUBTED_MAX {
            self.doubted.insert(leaf);
        }
    }

    /// The leaves and the slots to compare with this renewal.
    pub fn take_doubts(&mut self) -> (BTreeSet<Leaf>, Range<u16>) {
        let slots = self.unswept..SLOTS.min(self.unswept + SWEPT_SLOTS);
        self.unswept = slots.end;
        (std::mem::take(&mut self.doubted), slots)
    }
}
