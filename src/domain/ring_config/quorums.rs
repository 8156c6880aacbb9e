//! The quorum sizes of a database. They change together with the ring.

use crate::domain::policy::Policy;
use serde::{Deserialize, Serialize};

/// N, R and W of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Quorums {
    /// The number of replicas.
    pub n: u8,
    /// The read quorum.
    pub r: u8,
    /// The write quorum.
    pub w: u8,
}

impl Quorums {
    /// The quorum sizes of a policy.
    pub fn of(policy: &Policy) -> Quorums {
        Quorums { n: policy.n, r: policy.r, w: policy.w }
    }

    /// Returns `policy` with these quorum sizes, and with DW capped at W.
    pub fn put_into(self, policy: Policy) -> Policy {
        Policy { n: self.n, r: self.r, w: self.w, dw: policy.dw.min(self.w), ..policy }
    }
}
