//! The evaluator of writes, which turns a key's record into its next one.
//!
//! [`Replica::write_packed`] works on the encoded record, and [`Replica::write_decoded`] takes what that cannot. A
//! [draft](super::draft) calls them on its private record, and [`Replica::apply`] on the stored one, under the key's
//! lock. A paged collection is [edited through its index](super::indexed) instead.

use super::increment::Reading;
use super::packed::PackedChange;
use super::{NotStored, Stored, WriteTerms, Written};
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::domain::object::patch::is_worth_patching;
use crate::domain::object::record::{Record, is_string};
use crate::domain::policy::Conflict;
use crate::dynamo::message::operation::{Basis, Counted, Failure, Operation, OperationKind};
use crate::replica::Replica;
use crate::storage::commit::batch::Batch;
use crate::util::codec::diff::Copies;
use bytes::Bytes;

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
        let terms = WriteTerms { conflict, at_home: home.is_none(), is_draft: false, epoch: None, now_ms };
        batch.removing(kind.frees_space());
        if let Some(stored) = self.apply_to_index(batch, (key, kind), &others, terms) {
            return stored;
        }
        let may_patch = matches!(kind, OperationKind::Edit(_)) && !matches!(others, OtherCopies::None);
        let reading = match others {
            OtherCopies::Read(reading) => reading,
            OtherCopies::None => Reading::own(self.gc_watermark()),
            OtherCopies::Unread if matches!(kind, OperationKind::Put(_)) => Reading::default(),
            // Before an update, the coordinator compares only metadata with the other replicas. That comparison has
            // shown this copy to be current.
            OtherCopies::Unread if kind.updates().is_some() && terms.at_home && !self.is_incomplete(key) => {
                Reading::own(self.gc_watermark())
            }
            OtherCopies::Unread => return Err(NotStored::Lacks),
        };
        self.rewrite(batch, key, (home, now_ms), |old| {
            let base = old.as_ref().filter(|old| may_patch && is_worth_patching(old)).cloned();
            let note = |change, _| self.note_packed(key, change);
            let mut written = match self.write_packed((key, old.as_ref()), kind, (&reading, terms), note) {
                Some(written) => written,
                None => self.rewrite_decoded((key, old), kind, reading, terms),
            };
            if let (Ok(stored), Some(_)) = (&mut written.0, &base) {
                stored.base = base;
            }
            written
        })
    }

    /// Applies a write to a paged collection. Returns `None` if it has no index, or if the whole record is needed.
    #[inline]
    fn apply_to_index(
        &self,
        batch: &mut Batch,
        (key, kind): (&StorageKey, &OperationKind),
        others: &OtherCopies,
        WriteTerms { conflict, at_home, now_ms, .. }: WriteTerms,
    ) -> Option<Result<Stored, NotStored>> {
        match (kind, others) {
            (OperationKind::Put(put), _) if at_home && self.has_index(key) => {
                self.put_indexed(batch, key, put, conflict, now_ms)
            }
            (OperationKind::Put(_), _) | (_, OtherCopies::Read(_)) => None,
            (_, OtherCopies::None) if !self.has_index(key) => None,
            (OperationKind::Edit(edit), _) => match kind.updates() {
                Some(requests) => self.update_indexed(batch, key, requests, now_ms),
                None => self.edit_indexed(batch, key, edit, !matches!(others, OtherCopies::None), now_ms),
            },
            _ => self.probe_indexed(key).map(|_| Err(Failure::WrongType.into())),
        }
    }

    /// Evaluates a write on an encoded record, or returns `None` if that has to be decoded. If there is a new record,
    /// `note` receives the change, and the ranges of the object that it has kept.
    #[inline]
    pub(super) fn write_packed(
        &self,
        (key, old): (&StorageKey, Option<&Bytes>),
        kind: &OperationKind,
        (reading, terms): (&Reading, WriteTerms),
        note: impl FnOnce(PackedChange, Copies),
    ) -> Option<Written> {
        match (kind, old.filter(|old| !is_string(old))) {
            (OperationKind::Edit(edit), Some(old)) => self.edit_part((key, old), edit, (reading, terms), note),
            (_, Some(_)) => None,
            (OperationKind::Put(put), None) => self.put_string((key, old), put, terms, note),
            (OperationKind::Edit(edit), None) => self.update_string((key, old), edit, (reading, terms), note),
            (OperationKind::Increment(amounts), None) => {
                self.increment_string((key, old), amounts, (reading, terms), note)
            }
            _ => None,
        }
    }

    /// Evaluates a write on a decoded record. Returns the new record, unless the write is a retry that changes nothing,
    /// and its result without the fields that need an encoding.
    pub(super) fn write_decoded(
        &self,
        (key, record): (&StorageKey, &Record),
        kind: &OperationKind,
        reading: Reading,
        terms: WriteTerms,
    ) -> Result<(Option<Record>, Stored), NotStored> {
        let result = |record: &Record| Stored { context: record.object.context.clone(), ..Stored::default() };
        match kind {
            OperationKind::Put(put) => {
                let new = self.apply_put(record, key, put, terms.conflict, terms.now_ms)?;
                let mut stored = result(new.as_ref().unwrap_or(record));
                if !matches!(put.basis, Basis::Local | Basis::Covering(_))
                    && let Some(entry) = new.as_ref().and_then(|new| new.object.sole_write())
                {
                    stored.context.add(entry);
                }
                Ok((new, stored))
            }
            OperationKind::Increment(amounts) => {
                let (new, (numbers, entry)) = self.add((key, record), amounts, reading, terms)?;
                let counted = Some(Box::new(Counted { numbers, context: new.object.context.clone(), entry }));
                let stored = Stored { counted, ..result(&new) };
                Ok((Some(new), stored))
            }
            OperationKind::Edit(edit) => {
                let mut new = record.clone();
                let made = self.apply_edit((key, &mut new, None), edit, reading, terms)?;
                let stored = Stored { context: new.object.context.clone(), ..made };
                Ok((Some(new), stored))
            }
            _ => unreachable!("a read or a sequence is not a write"),
        }
    }

    /// Decodes the stored record, evaluates a write on it, and encodes the result. The caller holds the key's lock.
    pub(super) fn rewrite_decoded(
        &self,
        (key, old): (&StorageKey, Option<Bytes>),
        kind: &OperationKind,
        mut reading: Reading,
        terms: WriteTerms,
    ) -> Written {
        // A complete home node can skip merging its record with itself. A fallback or incomplete node must still decode
        // the record, to learn which siblings the home nodes have returned.
        let adds_nothing = |read: &Bytes| Some(read) == old.as_ref() && terms.at_home && !self.is_incomplete(key);
        if let Some(read) = reading.record.take().filter(|read| !adds_nothing(read)) {
            let Ok(object) = Record::decode_whole(&read) else { return (Err(Failure::Damaged.into()), None) };
            reading.object = object;
        }
        self.drop_flushed_siblings(key.database(), &mut reading.object);
        let mut result = None;
        let (encoded, new) = self.change_decoded(key, old, |record| {
            let (new, stored) = self.write_decoded((key, record), kind, reading, terms)?;
            result = Some(stored);
            Ok(new)
        });
        let complete =
            |Stored { object, newest, bytes, .. }| Stored { object, newest, bytes, ..result.unwrap_or_default() };
        (encoded.map(complete), new)
    }
}
