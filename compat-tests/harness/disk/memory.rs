//! Models which of a node's writes would be durable on a real disk, based on the calls that `disk.c` reports.
//!
//! The model works page by page, as Linux does. An fsync persists the pages written since the previous fsync. A failed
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

/// What goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gone {
    /// What a failed fsync was to bring to disk, and nobody has written since: the system has let go of the pages.
    Forgotten,
    /// Everything that no fsync has brought to disk: the power failed.
    Unsynced,
}

/// A file by its number and its birth: numbers are given again.
type Name = (u64, u64);

/// What lay where something was written, within one page.
struct Old {
    page: u64,
    from: u64,
    bytes: u64,
    old: Vec<u8>,
    forgotten: bool,
}

/// Takes it from the files, and forgets what was told.
pub fn lose(told: &Path, dir: &Path, gone: Gone) -> u64 {
    let files = read(&std::fs::read(told).expect("the library has told something"));
    File::create(told).expect("it can be told anew");
    let mut lost = 0;
    let mut folders = vec![dir.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(folder).expect("a folder of the node") {
            let path = entry.expect("an entry of the node's folder").path();
            let about = path.metadata().expect("it can be asked");
            if about.is_dir() {
                folders.push(path);
                continue;
            }
            let born = about.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok());
            let born = born.map_or(0, |born| born.as_nanos() as u64);
            let Some(file) = files.get(&(about.ino(), born)) else { continue };
            let open = File::options().write(true).open(&path).expect("a file of the node can be written");
            // The newest first: what lay there before the oldest is what stays.
            for old in file.iter().rev().filter(|old| old.forgotten || gone == Gone::Unsynced) {
                let bytes = old.bytes.min(about.len().saturating_sub(old.from));
                let mut content = old.old.clone();
                content.resize(bytes as usize, 0);
                open.write_all_at(&content, old.from).expect("a file of the node can be overwritten");
                lost += bytes;
            }
        }
    }
    lost
}

/// What is not on disk of each file.
fn read(mut told: &[u8]) -> HashMap<Name, Vec<Old>> {
    let mut files: HashMap<Name, Vec<Old>> = HashMap::new();
    let word = |told: &mut &[u8]| {
        let (word, rest) = told.split_first_chunk().expect("whole records");
        *told = rest;
        u64::from_ne_bytes(*word)
    };
    while !told.is_empty() {
        let [what, number, born, from, bytes, old_bytes] = std::array::from_fn(|_| word(&mut told));
        let (old, rest) = told.split_at(old_bytes as usize);
        told = rest;
        let file = files.entry((number, born)).or_default();
        match what {
            WRITTEN => write(file, from, bytes, old),
            SYNCED => file.retain(|old| old.forgotten),
            FAILED => file.iter_mut().for_each(|old| old.forgotten = true),
            _ => panic!("the library tells {what}"),
        }
    }
    files
}

fn write(file: &mut Vec<Old>, from: u64, bytes: u64, old: &[u8]) {
    let (first, last) = (from / PAGE_BYTES, (from + bytes.max(1) - 1) / PAGE_BYTES);
    // All of a page that is written to is written to disk.
    let again = file.iter_mut().filter(|old| (first..=last).contains(&old.page));
    again.for_each(|old| old.forgotten = false);
    for page in first..=last {
        let (begin, end) = (from.max(page * PAGE_BYTES), (from + bytes).min((page + 1) * PAGE_BYTES));
        let part = |at: u64| ((at - from) as usize).min(old.len());
        let old = old[part(begin)..part(end)].to_vec();
        file.push(Old { page, from: begin, bytes: end - begin, old, forgotten: false });
    }
}
