//! An offer is the result of running plain commands on a [draft](super::draft). The first home node builds it before it
//! knows whether its own copy is current, and stores it once another home node has confirmed that.
//!
//! A string or document of any size gets an offer, but a large one only if the caller asks for that. A write that
//! changes many members, or finds damage, gets none and runs as a transaction.

use super::draft::{Base, Draft};
use super::packed::PackedChange;
use super::{expired, keyed};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::record::{
    Record, inline_collection_bytes_max, is_large_collection, is_slow_collection, is_whole, object_bytes, whole_bytes,
};
use crate::domain::object::value::Held;
use crate::domain::object::{Object, patch};
use crate::domain::policy::Conflict;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome, Work};
use crate::dynamo::message::transaction::NewState;
use crate::replica::Replica;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;
use crate::util::codec::diff::Copies;
use bytes::Bytes;
use std::sync::atomic::Ordering;

/// A string or command of this size is large. Its memory counts against the budget, and it is sent in chunks.
pub const LARGE_BYTES_MIN: usize = BUDGETED_BYTES_MIN;

/// The maximum size of a collection's changes, and of the members that a read may decode.
pub const CHANGES_BYTES_MAX: usize = 4 * LARGE_BYTES_MIN;

/// The maximum total number of arguments in the commands of one edit to a paged draft. The draft copies every page that
/// it changes, which for a larger edit takes too long.
const PAGED_ARGUMENTS_MAX: usize = 1024;

/// The encoded form in which the other home nodes receive a draft.
pub enum Offered {
    /// The whole object.
    Object(Bytes),
    /// The deltas of a paged collection.
    Changes(Bytes),
    /// The object without its large values, which have not changed.
    Metadata(Bytes),
}

impl Offered {
    /// The size of the encoding.
    pub fn bytes(&self) -> usize {
        let (Offered::Object(bytes) | Offered::Changes(bytes) | Offered::Metadata(bytes)) = self;
        bytes.len()
    }
}

/// The memory that offers may take.
pub struct Budget {
    /// The bytes that are left.
    pub bytes: u64,
    /// Whether a value may be large.
    pub allows_large: bool,
}

/// Why operations got no offer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoOffer {
    /// The value has about this many bytes, and the budget allows no large values.
    Large(usize),
    /// The operations need a transaction.
    Unfit,
}

impl Budget {
    fn admit(&self, bytes: usize, large_from: usize) -> Result<(), NoOffer> {
        if bytes < large_from || self.allows_large { Ok(()) } else { Err(NoOffer::Large(bytes)) }
    }

    fn spend(&mut self, bytes: u64) -> Result<(), NoOffer> {
        self.bytes = self.bytes.checked_sub(bytes).ok_or(NoOffer::Unfit)?;
        Ok(())
    }
}

/// A finished draft, and the form in which it is sent to the other home nodes.
pub struct Offer {
    /// The digest of the copy that the draft started from.
    pub base: Digest,
    /// The new state; `None` if nothing has changed.
    pub state: Option<Offered>,
    /// The stored record that the draft started from. It is `None` if the key is absent or paged.
    pub record: Option<Bytes>,
    /// The version of the flush vectors from before that record was read.
    flushed: u64,
    conflict: Conflict,
    result: Option<Finished>,
}

/// What an offer stores. A small record comes with the data that updates the Merkle trees and key counters.
enum Finished {
    Packed(KeyValue, PackedChange, Copies),
    /// The objects are those before and after the commands.
    Decoded(KeyValue, Box<[Object<Held>; 2]>),
    Paged(Box<Draft>),
}

impl Offer {
    /// Runs operations on a draft of this node's copy, sets their outcomes, and subtracts the size of those from
    /// `budget`.
    pub fn build<'a>(
        replica: &Replica,
        (key, conflict): (&StorageKey, Conflict),
        operations: impl Iterator<Item = (&'a Operation, &'a mut Option<Outcome>)>,
        budget: &mut Budget,
        now_ms: u64,
    ) -> Result<Offer, NoOffer> {
        let flushed = replica.flushes.version();
        let mut offer = Offer { base: Digest::default(), state: None, record: None, flushed, conflict, result: None };
        let (mut draft, is_paged) = offer.load(replica, key).ok_or(NoOffer::Unfit)?;
        budget.admit(offer.record.as_ref().map_or(0, whole_bytes), LARGE_BYTES_MIN)?;
        for (operation, outcome) in operations {
            budget.admit(operation.kind.written_bytes(), LARGE_BYTES_MIN)?;
            if is_paged {
                budget.admit(replica.rebuilt_bytes(key, &operation.kind), CHANGES_BYTES_MAX)?;
            }
            let ran = run(replica, &mut draft, is_paged, operation, now_ms).ok_or(NoOffer::Unfit)?;
            budget.spend(outcome.insert(ran).bytes())?;
            budget.admit(draft.size().encoded, if is_paged { CHANGES_BYTES_MAX } else { LARGE_BYTES_MIN })?;
        }
        let finished = if is_paged {
            // Patches are small, but the draft holds their members whole.
            budget.spend(draft.size().encoded as u64)?;
            offer.finish_paged(replica, key, draft)
        } else {
            offer.finish_record(replica, key, draft)
        };
        finished.map(|()| offer).ok_or(NoOffer::Unfit)
    }

    /// Starts a draft from this node's copy, and returns whether that is paged.
    fn load(&mut self, replica: &Replica, key: &StorageKey) -> Option<(Draft, bool)> {
        if replica.is_incomplete(key) {
            return None;
        }
        if replica.has_index(key) {
            let draft;
            (draft, self.base) = Draft::of_index(replica, key, self.conflict, true)?;
            return Some((draft, true));
        }
        self.record = replica.store.get_without_deltas(key.as_bytes()).ok()?;
        let is_unfit =
            |record: &Bytes| is_large_collection(record) || (!is_whole(record) && replica.damaged_values.has(key));
        (!self.record.as_ref().is_some_and(is_unfit))
            .then(|| (Draft::of_record(self.record.clone(), self.conflict), false))
    }

    fn finish_paged(&mut self, replica: &Replica, key: &StorageKey, draft: Draft) -> Option<()> {
        if !draft.is_changed {
            return Some(());
        }
        // Replicas handle anything larger on a blocking thread.
        self.state = Some(match draft.patched_state(replica, key)? {
            NewState::Changes(changes) if changes.len() < CHANGES_BYTES_MAX => Offered::Changes(changes),
            NewState::Object(object) if !replica.is_slow_to_merge(key, &object) => Offered::Object(object),
            _ => return None,
        });
        self.result = Some(Finished::Paged(Box::new(draft)));
        Some(())
    }

    fn finish_record(&mut self, replica: &Replica, key: &StorageKey, mut draft: Draft) -> Option<()> {
        let whole = |record: &KeyValue| record.shared_value().map(|record| Offered::Object(object_bytes(&record)));
        if let Some((new, change, copies)) = draft.take_packed() {
            (self.base, self.state) = (change.before.digest, whole(&new));
            self.result = Some(Finished::Packed(new, change, copies));
        } else if draft.is_changed {
            let mut before = self.record.as_ref().map(Record::decode).transpose().ok()?.unwrap_or_default().object;
            let with_flushed = replica.flushes.drop_flushed_keeping(key.database(), &mut before);
            let after = draft.into_record(replica, key).ok()?;
            let new = keyed(key, &after);
            self.base = before.digest(key);
            self.state = if after.object.apart().next().is_some() {
                // Metadata cannot carry a new value beside a large sibling.
                if after.object.siblings.iter().any(|new| new.value.is_some() && !before.context.covers(&new.dot)) {
                    return None;
                }
                Some(Offered::Metadata(after.object.clone().into_metadata().to_bytes()))
            } else {
                whole(&new)
            };
            self.result = Some(Finished::Decoded(new, Box::new([with_flushed.unwrap_or(before), after.object])));
        } else {
            let packed = draft.encoded().and_then(|record| Some(replica.current(key, &record, 0)?.1.digest(key)));
            self.base = packed.or_else(|| Some(draft.into_record(replica, key).ok()?.object.digest(key)))?;
        }
        (!matches!(&self.state, Some(Offered::Object(object)) if is_slow_collection(object))).then_some(())
    }

    /// Whether the draft has found something expired, which would still be stored after it.
    pub fn leaves_expired(&self, replica: &Replica, key: &StorageKey, now_ms: u64) -> bool {
        let removal = match &self.record {
            Some(record) => expired::removal_from_record(record, now_ms),
            None => replica.read_indexed(key, 0, |indexed| expired::removal_from_index(indexed, now_ms)).flatten(),
        };
        // Any write replaces a key that has expired as a whole.
        removal.is_some_and(|removal| self.state.is_none() || !removal.deletes())
    }

    /// A [`patch`] that turns the base into the new state, if that is much smaller.
    pub fn patch(&self, replica: &Replica, key: &StorageKey) -> Option<Bytes> {
        let Offered::Object(object) = self.state.as_ref()? else { return None };
        let base = self.record.as_ref()?;
        let known = match &self.result {
            Some(Finished::Packed(.., copies)) => patch::of_edit(&object_bytes(base), object, copies),
            _ => None,
        };
        known.or_else(|| replica.patch(key, base, object))
    }

    /// The new state with all its values, for a node that may lack the base. Returns `None` if they cannot be read.
    pub fn complete_state(&self, replica: &Replica, key: &StorageKey) -> Option<NewState> {
        match (self.state.as_ref()?, &self.result) {
            (Offered::Object(object), _) => Some(NewState::Object(object.clone())),
            (Offered::Changes(changes), _) => Some(NewState::Changes(changes.clone())),
            (Offered::Metadata(_), Some(Finished::Decoded(new, _))) => {
                Draft::of_record(new.shared_value(), self.conflict).into_state(replica, key, None)
            }
            (Offered::Metadata(_), _) => None,
        }
    }

    /// Drops the draft, so that it no longer shares pages with the store's index.
    pub fn discard(&mut self) {
        self.result = None;
    }

    /// Makes the draft visible. Returns false if that has failed.
    pub fn store(&mut self, replica: &Replica, batch: &mut Batch, key: &StorageKey, now_ms: u64) -> bool {
        // The write was admitted when it ran, so a disk that has become full since does not refuse it.
        batch.removing(true);
        let base = || Base { record: self.record.clone(), flushed: self.flushed };
        let stored = match self.result.take() {
            None => Ok(()),
            Some(Finished::Paged(draft)) => draft.store(replica, batch, key, now_ms),
            Some(Finished::Packed(new, change, _)) => {
                base().replace(replica, batch, (key, &new, self.conflict), now_ms, || replica.note_packed(key, change))
            }
            Some(Finished::Decoded(new, objects)) => {
                let note = || replica.note_change(key, &objects[0], &objects[1]);
                base().replace(replica, batch, (key, &new, self.conflict), now_ms, note)
            }
        };
        stored.is_ok()
    }
}

/// Runs a read or a write. Returns `None` if it needs a transaction.
fn run(replica: &Replica, draft: &mut Draft, is_paged: bool, operation: &Operation, now_ms: u64) -> Option<Outcome> {
    let Operation { key, kind, .. } = operation;
    let outcome = match kind {
        OperationKind::Sequence(steps) => Outcome::Sequence(
            steps
                .iter()
                .map(|step| run(replica, draft, is_paged, step, now_ms).and_then(|ran| as_step(ran, now_ms)))
                .collect::<Option<_>>()?,
        ),
        OperationKind::Query(request) if replica.is_listed(key, request, now_ms) => return None,
        OperationKind::Edit(edit) if edit.seen.is_some() || (is_paged && is_bulk(&edit.work)) => return None,
        _ if kind.is_read() => draft.read(replica, (key, kind), CHANGES_BYTES_MAX as u64, now_ms).ok()?,
        _ => draft.write(replica, key, kind, now_ms),
    };
    match &outcome {
        // An error may mean that the read has to wait for memory.
        Outcome::Edited(edited) if kind.is_read() && edited.result.replies().iter().any(Result::is_err) => None,
        Outcome::Failed(Failure::WrongType | Failure::NotInteger | Failure::Overflow) => Some(outcome),
        Outcome::Failed(_) | Outcome::Raced => None,
        _ => Some(outcome),
    }
}

/// The outcome of one step of a sequence. A read must not show a value that an earlier step has found expired.
fn as_step(mut outcome: Outcome, now_ms: u64) -> Option<Outcome> {
    match &mut outcome {
        Outcome::Deferred => return None,
        Outcome::Got(object) => object.hide_expired(now_ms),
        Outcome::GotMetadata(metadata) => metadata.hide_expired(now_ms),
        _ => {}
    }
    Some(outcome)
}

fn is_bulk(work: &Work) -> bool {
    let Work::Run(requests) = work else { return false };
    requests.iter().map(|request| request.arguments.len()).sum::<usize>() > PAGED_ARGUMENTS_MAX
}

impl Replica {
    /// Whether merging an encoded object may need all members of a large collection.
    pub fn is_slow_to_merge(&self, key: &StorageKey, object: &[u8]) -> bool {
        is_slow_collection(object) || self.paged_bytes(key) > inline_collection_bytes_max()
    }

    /// The digest of a key, unless this node's copy is incomplete or damaged.
    pub fn digest_as_home(&self, key: &StorageKey, now_ms: u64) -> Result<Digest, Refusal> {
        let packed = self.read_packed(key, |_, held| held.digest(key)).map(|(_, digest)| digest);
        match packed.or_else(|| Some(self.summary_indexed(key, now_ms)?.digest)) {
            Some(digest) => Ok(digest),
            // All members would have to be decoded.
            None if self.paged_bytes(key) > inline_collection_bytes_max() => Err(Refusal::Large),
            None => self.peek_as_home(key).map(|copy| copy.digest(key)),
        }
    }

    /// Makes every key's next write use a new actor, as after a crash.
    pub fn retire_all_actors(&self) {
        self.actor_epochs_valid_from.fetch_max(self.clock.last().0 + 1, Ordering::AcqRel);
    }

    /// The epoch before which actors are retired. A clean shutdown has to save it.
    pub fn actors_retired_before(&self) -> Hlc {
        self.actor_epochs_valid_from()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::{Actor, Dot, NodeTag};
    use crate::domain::object::Sibling;
    use crate::dynamo::message::operation::{Basis, Put};
    use crate::replica::clock::wall_ms;
    use crate::replica::tests::{key, put, replica, value};

    fn set(text: &'static str) -> OperationKind {
        OperationKind::Put(value(text, Basis::Local))
    }

    fn incr() -> OperationKind {
        OperationKind::Increment([1].into_iter().collect())
    }

    fn build(replica: &Replica, kinds: &[OperationKind]) -> Result<Offer, NoOffer> {
        build_if_large(replica, kinds, false)
    }

    fn build_if_large(replica: &Replica, kinds: &[OperationKind], allows_large: bool) -> Result<Offer, NoOffer> {
        let mut steps: Vec<_> = kinds.iter().map(|kind| (Operation::new(key(), kind.clone()), None)).collect();
        let steps = steps.iter_mut().map(|(operation, outcome)| (&*operation, outcome));
        Offer::build(
            replica,
            (&key(), Conflict::Siblings),
            steps,
            &mut Budget { bytes: 1 << 20, allows_large },
            wall_ms(),
        )
    }

    fn values(replica: &Replica) -> Vec<Bytes> {
        replica.read(&key()).unwrap().shown_siblings(wall_ms()).map(|(_, value)| value).collect()
    }

    /// Commands that leave a draft of the value 1 packed, decoded, or first one and then the other, with their result.
    fn histories() -> [(Vec<OperationKind>, &'static str); 4] {
        [
            (vec![set("4"), set("5")], "5"),
            (vec![incr(), incr()], "3"),
            (vec![set("7"), incr()], "8"),
            (vec![OperationKind::Get, set("9")], "9"),
        ]
    }

    #[test]
    fn an_offer_names_its_base_and_stores_exactly_the_state_that_it_sends() {
        for (kinds, expected) in histories() {
            let replica = replica();
            put(&replica, &value("1", Basis::Local)).unwrap();
            let mut offer = build(&replica, &kinds).unwrap();
            assert_eq!(values(&replica), ["1"], "nothing changes before the offer is stored");
            assert_eq!(offer.base, replica.read(&key()).unwrap().digest(&key()));
            assert!(offer.store(&replica, &mut Batch::new(), &key(), wall_ms()));
            let Some(Offered::Object(sent)) = &offer.state else { panic!("a string is sent whole") };
            assert_eq!(Object::<Bytes>::decode(sent).unwrap(), replica.read(&key()).unwrap());
            assert_eq!(values(&replica), [expected]);
        }
    }

    #[test]
    fn a_copy_that_arrives_while_an_offer_is_open_is_kept() {
        for (kinds, expected) in histories() {
            let (replica, mut copy, batch) = (replica(), Object::default(), &mut Batch::new());
            put(&replica, &value("1", Basis::Local)).unwrap();
            let mut offer = build(&replica, &kinds).unwrap();
            let dot = Dot { hlc: Hlc(5), actor: Actor { node: NodeTag(1), actor_epoch: Hlc(5) } };
            copy.overwrite(Sibling::new(dot, NodeTag(1), Some(Bytes::from("other")), None));
            replica.merge(batch, &key(), copy, Hlc(1), Conflict::Siblings, None).unwrap();
            assert!(offer.store(&replica, batch, &key(), wall_ms()));
            assert_eq!(values(&replica), ["other", expected]);
        }
    }

    #[test]
    fn a_read_offers_no_state_and_a_large_value_needs_its_own_budget() {
        assert!(build(&replica(), &[OperationKind::Get]).unwrap().state.is_none());
        let large = Put { value: Some(vec![0; LARGE_BYTES_MIN].into()), ..value("", Basis::Local) };
        let large = [OperationKind::Put(large)];
        assert_eq!(build(&replica(), &large).err(), Some(NoOffer::Large(LARGE_BYTES_MIN)));
        assert!(build_if_large(&replica(), &large, true).unwrap().state.unwrap().bytes() > LARGE_BYTES_MIN);
    }
}
