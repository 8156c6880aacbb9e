//! Decides whether a group may wait for its locks, and whether it gets them once it is first in line.

use super::{Group, Voter};
use crate::domain::causality::Hlc;
use crate::dynamo::message::transaction::{GroupHeader, GroupId};

#[derive(Clone, Copy, Debug)]
pub struct LockRequest<'a> {
    pub header: &'a GroupHeader,
    /// Whether the group waits for any holder, because it locks the nodes in order.
    pub may_wait: bool,
    /// Whether the request is so large that the group's release can have overtaken it.
    pub is_large: bool,
}

/// Why a request does not join the lock queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotQueued {
    /// The group needs no locks any more.
    Ended,
    /// The group is [barred](crate::dynamo::transaction::abstention::Bars).
    Barred,
}

impl<H> Voter<H> {
    /// Lets a request join the lock queues, and returns its group's resources.
    pub fn enqueue(
        &mut self,
        LockRequest { header, may_wait, is_large }: LockRequest<'_>,
        gc_watermark: Hlc,
        hold: impl FnOnce(bool) -> H,
    ) -> Result<&mut H, NotQueued> {
        if (is_large && self.released.contains(&header.id)) || self.votes.ended(header.id, gc_watermark).is_some() {
            return Err(NotQueued::Ended);
        }
        if self.bars.contains(header.id) {
            return Err(NotQueued::Barred);
        }
        let group = self.open(header, hold);
        if group.is_unlocked {
            return Err(NotQueued::Ended);
        }
        group.waits_for_any |= may_wait;
        Ok(&mut group.held)
    }

    /// The groups that this node has not voted on, and that may therefore still be waiting for locks.
    pub fn locking_groups(&self) -> impl Iterator<Item = &Group<H>> {
        self.groups.values().filter(|group| !self.votes.open.contains_key(&group.header.id))
    }

    /// Whether a group that asks all nodes at once could deadlock by waiting for the groups that it `overlaps`. It may
    /// wait for groups that have voted, because those have all their locks, and for younger groups that follow the same
    /// rule (wait-die). `id` is `None` for a group that has not started yet.
    pub fn could_deadlock(&self, id: Option<GroupId>, overlaps: impl Fn(&H) -> bool) -> bool {
        self.locking_groups().any(|other| {
            let gives_way = id.is_some_and(|id| other.header.id >= id) && !other.waits_for_any;
            !gives_way && overlaps(&other.held)
        })
    }

    /// Grants a request that is first in line for all its keys, unless its group has ended. Returns the number of the
    /// lock's note and the group's resources.
    pub fn grant(&mut self, id: GroupId) -> Option<(u32, &mut H)> {
        let group = self.groups.get_mut(&id).filter(|group| !group.has_ended && !group.is_unlocked)?;
        (group.notes, group.has_lock) = (group.notes + 1, true);
        Some((group.notes, &mut group.held))
    }

    /// Lets a running group log the write that one of its patches stands for. Returns the number of that note and the
    /// group's resources.
    pub fn stage(&mut self, id: GroupId) -> Option<(u32, &mut H)> {
        let group = self.groups.get_mut(&id).filter(|group| !group.has_ended && !group.is_unlocked)?;
        group.notes += 1;
        Some((group.notes, &mut group.held))
    }
}
