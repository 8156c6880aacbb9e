//! Compares the summaries with the records for the scrub, while clients write. A difference starts a backfill.

use super::backfill::Page;
use super::checkpoint::{SLOT, STAMP};
use super::due_index::AUDITED;
use super::share::{NEVER, Share};
use super::tally::Watch;
use crate::domain::key::{DATABASES, Slots};
use crate::dynamo::merkle::sum::Sum;
use crate::dynamo::merkle::tree::{Run, SLOT_BITS};
use crate::replica::Replica;
use crate::storage::engine::DerivedRequest;
use crate::storage::error::StorageError;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

/// The comparison of some slots.
pub struct Audit {
    slots: Slots,
    next: Bytes,
    expected: Totals,
    found: Totals,
}

#[derive(Default, PartialEq)]
struct Totals {
    sum: Sum,
    keys: u64,
    expires: u64,
}

impl Totals {
    fn add(&mut self, sum: Sum, keys: u64, expires: u64) {
        self.sum.add(sum);
        self.keys += keys;
        self.expires += expires;
    }
}

impl Replica {
    /// Begins an audit, and ends any earlier one.
    pub fn begin_audit(&self, slots: Slots) -> Audit {
        let (mut tally, mut expected) = (self.summaries.tally.lock(), Totals::default());
        for database in 0..DATABASES {
            for (slot, counter) in
                (slots.first..=slots.last).zip(self.counts.slot_counters(database).iter().skip(slots.first.into()))
            {
                expected.add(
                    self.trees.tree(database).sum(Run { bits: SLOT_BITS, index: slot.into() }),
                    counter.keys(),
                    counter.expires(),
                );
            }
        }
        tally.watch = (!self.is_backfilling()).then(|| Watch { slots, originals: BTreeMap::new(), bytes: 0 });
        Audit { slots, next: Bytes::copy_from_slice(&slots.range().0), expected, found: Totals::default() }
    }

    /// Reads the next page of an audit. Returns its size, and whether there are more.
    pub fn audit_page(&self, audit: &mut Audit) -> Result<(u64, bool), StorageError> {
        let mut page = Page::new(self);
        let end = page.read(&audit.next, audit.slots.range().1.as_ref().map(|to| to.as_slice()))?;
        let mut tally = self.summaries.tally.lock();
        let Some(Watch { originals, .. }) = &tally.watch else { return Ok((page.bytes, false)) };
        let is_inside = |key: &Bytes| end.as_ref().is_none_or(|end| key < end);
        let unchanged = page.found.iter().filter(|(key, _)| is_inside(key) && !originals.contains_key(key));
        let changed = originals.range(audit.next.clone()..).take_while(|(key, _)| is_inside(key));
        for Share { state, digest } in unchanged.map(|(_, share)| share).chain(changed.map(|(_, share)| share)) {
            audit.found.add(Sum::of(*digest), state.is_key.into(), state.expires.into());
        }
        if let Some(end) = end {
            audit.next = end;
            return Ok((page.bytes, true));
        }
        tally.watch = None;
        drop(tally);
        self.end_audit(audit.found == audit.expected, "key counts or Merkle trees");
        Ok((page.bytes, false))
    }

    /// Checks the next page of the index's end times, and at last the checksums of the checkpoint. Returns the page's size,
    /// and whether there are more.
    pub fn audit_index(&self) -> Result<(u64, bool), StorageError> {
        let _reading = self.summaries.layers.read();
        let (entries, has_more) = self.step(AUDITED, NEVER)?;
        if !has_more {
            let mut tally = self.summaries.tally.lock();
            let (is_right, is_stored) = (tally.due.passed[AUDITED] == tally.due.ends, tally.due.is_stored);
            tally.due.rewind(AUDITED);
            drop(tally);
            self.end_audit(is_right, "expiry times in the index");
            if is_stored {
                self.derived(DerivedRequest::Scan(&[STAMP], &[SLOT + 1], &mut |_, _| ControlFlow::Continue(())))?;
            }
        }
        Ok((entries.iter().map(|entry| entry.key.len() as u64).sum(), has_more))
    }

    /// The keys that end, in that order, and the sum of their times. Only tests call this.
    pub(in crate::replica) fn index_entries(&self) -> impl PartialEq + std::fmt::Debug + use<> {
        let (_reading, mut keys, mut has_more) = (self.summaries.layers.read(), Vec::new(), true);
        self.summaries.tally.lock().due.rewind(AUDITED);
        while has_more {
            let page;
            (page, has_more) = self.step(AUDITED, NEVER).expect("the index can be read");
            keys.extend(page.iter().filter_map(|entry| entry.key()));
        }
        let tally = self.summaries.tally.lock();
        (keys, [tally.due.passed[AUDITED], tally.due.ends].map(|all| all.iter().map(|ends| ends.sum_ms).sum::<i128>()))
    }

    fn end_audit(&self, is_right: bool, what: &str) {
        // The repair of a damaged record ends with a backfill anyway.
        if !is_right && !self.is_backfilling() && !self.has_damage() {
            tracing::error!(
                "the {what} do not match the records, so DBSIZE may have been wrong; the records are being recounted; check this node's disk and memory"
            );
            self.begin_backfill();
        }
    }
}
