//! Detects damaged records and reports all damage as lost slots, which the rebuild then copies from the other home
//! nodes.
//!
//! # Contract
//! - Damaged data is dropped only inside [`Replica::report_loss_while`]. Its slots then serve no reads until they are
//!   rebuilt, even after a crash, and this node's actors become invalid.
//! - A record is dropped only if it fails its check twice without having changed. One failure is not proof, because a
//!   reader can also miss a value or a page when the record is replaced during the read.
//! - Everything here except [`Replica::has_damage`] blocks on the disk.

pub(super) mod suspects;

use super::Replica;
use crate::domain::key::{Slots, StorageKey};
use crate::domain::object::record::{Record, is_root, is_whole};
use crate::dynamo::handoff::ALL_HOMES;
use crate::storage::commit::batch::{Batch, Edit};
use crate::storage::commit::paged::deltas::Skip;
use crate::storage::damage::{HINTS_LOST_KEY, LogDamage};
use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::util::codec::Damaged;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::sync::Arc;
use suspects::add;

/// A page of a check ends after this many bytes of records and values.
const PAGE_BYTES: u64 = 1 << 20;

/// The result of checking one page of records.
pub struct CheckedPage {
    /// The key at which the next page begins; `None` at the end of the range.
    pub next: Option<Bytes>,
    /// The number of bytes that were read.
    pub bytes: u64,
}

impl Replica {
    /// Records the losses that the engine found in its log. Call this before the node serves requests, and before the
    /// engine is allowed to flush a memtable.
    pub fn report_log_damage(&self) -> Result<(), FileError> {
        let LogDamage { lost, suspects } = self.store.engine().log_damage();
        if !lost.is_empty() {
            self.report_loss(&lost)?;
        }
        add(&self.suspects.slots, lost);
        add(&self.suspects.keys, suspects.into_iter().filter_map(StorageKey::from_bytes));
        Ok(())
    }

    /// Whether [`Replica::repair_damage`] has work to do.
    pub fn has_damage(&self) -> bool {
        self.store.engine().has_damage()
            || !self.suspects.keys.lock().is_empty()
            || !self.suspects.slots.lock().is_empty()
    }

    /// Drops all data that is known to be damaged, and reports its slots as lost. After an error, call it again.
    pub fn repair_damage(self: &Arc<Self>) -> Result<(), StorageError> {
        self.repair_files()?;
        self.replace_lost_hints()?;
        let slots = self.suspects.slots.lock().clone();
        for slots in slots {
            self.check_slots(slots)?;
            self.suspects.slots.lock().remove(&slots);
        }
        let keys = std::mem::take(&mut *self.suspects.keys.lock());
        self.drop_damaged(&keys).inspect_err(|_| add(&self.suspects.keys, keys.iter().cloned()))
    }

    /// Replaces the engine's damaged files. This part of [`Replica::repair_damage`] commits no changes to objects.
    pub fn repair_files(&self) -> Result<(), StorageError> {
        self.store.repair(&mut |slots, discard| {
            add(&self.suspects.slots, slots.iter().copied());
            self.report_loss_while(slots, discard).map_err(unrecorded)?
        })
    }

    /// If the engine has dropped hints, schedules a search for all copies that this node keeps for other nodes.
    fn replace_lost_hints(self: &Arc<Self>) -> Result<(), StorageError> {
        if self.store.get_other(Keyspace::Meta, &HINTS_LOST_KEY)?.is_none() {
            return Ok(());
        }
        self.mark_orphans(ALL_HOMES, true)?;
        self.store.recount_hints()?;
        let mut batch = Batch::freeing_space();
        self.store.put_meta(&mut batch, Keyspace::Meta, HINTS_LOST_KEY, None);
        self.commit_now(batch, true)
    }

    fn check_slots(self: &Arc<Self>, slots: Slots) -> Result<(), StorageError> {
        let (from, to) = slots.range();
        let mut next = Some(Bytes::copy_from_slice(&from));
        while let Some(from) = next {
            next = self.check_page(&from, to.as_ref().map(|to| &to[..]))?.next;
        }
        let mut batch = Batch::freeing_space();
        let removed = self.store.remove_orphaned_parts(&mut batch, slots);
        self.commit_now(batch, false).and(removed)
    }

    /// Checks the records from `from` on, with their blobs and pages. [`Replica::repair_damage`] handles those that
    /// fail.
    pub fn check_page(&self, from: &[u8], to: Option<&[u8]>) -> Result<CheckedPage, StorageError> {
        let (mut page, mut to_read) = (CheckedPage { next: None, bytes: 0 }, Vec::new());
        self.store.scan_objects(from, to, Skip::All, &mut |key, value| {
            let Some(key) = StorageKey::from_bytes(Bytes::copy_from_slice(key)) else {
                return ControlFlow::Continue(());
            };
            if page.bytes >= PAGE_BYTES {
                page.next = Some(Bytes::copy_from_slice(key.as_bytes()));
                return ControlFlow::Break(());
            }
            let record = value.map(|value| (value, Record::decode(&Bytes::copy_from_slice(value))));
            page.bytes += key.as_bytes().len() as u64;
            match record {
                Some((value, Ok(record))) => {
                    page.bytes += (value.len() + record.blob_bytes()) as u64;
                    to_read.extend((!is_whole(value)).then_some(key));
                }
                Some((_, Err(_))) => self.found_damaged(&key),
                // The scan allows this callback to call the store when it visits a large collection.
                None => match self.check_collection(&key) {
                    Ok(Some(bytes)) => page.bytes += bytes,
                    Ok(None) | Err(_) => to_read.push(key),
                },
            }
            ControlFlow::Continue(())
        })?;
        for key in to_read {
            if self.damaged_record(&key)?.is_some() {
                self.found_damaged(&key);
            }
        }
        Ok(page)
    }

    /// Checks a large collection, and returns its size, or `None` if it seems damaged. A paged collection is never
    /// loaded into memory all at once.
    fn check_collection(&self, key: &StorageKey) -> Result<Option<u64>, StorageError> {
        match self.store.get_without_deltas(key.as_bytes())? {
            Some(record) if is_root(&record) => self.store.verify_pages(key.as_bytes()),
            record => Ok(self.damaged_record(key)?.is_none().then(|| record.map_or(0, |record| record.len() as u64))),
        }
    }

    fn found_damaged(&self, key: &StorageKey) {
        self.note_damage(key, &Damaged::Malformed("record, blob or page"));
    }

    /// Returns a key's record if the record or any of its blobs or pages is damaged.
    fn damaged_record(&self, key: &StorageKey) -> Result<Option<Bytes>, StorageError> {
        let Some(bytes) = self.store.get(key.as_bytes())? else { return Ok(None) };
        let mut is_intact = false;
        if let Ok(record) = Record::decode(&bytes) {
            let mut blobs = record.object.apart().map(|blob| self.store.engine().is_value_intact(blob));
            is_intact = blobs.find(|intact| *intact != Ok(true)).transpose()?.is_none();
        }
        if is_intact {
            return Ok(None);
        }
        Ok(self.store.get(key.as_bytes())?.filter(|again| *again == bytes))
    }

    fn drop_damaged(self: &Arc<Self>, keys: &BTreeSet<StorageKey>) -> Result<(), StorageError> {
        let mut damaged = Vec::new();
        for key in keys {
            match self.damaged_record(key)? {
                Some(record) => damaged.push((key, record)),
                None => self.damaged_values.remove(key),
            }
        }
        if damaged.is_empty() {
            return Ok(());
        }
        let slots: Vec<Slots> = damaged.iter().map(|(key, _)| slot_of(key)).collect();
        let discard = || {
            let mut batch = Batch::freeing_space();
            let removed = damaged.iter().try_for_each(|(key, record)| {
                self.store.edit(&mut batch, key.as_bytes(), |now| {
                    if now.as_ref() != Some(record) {
                        return ((), Edit::Keep);
                    }
                    self.damaged_values.remove(key);
                    ((), Edit::Remove)
                })
            });
            self.commit_now(batch, true).and(removed)
        };
        self.report_loss_while(&slots, discard).map_err(unrecorded)?
    }

    /// Records that a damaged record is about to be overwritten by one other node's copy, which may be older.
    pub(super) fn report_replaced(&self, key: &StorageKey) -> Result<(), StorageError> {
        self.report_loss(&[slot_of(key)]).map_err(unrecorded)
    }
}

fn slot_of(key: &StorageKey) -> Slots {
    Slots { first: key.token().slot(), last: key.token().slot() }
}

fn unrecorded(error: FileError) -> StorageError {
    StorageError::Read { why: format!("damaged data stays in place because its loss could not be recorded ({error})") }
}
