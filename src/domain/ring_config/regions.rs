//! Regions: groups of zones that are far from each other, such as data centres (Dynamo paper §4.6).
//!
//! # Contract
//! - A node belongs to the longest name that is a prefix of its zone, so it needs no setting of its own.
//! - The regions [take turns](crate::domain::ring::Ring::interleaved) in each preference list, in the order of their
//!   names. A region may have no nodes.

use crate::domain::policy::COPIES_MAX;
use serde::{Deserialize, Serialize};

/// R and W of every kind, and so the fewest copies with which a region can serve alone.
pub(super) const LOCAL_QUORUM: u8 = 2;

const REGIONS_MAX: usize = (COPIES_MAX / LOCAL_QUORUM) as usize;
const NAME_BYTES_MAX: usize = 64;

/// The names of a cluster's regions, in order. Most clusters have none.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Regions(pub Vec<String>);

impl Regions {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The region of a zone.
    pub fn of(&self, zone: &str) -> Option<&str> {
        self.0.iter().map(String::as_str).filter(|name| zone.starts_with(name)).max_by_key(|name| name.len())
    }

    /// Checks the names. They need no escaping in a log line or a metric's label.
    pub fn check(&self) -> Result<(), &'static str> {
        let is_valid = |name: &String| {
            (1..=NAME_BYTES_MAX).contains(&name.len())
                && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        };
        if self.0.len() > REGIONS_MAX {
            Err("a cluster can have at most 8 regions")
        } else if !self.0.iter().all(is_valid) {
            Err("the name of a region must have 1 to 64 letters, digits, dots, hyphens or underscores")
        } else if (1..self.0.len()).any(|at| self.0[..at].contains(&self.0[at])) {
            Err("a region is named twice")
        } else {
            Ok(())
        }
    }

    /// Refuses a zone that would leave its node without a region.
    pub fn check_zone(&self, zone: &str) -> Result<(), String> {
        if self.is_empty() || self.of(zone).is_some() {
            return Ok(());
        }
        Err(format!(
            "a node with the zone {zone:?} would be in no region; set its zone to a name that starts with {}, or name \
             its region in DYN.REGIONS",
            self.0.join(" or ")
        ))
    }
}

/// The ways to spread a database over regions. [`super::kinds`] derives their quorums.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DatabaseKind {
    /// Each region has its own quorums, and the regions merge their writes afterwards. Transactions span all regions.
    Regional,
    /// All regions share one majority.
    Exact,
    /// Like [`DatabaseKind::Regional`], but each region also runs its own transactions.
    Local,
}
