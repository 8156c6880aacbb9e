//! The one operation of a migration: makes a key in the target equal to its current value in the source.
//!
//! A key whose write is in doubt is set aside, and is not written again before `DYN.STABLE` has succeeded. Otherwise
//! the first write could surface later, and be merged with the second.

use super::changes::{Keys, contains, count};
use super::ends::{SourceEnd, TargetEnd};
use crate::cli::difference::{self, Difference};
use crate::cli::loader::steps::{self, Outcome};
use crate::cli::progress::{notice, shown};
use crate::cli::selection::Selection;
use crate::cli::side::Value;
use crate::cli::skipped::Skipped;
use crate::cli::source::Source;
use crate::command::rdb::expiring_hash::drop_expired;
use crate::command::rdb::record::Record;
use crate::command::types::stream::layout::is_group;
use crate::domain::collection::{Held, Kind};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// How many skipped keys are named in notices.
const NOTICES_MAX: usize = 100;

/// The maximum number of streams whose deliveries are checked at the cut-over. The deliveries of further streams are
/// only as accurate as on a Redis replica.
const CONSUMED_STREAMS_MAX: usize = 100_000;

/// The maximum number of [witnesses](Copier::witnesses) in each database.
const WITNESSES_MAX: u64 = 256;

pub struct Copier<'a> {
    pub source: Box<dyn SourceEnd>,
    pub target: Box<dyn TargetEnd>,
    pub selection: Selection,
    pub skipped_kinds: Skipped<'a>,
    pub aside: Keys,
    /// The streams with consumer groups, whose [deliveries](Difference::Deliveries) can change without notice.
    pub consumed_streams: Keys,
    /// A sample of each database's keys: for each bucket of hashes, the first copied key that still exists.
    pub witnesses: BTreeMap<u64, BTreeMap<u64, Bytes>>,
    pub written: u64,
    pub deleted: u64,
    /// The hashes of the skipped keys.
    pub skipped: HashSet<u64>,
    /// The hashes of the keys that the target cannot hold, and that `--skip` does not cover.
    pub refused: HashSet<u64>,
    /// The hashes of the keys whose older siblings are left behind.
    pub with_siblings: HashSet<u64>,
}

impl Copier<'_> {
    /// Copies a [batch](Source::batches) of distinct keys. If `compares` is set, it writes only the keys that differ,
    /// and returns them unless they are about to expire or differ only in their deliveries or rounding.
    pub fn copy(&mut self, database: u64, keys: &[Bytes], compares: bool) -> Result<Vec<Bytes>, String> {
        let keys: Vec<Bytes> = keys.iter().filter(|key| !contains(&self.aside, database, key)).cloned().collect();
        let (target, read) =
            (self.selection.target(database).unwrap_or(database), self.source.side().read(database, &keys)?);
        let mut wanted = read.into_iter().map(|value| self.storable(database, value)).collect::<Result<Vec<_>, _>>()?;
        // A key that is too long for the target cannot even be looked up there.
        wanted.retain(|value| self.skipped_kinds.obstacle(&value.record, None).is_none());
        let keys: Vec<Bytes> = wanted.iter().map(|value| value.record.key.clone()).collect();
        let mut present = if compares { self.target.side().read(target, &keys)? } else { Vec::new() }.into_iter();
        let now_ms = self.source.side().now_ms().max(self.target.side().now_ms());
        let (mut differing, mut writes) = (Vec::new(), Vec::new());
        for wanted in &wanted {
            self.track_consumers(database, &wanted.record);
            self.track_witnesses(database, wanted);
            let present = present.next();
            if let Some(present) = &present {
                let Some(found) = difference::between(wanted, present) else { continue };
                if !matches!(found, Difference::Deliveries | Difference::Rounding)
                    && !difference::is_expiring(wanted, present, now_ms)
                {
                    differing.push(wanted.record.key.clone());
                }
            }
            writes.push((&wanted.record, present.map(|present| present.record)));
        }
        for ((record, _), outcome) in writes.iter().zip(self.target.write(target, &writes)?) {
            if matches!(outcome, Outcome::Refused(_)) {
                differing.retain(|key| *key != record.key);
            }
            self.count(database, record, outcome)?;
        }
        Ok(differing)
    }

    /// Copies any number of keys, and returns one of those that [differed](Copier::copy).
    pub fn copy_all(&mut self, keys: Keys, compares: bool) -> Result<Option<Bytes>, String> {
        let mut example = None;
        for (database, keys) in keys {
            let sized = self.source.side().sized(database, keys.into_iter().collect())?;
            for (keys, _) in Source::batches(&sized) {
                example = example.or(self.copy(database, &keys, compares)?.pop());
            }
        }
        Ok(example)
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

    fn track_witnesses(&mut self, database: u64, value: &Value) {
        let (buckets, key) = (self.witnesses.entry(database).or_default(), &value.record.key);
        let bucket = xxh3_64_with_seed(key, database) % WITNESSES_MAX;
        if value.exists() {
            // A key may be a slice of a large reply.
            buckets.entry(bucket).or_insert_with(|| Bytes::copy_from_slice(key));
        } else if buckets.get(&bucket) == Some(key) {
            buckets.remove(&bucket);
        }
    }

    /// Removes and reports the older siblings of a record, if they are skipped or the target cannot hold them.
    fn drop_unwanted_siblings(&mut self, database: u64, record: &mut Record) -> Result<(), String> {
        let (hash, is_skipped) = (xxh3_64_with_seed(&record.key, database), self.skipped_kinds.contains("siblings"));
        let target = self.selection.target(database).unwrap_or(database);
        if record.older.is_empty() || (!is_skipped && self.target.holds_siblings(target, record)?) {
            self.with_siblings.remove(&hash);
            return Ok(());
        }
        record.older.clear();
        if self.with_siblings.insert(hash) {
            let what = if is_skipped { "skipped siblings:" } else { "the target cannot hold the siblings of" };
            notice(&format!("{what} the key {} in database {database}", shown(&record.key)));
        }
        Ok(())
    }

    /// Converts a source value to the value that the target should hold.
    fn storable(&mut self, database: u64, mut value: Value) -> Result<Value, String> {
        let (key, unsupported) = (value.record.key.clone(), value.unsupported.take());
        let now_ms = self.target.side().now_ms();
        if let Some(kind) = self.skipped_kinds.obstacle(&value.record, unsupported.as_ref()) {
            let place = format!("the key {} in database {database}", shown(&key));
            if !self.skipped_kinds.contains(kind) {
                return Err(format!("Dynamis cannot store {place}; leave such data out with --skip {kind}"));
            }
            if self.skipped.insert(xxh3_64_with_seed(&key, database)) && self.skipped.len() <= NOTICES_MAX {
                notice(&format!("skipped {kind}: {place}"));
            }
            match kind {
                "field-expiry" => value.record.drop_field_deadlines(now_ms)?,
                _ => value.record.held = Held::Nothing,
            }
        }
        drop_expired(&mut value.record.held, now_ms);
        let mut value = match steps::unexpired(value.record, now_ms).filter(|record| record.held != Held::Nothing) {
            Some(record) => Value { record, ..value },
            None => Value::absent(&key),
        };
        self.drop_unwanted_siblings(database, &mut value.record)?;
        Ok(value)
    }

    /// Names a key that the target cannot hold. The migration continues, so that one run names all of them.
    fn report_refused(&mut self, database: u64, record: &Record, error: &str) {
        let (keys, remedy) = match self.target.kind_of_refused(record, error) {
            Some(kind) if self.skipped_kinds.contains(kind) => (&mut self.skipped, "; it is skipped".to_owned()),
            Some(kind) => (&mut self.refused, format!("; leave such data out with --skip {kind}")),
            None => (&mut self.refused, String::new()),
        };
        if keys.insert(xxh3_64_with_seed(&record.key, database)) {
            let (key, error) = (shown(&record.key), error.trim_end());
            notice(&format!("the target cannot hold the key {key} in database {database} ({error}){remedy}"));
        }
    }

    /// Fails if the target has refused a key or its siblings, and they may not be skipped.
    pub fn require_none_refused(&self) -> Result<(), String> {
        match (self.refused.len(), self.with_siblings.len()) {
            (count @ 1.., _) => Err(format!("the target cannot hold the {count} keys that are named above")),
            (_, count @ 1..) if !self.skipped_kinds.contains("siblings") => Err(format!(
                "the target cannot hold the siblings of the {count} keys that are named above; merge them, or copy \
                 only the values that readers see with --skip siblings"
            )),
            _ => Ok(()),
        }
    }

    fn count(&mut self, database: u64, record: &Record, outcome: Outcome) -> Result<(), String> {
        match outcome {
            Outcome::Written | Outcome::Exists if record.held == Held::Nothing => self.deleted += 1,
            Outcome::Written | Outcome::Exists => self.written += 1,
            Outcome::InDoubt => drop(self.aside.entry(database).or_default().insert(record.key.clone())),
            Outcome::Refused(line) => self.report_refused(database, record, &line),
            Outcome::Unchanged(line) | Outcome::Fatal(line) => {
                return Err(format!("the target refuses the key {}: {line}", shown(&record.key)));
            }
        }
        Ok(())
    }

    /// Whether function libraries are copied too.
    pub fn copies_functions(&self) -> bool {
        self.selection.is_everything() && !self.skipped_kinds.contains("functions")
    }

    /// Makes the target's function libraries equal to those of the source. Shards disagree while a library is being
    /// deployed, so that is an error only if this copy `is_final`.
    pub fn copy_functions(&mut self, is_final: bool) -> Result<(), String> {
        let failed =
            |why: String| format!("cannot copy the function libraries: {why}; leave them out with --skip functions");
        if !self.copies_functions() {
            return Ok(());
        }
        let found = self.source.side().libraries().map_err(failed)?;
        if let Some((name, _)) = found.iter().find(|(_, versions)| versions.len() > 1) {
            let why = format!("the shards have different versions of the library {}", shown(name));
            return if is_final { Err(format!("{why}; load the same one on all of them")) } else { Ok(()) };
        }
        let wanted: BTreeSet<Bytes> = found.into_values().flatten().collect();
        self.target.set_functions(&wanted).map_err(failed)
    }
}
