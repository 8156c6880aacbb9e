//! Models which of a node's writes would be durable on a real disk, based on the calls that `disk.c` reports.
//!
//! The model works page by page, as Linux does. An fsync persists the pages written before it began. A failed
//! fsync persists nothing but still marks the pages as clean, so the next fsync skips them unless they are written
//! again. File names are assumed to be durable.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

const PAGE_BYTES: u64 = 4096;
const WRITTEN: u64 = 1;
const SYNCED: u64 = 2;
const FAILED: u64 = 3;

/// Which writes are lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gone {
    /// The pages of a failed fsync that have not been written since, as if the kernel had evicted them.
    Forgotten,
    /// Everything that no fsync has persisted, as after a power failure.
    Unsynced,
    /// Like `Unsynced`, but every other page has reached the disk, which leaves holes.
    EveryOtherPage,
}

/// Identifies a file by its inode number and creation time, because inode numbers are reused.
type FileId = (u64, u64);

/// The bytes that a write replaced within one page.
struct Old {
    page: u64,
    from: u64,
    bytes: u64,
    old: Vec<u8>,
    forgotten: bool,
    /// The position of the write in the journal.
    told_at: u64,
}

/// Undoes the lost writes in the files below `dir`, and empties the journal. Returns the number of bytes lost.
pub fn lose(journal: &Path, dir: &Path, gone: Gone) -> u64 {
    let files = read(&std::fs::read(journal).expect("the journal exists"));
    File::create(journal).expect("the journal can be emptied");
    let mut lost = 0;
    let mut folders = vec![dir.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).expect("a folder of the node") {
            let path = entry.expect("an entry of the node's folder").path();
            let metadata = path.metadata().expect("the entry has metadata");
            if metadata.is_dir() {
                folders.push(path);
                continue;
            }
            let born = metadata.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
            let born = born.map_or(0, |born| born.as_nanos() as u64);
            let Some(file) = files.get(&(metadata.ino(), born)) else { continue };
            let open = File::options().write(true).open(&path).expect("a file of the node can be written");
            // Undoing the newest write first leaves the bytes from before the oldest one.
            let first_page = file.iter().map(|old| old.page).min().unwrap_or(0);
            let is_lost = |old: &&Old| match gone {
                Gone::Forgotten => old.forgotten,
                Gone::Unsynced => true,
                Gone::EveryOtherPage => old.forgotten || (old.page - first_page).is_multiple_of(2),
            };
            for old in file.iter().rev().filter(is_lost) {
                let bytes = old.bytes.min(metadata.len().saturating_sub(old.from));
                let mut content = old.old.clone();
                content.resize(bytes as usize, 0);
                open.write_all_at(&content, old.from).expect("a file of the node can be overwritten");
                lost += bytes;
            }
        }
    }
    lost
}

/// Parses the journal, and returns each file's writes that are not durable.
fn read(mut journal: &[u8]) -> HashMap<FileId, Vec<Old>> {
    let mut files: HashMap<FileId, Vec<Old>> = HashMap::new();
    let word = |journal: &mut &[u8]| {
        let (word, rest) = journal.split_first_chunk().expect("whole records");
        *journal = rest;
        u64::from_ne_bytes(*word)
    };
    // A kill can cut the last record short, in which case its write never happened.
    let length = journal.len();
    while journal.len() >= 6 * size_of::<u64>() {
        let told_at = (length - journal.len()) as u64;
        let [what, number, born, from, bytes, old_bytes] = std::array::from_fn(|_| word(&mut journal));
        let Some((old, rest)) = journal.split_at_checked(old_bytes as usize) else { break };
        journal = rest;
        let file = files.entry((number, born)).or_default();
        match what {
            WRITTEN => write(file, told_at, from, bytes, old),
            SYNCED => file.retain(|old| old.forgotten || old.told_at >= from),
            FAILED => file.iter_mut().for_each(|old| old.forgotten = true),
            _ => panic!("unknown record type {what}"),
        }
    }
    files
}

fn write(file: &mut Vec<Old>, told_at: u64, from: u64, bytes: u64, old: &[u8]) {
    let (first, last) = (from / PAGE_BYTES, (from + bytes.max(1) - 1) / PAGE_BYTES);
    // A write to any part of a page makes the whole page dirty again.
    let again = file.iter_mut().filter(|old| (first..=last).contains(&old.page));
    again.for_each(|old| old.forgotten = false);
    for page in first..=last {
        let (begin, end) = (from.max(page * PAGE_BYTES), (from + bytes).min((page + 1) * PAGE_BYTES));
        let part = |at: u64| ((at - from) as usize).min(old.len());
        let old = old[part(begin)..part(end)].to_vec();
        file.push(Old { page, from: begin, bytes: end - begin, old, forgotten: false, told_at });
    }
}
