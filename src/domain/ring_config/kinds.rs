//! The kinds of databases in a cluster with [regions](super::regions), and the layouts in which they keep their promises.
//!
//! # Contract
//! - The kinds `local` and `regional` are stored in [`Quorums::kind`], and each member list derives their N from its
//!   own nodes. While only one region has nodes, N is 3, so the quorums are ordinary majorities.
//! - Any other database has the kind whose promises its policy keeps, if there is one. That covers exact databases, and
//!   regional ones whose N was set explicitly.

use super::regions::{DatabaseKind, LOCAL_QUORUM, Regions};
use super::{MemberList, Quorums};
use crate::domain::policy::{COPIES_MAX, Policy};
use std::fmt;

/// With this many copies, a quorum survives the failure of one node.
const FULL_COPIES: u8 = 3;

impl DatabaseKind {
    pub const ALL: [DatabaseKind; 3] = [DatabaseKind::Local, DatabaseKind::Regional, DatabaseKind::Exact];

    /// The kind of a database with these quorums, and with the other options of `policy`.
    pub fn of(quorums: Quorums, policy: Policy) -> Option<DatabaseKind> {
        let policy = quorums.put_into(policy);
        let exact = (policy.uses_majorities() && !policy.sloppy).then_some(DatabaseKind::Exact);
        quorums.kind.or(policy.within_region().map(|_| DatabaseKind::Regional)).or(exact)
    }

    /// The name that operators use.
    pub fn word(self) -> &'static str {
        match self {
            DatabaseKind::Regional => "regional",
            DatabaseKind::Exact => "exact",
            DatabaseKind::Local => "local",
        }
    }

    /// Whether each region has its own quorums.
    pub fn has_local_quorums(self) -> bool {
        self != DatabaseKind::Exact
    }

    /// The quorums of this kind in a member list.
    pub fn quorums(self, list: &MemberList) -> Quorums {
        let majorities = Quorums::new(FULL_COPIES, LOCAL_QUORUM, LOCAL_QUORUM);
        if !self.has_local_quorums() || list.regions.0.len() < 2 {
            return majorities;
        }
        let n = list.turns(FULL_COPIES).len().clamp(FULL_COPIES.into(), COPIES_MAX.into());
        Quorums { n: n as u8, kind: Some(self), ..majorities }
    }
}

impl Quorums {
    /// The quorums of a regional database that has no stored kind.
    pub fn two_in_each(regions: &Regions) -> Quorums {
        Quorums::new(LOCAL_QUORUM * regions.0.len() as u8, LOCAL_QUORUM, LOCAL_QUORUM)
    }

    /// These quorums, with the N that their stored kind has in a member list.
    pub fn fitted_to(self, list: &MemberList) -> Quorums {
        self.kind.map_or(self, |kind| kind.quorums(list))
    }
}

/// A region that lacks the local quorum that a kind promises it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BrokenPromise {
    kind: DatabaseKind,
    region: String,
    /// Whether the region has too few nodes. Otherwise, N is too small.
    lacks_nodes: bool,
}

impl fmt::Display for BrokenPromise {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (kind, region) = (self.kind.word(), &self.region);
        match (self.kind, self.lacks_nodes) {
            (DatabaseKind::Exact, _) => write!(
                formatter,
                "with two regions, an exact database needs two nodes in the first for a local quorum, but {region} has \
                 one; add a node there, or name the other region first"
            ),
            (_, true) => write!(
                formatter,
                "a {kind} database needs two nodes in each region for a local quorum, but {region} has one; add a node \
                 there"
            ),
            (_, false) => write!(
                formatter,
                "a {kind} database needs two copies in each region for a local quorum, but its N gives {region} fewer; \
                 choose its KIND again with DYN.DATABASE"
            ),
        }
    }
}

impl MemberList {
    /// The region at each place of a preference list, until every region has had `rounds` turns.
    fn turns(&self, rounds: u8) -> Vec<Option<&str>> {
        let mut sizes = Vec::from_iter(self.region_sizes().into_iter().map(|(name, size)| (Some(name), size)));
        sizes.push((None, self.taken().filter(|position| self.regions.of(&position.zone).is_none()).count()));
        let round = |rank: usize| sizes.iter().filter(move |(_, size)| *size > rank).map(|(name, _)| *name);
        (0..usize::from(rounds)).flat_map(round).collect()
    }

    /// The promises that a database of this kind with `n` copies cannot keep. A region without nodes has no clients, so
    /// nothing is promised to it.
    pub fn broken_promises_of(&self, kind: DatabaseKind, n: u8) -> Vec<BrokenPromise> {
        let (mut sizes, turns, quorum) = (self.region_sizes(), self.turns(LOCAL_QUORUM), usize::from(LOCAL_QUORUM));
        if !kind.has_local_quorums() {
            sizes.truncate(usize::from(sizes.len() == 2));
        }
        let copies = |name: &str| turns.iter().take(n.into()).filter(|turn| **turn == Some(name)).count();
        sizes.retain(|(name, size)| *size < quorum || (kind.has_local_quorums() && copies(name) < quorum));
        let broken =
            |(name, size): (&str, usize)| BrokenPromise { kind, region: name.into(), lacks_nodes: size < quorum };
        sizes.into_iter().map(broken).collect()
    }

    /// The broken promises of all stored databases, each with its database.
    pub fn broken_promises(&self, policy_of: impl Fn(u8) -> Policy) -> Vec<(u8, BrokenPromise)> {
        let mut broken = Vec::new();
        for (database, quorums) in (0..).zip(self.quorums) {
            if let Some(kind) = DatabaseKind::of(quorums, policy_of(database)) {
                broken.extend(self.broken_promises_of(kind, quorums.n).into_iter().map(|promise| (database, promise)));
            }
        }
        broken
    }
}
