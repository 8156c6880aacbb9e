//! The state of a ring change: the status that other modules can watch, and the votes and reports that the driver keeps.

use crate::domain::causality::NodeId;
use crate::dynamo::gossip::change::Waiting;
use crate::dynamo::gossip::vote::Acceptor;
use crate::dynamo::message::change::{Ballot, ChangeReport, Progress};
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::Instant;

/// The change of the ring as this node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangeStatus {
    /// The version of the configuration.
    pub version: u64,
    /// Whether all members but the dead have said that no request of an earlier version runs there any more.
    pub all_know: bool,
    /// What each member said last of this version.
    pub progress: BTreeMap<NodeId, Progress>,
    /// What the next step waits for; `None` if that is a vote.
    pub waits_for: Option<Waiting>,
}

/// The driver's part in changes.
#[derive(Default)]
pub(super) struct Changes {
    /// What this node must not forget of the vote under way; saved.
    pub(super) acceptor: Acceptor,
    /// The highest number that outbid a proposal of this node.
    pub(super) outbid: Ballot,
    /// What each member said last, this one too.
    pub(super) reports: BTreeMap<NodeId, ChangeReport>,
    /// What was told the others last, and when.
    pub(super) told: Option<(ChangeReport, Instant)>,
    /// Since when something is due.
    pub(super) due_since: Option<Instant>,
    /// A proposal of this node is being voted about.
    pub(super) is_proposing: bool,
    /// Dead members that count as having agreed.
    pub(super) forced: BTreeSet<NodeId>,
}

impl Changes {
    /// Takes up what an earlier incarnation has promised and accepted.
    pub(super) fn saved(bytes: Option<&[u8]>) -> Result<Changes, postcard::Error> {
        let acceptor = bytes.map(postcard::from_bytes).transpose()?.unwrap_or_default();
        Ok(Changes { acceptor, ..Changes::default() })
    }
}
