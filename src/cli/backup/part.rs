//! Backs up one part: compares the cluster's keys with the earlier runs, and stores the differences as a new run.
//! An increment stores its runs in the same way, but knows the keys in advance.
//!
//! # Contract
//! - A failed read is retried or fails the backup. It never counts as an absent key.
//! - The index holds the digest that came with a record. The scan's digest may describe another version.
//! - A segment ends between two tokens, so the part can continue from the next token.

use super::index::{Digest, Key};
use super::listing::{self, Page};
use super::manifest::{Part, Segment};
use super::merge::{Merge, Reading};
use super::repository::Repository;
use super::segment::{Entry, SegmentWriter};
use crate::cli::cluster::{Cluster, RetryBudget};
use crate::cli::dump::Dumped;
use crate::cli::progress::{Progress, shown};
use crate::command::dynamis::backup::cursor_at;
use crate::dynamo::scan::Position;
use std::collections::VecDeque;

/// The maximum number of queued steps, and the maximum size of their requests, which must fit into the socket's buffer.
const STEPS_MAX: usize = 1024;
const REQUEST_BYTES_MAX: usize = 32 << 10;

/// The keys of an increment that are read at once. A larger batch would make the node move the connection to a thread with
/// a low priority, from which it would then run the pause of each later snapshot.
const CHANGED_KEYS_AT_ONCE: usize = 128;

/// The overhead that the rate limit charges for each listed key.
const KEY_BYTES: usize = 32;

/// Progress is saved after this many keys, even if an increment has found too few changes to fill a segment.
const UNSAVED_KEYS_MAX: u64 = 1_000_000;

/// The action to take for a key.
enum Step {
    Keep,
    Delete,
    /// Reads the key. The digest is the one from the earlier runs, if any.
    Fetch(Option<Digest>),
}

/// What the threads of a backup share.
pub struct Shared<'a> {
    pub repository: &'a Repository,
    pub id: &'a str,
    pub progress: &'a Progress,
    /// See [`SegmentWriter::store`].
    pub embedded_bytes_max: usize,
    /// Called whenever a part has advanced.
    pub save: &'a (dyn Fn(&Part) -> Result<(), String> + Sync),
}

struct Run<'a> {
    shared: &'a Shared<'a>,
    cluster: &'a mut Cluster,
    part: Part,
    segment: SegmentWriter,
    /// The steps in storage order, and the size of their requests.
    steps: (VecDeque<(Key, Step)>, usize),
    last_token: Option<u64>,
    /// The part's key count when it was last saved.
    saved_keys: u64,
}

/// Stores the current state of some keys of a database, which are in storage order, as one run.
pub fn back_up_keys<'a>(
    shared: &Shared<'_>,
    cluster: &mut Cluster,
    database: u8,
    keys: impl IntoIterator<Item = &'a Key>,
) -> Result<Vec<Segment>, String> {
    let mut run = Run::new(shared, cluster, Part { database, ..Part::default() });
    for key in keys {
        // No key has this digest, so each one is stored or marked as deleted.
        run.push(key.clone(), Step::Fetch(Some(Digest::default())))?;
        if run.steps.0.len() >= CHANGED_KEYS_AT_ONCE {
            run.drain()?;
        }
    }
    run.drain()?;
    run.end_segment(None)?;
    Ok(run.part.segments)
}

/// Reads the rest of a part. If its database has been flushed or swapped, the part is saved as unread instead.
pub fn back_up(shared: &Shared<'_>, cluster: &mut Cluster, part: Part) -> Result<(), String> {
    let from = part.unread.as_ref().and_then(|token| u64::from_str_radix(token, 16).ok()).unwrap_or(0);
    let earlier: Vec<Segment> = part.segments.iter().filter(|segment| segment.backup != shared.id).cloned().collect();
    let mut earlier = Merge::new(shared.repository, &earlier, Reading::INDEXES);
    let mut next_old = move || loop {
        match earlier.next_entry() {
            Ok(Some(entry)) if entry.key.token < from => {}
            other => return other.map_err(|error| format!("{error}; take a backup with --full")),
        }
    };
    let (database, slots) = (part.database, part.slots());
    let mut run = Run::new(shared, cluster, part);
    let (mut cursor, mut old): (_, Option<Entry>) = (cursor_at(&Position::token(from)), next_old()?);
    while cursor != listing::END {
        let Page { next, generation, keys } = listing::page(run.cluster, database, slots, &cursor)?;
        if *run.part.generation.get_or_insert_with(|| generation.clone()) != generation {
            run.part.restart(shared.id);
            return (shared.save)(&run.part);
        }
        for (key, digest) in keys {
            while let Some(missing) = old.take_if(|old| old.key < key) {
                run.push(missing.key, Step::Delete)?;
                old = next_old()?;
            }
            let before = old.take_if(|old| old.key == key).and_then(|old| old.digest);
            if before.is_some() {
                old = next_old()?;
            }
            run.push(key, if before.is_some() && digest == before { Step::Keep } else { Step::Fetch(before) })?;
        }
        cursor = next;
    }
    while let Some(missing) = old {
        run.push(missing.key, Step::Delete)?;
        old = next_old()?;
    }
    run.drain()?;
    run.end_segment(None)
}

impl<'a> Run<'a> {
    fn new(shared: &'a Shared<'a>, cluster: &'a mut Cluster, part: Part) -> Run<'a> {
        let (segment, saved_keys) = (SegmentWriter::new(part.database), part.keys);
        Run { shared, cluster, part, segment, steps: Default::default(), last_token: None, saved_keys }
    }

    fn push(&mut self, key: Key, step: Step) -> Result<(), String> {
        self.steps.1 += if matches!(step, Step::Fetch(_)) { key.name.len() + KEY_BYTES } else { 0 };
        self.steps.0.push_back((key, step));
        if self.steps.0.len() >= STEPS_MAX || self.steps.1 >= REQUEST_BYTES_MAX { self.drain() } else { Ok(()) }
    }

    /// Runs all queued steps.
    fn drain(&mut self) -> Result<(), String> {
        let (mut steps, _) = std::mem::take(&mut self.steps);
        let mut patience = RetryBudget::new(self.cluster.timeout);
        self.cluster.poll()?;
        loop {
            let before = steps.len();
            let Err(error) = self.take_steps(&mut steps)? else { return Ok(()) };
            if steps.len() < before {
                patience.renew();
            }
            let key = steps.front().map(|(key, _)| shown(&key.name)).unwrap_or_default();
            patience.wait(&format!("cannot read the key {key} from {}", self.cluster.fail_over(&error)))?;
        }
    }

    /// Runs steps until a read fails. The inner error is one after which a retry may succeed.
    fn take_steps(&mut self, steps: &mut VecDeque<(Key, Step)>) -> Result<Result<(), String>, String> {
        let database = self.part.database;
        let fetched = steps.iter().filter(|(_, step)| matches!(step, Step::Fetch(_)));
        if let Err(error) = self.cluster.request_dumps(database, fetched.map(|(key, _)| &key.name))? {
            return Ok(Err(error.to_string()));
        }
        let (mut keys, mut bytes) = (0, 0);
        while let Some((key, step)) = steps.front() {
            if self.last_token != Some(key.token)
                && (self.segment.is_full() || self.part.keys >= self.saved_keys + UNSAVED_KEYS_MAX)
            {
                self.end_segment(Some(key.token))?;
            }
            match step {
                Step::Keep => self.part.keys += 1,
                Step::Delete => self.segment.delete(key),
                Step::Fetch(before) => match self.fetch(key, before.as_ref())? {
                    Ok(read) => bytes += read,
                    Err(error) => return Ok(Err(error)),
                },
            }
            (self.last_token, keys, bytes) =
                (Some(key.token), keys + u64::from(!matches!(step, Step::Delete)), bytes + key.name.len() + KEY_BYTES);
            steps.pop_front();
            if steps.is_empty() || bytes >= REQUEST_BYTES_MAX {
                self.shared.progress.add(keys, bytes as u64, keys);
                self.cluster.pace.take(bytes);
                (keys, bytes) = (0, 0);
            }
        }
        Ok(Ok(()))
    }

    /// Adds the next reply of `DYN.DUMP`, and returns the number of bytes that the rate limit has yet to be charged.
    fn fetch(&mut self, key: &Key, before: Option<&Digest>) -> Result<Result<usize, String>, String> {
        let failed = |why: &dyn std::fmt::Display| format!("cannot read the key {}: {why}", shown(&key.name));
        let if_changed = |digest: &[u8]| match Digest::try_from(digest) {
            Ok(digest) => Ok((before != Some(&digest)).then_some(digest)),
            Err(_) => Err(failed(&"its digest is malformed")),
        };
        match self.cluster.receive_dump(self.part.database, &key.name).map_err(|error| failed(&error))? {
            Dumped::Failed(error) => return Ok(Err(error)),
            Dumped::Absent => before.iter().for_each(|_| self.segment.delete(key)),
            Dumped::Small(digest, record) => {
                if_changed(&digest)?.iter().for_each(|digest| self.segment.add(key, digest, &record));
                self.part.keys += 1;
                return Ok(Ok(record.len()));
            }
            Dumped::Large(digest, mut record) => {
                if let Some(digest) = if_changed(&digest)? {
                    match self.segment.add_large(key, &digest, &mut record, self.shared.repository, self.shared.id)? {
                        Ok(bytes) => self.shared.progress.add(0, bytes, 0),
                        Err(error) => return Ok(Err(error.to_string())),
                    }
                }
                self.part.keys += 1;
            }
        }
        Ok(Ok(0))
    }

    /// Stores the segment. `next` is the token at which the part continues.
    fn end_segment(&mut self, next: Option<u64>) -> Result<(), String> {
        let segment = std::mem::replace(&mut self.segment, SegmentWriter::new(self.part.database));
        let Shared { repository, id, embedded_bytes_max, .. } = *self.shared;
        self.part.segments.extend(segment.store(repository, id, embedded_bytes_max)?);
        (self.part.unread, self.saved_keys) = (next.map(|token| format!("{token:x}")), self.part.keys);
        (self.shared.save)(&self.part)
    }
}
