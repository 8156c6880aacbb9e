//! Reads a file from the disk itself. A check through the page cache would miss damage on the disk, and it would evict
//! the pages that clients need.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

/// Direct I/O needs offsets, lengths and buffers that are multiples of the sector size.
const ALIGNMENT: usize = 4096;

/// The maximum number of bytes in one read.
const CHUNK_BYTES: usize = 1 << 20;

const DIRECT: i32 = rustix::fs::OFlags::DIRECT.bits().cast_signed();

/// A file opened for direct I/O, or for ordinary reads on a file system that does not support it.
pub(super) struct UncachedFile {
    file: File,
    buffer: Vec<u8>,
}

impl UncachedFile {
    pub(super) fn open(path: &Path) -> io::Result<UncachedFile> {
        let file = match File::options().read(true).custom_flags(DIRECT).open(path) {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => File::open(path)?,
            file => file?,
        };
        Ok(UncachedFile { file, buffer: Vec::new() })
    }

    /// Returns at most `bytes_max` bytes from `offset` on. The result is empty at the end of the file.
    pub(super) fn read_at(&mut self, offset: u64, bytes_max: u64) -> io::Result<&[u8]> {
        let skipped = (offset % ALIGNMENT as u64) as usize;
        let end = skipped + bytes_max.min(CHUNK_BYTES as u64) as usize;
        let length = end.next_multiple_of(ALIGNMENT);
        self.buffer.resize(length + ALIGNMENT, 0);
        let start = self.buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let aligned = &mut self.buffer[start..start + length];
        let read = self.file.read_at(aligned, offset - skipped as u64)?;
        Ok(&aligned[skipped.min(read)..end.min(read)])
    }
}

/// Asks the kernel to drop its cached pages of a file, so that ordinary reads go to the disk. The kernel may ignore the
/// request.
pub(super) fn evict_from_page_cache(file: &File) {
    let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unaligned_ranges_are_read_exactly() {
        let folder = tempfile::tempdir().unwrap();
        let (path, content) = (folder.path().join("file"), (0..10_000).map(|at| (at % 251) as u8).collect::<Vec<_>>());
        std::fs::write(&path, &content).unwrap();
        let mut file = UncachedFile::open(&path).unwrap();
        assert_eq!(file.read_at(0, u64::MAX).unwrap(), content);
        assert_eq!(file.read_at(4090, 10).unwrap(), &content[4090..4100]);
        assert_eq!(file.read_at(9999, 10).unwrap(), &content[9999..]);
        assert!(file.read_at(10_000, 10).unwrap().is_empty() && file.read_at(20_000, 10).unwrap().is_empty());
    }
}
