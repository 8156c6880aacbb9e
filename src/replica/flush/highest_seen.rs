//! High-water marks: for each database and node, the highest timestamp of that node's writes in this node's copies.
//!
//! The marks must be complete before they are first used, even after a crash. A
//! [checkpoint](crate::storage::checkpoint) is therefore saved before any part of the log is deleted, and recovery
//! reads the rest from the remaining log.
//!
//! # Invariants
//! - Every dot passed to [`HighestSeen::note`] is covered from then on. A mark never decreases.
//! - A dot that this node has only heard of, and never stored in a copy, is not covered. A flush must not delete a
//!   write that exists only on its unreachable writer.

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::key::DATABASES;
use crate::domain::object::Object;
use crate::util::codec::{Damaged, Reader, put_count, put_u8, put_u64};
use arc_swap::ArcSwap;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// So many writers in a database at most; a cluster has at most a thousand members.
const WRITERS_MAX: usize = 4096;

const VERSION: u8 = 1;

/// An entry as bytes.
const ENTRY_BYTES: usize = 17;

type Writers = BTreeMap<NodeTag, Arc<AtomicU64>>;

/// The highest stamps that one node has seen.
#[derive(Default)]
pub(in crate::replica) struct HighestSeen([ArcSwap<Writers>; DATABASES as usize]);

impl HighestSeen {
    /// A copy with these siblings lies here. `own`: this node, whose clock says more than any copy.
    pub(in crate::replica) fn note<V>(&self, database: u8, object: &Object<V>, own: NodeTag) {
        for sibling in object.siblings.iter().filter(|sibling| sibling.writer != own) {
            self.raise(database, sibling.writer, sibling.dot.hlc);
        }
    }

    /// A node has minted this in a database.
    pub(in crate::replica) fn raise(&self, database: u8, writer: NodeTag, hlc: Hlc) {
        let Some(writers) = self.0.get(usize::from(database)) else { return };
        if let Some(highest) = writers.load().get(&writer) {
            highest.fetch_max(hlc.0, Ordering::Relaxed);
            return;
        }
        // A writer seen for the first time: rare, so the whole list is made anew. Numbers are shared by old and new lists.
        writers.rcu(|old| {
            let mut new = Writers::clone(old);
            if new.len() < WRITERS_MAX {
                new.entry(writer).or_default().fetch_max(hlc.0, Ordering::Relaxed);
            }
            new
        });
    }

    /// The list of the databases of a mask (bit 0 is database 0): database, writer, highest HLC.
    pub(super) fn list(&self, databases: u16) -> Vec<(u8, NodeTag, Hlc)> {
        let wanted = self.0.iter().enumerate().filter(|(database, _)| databases >> database & 1 == 1);
        let listed = |(database, writers): (usize, &ArcSwap<Writers>)| {
            let writers = writers.load_full();
            let entries: Vec<_> = writers
                .iter()
                .map(|(writer, highest)| (database as u8, *writer, Hlc(highest.load(Ordering::Relaxed))))
                .collect();
            entries
        };
        wanted.flat_map(listed).collect()
    }

    /// The whole list as bytes: how many u32, then for each database u8, writer u64, highest HLC u64.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let all = self.list(u16::MAX);
        put_count(out, all.len());
        for (database, writer, hlc) in all {
            put_u8(out, database);
            put_u64(out, writer.0);
            put_u64(out, hlc.0);
        }
    }

    /// The reverse.
    pub(super) fn read(reader: &mut Reader<'_>) -> Result<Vec<(u8, NodeTag, Hlc)>, Damaged> {
        let count = reader.count(ENTRY_BYTES)?;
        (0..count).map(|_| Ok((reader.u8()?, NodeTag(reader.u64()?), Hlc(reader.u64()?)))).collect()
    }

    /// A checkpoint: version, the number of the last record of the log that it covers u64, the list.
    pub(super) fn saved(&self, upto: u64) -> Vec<u8> {
        let mut out = Vec::new();
        put_u8(&mut out, VERSION);
        put_u64(&mut out, upto);
        self.encode(&mut out);
        out
    }

    /// Takes a checkpoint that covers the log up to record `flushed`, at least. On an error nothing was taken.
    pub(super) fn restore(&self, saved: &[u8], flushed: u64) -> Result<(), Damaged> {
        let mut reader = Reader::new(saved);
        if reader.u8()? != VERSION || reader.u64()? < flushed {
            return Err(Damaged::Malformed("version or log position of a checkpoint"));
        }
        let all = HighestSeen::read(&mut reader)?;
        reader.finish()?;
        all.into_iter().for_each(|(database, writer, hlc)| self.raise(database, writer, hlc));
        Ok(())
    }
}
