//! The flush vectors that this node applies, and the progress of purging the records that they cover.

use super::highest_seen::HighestSeen;
use crate::domain::causality::Hlc;
use crate::domain::key::DATABASES;
use crate::domain::object::Object;
use crate::domain::object::flush::{FlushVector, FlushVectors};
use crate::domain::object::value::Value;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use tokio::sync::watch;

/// The flush vectors in effect, and the progress of purging them.
#[derive(Default)]
pub(in crate::replica) struct Flushes {
    /// The highest timestamp in each database's flush vector, or zero if it has none.
    pub(super) highest: [AtomicU64; DATABASES as usize],
    /// This node's highest timestamp in any flush vector.
    pub(super) own: AtomicU64,
    pub(super) lines: ArcSwap<FlushVectors>,
    /// Increases whenever flush vectors are installed.
    pub(super) version: AtomicU64,
    /// For each database, the digest of the last fully purged vector. This lock is held while `pending` changes.
    pub(super) purged: Mutex<[u64; DATABASES as usize]>,
    /// The databases whose records may hold flushed siblings (bit 0 is database 0).
    pub(super) pending: watch::Sender<u16>,
    /// The number of slots that the running purge has scanned.
    pub(super) slots_scanned: AtomicU16,
    pub(in crate::replica) seen: Arc<HighestSeen>,
}

impl Flushes {
    /// Removes the flushed siblings of an object, and returns whether there were any.
    pub(in crate::replica) fn drop_flushed<V>(&self, database: u8, object: &mut Object<V>) -> bool {
        !self.spare(database, object) && self.lines.load().get(&database).is_some_and(|line| object.flush(line))
    }

    /// Like [`Flushes::drop_flushed`], but returns the original object if it changed.
    pub(in crate::replica) fn drop_flushed_keeping<V: Value>(
        &self,
        database: u8,
        object: &mut Object<V>,
    ) -> Option<Object<V>> {
        if self.spare(database, object) {
            return None;
        }
        let before = object.clone();
        self.drop_flushed(database, object).then_some(before)
    }

    /// Whether all timestamps from `lowest` up are above the database's flush vector.
    pub(in crate::replica) fn spares(&self, database: u8, lowest: Hlc) -> bool {
        let highest = self.highest[usize::from(database)].load(Ordering::Relaxed);
        highest == 0 || lowest.0 > highest
    }

    /// Whether all siblings are above the flush vector. This is the usual case, because flushes are rare.
    fn spare<V>(&self, database: u8, object: &Object<V>) -> bool {
        let highest = self.highest[usize::from(database)].load(Ordering::Relaxed);
        highest == 0 || object.siblings.iter().all(|sibling| sibling.dot.hlc.0 > highest)
    }

    /// The lower bound for this node's new timestamps. The node's clock is already above this bound, unless the clock
    /// was set back externally.
    pub(in crate::replica) fn own(&self) -> Hlc {
        Hlc(self.own.load(Ordering::Relaxed))
    }

    /// The version of the flush vectors. If a writer sees the same version before and after a change, the vectors did
    /// not change in between.
    pub(in crate::replica) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Whether the records of a database may still hold flushed siblings.
    pub(in crate::replica) fn is_pending(&self, database: u8) -> bool {
        *self.pending.borrow() >> database & 1 == 1
    }

    /// Schedules another purge of the given databases, except those that were never flushed.
    pub(in crate::replica) fn purge_again(&self, databases: u16) {
        let mut purged = self.purged.lock();
        let lines = self.lines.load_full();
        let mut again = 0;
        for database in lines.keys().filter(|database| databases >> **database & 1 == 1) {
            again |= 1 << *database;
            purged[usize::from(*database)] = 0;
        }
        self.version.fetch_add(1, Ordering::Release);
        self.pending.send_modify(|pending| *pending |= again);
    }

    pub(super) fn draw(&self, lines: &FlushVectors) {
        let purged = self.purged.lock();
        let old = self.lines.load_full();
        let changed = |(database, line): &(&u8, &FlushVector)| {
            old.get(*database) != Some(*line) && purged[usize::from(**database)] != line.digest()
        };
        let changed = lines.iter().filter(changed).fold(0, |mask, (database, _)| mask | 1u16 << *database);
        // Set `pending` first, so that a count already examines every key when the new vectors appear.
        if changed != 0 {
            self.pending.send_modify(|pending| *pending |= changed);
        }
        self.lines.store(Arc::new(lines.clone()));
        for (database, line) in lines {
            self.highest[usize::from(*database)].fetch_max(line.highest().0, Ordering::Relaxed);
        }
        self.version.fetch_add(1, Ordering::Release);
    }
}
