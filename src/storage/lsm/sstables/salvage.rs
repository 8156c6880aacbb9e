//! Replaces a damaged table with a copy of its intact blocks.
//!
//! # Contract
//! - The slots that a damaged block may have held are reported as lost before the manifest stops naming the damaged
//!   table. After a crash the damaged table is therefore still in place, or the loss is on record.
//! - An older version of a lost entry never becomes visible: the copy has a tombstone for every key of an older run
//!   that the damaged block may have held. The table's Bloom filter rules out nearly all other keys.
//! - Damage outside the data blocks (index, filter, footer) loses nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lsm_tree::UserKey;

use super::compression::Stored;
use super::table::{self, SsTable, Tier};
use super::tree::{RunWriter, SsTables};
use super::version::Version;
use crate::domain::key::Slots;
use crate::storage::damage::{ReportLoss, TableCheck, slot_of};
use crate::storage::error::StorageError;
use crate::storage::lsm::table_errors::{is_corruption, read_error};

impl SsTables {
    /// Returns whether a table is waiting for [`SsTables::repair`].
    pub(in crate::storage) fn has_damage(&self) -> bool {
        !self.folder.damaged.ids().is_empty()
    }

    /// Schedules the repair of a table that failed its [`TableCheck`].
    pub(in crate::storage) fn mark_damaged(&self, id: u64) {
        if let Some(table) = self.current().tables().get(&id) {
            table.mark_damaged();
        }
    }

    /// The ids of all tables, in ascending order.
    pub(in crate::storage) fn ids(&self) -> Vec<u64> {
        self.current().tables().into_keys().collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Starts the check of a table. Returns `None` if compaction has removed it.
    pub(in crate::storage) fn check(&self, id: u64) -> std::io::Result<Option<TableCheck>> {
        self.current().tables().get(&id).map(|table| table.check()).transpose()
    }

    /// Replaces the tables that are known to be damaged. A running merge is interrupted, and compaction waits while
    /// each table is replaced.
    pub(in crate::storage) fn repair(&self, report: &mut ReportLoss<'_>) -> Result<(), StorageError> {
        let mut result = Ok(());
        for id in self.folder.damaged.ids() {
            self.is_repair_waiting.store(true, Ordering::Relaxed);
            let _no_merge = self.merging.lock();
            self.is_repair_waiting.store(false, Ordering::Relaxed);
            // A failure may come from damage in an older table, which is then repaired first.
            match self.replace(id, report) {
                Ok(()) => self.folder.damaged.remove(id),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    fn replace(&self, id: u64, report: &mut ReportLoss<'_>) -> Result<(), StorageError> {
        let version = self.current();
        let Some(table) = version.tables().remove(&id) else { return Ok(()) };
        let writer = RunWriter::new(self, self.settings.table_bytes, Tier::Large);
        let mut copy = Salvage { version: &version, table: &table, writer, last: None, lost: Vec::new() };
        copy.copy_blocks().map_err(read_error)?;
        let (tables, lost) = (copy.writer.finish().map_err(read_error)?, copy.lost);
        let mut is_named = false;
        let mut swap = || {
            is_named = true;
            self.exchange(|now| now.with_replaced(id, &tables))
        };
        let swapped = if lost.is_empty() { swap() } else { report(&lost, &mut swap) };
        swapped.inspect_err(|_| if is_named { self.doubt(tables) } else { self.forget(tables) })?;
        tracing::warn!(
            table = id,
            lost_ranges = lost.len(),
            "replaced a damaged table with a copy of its intact blocks"
        );
        Ok(())
    }
}

/// The state of copying one damaged table.
struct Salvage<'a> {
    version: &'a Version,
    table: &'a Arc<SsTable>,
    writer: RunWriter<'a>,
    /// The last key that was written.
    last: Option<UserKey>,
    lost: Vec<Slots>,
}

impl Salvage<'_> {
    fn copy_blocks(&mut self) -> Result<(), lsm_tree::Error> {
        let (table, mut is_in_gap) = (self.table, false);
        for block in table.blocks()? {
            let Some(entries) = block? else {
                is_in_gap = true;
                continue;
            };
            for (key, value) in entries {
                if std::mem::take(&mut is_in_gap) {
                    self.cover_gap(&key)?;
                }
                self.add(key, value)?;
            }
        }
        if self.last.as_deref() != Some(table.last()) {
            self.cover_gap(table.last())?;
        }
        Ok(())
    }

    /// Writes an entry unless its key was already written. Tables that were adopted from fjall can hold several versions of a
    /// key.
    fn add(&mut self, key: UserKey, value: Option<Stored>) -> Result<(), lsm_tree::Error> {
        if self.last.as_ref().is_some_and(|last| *last >= key) {
            return Ok(());
        }
        self.last = Some(key.clone());
        self.writer.add(key, value).map(drop)
    }

    /// Handles the unreadable entries between the last key that was written and `until`, inclusive.
    fn cover_gap(&mut self, until: &[u8]) -> Result<(), lsm_tree::Error> {
        let (version, table) = (self.version, self.table);
        let (from, to) = (self.last.as_deref().unwrap_or(table.first()).to_vec(), [until, &[0]].concat());
        for at in version.partition_of(&from)..=version.partition_of(until) {
            let partition = &version.partitions[at];
            // Partitions share tables. A partition that has already merged its part of this table has lost nothing.
            let has_table = |tables: &[Arc<SsTable>]| tables.iter().any(|other| Arc::ptr_eq(other, table));
            let Some(run) = partition.runs.iter().position(|run| has_table(&run.tables)) else { continue };
            let from = from.as_slice().max(&partition.from[..]);
            let to = version.end_of(at).map_or(&to[..], |end| end.min(&to[..]));
            self.lost.push(Slots { first: slot_of(from), last: slot_of(to) });
            for older in Version::range_of(&partition.runs[run + 1..], from, Some(to)) {
                let (key, Some(_)) = older? else { continue };
                match table.get(&key, table::hash(&key)) {
                    Ok(None) => {}
                    Ok(Some(cached)) => self.add(key, cached)?,
                    Err(error) if is_corruption(&error) => self.add(key, None)?,
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(())
    }
}
