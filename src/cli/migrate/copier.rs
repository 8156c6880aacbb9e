//! The one operation of a migration: makes a key in the target equal to its current value in the source.
//!
//! A key whose write is in doubt is set aside, and is not written again before `DYN.STABLE` has succeeded. Otherwise
//! the first write could surface later, and be merged with the second.

use super::changes::{Keys, contains, count};
use crate::cli::cluster::Cluster;
use crate::cli::connection::Shapes;
use crate::cli::difference::{self, Difference};
use crate::cli::loader::steps::{self, Outcome};
use crate::cli::loader::{BATCH_KEYS_MAX, writer};
use crate::cli::progress::{notice, shown};
use crate::cli::selection::Selection;
use crate::cli::side::{Side, Value, index};
use crate::cli::skipped::Skipped;
use crate::cli::source::Source;
use crate::command::rdb::expiring_hash::drop_expired;
use crate::command::rdb::libraries;
use crate::command::rdb::record::Record;
use crate::command::script::catalog;
use crate::command::types::stream::layout::is_group;
use crate::domain::collection::{Held, Kind};
use crate::runtime::env::wall_ms;
use bytes::Bytes;
use std::collections::{BTreeSet, HashSet};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A key that expires sooner is replaced instead of edited, because it could vanish between two edits.
const EDITED_LIFE_MS_MIN: u64 = 3_600_000;

/// How many skipped keys are named in notices.
const NOTICES_MAX: usize = 100;

/// The maximum number of streams whose deliveries are checked at the cut-over. The deliveries of further streams are
/// only as accurate as on a Redis replica.
const CONSUMED_STREAMS_MAX: usize = 100_000;

/// Copies keys.
pub struct Copier<'a> {
    pub source: Source,
    pub target: Cluster,
    pub selection: Selection,
    pub skipped_kinds: Skipped<'a>,
    pub aside: Keys,
    /// The streams with consumer groups, whose [deliveries](Difference::Deliveries) can change without notice.
    pub consumed_streams: Keys,
    pub written: u64,
    pub deleted: u64,
    /// The hashes of the skipped keys.
    pub skipped: HashSet<u64>,
}

impl Copier<'_> {
    /// Copies a [batch](Source::batches) of distinct keys. If `compares` is set, it writes only the keys that differ,
    /// and returns them unless they are about to expire or differ only in their deliveries.
    pub fn copy(&mut self, database: u64, keys: &[Bytes], compares: bool) -> Result<Vec<Bytes>, String> {
        let keys: Vec<Bytes> = keys.iter().filter(|key| !contains(&self.aside, database, key)).cloned().collect();
        let (target, read) =
            (index(self.selection.target(database).unwrap_or(database))?, self.source.read(database, &keys)?);
        let mut wanted = read.into_iter().map(|value| self.storable(database, value)).collect::<Result<Vec<_>, _>>()?;
        // A key that is too long for the target cannot even be looked up there.
        wanted.retain(|value| self.skipped_kinds.obstacle(&value.record, None).is_none());
        let keys: Vec<Bytes> = wanted.iter().map(|value| value.record.key.clone()).collect();
        let mut present = if compares { self.target.read(target.into(), &keys)? } else { Vec::new() }.into_iter();
        let (mut differing, mut batch) = (Vec::new(), Vec::new());
        for wanted in &wanted {
            self.track_consumers(database, &wanted.record);
            let present = present.next();
            if let Some(present) = &present {
                let Some(found) = difference::between(wanted, present) else { continue };
                if found != Difference::Deliveries && !difference::is_expiring(wanted, present, wall_ms()) {
                    differing.push(wanted.record.key.clone());
                }
            }
            if steps::is_atomic(&wanted.record) {
                batch.push(&wanted.record);
            } else {
                let outcome = self.write_large(target, &wanted.record, present.map(|present| present.record))?;
                self.count(database, &wanted.record, outcome)?;
            }
        }
        for batch in batch.chunks(BATCH_KEYS_MAX) {
            let outcomes = writer::write_batch(&mut self.target, target, batch, true)?;
            batch.iter().zip(outcomes).try_for_each(|(record, outcome)| self.count(database, record, outcome))?;
        }
        Ok(differing)
    }

    /// Copies any number of keys.
    pub fn copy_all(&mut self, keys: Keys, compares: bool) -> Result<(), String> {
        for (database, keys) in keys {
            let sized = self.source.sized(database, keys.into_iter().collect())?;
            Source::batches(&sized).try_for_each(|(keys, _)| self.copy(database, &keys, compares).map(drop))?;
        }
        Ok(())
    }

    fn track_consumers(&mut self, database: u64, Record { key, held, .. }: &Record) {
        let has_groups = matches!(held, Held::Collection(stream)
            if stream.kind == Kind::Stream && stream.members.iter().any(|member| is_group(&member.name)));
        let is_full = count(&self.consumed_streams) >= CONSUMED_STREAMS_MAX;
        let streams = self.consumed_streams.entry(database).or_default();
        if !has_groups {
            streams.remove(key);
        } else if !is_full {
            streams.insert(key.clone());
        }
    }

    /// Converts a source value to the value that the target should hold.
    fn storable(&mut self, database: u64, mut value: Value) -> Result<Value, String> {
        let (key, unsupported) = (value.record.key.clone(), value.unsupported.take());
        if let Some(kind) = self.skipped_kinds.obstacle(&value.record, unsupported.as_ref()) {
            let place = format!("the key {} in database {database}", shown(&key));
            if !self.skipped_kinds.contains(kind) {
                return Err(format!("Dynamis cannot store {place}; leave such data out with --skip {kind}"));
            }
            if self.skipped.insert(xxh3_64_with_seed(&key, database)) && self.skipped.len() <= NOTICES_MAX {
                notice(&format!("skipped {kind}: {place}"));
            }
            match kind {
                "field-expiry" => value.record.drop_field_deadlines(wall_ms())?,
                _ => value.record.held = Held::Nothing,
            }
        }
        drop_expired(&mut value.record.held, wall_ms());
        let is_live = value.exists() && value.record.expiry.is_none_or(|at| at > wall_ms());
        Ok(if is_live { value } else { Value::absent(&key) })
    }

    fn write_large(&mut self, database: u8, wanted: &Record, present: Option<Record>) -> Result<Outcome, String> {
        let lasts = |present: &Record| present.expiry.is_none_or(|at| at > wall_ms() + EDITED_LIFE_MS_MIN);
        match (&wanted.held, present.filter(lasts).map(|present| present.held)) {
            (Held::Collection(new), Some(Held::Collection(old)))
                if new.kind == old.kind && matches!(new.kind, Kind::Hash | Kind::Set | Kind::SortedSet) =>
            {
                let (changed, removed) = difference::edits(new, &old);
                writer::write_each(&mut self.target, database, |send| {
                    steps::edit(wanted, new, &changed, &removed, send)
                })
            }
            _ => writer::write_in_steps(&mut self.target, database, wanted, true),
        }
    }

    fn count(&mut self, database: u64, record: &Record, outcome: Outcome) -> Result<(), String> {
        match outcome {
            Outcome::Written | Outcome::Exists if record.held == Held::Nothing => self.deleted += 1,
            Outcome::Written | Outcome::Exists => self.written += 1,
            Outcome::InDoubt => drop(self.aside.entry(database).or_default().insert(record.key.clone())),
            Outcome::Refused(line) | Outcome::Unchanged(line) | Outcome::Fatal(line) => {
                return Err(format!("the target refuses the key {}: {line}", shown(&record.key)));
            }
        }
        Ok(())
    }

    /// Whether function libraries are copied too.
    pub fn copies_functions(&self) -> bool {
        self.selection.is_everything() && !self.skipped_kinds.contains("functions")
    }

    /// The sources of the target's function libraries.
    pub fn target_functions(&mut self) -> Result<BTreeSet<Bytes>, String> {
        Ok(libraries::open(&self.target.call(0, &["FUNCTION", "DUMP"])?.bulk(), catalog::BYTES_MAX)?
            .into_iter()
            .collect())
    }

    /// Makes the target's function libraries equal to those of the source. Shards disagree while a library is being
    /// deployed, so that is an error only if this copy `is_final`.
    pub fn copy_functions(&mut self, is_final: bool) -> Result<(), String> {
        let failed =
            |why: String| format!("cannot copy the function libraries: {why}; leave them out with --skip functions");
        if !self.copies_functions() {
            return Ok(());
        }
        let found = self.source.libraries().map_err(failed)?;
        if let Some((name, _)) = found.iter().find(|(_, versions)| versions.len() > 1) {
            let why = format!("the shards have different versions of the library {}", shown(name));
            return if is_final { Err(format!("{why}; load the same one on all of them")) } else { Ok(()) };
        }
        let wanted: BTreeSet<Bytes> = found.into_values().flatten().collect();
        if wanted != self.target_functions()? {
            let payload = libraries::pack(wanted.iter());
            self.target.call(0, &[&b"FUNCTION"[..], b"RESTORE", &payload, b"FLUSH"]).map_err(failed)?;
        }
        Ok(())
    }
}
