//! Rewrites the write-ahead log from the data that is in memory but not yet in any SSTable.
//!
//! # Contract
//! - After `Ok`, every commit is durable, in newly created files. Until then, the old files remain valid.
//! - No commits run during the rewrite. Flushes may continue, because data that leaves memory is durable in SSTables.

use std::io;

use super::disk_tables::FLUSHED_KEY;
use super::settings::MEMTABLE_BYTES;
use super::state::EngineState;
use super::value_files::ValueFiles;
use super::wal::{self, Wal};
use crate::storage::engine::{Keyspace, Write};

/// The target size of a record. A large value can exceed it.
const RECORD_BYTES: usize = 1 << 20;

/// Writes all unflushed data to new segments, then marks the old records as superseded.
pub(super) fn rewrite(log: &mut Wal, state: &EngineState) -> io::Result<()> {
    let outdated = log.skip();
    let mut rewriting = Rewriting { log, state, segments: Vec::new(), writes: Vec::new(), bytes: 0 };
    let written = rewriting.run().and_then(|()| wal::outdate(&state.log_folder, outdated));
    let segments = rewriting.segments;
    match written {
        Ok(()) => segments.into_iter().for_each(|segment| state.begin_segment(segment)),
        // Delete the partial output, so that retries do not fill the disk further.
        Err(_) => segments.iter().for_each(|segment| drop(wal::delete(&state.log_folder, &[*segment]))),
    }
    written
}

struct Rewriting<'a> {
    log: &'a mut Wal,
    state: &'a EngineState,
    /// The segments created so far.
    segments: Vec<u64>,
    /// The next record.
    writes: Vec<Write>,
    bytes: usize,
}

impl Rewriting<'_> {
    fn run(&mut self) -> io::Result<()> {
        self.begin_segment()?;
        // The old segments no longer need an fsync.
        self.state.defer_close(self.log.all_synced());
        // Fail early if the disk still rejects fsyncs.
        self.sync()?;
        for space in [Keyspace::Hints, Keyspace::Meta] {
            // Write the newest memtable last, so that its values win.
            for part in self.state.read_snapshot(space, &[], None).in_memory.iter().rev() {
                let entries = part.entries().filter(|(key, _)| *key != FLUSHED_KEY);
                entries.map(|(key, value)| Write::new(space, key, value)).try_for_each(|write| self.put(write))?;
            }
        }
        // The blob files that unflushed records refer to cannot be trusted either.
        self.state.blobs.restart();
        for keyed in self.state.unflushed() {
            let keyed = self.state.blobs.write_again(keyed)?;
            self.put(Write { space: Keyspace::Objects, keyed })?;
        }
        self.write_record()?;
        self.state.blobs.sync()?;
        self.sync()?;
        self.state.defer_close(self.log.all_synced());
        Ok(())
    }

    fn begin_segment(&mut self) -> io::Result<()> {
        let spare = self.state.preallocated.take()?;
        self.segments.push(spare.number);
        self.log.rotate(spare, 0).map(|dropped| self.state.defer_close(dropped))
    }

    fn put(&mut self, write: Write) -> io::Result<()> {
        self.bytes += write.keyed.bytes();
        self.writes.push(write);
        if self.bytes < RECORD_BYTES { Ok(()) } else { self.write_record() }
    }

    fn write_record(&mut self) -> io::Result<()> {
        if self.log.bytes() >= MEMTABLE_BYTES.0 {
            self.begin_segment()?;
        }
        // The existing value files cannot be trusted, so their values go into the log itself.
        self.log.append(&self.writes, &ValueFiles::new(Default::default()), &|_| None)?;
        self.writes.clear();
        self.bytes = 0;
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        wal::sync(&self.log.unsynced())
    }
}
