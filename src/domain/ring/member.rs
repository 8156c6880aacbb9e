//! A node as the ring sees it: the input from which partitions are assigned.

use crate::domain::causality::NodeId;

/// What the ring needs to know of one member, past or present.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RingMember {
    /// The node's name for life; at most one entry may carry it.
    pub id: NodeId,
    /// What it shares with others that fail together: a rack, a data centre. Empty: a zone of its own.
    pub zone: String,
    /// How much it carries compared with others; 0 counts as 1.
    pub weight: u32,
    /// Order of joining; ties are broken by id.
    pub joined: u64,
    /// Order of leaving, on the same scale; none while it is a member. A member that left before it joined never took
    /// part.
    pub left: Option<u64>,
}
