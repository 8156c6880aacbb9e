//! The flush vectors that this node applies, and the progress of purging the records that they cover.

use super::highest_seen::HighestSeen;
use crate::domain::causality::Hlc;
use crate::domain::key::{DATABASES, SLOTS};
use crate::domain::object::Object;
use crate::domain::object::flush::{FlushVector, FlushVectors};
use crate::domain::object::value::Value;
use arc_swap::ArcSwap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicU64, Ordering};
use tokio::sync::watch;

/// The lines in force, and how far they have been carried out.
pub(in crate::replica) struct Flushes {
    /// The highest HLC of each database's line; zero: none.
    pub(super) highest: [AtomicU64; DATABASES as usize],
    /// The highest HLC of this node in any line.
    pub(super) own: AtomicU64,
    pub(super) lines: ArcSwap<FlushVectors>,
    /// Rises whenever lines were put up.
    pub(super) version: AtomicU64,
    /// For each database the digest of the line no record falls under any more; whoever changes what is pending holds it.
    pub(super) purged: Mutex<[u64; DATABASES as usize]>,
    /// Databases whose records may hold dead siblings; bit 0 is database 0.
    pub(super) pending: watch::Sender<u16>,
    /// Slots that the purge under way has still to look through.
    pub(super) slots_left: AtomicU16,
    pub(in crate::replica) seen: Arc<HighestSeen>,
}

impl Default for Flushes {
    fn default() -> Flushes {
        Flushes {
            highest: Default::default(),
            own: AtomicU64::new(0),
            lines: ArcSwap::default(),
            version: AtomicU64::new(0),
            purged: Mutex::default(),
            pending: watch::Sender::new(0),
            slots_left: AtomicU16::new(SLOTS),
            seen: Arc::default(),
        }
    }
}

impl Flushes {
    /// Drops the dead siblings of an object. Whether there were any.
    pub(in crate::replica) fn drop_flushed<V>(&self, database: u8, object: &mut Object<V>) -> bool {
        !self.spare(database, object) && self.lines.load().get(&database).is_some_and(|line| object.flush(line))
    }

    /// As [`Flushes::drop_flushed`]; gives the object as it was, if that was different.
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

    /// Whether no line can strike out anything that is stamped so or higher.
    pub(in crate::replica) fn spares(&self, database: u8, lowest: Hlc) -> bool {
        let highest = self.highest[usize::from(database)].load(Ordering::Relaxed);
        highest == 0 || lowest.0 > highest
    }

    /// Whether no line can strike out anything of it: nearly always nothing was flushed, or long ago.
    fn spare<V>(&self, database: u8, object: &Object<V>) -> bool {
        let highest = self.highest[usize::from(database)].load(Ordering::Relaxed);
        highest == 0 || object.siblings.iter().all(|sibling| sibling.dot.hlc.0 > highest)
    }

    /// What this node writes must be stamped above this. Its own clock is, unless it was wound back from outside.
    pub(in crate::replica) fn own(&self) -> Hlc {
        Hlc(self.own.load(Ordering::Relaxed))
    }

    /// The version of the lines: whoever finds the same one before and after a change made it under these lines.
    pub(in crate::replica) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Whether records of a database may still hold dead siblings.
    pub(in crate::replica) fn is_pending(&self, database: u8) -> bool {
        *self.pending.borrow() >> database & 1 == 1
    }

    /// Records of these databases may hold dead siblings after all; databases of which nothing was flushed do not.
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
        // Pending first: a count that finds the old lines looks at every key already.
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
