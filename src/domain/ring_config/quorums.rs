//! The quorum sizes of a database. They change together with the ring.

use crate::domain::policy::Policy;
use serde::{Deserialize, Serialize};

/// N, R and W of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Quorums {
    /// N.
    pub n: u8,
    /// R.
    pub r: u8,
    /// W.
    pub w: u8,
}

impl Quorums {
    /// Those of a policy.
    pub fn of(policy: &Policy) -> Quorums {
        Quorums { n: policy.n, r: policy.r, w: policy.w }
    }

    /// The policy with these; DW is no more than W.
    pub fn put_into(self, policy: Policy) -> Policy {
        Policy { n: self.n, r: self.r, w: self.w, dw: policy.dw.min(self.w), ..policy }
    }
}
