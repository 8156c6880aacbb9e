//! The changes to the ring that an operator can request.

use crate::domain::causality::NodeId;
use crate::domain::ring_config::regions::Regions;
use crate::domain::ring_config::{FirstHomes, Quorums};
use std::collections::BTreeSet;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RingRequest {
    /// The node hands over its data and leaves the cluster.
    Leave {
        id: NodeId,
        /// Whether to proceed even if that breaks the promise of a database's kind.
        force: bool,
    },
    /// Declares unreachable nodes permanently dead. With `force`, they do not count as voters, and any loss of data is
    /// accepted. Without that, no vote could pass once half of the nodes are gone.
    Forget {
        ids: BTreeSet<NodeId>,
        /// Whether to proceed even without a majority, if data is lost, or if that breaks the promise of a kind.
        force: bool,
    },
    /// This node takes the place of a dead member.
    Replace(NodeId),
    /// Sets this node's zone, weight or both. A field that is `None` stays unchanged.
    Weigh {
        /// The node's failure domain. An empty string means that it shares none with other nodes.
        zone: Option<String>,
        /// The node's share of the partitions, relative to the other nodes' weights.
        weight: Option<u32>,
        /// Whether to proceed even if that breaks the promise of a database's kind.
        force: bool,
    },
    /// Sets N, R and W of a stored database, which then no longer follow its kind. A local database refuses that.
    Quorums(u8, Quorums),
    /// Gives a stored database the quorums of a kind.
    Kind(u8, Quorums),
    /// Sets whether a stored database shares its first homes. The two requests above leave that unchanged.
    FirstHomes(u8, FirstHomes),
    /// Sets whether a stored database uses read leases, which the other requests leave unchanged too.
    Reads(u8, bool),
    /// Gives a stored database read leases, unless an operator has already changed its quorums or options.
    InitialLeases(u8),
    /// Names the regions.
    Regions {
        regions: Regions,
        /// Whether to proceed even if that breaks the promise of a database's kind.
        force: bool,
    },
    /// Doubles the number of partitions.
    Split,
    /// Cancels all requested changes that have not taken effect.
    Cancel,
}
