//! The replication policy of a database: N, R, W, DW, sloppy or strict quorum, and the conflict rule (Dynamo paper
//! §2.3, §6).
//!
//! A [`Policy`] is part of the cluster state. Every node must use the same one, because two nodes that merge by
//! different rules never converge.

use serde::{Deserialize, Serialize};

/// What merging does with siblings.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Conflict {
    /// Keeps all siblings until a write that has seen them replaces them (§4.4).
    Siblings,
    /// Keeps only the sibling with the greatest (HLC, actor). This is the timestamp reconciliation of §6.
    Newest,
}

/// One database's policy. Invariants, enforced by [`Policy::check`]: 1 ≤ r ≤ n, 1 ≤ w ≤ n, dw ≤ w, n ≤ [`COPIES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// N: copies kept of each key.
    pub n: u8,
    /// R: replicas whose answer a read waits for.
    pub r: u8,
    /// W: replicas whose acknowledgement a write waits for.
    pub w: u8,
    /// DW: how many of those W must come from replicas that have fsynced (§6.1).
    pub dw: u8,
    /// Whether fallback nodes count towards R and W while home nodes are down (§4.6).
    pub sloppy: bool,
    pub conflict: Conflict,
}

/// The maximum value of N.
pub const COPIES_MAX: u8 = 16;

impl Default for Policy {
    fn default() -> Policy {
        Policy { n: 3, r: 2, w: 2, dw: 0, sloppy: true, conflict: Conflict::Siblings }
    }
}

/// Says which settings of a policy are out of range or contradict each other.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PolicyError(String);

impl Policy {
    /// Whether every read sees every write that was acknowledged before it: R + W > N (§4.5).
    pub fn quorums_overlap(&self) -> bool {
        u16::from(self.r) + u16::from(self.w) > u16::from(self.n)
    }

    /// Whether there are several copies, and R and W are both majorities. A majority then decides the order of writes.
    pub fn uses_majorities(&self) -> bool {
        self.n > 1 && self.r.min(self.w) > self.n / 2
    }

    /// The policy that applies within each region, if R and W are at least 2 but below a majority. Its N is the largest
    /// at which the quorums still overlap.
    #[inline]
    pub fn within_region(&self) -> Option<Policy> {
        let is_regional = self.r.max(self.w) <= self.n / 2 && self.r.min(self.w) >= 2;
        is_regional.then(|| Policy { n: self.r + self.w - 1, ..*self })
    }

    /// Whether the quorums can be met without one of the home nodes.
    pub fn tolerates_a_failure(&self) -> bool {
        self.r.max(self.w) < self.n
    }

    pub fn check(&self) -> Result<(), PolicyError> {
        if self.n == 0 || self.n > COPIES_MAX {
            return Err(PolicyError(format!("n must be between 1 and {COPIES_MAX}, not {}", self.n)));
        }
        for (name, value) in [("r", self.r), ("w", self.w)] {
            if value == 0 {
                return Err(PolicyError(format!("{name} must be at least 1")));
            }
        }
        for (small, small_value, large, large_value) in
            [("r", self.r, "n", self.n), ("w", self.w, "n", self.n), ("dw", self.dw, "w", self.w)]
        {
            if small_value > large_value {
                return Err(PolicyError(format!("{small} ({small_value}) must not exceed {large} ({large_value})")));
            }
        }
        Ok(())
    }

    /// The effective policy in a cluster of `members` nodes. N, R, W and DW are capped at the cluster size, which
    /// includes nodes that are down. A single new node therefore runs with N=1, while a three-node cluster with two
    /// nodes down refuses a write with W=2 under a strict quorum.
    pub fn capped(&self, members: usize) -> Policy {
        let cap = u8::try_from(members.max(1)).unwrap_or(u8::MAX);
        Policy { n: self.n.min(cap), r: self.r.min(cap), w: self.w.min(cap), dw: self.dw.min(cap), ..*self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_policy_names_the_conflicting_settings() {
        let policy = Policy { r: 4, ..Policy::default() };
        assert_eq!(policy.check().unwrap_err().to_string(), "r (4) must not exceed n (3)");
        let policy = Policy { w: 0, ..Policy::default() };
        assert_eq!(policy.check().unwrap_err().to_string(), "w must be at least 1");
        let policy = Policy { dw: 3, ..Policy::default() };
        assert_eq!(policy.check().unwrap_err().to_string(), "dw (3) must not exceed w (2)");
        assert_eq!(Policy::default().check(), Ok(()));
    }

    #[test]
    fn a_single_node_caps_the_policy_at_one_copy() {
        let capped = Policy::default().capped(1);
        assert_eq!((capped.n, capped.r, capped.w, capped.dw), (1, 1, 1, 0));
        assert_eq!(Policy::default().capped(5), Policy::default());
    }
}
