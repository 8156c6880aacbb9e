//! The coordinator's one entry point for a local write. It chooses between the packed, decoded and paged forms.

use super::edit::Change;
use super::increment::{Addition, Reading};
use super::{NotStored, Stored};
use crate::domain::causality::NodeTag;
use crate::domain::policy::Conflict;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind};
use crate::replica::Replica;
use crate::storage::commit::batch::Batch;

/// The information that a write has about the other replicas' copies.
#[derive(Debug)]
pub enum OtherCopies {
    /// The other copies were not read, or their paged collections are not ahead of this node's.
    Unread,
    /// A quorum read returned this.
    Read(Reading),
    /// There are no other copies.
    None,
}

impl Replica {
    /// Applies a write to this node's copy. On a fallback node, `home` is the home node for which the copy is kept.
    /// [`NotStored::Lacks`] means that the other copies have to be read first.
    pub fn apply(
        &self,
        batch: &mut Batch,
        Operation { key, kind, .. }: &Operation,
        others: OtherCopies,
        (conflict, home): (Conflict, Option<NodeTag>),
        now_ms: u64,
    ) -> Result<Stored, NotStored> {
        let uses_index = || match others {
            OtherCopies::Unread => true,
            OtherCopies::Read(_) => false,
            OtherCopies::None => self.has_index(key),
        };
        match kind {
            OperationKind::Put(put) => return self.put(batch, key, put, conflict, home, now_ms),
            OperationKind::Edit(edit) if uses_index() => {
                let stored = match kind.updates() {
                    Some(requests) => self.update_indexed(batch, key, requests, now_ms),
                    None => self.edit_indexed(batch, key, edit, !matches!(others, OtherCopies::None), now_ms),
                };
                if let Some(stored) = stored {
                    return stored;
                }
            }
            OperationKind::Increment(_) if uses_index() && self.probe_indexed(key).is_some() => {
                return Err(Failure::WrongType.into());
            }
            _ => {}
        }
        let reading = match others {
            // Before an update, the coordinator compares only metadata with the other replicas. That comparison has
            // shown this copy to be current.
            OtherCopies::Unread if kind.updates().is_some() && home.is_none() && !self.is_incomplete(key) => {
                Some(Reading::own(self.gc_watermark()))
            }
            OtherCopies::Unread => None,
            OtherCopies::Read(reading) => Some(reading),
            OtherCopies::None => Some(Reading::own(self.gc_watermark())),
        };
        match (kind, reading) {
            (OperationKind::Increment(amounts), Some(reading)) => {
                self.increment(batch, key, Addition { amounts, reading }, conflict, home, now_ms)
            }
            (OperationKind::Edit(edit), Some(reading)) => {
                self.edit(batch, key, Change { edit, reading }, conflict, home, now_ms)
            }
            _ => Err(NotStored::Lacks),
        }
    }
}
