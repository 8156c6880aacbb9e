//! The records that a voter logs, and from which it is restored after a restart.

use super::Voter;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{Decision, GroupHeader, GroupId, Write};
use crate::dynamo::paxos::Acceptor;
use crate::dynamo::transaction::abstention::Abstention;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// A logged record. The notes of a group are numbered: 0 is its vote or outcome, and each later one is a lock or a
/// staged write.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Note {
    Vote(GroupHeader, Acceptor<Decision>),
    /// Whether a recovery has committed a group.
    Recovered(GroupId, bool),
    /// The keys of one granted lock request.
    Lock(GroupHeader, Arc<[StorageKey]>),
    /// This node has lost data.
    Abstains,
    /// An executor is barred.
    Barred(NodeTag),
    /// A patch, and the write that it stands for.
    Staged(GroupHeader, Write, Write),
}

/// What the driver has to add to a group's resources. It locks and fences the keys again.
#[derive(Debug)]
pub enum Restored<'a, H> {
    /// The keys of a granted lock.
    Lock(&'a mut H, GroupHeader, Arc<[StorageKey]>),
    /// The keys of accepted writes.
    Writes(&'a mut H, GroupHeader, Arc<[Write]>),
    /// A patch, and the write that it stands for.
    Staged(&'a mut H, Write, Write),
}

impl<H> Voter<H> {
    /// Restores one note. Those of a group must come in the order of their numbers.
    pub fn restore(&mut self, number: u32, note: Note, hold: impl FnOnce(bool) -> H) -> Option<Restored<'_, H>> {
        match note {
            Note::Lock(..) if is_broken(Mutation::LocksNotLogged) => {}
            Note::Vote(..) if is_broken(Mutation::VotesNotLogged) => {}
            Note::Abstains if is_broken(Mutation::VotesAfterLoss) => {}
            Note::Lock(header, keys) => {
                let group = self.open(&header, hold);
                (group.notes, group.has_lock) = (number, true);
                return Some(Restored::Lock(&mut group.held, header, keys));
            }
            Note::Vote(header, acceptor) => {
                self.votes.open.insert(header.id, acceptor.clone());
                let group = self.open(&header, hold);
                if let Some((_, Decision::Commit(writes))) = acceptor.accepted {
                    group.has_open_proposal = !writes.is_empty();
                    return Some(Restored::Writes(&mut group.held, header, writes));
                }
            }
            Note::Staged(..) if is_broken(Mutation::StagedWritesNotLogged) => {}
            Note::Staged(header, patch, whole) => {
                let group = self.open(&header, hold);
                group.notes = number;
                return Some(Restored::Staged(&mut group.held, patch, whole));
            }
            Note::Recovered(id, is_committed) => drop(self.votes.recovered.insert(id, is_committed)),
            Note::Abstains => self.abstention = Abstention::FromAll,
            Note::Barred(executor) => self.bars.add(executor),
        }
        None
    }
}
