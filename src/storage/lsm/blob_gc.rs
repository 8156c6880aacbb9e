//! Garbage collection of blobs: the rules, free of I/O, for when the value of a replaced record may be deleted.
//!
//! # Contract
//! - A blob becomes a *candidate* when a record that refers to it is replaced. It is deleted once neither the key's
//!   newest record nor its record in the SSTables refers to it, and every log segment that could refer to it is gone. A
//!   crash therefore never leaves a record without its value.
//! - A file is deleted with its last blob, as soon as it is closed to new blobs.
//! - Candidates can be lost, in a crash or by being checked too early. The next incarnation finds them, because it
//!   makes every unreferenced blob a candidate.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::domain::object::value::BlobRef;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Blob {
    pub(super) file: u64,
    /// The offset of the value in the file.
    pub(super) offset: u64,
    /// The length of the value.
    pub(super) bytes: u32,
}

impl From<&BlobRef> for Blob {
    fn from(apart: &BlobRef) -> Blob {
        Blob { file: apart.file, offset: apart.offset, bytes: apart.bytes }
    }
}

/// A blob can become a candidate before its replacement is committed. If the newest record still refers to it, it is
/// checked again after each flush, up to this many times.
const CHECKS_MAX: u8 = 50;

/// Says which record refers to a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Named {
    /// The newest record of the key refers to it.
    ByNewest,
    /// Only an older record in the SSTables refers to it.
    ByTables,
    /// No record refers to it, except perhaps in the log.
    Nowhere,
}

/// Data that can be deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gone {
    /// One blob of a file that stays.
    Blob(Blob),
    /// A whole file.
    File(u64),
}

/// Tracks the number of blobs in each file, and the candidates for deletion.
#[derive(Debug, Default)]
pub(super) struct BlobGc {
    files: HashMap<u64, Blobs>,
    /// The candidates, ordered by the newest log segment that may refer to them.
    by_segment: BTreeMap<(u64, Blob), Candidate>,
    /// The segment under which each candidate is listed in `by_segment`.
    candidates: HashMap<Blob, u64>,
}

#[derive(Debug, Default)]
struct Blobs {
    left: u64,
    is_closed: bool,
}

#[derive(Debug)]
struct Candidate {
    key: Bytes,
    checks_left: u8,
}

impl BlobGc {
    /// Counts a new blob in a file.
    pub(super) fn added(&mut self, file: u64) {
        self.files.entry(file).or_default().left += 1;
    }

    /// Closes a file to new blobs. Returns the file if it can be deleted.
    pub(super) fn closed(&mut self, file: u64) -> Option<Gone> {
        self.files.entry(file).or_default().is_closed = true;
        self.ended(file)
    }

    /// Records that a blob's record was or will be replaced. `segment` is the newest log segment.
    pub(super) fn add_candidate(&mut self, key: Bytes, blob: Blob, segment: u64) {
        self.file_under(segment, blob, Candidate { key, checks_left: CHECKS_MAX });
    }

    fn file_under(&mut self, segment: u64, blob: Blob, candidate: Candidate) {
        let before = self.candidates.get(&blob).copied();
        before.into_iter().for_each(|before| drop(self.by_segment.remove(&(before, blob))));
        let segment = segment.max(before.unwrap_or_default());
        self.candidates.insert(blob, segment);
        self.by_segment.insert((segment, blob), candidate);
    }

    /// Whether any candidate is waiting for a flush.
    pub(super) fn has_candidates(&self) -> bool {
        !self.by_segment.is_empty()
    }

    /// Returns up to `most` candidates that can be checked now that the segments before `needed_from` are obsolete.
    pub(super) fn collectable(&self, needed_from: u64, most: usize) -> Vec<(Bytes, Blob)> {
        let collectable = self.by_segment.iter().take_while(|((segment, _), _)| *segment < needed_from).take(most);
        collectable.map(|((_, blob), candidate)| (candidate.key.clone(), *blob)).collect()
    }

    /// Applies the result of checking a candidate. Returns the data that can be deleted.
    pub(super) fn settle(&mut self, needed_from: u64, blob: Blob, named: Named) -> Option<Gone> {
        let segment = self.candidates.get(&blob).copied().filter(|segment| *segment < needed_from)?;
        self.candidates.remove(&blob);
        let mut candidate = self.by_segment.remove(&(segment, blob))?;
        if named == Named::Nowhere {
            return self.gone(blob);
        }
        if named == Named::ByNewest {
            candidate.checks_left -= 1;
        }
        if candidate.checks_left > 0 {
            self.file_under(needed_from, blob, candidate);
        }
        None
    }

    /// Removes an unreferenced blob from its file's count.
    fn gone(&mut self, blob: Blob) -> Option<Gone> {
        let blobs = self.files.entry(blob.file).or_default();
        // The count of a damaged file is too low, but such a file is never deleted.
        blobs.left = blobs.left.saturating_sub(1);
        Some(self.ended(blob.file).unwrap_or(Gone::Blob(blob)))
    }

    /// Stops tracking a file that no record will ever refer to.
    pub(super) fn abandoned(&mut self, file: u64) {
        self.files.remove(&file);
    }

    fn ended(&mut self, file: u64) -> Option<Gone> {
        let has_ended = self.files.get(&file).is_some_and(|blobs| blobs.is_closed && blobs.left == 0);
        has_ended.then(|| {
            self.files.remove(&file);
            Gone::File(file)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn blob(file: u64, offset: u64) -> Blob {
        Blob { file, offset, bytes: 1 }
    }

    /// A simple reference store that remembers every record in the log and the tables.
    #[derive(Default)]
    struct Model {
        /// The segment, key and blob of each log record.
        log: Vec<(u64, u8, Option<Blob>)>,
        tables: BTreeMap<u8, Option<Blob>>,
        segment: u64,
        needed_from: u64,
        blobs: BTreeSet<Blob>,
        file: u64,
        next: u64,
    }

    impl Model {
        fn newest(&self, key: u8) -> Option<Blob> {
            let logged = self.log.iter().rev().find(|(_, other, _)| *other == key).map(|(_, _, blob)| *blob);
            logged.unwrap_or_else(|| self.tables.get(&key).copied().flatten())
        }

        fn named(&self, key: u8, blob: Blob) -> Named {
            match blob {
                _ if self.newest(key) == Some(blob) => Named::ByNewest,
                _ if self.tables.get(&key).copied().flatten() == Some(blob) => Named::ByTables,
                _ => Named::Nowhere,
            }
        }

        /// Returns the blobs that recovery would need after a crash now.
        fn needed(&self) -> BTreeSet<Blob> {
            let logged = self.log.iter().filter_map(|(_, _, blob)| *blob);
            logged.chain(self.tables.values().copied().flatten()).collect()
        }

        fn free(&mut self, gone: Option<Gone>) {
            match gone {
                Some(Gone::Blob(blob)) => assert!(self.blobs.remove(&blob), "{blob:?} is removed twice"),
                Some(Gone::File(file)) => self.blobs.retain(|blob| blob.file != file),
                None => {}
            }
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// Writes a record with a new blob (`true`), its previous blob (`false`) or none.
        Write(u8, Option<bool>),
        /// Starts a new log segment and a new blob file.
        Rotate,
        /// Flushes each key's newest record from the older segments, unless the current segment has a newer one.
        Flush,
        Settle,
        Crash,
    }

    fn step() -> impl Strategy<Value = Step> {
        prop_oneof![
            10 => (0u8..4, proptest::option::weighted(0.8, proptest::bool::weighted(0.7))).prop_map(|(key, of)| Step::Write(key, of)),
            3 => Just(Step::Rotate),
            3 => Just(Step::Flush),
            3 => Just(Step::Settle),
            1 => Just(Step::Crash),
        ]
    }

    fn settle(blob_gc: &mut BlobGc, model: &mut Model) {
        for (key, blob) in blob_gc.collectable(model.needed_from, usize::MAX) {
            let gone = blob_gc.settle(model.needed_from, blob, model.named(key[0], blob));
            model.free(gone);
        }
    }

    proptest! {
        /// A crash never leaves a record without its value, and only referenced blobs remain once the store is idle.
        #[test]
        fn blobs_are_neither_deleted_early_nor_leaked(steps in proptest::collection::vec(step(), 0..200)) {
            let (mut blob_gc, mut model) = (BlobGc::default(), Model { segment: 1, needed_from: 1, file: 1, ..Model::default() });
            for step in steps.into_iter().chain([Step::Rotate, Step::Flush, Step::Settle, Step::Rotate, Step::Flush, Step::Settle]) {
                match step {
                    Step::Write(key, of) => {
                        let old = model.newest(key);
                        let new = match of {
                            Some(true) => {
                                model.next += 1;
                                let new = blob(model.file, model.next);
                                model.blobs.insert(new);
                                blob_gc.added(model.file);
                                Some(new)
                            }
                            Some(false) => old,
                            None => None,
                        };
                        model.log.push((model.segment, key, new));
                        if let Some(old) = old.filter(|_| old != new) {
                            blob_gc.add_candidate(Bytes::from(vec![key]), old, model.segment);
                        }
                    }
                    Step::Rotate => {
                        let gone = blob_gc.closed(model.file);
                        model.free(gone);
                        model.segment += 1;
                        model.file += 1;
                    }
                    Step::Flush => {
                        let (old, newer): (Vec<_>, Vec<_>) =
                            std::mem::take(&mut model.log).into_iter().partition(|(segment, ..)| *segment < model.segment);
                        for (_, key, blob) in old {
                            if newer.iter().all(|(_, other, _)| *other != key) {
                                model.tables.insert(key, blob);
                            }
                        }
                        model.log = newer;
                        model.needed_from = model.segment;
                    }
                    Step::Settle => settle(&mut blob_gc, &mut model),
                    Step::Crash => {
                        // The next incarnation scans the existing files and writes to new ones.
                        blob_gc = BlobGc::default();
                        model.segment += 1;
                        let found: Vec<Blob> = model.blobs.iter().copied().collect();
                        for blob in &found {
                            blob_gc.added(blob.file);
                            let owner = (0..4).find(|key| model.newest(*key) == Some(*blob));
                            if owner.is_none() {
                                // A real file stores the blob's key. Here, any key that refers to it will do.
                                let key = (0..4).find(|key| model.named(*key, *blob) != Named::Nowhere).unwrap_or(0);
                                blob_gc.add_candidate(Bytes::from(vec![key]), *blob, model.segment);
                            }
                        }
                        for file in found.iter().map(|blob| blob.file).collect::<BTreeSet<_>>() {
                            let gone = blob_gc.closed(file);
                            model.free(gone);
                        }
                        model.file += 1;
                    }
                }
                prop_assert!(model.needed().is_subset(&model.blobs), "a crash now would miss a value");
            }
            prop_assert_eq!(model.needed(), model.blobs);
            prop_assert!(!blob_gc.has_candidates() && blob_gc.files.values().all(|blobs| blobs.left > 0));
        }
    }

    #[test]
    fn a_blob_is_collected_even_if_its_replacement_commits_late() {
        let mut blob_gc = BlobGc::default();
        blob_gc.added(1);
        assert_eq!(blob_gc.closed(1), None);
        blob_gc.add_candidate(Bytes::from_static(b"k"), blob(1, 0), 5);
        assert_eq!(blob_gc.settle(6, blob(1, 0), Named::ByNewest), None);
        assert_eq!(blob_gc.settle(6, blob(1, 0), Named::Nowhere), None, "the log may still refer to the blob");
        assert_eq!(blob_gc.settle(7, blob(1, 0), Named::Nowhere), Some(Gone::File(1)));
    }
}
