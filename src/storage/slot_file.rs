//! A file of short-lived records that survive the end of the process, but not necessarily a power failure.
//!
//! A record takes one system call, and waits neither for the commit queue nor for an fsync. Its slot is one page, so
//! killing the process cannot tear it. A released record stays in the file until its slot is reused or
//! [erased](SlotFile::erase_released).
//!
//! # Layout
//! ```text
//! 0..4  CRC32 of the rest of the record, little-endian
//! 4     format: 1
//! 5..7  the length of the body, little-endian
//! 7..   the body
//! ```

use crate::runtime::env::simulation;
use crate::storage::data_dir::checksummed_file::{At, FileError, if_present};
use crate::util::simulated::is_simulated;
use bytes::Bytes;
use parking_lot::Mutex;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 7;
const SLOT_BYTES: usize = 4096;
const SLOTS_MAX: usize = 4096;

/// The maximum size of a record's body.
pub const BODY_BYTES_MAX: usize = SLOT_BYTES - HEADER_BYTES;

/// An open file. It is created with its first record.
pub struct SlotFile {
    path: PathBuf,
    file: OnceLock<File>,
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Slots {
    count: usize,
    /// The free slots that still have a record. They are reused first.
    released: Vec<usize>,
    erased: Vec<usize>,
}

/// Keeps a record until it is dropped.
pub struct Slot(Arc<SlotFile>, usize);

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.slots.lock().released.push(self.1);
    }
}

fn body_of(slot: &[u8]) -> Option<Bytes> {
    let (checksum, rest @ [FORMAT, low, high, ..]) = slot.split_first_chunk()? else { return None };
    let record = rest.get(..3 + usize::from(u16::from_le_bytes([*low, *high])))?;
    (crc32fast::hash(record) == u32::from_le_bytes(*checksum)).then(|| Bytes::copy_from_slice(&record[3..]))
}

impl SlotFile {
    /// Opens the file, and passes each of its records to `found`.
    pub fn open(path: PathBuf, mut found: impl FnMut(Slot, Bytes)) -> Result<Arc<SlotFile>, FileError> {
        let bytes = if_present(std::fs::read(&path)).at(&path)?.unwrap_or_default();
        let slots = Mutex::new(Slots { count: bytes.len().div_ceil(SLOT_BYTES), ..Slots::default() });
        let file = Arc::new(SlotFile { path, file: OnceLock::new(), slots });
        for (at, slot) in bytes.chunks(SLOT_BYTES).enumerate() {
            match body_of(slot) {
                Some(body) => found(Slot(file.clone(), at), body),
                None => file.slots.lock().erased.push(at),
            }
        }
        Ok(file)
    }

    fn file(&self) -> io::Result<&File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let file = File::options().write(true).create(true).truncate(false).open(&self.path)?;
        Ok(self.file.get_or_init(|| file))
    }

    /// Writes a record.
    pub fn write(self: &Arc<Self>, body: &[u8]) -> io::Result<Slot> {
        assert!(body.len() <= BODY_BYTES_MAX, "a record fits into its slot");
        let slot = {
            let Slots { count, released, erased } = &mut *self.slots.lock();
            let at = released.pop().or_else(|| erased.pop()).or((*count < SLOTS_MAX).then_some(*count));
            let at = at.ok_or_else(|| io::Error::other("all slots are in use"))?;
            *count = (*count).max(at + 1);
            Slot(self.clone(), at)
        };
        let [low, high] = (body.len() as u16).to_le_bytes();
        let mut record = [&[0, 0, 0, 0, FORMAT, low, high], body].concat();
        let checksum = crc32fast::hash(&record[4..]);
        record[..4].copy_from_slice(&checksum.to_le_bytes());
        self.file()?.write_all_at(&record, (slot.1 * SLOT_BYTES) as u64).map(|()| slot)
    }

    /// Whether the file still has a record that was released.
    pub fn has_released(&self) -> bool {
        !self.slots.lock().released.is_empty()
    }

    /// Removes the released records from the file. After an error, some of them may remain.
    pub fn erase_released(&self) -> io::Result<()> {
        let released = std::mem::take(&mut self.slots.lock().released);
        let erase = |at: &usize| self.file()?.write_all_at(&[0; HEADER_BYTES], (at * SLOT_BYTES) as u64);
        let result = released.iter().try_for_each(erase);
        self.slots.lock().erased.extend(released);
        result
    }

    /// Erases the released records, and fsyncs the others.
    pub fn sync(&self) -> io::Result<()> {
        self.erase_released()?;
        let has_records = Some(self.slots.lock()).is_some_and(|slots| slots.erased.len() < slots.count);
        if has_records {
            self.file()?.sync_data()?;
            if is_simulated() {
                simulation::note_synced_slots(&self.path);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_finds_the_records_that_were_not_erased_or_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let restart = || {
            let mut bodies = Vec::new();
            (SlotFile::open(dir.path().join("slots"), |_, body| bodies.push(body)).unwrap(), bodies)
        };
        let (file, longest) = (restart().0, "x".repeat(BODY_BYTES_MAX));
        let [replaced, _kept, erased] =
            ["replaced", &longest, "erased"].map(|body| file.write(body.as_bytes()).unwrap());
        drop(replaced);
        let _new = file.write(b"new").unwrap();
        drop(erased);
        assert_eq!(restart().1, ["new", &longest, "erased"]);
        file.erase_released().unwrap();
        assert_eq!(restart().1, ["new", &longest]);
        file.file().unwrap().write_all_at(b"?", HEADER_BYTES as u64).unwrap();
        assert_eq!(restart().1, [&longest[..]], "a torn record is ignored");
    }
}
