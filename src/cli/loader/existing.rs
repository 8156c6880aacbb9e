//! Checks whether a key that already exists has the value that a load would have written.
//!
//! Large collections are compared by a hash of their members, so that neither side has to fit into memory.

use crate::cli::cluster::Cluster;
use crate::cli::difference::{TOLERANCE_MS, siblings, stream_records};
use crate::command::rdb::record::Record;
use crate::domain::collection::{FieldDeadlines, Held, Kind, Member, score, score_order};
use bytes::Bytes;
use std::hash::Hash;
use xxhash_rust::xxh3::Xxh3;

/// Whether a key may have more siblings than its record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Siblings {
    AtLeast,
    Exactly,
}

/// Returns for each record whether the cluster has its value, its deadlines and its siblings.
pub fn are_present(
    cluster: &mut Cluster,
    database: u8,
    records: &[&Record],
    rule: Siblings,
) -> Result<Vec<bool>, String> {
    let keys: Vec<Bytes> = records.iter().map(|record| record.key.clone()).collect();
    let (clock, mut results) = (cluster.clock, Vec::with_capacity(records.len()));
    cluster.read_each(database, &keys, true, &mut |present| {
        let (wanted, soon) = (records[results.len()], clock.now_ms() + TOLERANCE_MS);
        let has_value = fingerprint(wanted, soon)? == fingerprint(&present.record, soon)?;
        let (wanted, present) = (siblings(wanted, soon), siblings(&present.record, soon));
        results
            .push(has_value && if rule == Siblings::Exactly { wanted == present } else { wanted.is_subset(&present) });
        Ok(())
    })?;
    Ok(results)
}

fn hash_of(value: impl Hash) -> u128 {
    let mut hasher = Xxh3::new();
    value.hash(&mut hasher);
    hasher.digest128()
}

/// Identifies what readers will see at the time `at_ms`; `None` if that is nothing.
fn fingerprint(record: &Record, at_ms: u64) -> Result<Option<u128>, String> {
    if record.expiry.is_some_and(|expiry| expiry <= at_ms) {
        return Ok(None);
    }
    let collection = match &record.held {
        Held::Nothing => return Ok(None),
        Held::String(value) => return Ok(Some(hash_of((value, record.expiry)))),
        Held::Collection(collection) => collection,
    };
    let mut members = MemberSum { kind: collection.kind, at_ms, count: 0, sum: 0 };
    members.add(&collection.members, &collection.deadlines);
    for piece in record.rest.pieces() {
        let (piece, deadlines) = piece?;
        members.add(&piece, &deadlines);
    }
    Ok((members.count > 0).then(|| hash_of((collection.kind as u8, members.sum, record.expiry))))
}

/// The sum of the hashes of a collection's members, which does not depend on the order in which a server lists them.
struct MemberSum {
    kind: Kind,
    /// Hash fields that have expired by this time are left out.
    at_ms: u64,
    count: u64,
    sum: u128,
}

impl MemberSum {
    fn add(&mut self, members: &[Member], deadlines: &FieldDeadlines) {
        if self.kind == Kind::Stream {
            return stream_records(members).for_each(|record| self.add_one(record));
        }
        for Member { name, value } in members {
            match (self.kind, deadlines.get(name)) {
                (Kind::List, _) => self.add_one((self.count, value)),
                (Kind::SortedSet, _) => self.add_one((name, score(value).map(score_order))),
                (_, Some(deadline)) if deadline <= self.at_ms => {}
                (_, deadline) => self.add_one((name, value, deadline)),
            }
        }
    }

    fn add_one(&mut self, member: impl Hash) {
        self.count += 1;
        self.sum = self.sum.wrapping_add(hash_of(member));
    }
}
