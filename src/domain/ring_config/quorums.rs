//! The quorum sizes of a database. They change together with the ring.

use super::regions::DatabaseKind;
use crate::domain::policy::Policy;
use serde::{Deserialize, Serialize};

/// Whether keys with the same home nodes have them in [the same order](crate::domain::ring::Ring::shared_homes). A
/// transaction takes one round trip only if all its keys have the same first home.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum FirstHomes {
    /// They keep the order of their preference lists. A cluster state that names no choice has this one.
    #[default]
    Spread,
    Shared,
    /// They are shared in a ring of three nodes, and spread in a larger one, where few keys have the same home nodes.
    Auto,
}

impl FirstHomes {
    pub const ALL: [FirstHomes; 3] = [FirstHomes::Spread, FirstHomes::Shared, FirstHomes::Auto];

    /// The name that operators use.
    pub fn word(self) -> &'static str {
        match self {
            FirstHomes::Spread => "spread",
            FirstHomes::Shared => "shared",
            FirstHomes::Auto => "auto",
        }
    }

    /// Whether they are shared in a ring with this many nodes.
    #[inline]
    pub fn are_shared_among(self, nodes: usize) -> bool {
        self == FirstHomes::Shared || (self == FirstHomes::Auto && nodes == 3)
    }
}

/// N, R and W of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "[u8; 3]", into = "[u8; 3]")]
pub struct Quorums {
    /// The number of replicas.
    pub n: u8,
    pub r: u8,
    pub w: u8,
    /// The [kind](super::kinds) from which the sizes are derived.
    pub kind: Option<DatabaseKind>,
    pub first_homes: FirstHomes,
    /// Whether home nodes read alone, under [leases](crate::dynamo::read_lease).
    pub leases_reads: bool,
}

impl Quorums {
    pub fn new(n: u8, r: u8, w: u8) -> Quorums {
        Quorums { n, r, w, kind: None, first_homes: FirstHomes::Spread, leases_reads: false }
    }

    pub fn of(policy: &Policy) -> Quorums {
        Quorums::new(policy.n, policy.r, policy.w)
    }

    /// These sizes, with the options of `other`.
    pub fn with_options_of(self, other: Quorums) -> Quorums {
        Quorums { first_homes: other.first_homes, leases_reads: other.leases_reads, ..self }
    }

    /// Whether each region runs its own transactions.
    pub fn is_local(self) -> bool {
        self.kind == Some(DatabaseKind::Local)
    }

    /// Returns `policy` with these quorum sizes, and with DW capped at W.
    pub fn put_into(self, policy: Policy) -> Policy {
        Policy { n: self.n, r: self.r, w: self.w, dw: policy.dw.min(self.w), ..policy }
    }
}
