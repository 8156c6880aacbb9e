//! The state of a ring change: the status that other modules can watch, and the votes and reports that the driver keeps.

use crate::domain::causality::NodeId;
use crate::dynamo::gossip::change::Waiting;
use crate::dynamo::gossip::reminders::Reminders;
use crate::dynamo::gossip::vote::{Acceptor, Backoff};
use crate::dynamo::message::change::{Ballot, ChangeReport, Progress};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// The status of a ring change, as far as this node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeStatus {
    /// The version of the configuration.
    pub version: u64,
    /// Whether every node that is not dead has reported that its requests under earlier versions have ended.
    pub all_know: bool,
    /// Each node's latest report for this version.
    pub progress: BTreeMap<NodeId, Progress>,
    /// The condition that the next step is waiting for, or `None` if it only needs a vote.
    pub waits_for: Option<Waiting>,
}

/// The driver's state for ring changes.
#[derive(Default)]
pub(super) struct Changes {
    /// This node's promise and accepted proposal in the current vote. They are saved to disk.
    pub(super) acceptor: Acceptor,
    /// The highest ballot that outbid one of this node's proposals.
    pub(super) outbid: Ballot,
    /// The latest report of each node, including this one.
    pub(super) reports: BTreeMap<NodeId, ChangeReport>,
    /// The last report sent to the other nodes, and when it was sent.
    pub(super) last_sent: Option<(ChangeReport, Instant)>,
    /// Chooses the nodes to which that report is repeated.
    pub(super) reminders: Reminders,
    /// When the next step became due.
    pub(super) due_since: Option<Instant>,
    /// How long to leave a vote to another proposer.
    pub(super) backoff: Backoff,
    /// Until when this node does so.
    pub(super) yields_until: Option<Instant>,
    /// Whether a vote on this node's proposal is in progress.
    pub(super) is_proposing: bool,
    /// Dead members that count as having agreed.
    pub(super) forced: BTreeSet<NodeId>,
}

impl Changes {
    /// Restores the promise and the accepted proposal that an earlier incarnation saved.
    pub(super) fn saved(bytes: Option<&[u8]>) -> Result<Changes, postcard::Error> {
        let acceptor = bytes.map(postcard::from_bytes).transpose()?.unwrap_or_default();
        Ok(Changes { acceptor, ..Changes::default() })
    }
}
