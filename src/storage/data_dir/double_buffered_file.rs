//! A double-buffered file: a small value that is frequently overwritten in place and survives a torn write.
//!
//! The file has two slots. Each write replaces the older one, so the other stays readable if the write is interrupted.
//!
//! # Layout
//! The slots are at offsets 0 and 512, in separate sectors. Each contains:
//! ```text
//! 0..8    "dynslot\n"
//! 8..10   format, big-endian u16: 1
//! 10..18  counter, big-endian u64: the valid slot with the higher counter is current
//! 18..    body of N bytes
//! then    CRC32 of the file's name and all preceding bytes, big-endian u32
//! ```

use std::fs::{File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::checksummed_file::{self, At, FileError, checksum, if_present};
use crate::storage::damage_log;

const MAGIC: &[u8; 8] = b"dynslot\n";
const FORMAT: u16 = 1;
const BODY_AT: usize = 18;
const SLOT_BYTES: usize = 512;

/// An open file of two slots with bodies of N bytes.
pub(super) struct DoubleBufferedFile<const N: usize> {
    file: Arc<File>,
    path: PathBuf,
    name: &'static str,
    counter: u64,
    body: [u8; N],
    unsynced: bool,
    /// Whether an fsync failed. The kernel then treats the page as clean, so another fsync would write nothing.
    forgotten: bool,
}

impl<const N: usize> DoubleBufferedFile<N> {
    /// Durably creates the file, replacing any existing one.
    pub(super) fn create(dir: &Path, name: &'static str, body: [u8; N]) -> Result<DoubleBufferedFile<N>, FileError> {
        let path = dir.join(name);
        let mut bytes = vec![0; 2 * SLOT_BYTES];
        let slot = encode(name, 0, body);
        bytes[..slot.len()].copy_from_slice(&slot);
        checksummed_file::replace(dir, name, &bytes).at(&path)?;
        let file = open_file(&path).at(&path)?;
        Ok(DoubleBufferedFile { file, path, name, counter: 0, body, unsynced: false, forgotten: false })
    }

    /// Opens the file and reads the newer slot. Returns `None` if there is no such file.
    pub(super) fn open(dir: &Path, name: &'static str) -> Result<Option<(DoubleBufferedFile<N>, [u8; N])>, FileError> {
        let path = dir.join(name);
        let Some(file) = if_present(open_file(&path)).at(&path)? else { return Ok(None) };
        let mut newest: Option<(u64, [u8; N])> = None;
        let (mut newer, mut is_damaged) = (None, false);
        for at in [0, SLOT_BYTES] {
            let mut bytes = vec![0; BODY_AT + N + 4];
            match file.read_exact_at(&mut bytes, at as u64) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => continue,
                read => read.at(&path)?,
            }
            // A flipped bit can look like a newer format, so that error counts only if the other slot is unusable too.
            let slot = decode(&path, name, &bytes).map_err(|error| newer = Some(error)).unwrap_or_default();
            is_damaged |= slot.is_none() && bytes.iter().any(|byte| *byte != 0);
            newest = newest.into_iter().chain(slot).max_by_key(|(counter, _)| *counter);
        }
        let (counter, body) = newest.ok_or_else(|| newer.unwrap_or(FileError::Damaged { path: path.clone() }))?;
        if is_damaged {
            damage_log::record(&path, "using its other slot");
        }
        Ok(Some((DoubleBufferedFile { file, path, name, counter, body, unsynced: false, forgotten: false }, body)))
    }

    /// Overwrites the older slot. The new body survives a power failure only after [`DoubleBufferedFile::sync`].
    pub(super) fn write(&mut self, body: [u8; N]) -> Result<(), FileError> {
        let counter = self.counter + 1;
        let at = (counter % 2) * SLOT_BYTES as u64;
        self.file.write_all_at(&encode(self.name, counter, body), at).at(&self.path)?;
        (self.counter, self.body) = (counter, body);
        (self.unsynced, self.forgotten) = (true, false);
        Ok(())
    }

    /// Makes the last body durable.
    pub(super) fn sync(&mut self) -> Result<(), FileError> {
        self.begin_sync()?.map_or(Ok(()), |file| self.end_sync(file.sync_data()))
    }

    /// Returns the file if it needs an fsync. The caller runs that, and passes the result to
    /// [`DoubleBufferedFile::end_sync`]. Writes may continue in between.
    pub(super) fn begin_sync(&mut self) -> Result<Option<Arc<File>>, FileError> {
        if self.forgotten {
            self.write(self.body)?;
        }
        Ok(std::mem::take(&mut self.unsynced).then(|| self.file.clone()))
    }

    pub(super) fn end_sync(&mut self, synced: std::io::Result<()>) -> Result<(), FileError> {
        self.forgotten |= synced.is_err();
        synced.at(&self.path)
    }
}

fn open_file(path: &Path) -> std::io::Result<Arc<File>> {
    OpenOptions::new().read(true).write(true).open(path).map(Arc::new)
}

fn encode<const N: usize>(name: &str, counter: u64, body: [u8; N]) -> Vec<u8> {
    let content = [&MAGIC[..], &FORMAT.to_be_bytes(), &counter.to_be_bytes(), &body].concat();
    [&content[..], &checksum(name, &content)].concat()
}

/// A slot's counter and body. Returns `None` if it is torn or was never written.
fn decode<const N: usize>(path: &Path, name: &str, bytes: &[u8]) -> Result<Option<(u64, [u8; N])>, FileError> {
    let (content, seal) = bytes.split_at(BODY_AT + N);
    if !content.starts_with(MAGIC) {
        return Ok(None);
    }
    let found = u16::from_be_bytes([content[8], content[9]]);
    if found > FORMAT {
        return Err(FileError::Newer { path: path.to_path_buf(), found });
    }
    if seal != checksum(name, content) {
        return Ok(None);
    }
    let mut counter = [0; 8];
    counter.copy_from_slice(&content[10..BODY_AT]);
    let mut body = [0; N];
    body.copy_from_slice(&content[BODY_AT..]);
    Ok(Some((u64::from_be_bytes(counter), body)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reopened(dir: &Path) -> Result<Option<[u8; 2]>, FileError> {
        DoubleBufferedFile::<2>::open(dir, "score").map(|found| found.map(|(_, body)| body))
    }

    #[test]
    fn the_body_is_rewritten_after_a_failed_fsync() {
        let dir = tempfile::tempdir().unwrap();
        let mut slots = DoubleBufferedFile::create(dir.path(), "score", [0, 0]).unwrap();
        // `/dev/null` discards writes and fails every fsync.
        let file = std::mem::replace(&mut slots.file, open_file(Path::new("/dev/null")).unwrap());
        slots.write([7, 7]).unwrap();
        slots.sync().unwrap_err();
        slots.file = file;
        slots.sync().unwrap();
        assert_eq!(reopened(dir.path()), Ok(Some([7, 7])));
    }

    #[test]
    fn a_torn_write_falls_back_to_the_previous_body() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(reopened(dir.path()), Ok(None));
        let mut slots = DoubleBufferedFile::create(dir.path(), "score", [0, 0]).unwrap();
        for n in 1..=5u8 {
            slots.write([n, n]).unwrap();
            assert_eq!(reopened(dir.path()), Ok(Some([n, n])));
        }
        assert!(slots.unsynced);
        slots.sync().unwrap();
        assert!(!slots.unsynced);

        let path = dir.path().join("score");
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[SLOT_BYTES + BODY_AT] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(reopened(dir.path()), Ok(Some([4, 4])));
        bytes[BODY_AT] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert_eq!(reopened(dir.path()), Err(FileError::Damaged { path: path.clone() }));
        std::fs::write(&path, b"").unwrap();
        assert_eq!(reopened(dir.path()), Err(FileError::Damaged { path }));
    }
}
