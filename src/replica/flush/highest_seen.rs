//! High-water marks: for each database and node, the highest timestamp of that node's writes in this node's copies.
//!
//! The marks must be complete before they are first used, even after a crash. A
//! [checkpoint](crate::storage::checkpoint) is therefore saved before any part of the log is deleted, and recovery
//! reads the rest from the remaining log.
//!
//! # Invariants
//! - Every dot passed to [`HighestSeen::note`] is covered from then on. A mark never decreases.
//! - A dot that this node has only heard of, and never stored in a copy, is not covered. A flush must not delete a
//!   write that exists only on the unreachable node that made it.

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::DATABASES;
use crate::domain::key::slot_set::databases_in;
use crate::domain::object::Object;
use crate::util::codec::{Damaged, Reader, put_count, put_u8, put_u64};
use arc_swap::ArcSwap;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The maximum number of writers tracked per database. A cluster has at most a thousand nodes.
const WRITERS_MAX: usize = 4096;

const VERSION: u8 = 1;

/// The size of an encoded entry.
const ENTRY_BYTES: usize = 17;

type Writers = BTreeMap<NodeTag, Arc<AtomicU64>>;

/// The highest timestamp that this node has seen from each writer, by database.
#[derive(Default)]
pub(in crate::replica) struct HighestSeen([ArcSwap<Writers>; DATABASES as usize]);

impl HighestSeen {
    /// Records the siblings of a stored copy. Skips those written by `own`, this node, because its clock covers them.
    pub(in crate::replica) fn note<V>(&self, database: u8, object: &Object<V>, own: NodeTag) {
        for sibling in object.siblings.iter().filter(|sibling| sibling.writer != own) {
            self.raise(database, sibling.writer, sibling.dot.hlc);
        }
    }

    /// Records that `writer` issued this timestamp in a database.
    pub(in crate::replica) fn raise(&self, database: u8, writer: NodeTag, hlc: Hlc) {
        let Some(writers) = self.0.get(usize::from(database)) else { return };
        if let Some(highest) = writers.load().get(&writer) {
            highest.fetch_max(hlc.0, Ordering::Relaxed);
            return;
        }
        // New writers are rare, so copy the whole map. The old and new maps share their counters.
        writers.rcu(|old| {
            let mut new = Writers::clone(old);
            if new.len() < WRITERS_MAX {
                new.entry(writer).or_default().fetch_max(hlc.0, Ordering::Relaxed);
            }
            new
        });
    }

    /// Lists the database, writer and highest timestamp of each entry in the given databases (bit 0 is database 0).
    pub(super) fn list(&self, databases: u16) -> Vec<(u8, NodeTag, Hlc)> {
        let mut entries = Vec::new();
        for database in databases_in(databases) {
            for (writer, highest) in self.0[usize::from(database)].load().iter() {
                entries.push((database, *writer, Hlc(highest.load(Ordering::Relaxed))));
            }
        }
        entries
    }

    /// Encodes the number of entries (u32), then each entry's database (u8), writer (u64) and highest timestamp (u64).
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let all = self.list(u16::MAX);
        put_count(out, all.len());
        for (database, writer, hlc) in all {
            put_u8(out, database);
            put_u64(out, writer.0);
            put_u64(out, hlc.0);
        }
    }

    /// Restores the output of [`HighestSeen::encode`], which must end the input. On error, nothing is restored.
    pub(super) fn restore_entries(&self, mut reader: Reader<'_>) -> Result<(), Damaged> {
        let mut entries = Vec::new();
        for _ in 0..reader.count(ENTRY_BYTES)? {
            entries.push((reader.u8()?, NodeTag(reader.u64()?), Hlc(reader.u64()?)));
        }
        reader.finish()?;
        entries.into_iter().for_each(|(database, writer, hlc)| self.raise(database, writer, hlc));
        Ok(())
    }

    /// Encodes a checkpoint: a version byte, the number of the last log record that it covers (u64), and the entries.
    pub(super) fn saved(&self, upto: u64) -> Vec<u8> {
        let mut out = Vec::new();
        put_u8(&mut out, VERSION);
        put_u64(&mut out, upto);
        self.encode(&mut out);
        out
    }

    /// Restores a checkpoint, which must cover the log at least up to record `flushed`. On error, nothing is restored.
    pub(super) fn restore(&self, saved: &[u8], flushed: u64) -> Result<(), Damaged> {
        let mut reader = Reader::new(saved);
        if reader.u8()? != VERSION || reader.u64()? < flushed {
            return Err(Damaged::Malformed("version or log position of a checkpoint"));
        }
        self.restore_entries(reader)
    }
}
