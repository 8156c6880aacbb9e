//! One [draft](super) at a voter that has accepted it before the drafter's vote, and so has to keep it as a note.

use crate::domain::fault_injection::{Mutation, is_broken};

/// The stages, in order. A draft may skip some, but never goes back. It holds its keys in the first two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stage {
    /// The note's fsync is running. Reads still return the old values.
    #[default]
    Syncing,
    /// This node has voted, so the draft may be acknowledged. Reads wait for it.
    Voted,
    /// The draft is stored, but no reply shows it before the fsync has ended.
    StoredEarly,
    /// The draft is stored, or [recovery](super::recovery) has taken it over.
    Done,
}

/// What has happened to a draft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// Whether the note's fsync has succeeded.
    Synced(bool),
    /// The drafter reports that another node has voted for the draft.
    Seconded,
    /// The drafter has offered a later draft, which needs the keys.
    Overtaken,
    /// No second vote has arrived in time.
    Overdue,
}

/// How a chosen draft is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Storing {
    /// Without an fsync, because the note is durable.
    InBackground,
    /// Like any write, whose readers wait for its fsync.
    WithFsync,
}

/// What the driver has to do, in this order.
#[derive(Debug, Default, PartialEq)]
pub struct Effects {
    /// Make reads wait for the written keys. This comes before the vote is sent.
    pub fences: bool,
    /// Store the draft, and release its keys.
    pub stores: Option<Storing>,
    /// Hand the note over to recovery, and release its keys.
    pub loses_vote: bool,
    /// The draft is on two disks, so its forwarded requests may get their replies.
    pub acknowledges: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub struct Holder {
    stage: Stage,
    /// Whether another node's vote is durable. The draft is stored only if it is, and never waits for it in
    /// [`Stage::Voted`] afterwards.
    is_seconded: bool,
}

impl Holder {
    pub fn stage(&self) -> Stage {
        self.stage
    }

    #[inline]
    pub fn step(&mut self, event: Event) -> Effects {
        let (before, mut effects) = (self.stage, Effects::default());
        self.is_seconded |= event == Event::Seconded || is_broken(Mutation::VoterStoresAlone);
        match (self.stage, event) {
            (Stage::Syncing, Event::Synced(true)) => {
                (self.stage, effects.fences) = (Stage::Voted, !is_broken(Mutation::ReadsIgnoreVotersNote));
            }
            (Stage::Syncing, Event::Overtaken) if self.is_seconded => {
                (self.stage, effects.fences, effects.stores) = (Stage::StoredEarly, true, Some(Storing::WithFsync));
            }
            // After a failed fsync, a restart may still find the note, so the keys must not be used meanwhile.
            (Stage::Syncing, Event::Synced(false)) | (Stage::Voted, Event::Overdue) => {
                (self.stage, effects.loses_vote) = (Stage::Done, true);
            }
            (Stage::StoredEarly, Event::Synced(is_synced)) => {
                (self.stage, effects.acknowledges) = (Stage::Done, is_synced)
            }
            (Stage::Voted, Event::Synced(_)) => unreachable!("a voter votes once"),
            _ => {}
        }
        if self.stage == Stage::Voted && self.is_seconded {
            (self.stage, effects.stores, effects.acknowledges) = (Stage::Done, Some(Storing::InBackground), true);
        }
        assert!(self.stage >= before, "a draft never goes back");
        assert!(effects.stores.is_none() || self.is_seconded, "only a chosen draft is stored");
        effects
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(events: [Event; 2]) -> (Holder, Effects) {
        let mut holder = Holder::default();
        assert_eq!(holder.step(events[0]).stores, None);
        let effects = holder.step(events[1]);
        (holder, effects)
    }

    #[test]
    fn a_draft_is_stored_and_acknowledged_after_both_votes() {
        for events in [[Event::Synced(true), Event::Seconded], [Event::Seconded, Event::Synced(true)]] {
            let (_, effects) = after(events);
            assert_eq!((effects.stores, effects.acknowledges), (Some(Storing::InBackground), true));
        }
    }

    #[test]
    fn a_slow_disk_delays_only_the_acknowledgement() {
        let (mut holder, effects) = after([Event::Seconded, Event::Overtaken]);
        assert_eq!((effects.stores, effects.acknowledges), (Some(Storing::WithFsync), false));
        assert_eq!(holder.step(Event::Synced(true)), Effects { acknowledges: true, ..Effects::default() });
        assert_eq!(after([Event::Overdue, Event::Overtaken]).1, Effects::default());
    }
}
