//! Tracks the slots whose copies on this node are incomplete, from the loss of data on disk until they are rebuilt.
//!
//! # Contract
//! - An incomplete slot serves no reads that count toward a quorum, but it still accepts writes. Other slots are
//!   unaffected.
//! - The set of incomplete slots survives a restart. The storage layer's `lost` file means all slots, and
//!   [`LOST_SLOTS_FILE`] lists individual ones.
//! - A rebuild pass only clears slots that have not been lost again since the pass began.
//! - Separately, this module holds the slots that some node of the cluster could not rebuild ([`Replica::set_lost_slots`]).
//!   Coordinators refuse every request for those slots until an operator accepts the loss.

pub(super) mod state;

use super::separated_values::Copied;
use super::{Refusal, Replica};
use crate::domain::key::slot_set::{DatabaseMask, SlotSet};
use crate::domain::key::{Slots, StorageKey};
use crate::domain::object::Object;
use crate::storage::commit::recovery::Reopened;
use crate::storage::data_dir::checksummed_file::FileError;
use crate::storage::open::Opened;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The file that lists the incomplete slots, in the text form of [`SlotSet`].
const LOST_SLOTS_FILE: &str = "lost-slots";

impl Replica {
    /// Reads a key for a read that counts toward a quorum; refuses while its slot is incomplete.
    pub fn read_as_home(&self, key: &StorageKey) -> Result<Object, Refusal> {
        if self.is_incomplete(key) { Err(Refusal::Rebuilding) } else { self.read(key) }
    }

    /// As [`Replica::read_as_home`], without reading large values.
    pub fn peek_as_home(&self, key: &StorageKey) -> Result<Copied, Refusal> {
        if self.is_incomplete(key) { Err(Refusal::Rebuilding) } else { self.peek(key) }
    }

    /// Like [`Replica::read_as_home`], but returns `None` without reporting any error. A caller that needs the reason
    /// reads the key again.
    pub fn glance_as_home(&self, key: &StorageKey) -> Option<Object> {
        if self.is_incomplete(key) { None } else { self.copy_of(key).ok() }
    }

    /// Whether any slot is incomplete.
    pub fn is_rebuilding(&self) -> bool {
        self.rebuild.incomplete.is_filled.load(Ordering::Acquire)
    }

    /// Whether this node may have lost its copy of a key.
    #[inline]
    pub fn is_incomplete(&self, key: &StorageKey) -> bool {
        self.rebuild.incomplete.read(|slots| slots.contains(key)).unwrap_or(false)
    }

    /// Whether any of these slots is incomplete in any of these databases.
    pub fn is_incomplete_in(&self, databases: DatabaseMask, runs: &[Slots]) -> bool {
        let overlaps = |slots: &SlotSet| runs.iter().any(|run| slots.databases(*run) & databases != 0);
        self.rebuild.incomplete.read(overlaps).unwrap_or(false)
    }

    /// Marks every slot as incomplete, in memory only.
    pub fn start_rebuild(&self) {
        self.mark_incomplete(&SlotSet::of(&[Slots::ALL]));
    }

    fn mark_incomplete(&self, lost: &SlotSet) {
        let mut pass = self.rebuild.pass.lock();
        pass.lost_since_start.add(lost);
        self.rebuild.incomplete.change(|slots| slots.add(lost));
        self.rebuild.found.fetch_add(1, Ordering::AcqRel);
        self.rebuild.again.notify_one();
    }

    /// Loads the losses that the storage layer found or that an earlier incarnation recorded. Call it before any other
    /// node can send a request.
    pub fn resume_rebuild(&self, opened: &Opened) -> Result<(), FileError> {
        let everything = || SlotSet::of(&[Slots::ALL]);
        let lost = match opened.data_dir.read_checksummed(LOST_SLOTS_FILE) {
            Ok(_) if opened.lost => Some(everything()),
            Ok(text) => text.map(|text| SlotSet::parse(&String::from_utf8_lossy(&text)).unwrap_or_else(everything)),
            Err(FileError::Damaged { .. }) => Some(everything()),
            Err(error) => return Err(error),
        };
        lost.iter().for_each(|lost| self.mark_incomplete(lost));
        *self.rebuild.data_dir.lock() = Some(opened.data_dir.clone());
        Ok(())
    }

    /// Records durably that this node's copies of some slots are incomplete, in every database. Blocks for a few
    /// fsyncs, and does not call the store. After an error the slots are marked in memory only.
    pub fn report_loss(&self, runs: &[Slots]) -> Result<(), FileError> {
        let reported = self.report_loss_while(runs, || ());
        if reported.is_err() {
            self.distrust_records();
        }
        reported
    }

    /// Records a loss as [`Replica::report_loss`] does, and then runs `discard`, which removes the damaged data. A
    /// rebuild pass that began before `discard` returned cannot mark these slots as complete. If the loss cannot be
    /// recorded, `discard` does not run.
    pub fn report_loss_while<T>(&self, runs: &[Slots], discard: impl FnOnce() -> T) -> Result<T, FileError> {
        let discarding = Discarding::begin(self, SlotSet::of(runs));
        self.record_losses()?;
        let discarded = discard();
        self.distrust_records();
        drop(discarding);
        Ok(discarded)
    }

    /// Invalidates the actors and recomputes the summaries, because records may have changed without this replica's
    /// knowledge.
    fn distrust_records(&self) {
        self.retire_all_actors();
        self.begin_backfill();
        // Recently purged data may have reappeared.
        self.flushes.purge_again(u16::MAX);
    }

    /// Saves the current set of incomplete slots in the data directory.
    fn record_losses(&self) -> Result<(), FileError> {
        let data_dir = self.rebuild.data_dir.lock();
        let Some(data_dir) = &*data_dir else { return Ok(()) };
        match self.rebuild.incomplete.read(SlotSet::to_string) {
            Some(text) => data_dir.write_checksummed(LOST_SLOTS_FILE, text.as_bytes()),
            None => data_dir.remove_checksummed(LOST_SLOTS_FILE),
        }
    }

    /// How many losses were found in this incarnation.
    pub fn losses_found(&self) -> u64 {
        self.rebuild.found.load(Ordering::Acquire)
    }

    /// Begins a rebuild pass, and returns the slots that are incomplete. Only one task may run passes.
    pub fn begin_rebuild_pass(&self) -> SlotSet {
        let mut pass = self.rebuild.pass.lock();
        pass.lost_since_start = SlotSet::default();
        self.rebuild.incomplete.read(SlotSet::clone).unwrap_or_default()
    }

    /// Ends a rebuild pass: the slots in `rebuilt` answer reads again, unless they were lost again during the pass.
    /// Blocks for a few fsyncs. After an error the next start rebuilds them once more.
    pub fn end_rebuild_pass(&self, mut rebuilt: SlotSet) -> Result<(), FileError> {
        {
            let pass = self.rebuild.pass.lock();
            rebuilt.remove(&pass.lost_since_start);
            if pass.discarding > 0 || rebuilt.is_empty() {
                return Ok(());
            }
            self.rebuild.incomplete.change(|slots| slots.remove(&rebuilt));
        }
        self.record_losses()?;
        // The list that was just written replaces the storage layer's `lost` file, which marks all slots as lost.
        self.rebuild.data_dir.lock().as_deref().map_or(Ok(()), Opened::refilled)
    }

    /// Sets the number of partitions that remain to be copied from the other home nodes.
    pub fn rebuild_left(&self, partitions: usize) {
        self.rebuild.left.store(partitions as u64, Ordering::Relaxed);
    }

    /// The number of partitions that remain to be copied from the other home nodes.
    pub fn partitions_to_rebuild(&self) -> u64 {
        self.rebuild.left.load(Ordering::Relaxed)
    }

    /// Waits until some slot is incomplete.
    pub async fn lost(&self) {
        while !self.is_rebuilding() {
            self.rebuild.again.notified().await;
        }
    }

    /// Sets the slots that some node could not rebuild, and whose loss no operator has accepted yet.
    pub fn set_lost_slots(&self, unrecoverable: SlotSet) {
        self.rebuild.lost.change(|slots| *slots = unrecoverable);
    }

    /// How many slots are lost in at least one database.
    pub fn lost_slot_count(&self) -> usize {
        self.rebuild.lost.read(SlotSet::slot_count).unwrap_or(0)
    }

    /// If any of these slots is lost in a database, returns a description of all lost slots of that database.
    #[inline]
    pub fn lost_slots_in(&self, database: u8, mut runs: impl Iterator<Item = Slots>) -> Option<String> {
        let mask = 1 << database;
        let describe = |slots: &SlotSet| runs.any(|run| slots.databases(run) & mask != 0).then(|| slots.describe(mask));
        self.rebuild.lost.read(describe).flatten()
    }

    /// As [`Replica::lost_slots_in`], for the slot of a key.
    #[inline]
    pub fn lost_slots(&self, key: &StorageKey) -> Option<String> {
        let describe = |slots: &SlotSet| slots.contains(key).then(|| slots.describe(1 << key.database()));
        self.rebuild.lost.read(describe).flatten()
    }

    /// Registers a handler that runs when the storage engine is reopened after a disk error. It invalidates the actors,
    /// because a failed write may have been stored anyway. It also recomputes the summaries, and triggers a rebuild of
    /// any lost data.
    pub fn watch_reopening(self: &Arc<Self>) {
        let replica = Arc::downgrade(self);
        self.store.on_reopened(Box::new(move |Reopened { lost }| {
            let Some(replica) = replica.upgrade() else { return };
            if !lost {
                // Failed writes were counted, but may or may not have been stored.
                return replica.distrust_records();
            }
            // The store has written its own `lost` file, but a rebuild pass that ends at this moment may remove that
            // file.
            if let Err(error) = replica.report_loss(&[Slots::ALL]) {
                tracing::error!(%error, "could not record which slots were lost; check this node's disk");
            }
        }));
    }
}

/// Keeps slots incomplete while their damaged data is being discarded, even if that panics.
struct Discarding<'a> {
    replica: &'a Replica,
    lost: SlotSet,
}

impl<'a> Discarding<'a> {
    fn begin(replica: &'a Replica, lost: SlotSet) -> Discarding<'a> {
        replica.rebuild.pass.lock().discarding += 1;
        replica.mark_incomplete(&lost);
        Discarding { replica, lost }
    }
}

impl Drop for Discarding<'_> {
    fn drop(&mut self) {
        let mut pass = self.replica.rebuild.pass.lock();
        pass.lost_since_start.add(&self.lost);
        pass.discarding -= 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::replica;
    use crate::storage::commit::store::StoreSettings;
    use crate::storage::memory::MemoryEngine;
    use crate::storage::open::{self, EngineChoice, Settings};
    use std::path::Path;

    /// The keys `a` and `b`, which are in different slots.
    fn keys() -> [StorageKey; 2] {
        [b"a", b"b"].map(|key| StorageKey::new(0, key).unwrap())
    }

    fn slot_of(key: &StorageKey) -> [Slots; 1] {
        [Slots { first: key.token().slot(), last: key.token().slot() }]
    }

    fn refused(replica: &Replica) -> [bool; 2] {
        keys().map(|key| replica.read_as_home(&key) == Err(Refusal::Rebuilding))
    }

    /// A replica that records its losses in `dir`.
    fn started(dir: &Path, engine: &Arc<MemoryEngine>) -> Arc<Replica> {
        let (engine, store) = (EngineChoice::Given(engine.clone()), StoreSettings::default());
        let opened =
            open::open(Settings { dir: dir.into(), cluster: "c".into(), node_id: None, engine, store }).unwrap();
        let replica = replica();
        replica.resume_rebuild(&opened).unwrap();
        opened.store.stop();
        replica
    }

    #[test]
    fn a_loss_affects_only_its_slots_and_survives_a_restart() {
        let (dir, engine) = (tempfile::tempdir().unwrap(), Arc::new(MemoryEngine::new()));
        started(dir.path(), &engine).report_loss(&slot_of(&keys()[0])).unwrap();
        let replica = started(dir.path(), &engine);
        assert_eq!(refused(&replica), [true, false]);
        replica.end_rebuild_pass(replica.begin_rebuild_pass()).unwrap();
        assert_eq!(refused(&replica), [false, false]);
        drop(replica);
        assert!(!started(dir.path(), &engine).is_rebuilding());
    }

    #[test]
    fn a_pass_does_not_clear_slots_that_were_lost_again_meanwhile() {
        let replica = replica();
        replica.start_rebuild();
        let incomplete = replica.begin_rebuild_pass();
        replica.report_loss(&slot_of(&keys()[1])).unwrap();
        replica.end_rebuild_pass(incomplete).unwrap();
        assert_eq!(refused(&replica), [false, true]);
    }

    #[test]
    fn a_pass_started_before_damaged_data_is_discarded_leaves_the_slots_incomplete() {
        let replica = replica();
        let discard = || {
            replica.end_rebuild_pass(replica.begin_rebuild_pass()).unwrap();
            replica.begin_rebuild_pass()
        };
        let incomplete = replica.report_loss_while(&slot_of(&keys()[0]), discard).unwrap();
        replica.end_rebuild_pass(incomplete).unwrap();
        assert_eq!(refused(&replica), [true, false]);
    }
}
