//! The messages of [read leases](crate::dynamo::read_lease). They need protocol level 8, and are encoded with postcard.

use super::data_plane::{DATA, RequestKind};
use crate::domain::key::{DATABASES, StorageKey};
use crate::dynamo::merkle::tree::{LEAF_BITS, Run, SLOT_LEAVES};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A leaf of a database's [Merkle tree](crate::dynamo::merkle::tree).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Leaf {
    pub database: u8,
    pub index: u32,
}

impl Leaf {
    #[inline]
    pub fn of(key: &StorageKey) -> Leaf {
        Leaf { database: key.database(), index: Run::leaf_of(key.token()) }
    }
}

/// What the sender of a comparison has in one leaf, or in one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Claim {
    /// The leaf, or the first leaf of the slot.
    pub leaf: Leaf,
    pub is_slot: bool,
    /// The low 64 bits of the Merkle sum. `None` differs from every sum.
    pub sum: Option<u64>,
}

impl Claim {
    pub fn leaves(&self) -> impl Iterator<Item = Leaf> + use<> {
        let (Leaf { database, index }, count) = (self.leaf, if self.is_slot { SLOT_LEAVES as u32 } else { 1 });
        (index..index + count).map(move |index| Leaf { database, index })
    }

    /// Whether it names leaves that exist.
    pub fn is_valid(&self) -> bool {
        self.leaf.database < DATABASES
            && self.leaf.index < 1 << LEAF_BITS
            && (!self.is_slot || (self.leaf.index as usize).is_multiple_of(SLOT_LEAVES))
    }
}

/// The response to a [`Claim`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Answer {
    /// Whether the responder is a home node with the claimed sum, and no transaction holds one of those keys there.
    pub is_same: bool,
    /// Whether the responder still trusts the claimed sum, or may come to trust it.
    pub relies: bool,
}

/// A request about leases. An `epoch` identifies the nodes, the ring and the flushes that the sender knows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Asks for a lease on some databases (bit 0 is database 0). The response is the lease's term, or `None` for a refusal.
    /// Without a database, it only asks whether a lease would be granted.
    Lease { epoch: u64, databases: u16, duration: Duration },
    /// The response has an [`Answer`] for each claim, or none if the responder has another epoch and now trusts nothing.
    /// With `revokes`, the responder stops trusting any other sum of those leaves.
    Compare { epoch: u64, revokes: bool, claims: Vec<Claim> },
    /// Makes the responder trust nothing. The response is an empty list.
    RevokeAll,
}

impl Request {
    pub fn body(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![DATA, RequestKind::ReadLease as u8]).unwrap_or_default()
    }
}
