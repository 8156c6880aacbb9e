//! Decides which requests a node serves while it is not healthy. The first row that applies wins.
//!
//! | The node | Lock | Draft | Executor's vote | Recovery's vote |
//! |---|---|---|---|---|
//! | [has lost data](crate::dynamo::transaction::abstention) | fences, and abstains | declines | abstains | abstains |
//! | has a stalled disk | refuses | declines | refuses | refuses |
//! | is cut off | refuses | declines | as its disk allows | serves |
//! | has a failed disk | only in open groups | declines | only in open groups | serves |
//! | has a full disk | in open groups, or if it is needed | declines | only in open groups | serves |
//! | [is unsure](crate::dynamo::transaction::reboot) | compares its copies first | declines | serves | serves |
//!
//! A node may unlock a key only when its copy has the group's write. If it joined groups whose writes it then refused,
//! their locks would pile up, and block reads, garbage collection and ring changes until it had space again. A full node
//! is *needed* if the other home nodes have no writable majority. Such a group can still read its keys and free space.
//!
//! A node that is stalled or cut off cannot finish its own groups. It denies running them, so that others recover them.

use super::Voter;
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Request, Response};
use crate::dynamo::transaction::abstention::Abstention;

/// What a node's disk can store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Disk {
    /// Everything.
    #[default]
    Writable,
    /// Only notes, removals, and the writes of locked keys.
    Full,
    /// Nothing; writes fail at once.
    Failed,
    /// Nothing; writes do not return.
    Stalled,
}

/// The health of this node. The default is a healthy one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Condition {
    pub disk: Disk,
    /// Whether it is copying lost data from other nodes.
    pub is_rebuilding: bool,
    /// Whether a power failure may have taken the end of its log.
    pub is_unsure: bool,
    /// Whether it cannot reach a majority.
    pub is_cut_off: bool,
}

/// What the driver does with a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Admission<'a> {
    /// Serve it.
    Serve,
    /// Serve it, but catch up with the other home nodes before the lock is granted.
    CompareFirst,
    /// Open the group, fence these keys, and respond [`Response::Abstained`]. This node may become their first home
    /// while the group is still running.
    FenceAndAbstain(&'a GroupHeader, &'a [StorageKey]),
    /// Send this response, and change nothing.
    Deny(Response),
}

impl<H> Voter<H> {
    /// Decides whether to serve a request. `is_needed` says whether one of some keys has no writable majority without
    /// this node.
    pub fn admit<'a>(
        &self,
        request: &'a Request,
        Condition { disk, is_rebuilding, is_unsure, is_cut_off }: Condition,
        is_needed: impl FnOnce(&[StorageKey]) -> bool,
    ) -> Admission<'a> {
        const REFUSE: Admission<'_> = Admission::Deny(Response::Refused);
        let abstains = |group: &GroupHeader| self.abstention.covers(group.id, is_rebuilding);
        let may_join = |group: &GroupHeader| disk == Disk::Writable || self.groups.contains_key(&group.id);
        let is_stalled = disk == Disk::Stalled;
        match request {
            Request::Lock(group, keys, _) | Request::LockAndFetch(group, keys, ..) | Request::Reserve(group, keys) => {
                if abstains(group) {
                    Admission::FenceAndAbstain(group, keys)
                } else if is_stalled || is_cut_off || !(may_join(group) || (disk == Disk::Full && is_needed(keys))) {
                    REFUSE
                } else if is_unsure {
                    Admission::CompareFirst
                } else {
                    Admission::Serve
                }
            }
            Request::LockAndPropose(_) => Admission::Deny(Response::Declined),
            Request::Offer(draft, _)
                if self.abstention.covers(draft.id, is_rebuilding)
                    || disk != Disk::Writable
                    || is_unsure
                    || is_cut_off =>
            {
                Admission::Deny(Response::Declined)
            }
            Request::Vote(group, ..) | Request::Propose(group, _) | Request::ProposeRecorded(group, ..) => {
                let is_recovery = matches!(request, Request::Vote(_, ballot, _) if *ballot != Ballot::default());
                if abstains(group) {
                    Admission::Deny(Response::Abstained)
                } else if is_stalled || !(is_recovery || may_join(group)) {
                    REFUSE
                } else {
                    Admission::Serve
                }
            }
            Request::Stage(group, _) if is_stalled || abstains(group) => REFUSE,
            Request::IsRunning(_) if is_stalled || is_cut_off => REFUSE,
            Request::Apply(..)
            | Request::ApplyFor(..)
            | Request::ApplyVote { .. }
            | Request::CatchUp(_)
            | Request::Bar(_)
                if is_stalled =>
            {
                REFUSE
            }
            // This node's list of groups proves nothing if it may have lost locks itself.
            Request::Bar(_) if is_unsure || self.abstention == Abstention::FromAll => {
                Admission::Deny(Response::Abstained)
            }
            Request::Remembers(id) if is_unsure && self.groups.get(id).is_none_or(|group| !group.has_lock) => {
                Admission::Deny(Response::Abstained)
            }
            _ => Admission::Serve,
        }
    }

    /// Bars executors, and returns their open groups. The driver fsyncs a note for each executor before it responds.
    pub fn bar(&mut self, executors: &[NodeTag]) -> Vec<GroupId> {
        executors.iter().for_each(|executor| self.bars.add(*executor));
        self.groups.keys().copied().filter(|id| executors.contains(&id.executor)).collect()
    }
}
