//! A node as the ring sees it: the input from which partitions are assigned.

use crate::domain::causality::NodeId;

/// A current or former member of the ring.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RingMember {
    /// The node's permanent id, which must be unique among the entries.
    pub id: NodeId,
    /// The node's failure domain, such as a rack or data centre. If empty, the node forms its own zone.
    pub zone: String,
    /// The node's relative share of the load. 0 is treated as 1.
    pub weight: u32,
    /// The sequence number of the node's join. Ties are broken by id.
    pub joined: u64,
    /// The sequence number of the node's leave, or `None` for a current member. An entry that left before it joined is
    /// ignored.
    pub left: Option<u64>,
}
