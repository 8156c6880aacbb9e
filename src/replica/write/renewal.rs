//! Finds the drafts that renew a key or a hash field, so that it outlives its current deadline.
//!
//! Expiry changes no digest, so a voter cannot see that the base of a draft has expired. Most reads delete an expired
//! value, which makes a late renewal fail on its base. Scans, and all reads in best-effort and local databases, only hide
//! it. Without these rules, a late renewal would bring back a key that they have reported as absent.
//!
//! # Contract
//! - A renewal within [`DRAFT_MARGIN_MS`] of the deadline gets no draft. It runs as a transaction, for which reads wait.
//! - An earlier renewal has a *cutoff*, after which no voter accepts it. If its draft is still in doubt by then, reads
//!   wait for it at the first home node.

use super::offer::{Offer, Offered};
use crate::domain::collection::{AccessPattern, Kind};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::field_expiry::earlier;
use crate::domain::object::record::{Record, is_whole, packed_unchecked};
use crate::domain::object::value::Held;
use crate::dynamo::message::operation::{OperationKind, Work};
use crate::replica::Replica;
use bytes::Bytes;
use std::collections::BTreeSet;

/// A draft may renew only what has at least this long to live.
pub const DRAFT_MARGIN_MS: u64 = 1000;

/// The cutoff is this long before the deadline, because the first home node has yet to store the draft, and a reader's
/// clock may be ahead of the voter's.
const VOTE_MARGIN_MS: u64 = DRAFT_MARGIN_MS / 2;

/// A renewal is too close to the deadline to run on a draft.
#[derive(Debug)]
pub struct NearDeadline;

/// The deadlines that some writes may replace.
#[derive(Default)]
struct Renewed<'a> {
    key: bool,
    fields: BTreeSet<&'a [u8]>,
}

impl<'a> Renewed<'a> {
    fn add(&mut self, kind: &'a OperationKind) {
        match kind {
            OperationKind::Sequence(steps) => steps.iter().for_each(|step| self.add(&step.kind)),
            OperationKind::Edit(edit) => match &edit.work {
                Work::Update(_) | Work::Expire(_) => self.key = true,
                Work::Run(requests) => {
                    for request in requests.iter().filter(|one| matches!(one.needs, AccessPattern::Fields { .. })) {
                        self.fields.extend(request.names().into_iter().flatten().map(|name| &name[..]));
                    }
                }
                Work::Write { .. } | Work::Resolve { .. } => {}
            },
            _ => {}
        }
    }

    /// The deadline of the key, and the next one among the fields, in the copy from which a draft has started.
    fn deadlines(&self, replica: &Replica, key: &StorageKey, offer: &Offer, now_ms: u64) -> Option<[Option<u64>; 2]> {
        let Some(record) = &offer.record else {
            return replica.read_indexed(key, now_ms, |indexed| {
                let next = if self.fields.is_empty() { None } else { indexed.nearest_deadlines(now_ms).next };
                let part = next.and_then(|_| indexed.part_with(self.fields.clone()));
                [indexed.expiry(), part.map_or(next, |part| self.next_field_deadline(&part, now_ms))]
            });
        };
        // Building the draft has verified the record.
        if is_whole(record)
            && let Some(held) = packed_unchecked(record)
            && held.first_deadline().is_none_or(|at_ms| at_ms > now_ms)
        {
            return Some([held.register().1, self.fields.iter().filter_map(|name| held.field_deadline(name)).min()]);
        }
        let object = Record::decode(record).ok()?.object;
        Some([object.expiry(now_ms), self.next_field_deadline(&object, now_ms)])
    }

    fn next_field_deadline(&self, object: &Object<Held>, now_ms: u64) -> Option<u64> {
        let named = object.live(now_ms).filter(|sibling| {
            sibling.name.as_ref().is_some_and(|name| name.kind == Kind::Hash && self.fields.contains(&name.name[..]))
        });
        named.filter_map(|field| field.field_expiry.deadline()).min()
    }
}

impl Replica {
    /// Whether a command with these arguments sets the deadline of a key or a field.
    pub fn sets_deadline(&self, arguments: &[Bytes]) -> bool {
        self.evaluator.get().is_some_and(|evaluator| (evaluator.sets_deadline)(arguments))
    }
}

impl Offer {
    /// The Unix millisecond from which voters must refuse this offer, if its writes may renew anything.
    #[inline]
    pub fn cutoff_ms<'a>(
        &self,
        replica: &Replica,
        key: &StorageKey,
        kinds: impl Iterator<Item = &'a OperationKind>,
        now_ms: u64,
    ) -> Result<Option<u64>, NearDeadline> {
        let mut renewed = Renewed::default();
        kinds.for_each(|kind| renewed.add(kind));
        if self.state.is_none() || (!renewed.key && renewed.fields.is_empty()) {
            return Ok(None);
        }
        let [of_key, of_field] = renewed.deadlines(replica, key, self, now_ms).unwrap_or_default();
        let is_near = |at_ms: u64| at_ms < now_ms + DRAFT_MARGIN_MS;
        // A distant cutoff is harmless, so the new state is decoded only near the deadline.
        let of_key = of_key.filter(|at_ms| renewed.key && (!is_near(*at_ms) || self.may_outlive(*at_ms)));
        match earlier(of_key, of_field) {
            Some(at_ms) if is_near(at_ms) => Err(NearDeadline),
            deadline => Ok(deadline.map(|at_ms| at_ms - VOTE_MARGIN_MS)),
        }
    }

    fn may_outlive(&self, at_ms: u64) -> bool {
        let Some(Offered::Object(encoded)) = &self.state else { return true };
        Object::<Bytes>::decode(encoded).ok().is_none_or(|object| object.shown(at_ms).is_some())
    }
}
