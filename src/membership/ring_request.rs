//! The changes to the ring that an operator can request.

use crate::domain::causality::NodeId;
use crate::domain::ring_config::Quorums;

/// Something that is to become of the ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RingRequest {
    /// A member hands over what it keeps, and goes.
    Leave(NodeId),
    /// A member that is away is dead for good. With `force` it counts as having agreed to whatever is voted about, and it does not
    /// matter what is lost with it: where half of the members are gone, no vote could pass any more.
    Forget {
        /// The member.
        id: NodeId,
        /// Whether to go on without it at any price.
        force: bool,
    },
    /// This node takes the place of a dead member.
    Replace(NodeId),
    /// This node is to have this zone, or this weight, or both; what is `None` stays as it is.
    Weigh {
        /// What it shares with others that fail together; empty: nothing.
        zone: Option<String>,
        /// Its share of the partitions, relative to the others'.
        weight: Option<u32>,
    },
    /// A stored database is to have these N, R and W.
    Quorums(u8, Quorums),
    /// There are to be twice as many partitions.
    Split,
    /// Whatever is asked for and not yet so is not to be.
    Cancel,
}
