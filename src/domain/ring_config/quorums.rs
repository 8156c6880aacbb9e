//! The quorum sizes of a database. They change together with the ring.

use super::regions::DatabaseKind;
use crate::domain::policy::Policy;
use serde::{Deserialize, Serialize};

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
    /// Whether keys with the same home nodes have them in [the same order](crate::domain::ring::Ring::shared_homes).
    pub shares_first_homes: bool,
    /// Whether home nodes read alone, under [leases](crate::dynamo::read_lease).
    pub leases_reads: bool,
}

impl Quorums {
    pub fn new(n: u8, r: u8, w: u8) -> Quorums {
        Quorums { n, r, w, kind: None, shares_first_homes: false, leases_reads: false }
    }

    pub fn of(policy: &Policy) -> Quorums {
        Quorums::new(policy.n, policy.r, policy.w)
    }

    /// These sizes, with the options of `other`.
    pub fn with_options_of(self, other: Quorums) -> Quorums {
        Quorums { shares_first_homes: other.shares_first_homes, leases_reads: other.leases_reads, ..self }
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
