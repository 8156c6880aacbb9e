//! Garbage collection of blobs: the rules, free of I/O, for when the value of a replaced record may be deleted.
//!
//! # Contract
//! - A blob becomes a *candidate* (the code also says *doubted*) when a record that refers to it is replaced. It is
//!   deleted once neither the key's newest record nor its record in the SSTables refers to it, and every log segment
//!   that could refer to it is gone. A crash therefore never leaves a record without its value.
//! - A file is deleted with its last blob, as soon as it is closed to new blobs.
//! - Candidates can be lost, in a crash or by being checked too early. The next incarnation finds them, because it
//!   makes every unreferenced blob a candidate.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;

use crate::domain::object::value::BlobRef;

/// A blob, by its place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Blob {
    /// The number of the file.
    pub(super) file: u64,
    /// Where in it the value begins.
    pub(super) offset: u64,
    /// How many bytes it has.
    pub(super) bytes: u32,
}

impl From<&BlobRef> for Blob {
    fn from(apart: &BlobRef) -> Blob {
        Blob { file: apart.file, offset: apart.offset, bytes: apart.bytes }
    }
}

/// A doubt may come before the record that replaces the old one is committed: so often the old one may be found in its place, each time
/// after a table was written out.
const LOOKS_MAX: u8 = 50;

/// By what a blob is named.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Named {
    /// By the newest record of its key.
    ByNewest,
    /// By the record that the tables on disk have, though there is a newer one.
    ByTables,
    /// By nothing but the log, perhaps.
    Nowhere,
}

/// What goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Gone {
    /// One blob of a file that stays.
    Blob(Blob),
    /// A whole file.
    File(u64),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct BlobGc {
    files: HashMap<u64, Blobs>,
    /// By the newest segment of the log that may name them.
    doubts: BTreeMap<(u64, Blob), Candidate>,
    /// The segment under which each is found there.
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
    looks_left: u8,
}

impl BlobGc {
    /// A file has one blob more.
    pub(super) fn added(&mut self, file: u64) {
        self.files.entry(file).or_default().left += 1;
    }

    /// Nothing is added to a file any more. What goes.
    pub(super) fn closed(&mut self, file: u64) -> Option<Gone> {
        self.files.entry(file).or_default().is_closed = true;
        self.ended(file)
    }

    /// A record that named a blob is replaced, or will be, while this was the newest segment of the log.
    pub(super) fn add_candidate(&mut self, key: Bytes, blob: Blob, segment: u64) {
        self.file_under(segment, blob, Candidate { key, looks_left: LOOKS_MAX });
    }

    fn file_under(&mut self, segment: u64, blob: Blob, doubt: Candidate) {
        let before = self.candidates.get(&blob).copied();
        before.into_iter().for_each(|before| drop(self.doubts.remove(&(before, blob))));
        let segment = segment.max(before.unwrap_or_default());
        self.candidates.insert(blob, segment);
        self.doubts.insert((segment, blob), doubt);
    }

    /// Whether any blob waits for a table to be written out.
    pub(super) fn has_doubts(&self) -> bool {
        !self.doubts.is_empty()
    }

    /// Up to `most` doubts that can be settled now that the log is needed from this segment on.
    pub(super) fn collectable(&self, needed_from: u64, most: usize) -> Vec<(Bytes, Blob)> {
        let collectable = self.doubts.iter().take_while(|((segment, _), _)| *segment < needed_from).take(most);
        collectable.map(|((_, blob), doubt)| (doubt.key.clone(), *blob)).collect()
    }

    /// By what a doubted blob was found to be named. What goes.
    pub(super) fn settle(&mut self, needed_from: u64, blob: Blob, named: Named) -> Option<Gone> {
        let segment = self.candidates.get(&blob).copied().filter(|segment| *segment < needed_from)?;
        self.candidates.remove(&blob);
        let mut doubt = self.doubts.remove(&(segment, blob))?;
        if named == Named::Nowhere {
            return self.gone(blob);
        }
        if named == Named::ByNewest {
            doubt.looks_left -= 1;
        }
        if doubt.looks_left > 0 {
            self.file_under(needed_from, blob, doubt);
        }
        None
    }

    /// A blob that no record names goes.
    fn gone(&mut self, blob: Blob) -> Option<Gone> {
        let blobs = self.files.entry(blob.file).or_default();
        // In a damaged file not all are counted; nor does it ever go.
        blobs.left = blobs.left.saturating_sub(1);
        Some(self.ended(blob.file).unwrap_or(Gone::Blob(blob)))
    }

    /// No record will ever name what is in a file.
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

    /// A store of a few keys, obvious and slow: it remembers every record that is anywhere.
    #[derive(Default)]
    struct Model {
        /// Each record that the log has: segment, key, the blob it names.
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

        /// What a crash at this moment must find.
        fn needed(&self) -> BTreeSet<Blob> {
            let logged = self.log.iter().filter_map(|(_, _, blob)| *blob);
            logged.chain(self.tables.values().copied().flatten()).collect()
        }

        fn free(&mut self, gone: Option<Gone>) {
            match gone {
                Some(Gone::Blob(blob)) => assert!(self.blobs.remove(&blob), "{blob:?} goes twice"),
                Some(Gone::File(file)) => self.blobs.retain(|blob| blob.file != file),
                None => {}
            }
        }
    }

    #[derive(Clone, Debug)]
    enum Step {
        /// A new record; with a blob of its own, with the one it had, or with none.
        Write(u8, Option<bool>),
        /// The log goes on in another segment, the values in another file.
        Rotate,
        /// All full tables are written out: the records of older segments, the newest of each key, unless the log has a newer one.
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
        /// Whatever happens, no crash misses a value; and once all is quiet nothing is left but what records name.
        #[test]
        fn no_blob_goes_too_early_and_none_stays_for_ever(steps in proptest::collection::vec(step(), 0..200)) {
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
                        // The next life looks at what lies there, and goes on in new files.
                        blob_gc = BlobGc::default();
                        model.segment += 1;
                        let found: Vec<Blob> = model.blobs.iter().copied().collect();
                        for blob in &found {
                            blob_gc.added(blob.file);
                            let owner = (0..4).find(|key| model.newest(*key) == Some(*blob));
                            if owner.is_none() {
                                // Its file says whose it is; here any key that names it in the tables will do.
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
            prop_assert!(!blob_gc.has_doubts() && blob_gc.files.values().all(|blobs| blobs.left > 0));
        }
    }

    #[test]
    fn a_record_that_is_committed_late_does_not_save_the_blob_it_replaces() {
        let mut blob_gc = BlobGc::default();
        blob_gc.added(1);
        assert_eq!(blob_gc.closed(1), None);
        blob_gc.add_candidate(Bytes::from_static(b"k"), blob(1, 0), 5);
        assert_eq!(blob_gc.settle(6, blob(1, 0), Named::ByNewest), None);
        assert_eq!(blob_gc.settle(6, blob(1, 0), Named::Nowhere), None, "the log may have it still");
        assert_eq!(blob_gc.settle(7, blob(1, 0), Named::Nowhere), Some(Gone::File(1)));
    }
}
