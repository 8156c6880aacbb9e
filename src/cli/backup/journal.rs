//! Writes and reads the journal, which is the chain of increments that follows a backup.
//!
//! Each increment first gets a file of its own, so that it is safe at once. After about a minute, those files are
//! replaced with one *pack*, which is named after its first increment.
//!
//! # Contract
//! - A pack is written before the single files are deleted, and they are deleted oldest first.
//! - No pack has increments from both sides of a backup.
//! - A reader takes no lock. If a file has disappeared, it lists the files again.

use super::increment::{self, Increment};
use super::names::{BACKUPS, INCREMENT_ENDING, JOURNAL, increment_name, is_id, manifest_name};
use super::repository::{ReadError, Repository};
use std::collections::VecDeque;

/// A pack is written when this many increments, or this many bytes, are in single files.
const PACK_INCREMENTS: usize = 64;
const PACK_BYTES: usize = 4 << 20;

/// The files that each new increment deletes. Deleting those of a whole pack at once would delay the next increment.
const DELETIONS_AT_ONCE: usize = 2;

#[derive(Default)]
pub struct Writer {
    unpacked: Vec<Increment>,
    unpacked_bytes: usize,
    /// The increments that are in a pack, and still have their single files.
    packed: VecDeque<String>,
}

impl Writer {
    pub fn append(&mut self, repository: &Repository, increment: Increment) -> Result<(), String> {
        let bytes = increment::encode(std::slice::from_ref(&increment))?;
        self.unpacked_bytes += bytes.len();
        repository.put(&increment_name(&increment.id), bytes)?;
        self.unpacked.push(increment);
        if self.unpacked.len() >= PACK_INCREMENTS || self.unpacked_bytes >= PACK_BYTES {
            self.pack(repository)?;
        }
        let due = self.packed.len().min(DELETIONS_AT_ONCE);
        self.packed.drain(..due).try_for_each(|id| repository.delete(&increment_name(&id)))
    }

    /// Packs the increments so far. Call this before a backup is written.
    pub fn pack(&mut self, repository: &Repository) -> Result<(), String> {
        let Some(first) = self.unpacked.first() else { return Ok(()) };
        repository.put(&manifest_name(JOURNAL, &first.id), increment::encode(&self.unpacked)?)?;
        self.packed.extend(self.unpacked.drain(..).map(|increment| increment.id));
        self.unpacked_bytes = 0;
        Ok(())
    }
}

/// A file with increments. A pack sorts before the single files that it replaces.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct File {
    first: String,
    is_single: bool,
}

/// Reads the increments that follow a backup or an increment, up to the next backup.
pub struct Reader<'a> {
    repository: &'a Repository,
    /// The ID of the last increment that was returned, or of the starting point.
    last: String,
    /// The first backup after the starting point. If it was merged, the last increment has the same ID.
    pub next_backup: Option<String>,
    files: VecDeque<File>,
    buffered: VecDeque<Increment>,
}

impl<'a> Reader<'a> {
    pub fn after(repository: &'a Repository, id: &str) -> Result<Reader<'a>, String> {
        let (files, buffered) = Default::default();
        let mut reader = Reader { repository, last: id.to_owned(), next_backup: None, files, buffered };
        reader.list()?;
        Ok(reader)
    }

    fn list(&mut self) -> Result<(), String> {
        // This folder comes first, so that an increment which is packed meanwhile appears in one of the listings.
        let names = self.repository.list(BACKUPS)?;
        let ids = |ending: &'static str| {
            let stems = names.keys().filter_map(move |name| name.get(BACKUPS.len() + 1..)?.strip_suffix(ending));
            stems.filter(|stem| is_id(stem)).map(str::to_owned)
        };
        self.next_backup = ids(".toml").find(|id| *id > self.last);
        let mut files = Vec::from_iter(ids(INCREMENT_ENDING).map(|first| File { first, is_single: true }));
        // A reader that keeps up thus never lists the packs of a whole week.
        if !files.iter().any(|file| file.first == self.last) {
            let packs = self.repository.ids(JOURNAL)?;
            let earlier = packs.partition_point(|first| *first <= self.last);
            let is_at_backup = ids(".toml").any(|id| id == self.last);
            let start = if is_at_backup { earlier } else { earlier.saturating_sub(1) };
            files.extend(packs.into_iter().skip(start).map(|first| File { first, is_single: false }));
        }
        files.retain(|file| self.next_backup.as_ref().is_none_or(|backup| file.first <= *backup));
        files.sort_unstable();
        (self.files, self.buffered) = (files.into(), VecDeque::new());
        Ok(())
    }

    /// The next increment, or `None` at the next backup and at the end of the journal.
    pub fn next(&mut self) -> Result<Option<Increment>, ReadError> {
        if self.next_backup.as_ref().is_some_and(|backup| self.last >= *backup) {
            return Ok(None);
        }
        match self.read_next() {
            Err(ReadError::Damaged(_)) => {
                self.list()?;
                self.read_next()
            }
            read => read,
        }
    }

    fn read_next(&mut self) -> Result<Option<Increment>, ReadError> {
        loop {
            if let Some(increment) = self.buffered.pop_front() {
                if increment.id <= self.last {
                    continue;
                }
                if increment.previous != self.last {
                    let problem = format!("the increments from {} to {} are missing", self.last, increment.previous);
                    return Err(ReadError::Damaged(self.repository.failed("read", JOURNAL, &problem)));
                }
                self.last.clone_from(&increment.id);
                return Ok(Some(increment));
            }
            let name = match self.files.pop_front() {
                None => return Ok(None),
                Some(File { first, is_single: true }) if first <= self.last => continue,
                Some(File { first, is_single: true }) => increment_name(&first),
                Some(File { first, is_single: false }) => manifest_name(JOURNAL, &first),
            };
            self.buffered = self.repository.decode(&name, increment::decode)?.into();
        }
    }
}
