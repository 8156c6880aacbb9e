//! Decides when a node may unlock and forget a group that has ended.

use super::accepting::Records;
use super::notes::Note;
use super::{Closed, Next, Voter};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::transaction::{Ending, GroupHeader, GroupId};

/// The number of released groups that a node remembers.
const RELEASED_MAX: usize = 4096;

impl<H> Voter<H> {
    /// Records that a group has ended. Also returns the outcome that the node `me` has to log in place of its vote.
    pub fn release(
        &mut self,
        (header, ending): (&GroupHeader, &Ending),
        me: NodeTag,
        gc_watermark: Hlc,
        records: &mut impl Records,
    ) -> (Next, Option<Note>) {
        let (id, mut outcome) = (header.id, None);
        // An executor releases a group that it has proposed only after the commit.
        records.end(id, *ending != Ending::Recovered { is_committed: false });
        self.released.truncate(RELEASED_MAX - 1);
        self.released.push_front(id);
        if let Ending::Recovered { is_committed } = *ending
            && header.acceptors.contains(&me)
            && self.votes.ended(id, gc_watermark).is_none()
            && !is_broken(Mutation::OutcomeForgotten)
        {
            self.votes.open.remove(&id);
            self.votes.recovered.insert(id, is_committed);
            outcome = Some(Note::Recovered(id, is_committed));
        }
        let Some(group) = self.groups.get_mut(&id) else { return (Next::Wait, outcome) };
        group.has_ended = true;
        let may_lack_writes = ending.may_have_missed(me) && group.has_lock && !group.is_unlocked;
        let next = match may_lack_writes && !is_broken(Mutation::UnlocksWithoutCatchUp) {
            true if group.is_unlocking => Next::Wait,
            true => Next::CatchUp,
            false => Next::Close,
        };
        (next, outcome)
    }

    /// Forgets a group, except for an outcome that a recovery has decided.
    pub fn close(&mut self, id: GroupId) -> Option<Closed<H>> {
        let (group, vote) = (self.groups.remove(&id)?, self.votes.open.remove(&id));
        Some(Closed { notes: u32::from(vote.is_none())..=group.notes, group, vote })
    }

    /// Forgets the outcomes that no node can ask for any more, and returns their groups.
    pub fn collect_garbage(&mut self, gc_watermark: Hlc) -> Vec<GroupId> {
        self.votes.collect_garbage(gc_watermark)
    }
}
