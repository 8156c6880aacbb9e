//! An offer is the result of running plain commands on a [draft](super::draft). The first home node builds it before it
//! knows whether its own copy is current, and stores it once another home node has confirmed that.
//!
//! An offer reserves no memory and is built on a serving thread. Anything large, slow or damaged therefore gets no
//! offer, and takes the general path.

use super::draft::Draft;
use super::fast_path::PackedChange;
use super::{NotStored, Stored, keyed};
use crate::domain::causality::Hlc;
use crate::domain::collection::AccessPattern;
use crate::domain::fault_injection::are_writes_large;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::record::{Record, inline_collection_bytes_max, is_large_collection, is_whole, object_bytes};
use crate::domain::object::value::Held;
use crate::domain::policy::Conflict;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome, Work};
use crate::dynamo::message::transaction::NewState;
use crate::replica::Replica;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::storage::commit::batch::Batch;
use crate::storage::key_value::KeyValue;
use bytes::Bytes;
use std::sync::atomic::Ordering;

/// A record or command of this size or larger gets no draft, because its memory must be reserved from the budget.
pub const DRAFT_BYTES_MAX: usize = BUDGETED_BYTES_MIN;

/// The maximum size of a paged collection's changes, and of the members that a read may decode.
const PAGED_BYTES_MAX: usize = 4 * DRAFT_BYTES_MAX;

/// The maximum total number of arguments in the commands of one edit to a paged draft. The draft copies every page that
/// it changes, which for a larger edit takes too long.
const PAGED_ARGUMENTS_MAX: usize = 1024;

/// An edit of a Bloom filter with this many arguments is large, because each item changes a whole block.
const LOOKUP_ARGUMENTS_MIN: usize = 32;

/// A finished draft, and the form in which it is sent to the other home nodes.
pub struct Offer {
    /// The digest of the copy that the draft started from.
    pub base: Digest,
    /// The new state; `None` if nothing has changed.
    pub state: Option<NewState>,
    /// The stored record that the draft started from. It is `None` if the key is absent or paged.
    pub record: Option<Bytes>,
    /// The version of the flush vectors from before that record was read.
    flushed: u64,
    conflict: Conflict,
    result: Option<Finished>,
}

/// What an offer stores. A small record comes with the data that updates the Merkle trees and key counters.
enum Finished {
    Packed(KeyValue, PackedChange),
    /// The objects are those before and after the commands.
    Decoded(KeyValue, Box<[Object<Held>; 2]>),
    Paged(Box<Draft>),
}

impl Offer {
    /// Runs operations on a draft of this node's copy, sets their outcomes, and subtracts the size of those from
    /// `budget`. Returns `None` if the operations need the general path.
    pub fn build<'a>(
        replica: &Replica,
        (key, conflict): (&StorageKey, Conflict),
        operations: impl Iterator<Item = (&'a Operation, &'a mut Option<Outcome>)>,
        budget: &mut u64,
        now_ms: u64,
    ) -> Option<Offer> {
        let flushed = replica.flushes.version();
        let mut offer = Offer { base: Digest::default(), state: None, record: None, flushed, conflict, result: None };
        let (mut draft, is_paged) = if replica.is_incomplete(key) {
            return None;
        } else if replica.has_index(key) {
            let draft;
            (draft, offer.base) = Draft::of_index(replica, key, conflict)?;
            (draft, true)
        } else {
            let record = replica.store.get_without_deltas(key.as_bytes()).ok();
            offer.record = record.filter(|record| record.as_ref().is_none_or(is_small))?;
            (Draft::of_record(offer.record.clone(), conflict), false)
        };
        for (operation, outcome) in operations {
            *budget =
                budget.checked_sub(outcome.insert(run(replica, &mut draft, is_paged, operation, now_ms)?).bytes())?;
        }
        if is_paged {
            // Patches are small, but the draft holds their members whole.
            *budget = budget.checked_sub(draft.size().encoded as u64)?;
            offer.finish_paged(replica, key, draft)?
        } else {
            offer.finish_record(replica, key, draft)?
        }
        Some(offer)
    }

    fn finish_paged(&mut self, replica: &Replica, key: &StorageKey, draft: Draft) -> Option<()> {
        if !draft.is_changed {
            return Some(());
        }
        // Replicas handle anything larger on a blocking thread.
        let is_small = match self.state.insert(draft.patched_state(replica, key)?) {
            NewState::Changes(_) => draft.size().encoded < PAGED_BYTES_MAX,
            NewState::Object(object) => object.len().max(replica.paged_bytes(key)) <= inline_collection_bytes_max(),
        };
        self.result = Some(Finished::Paged(Box::new(draft)));
        is_small.then_some(())
    }

    fn finish_record(&mut self, replica: &Replica, key: &StorageKey, draft: Draft) -> Option<()> {
        let whole = |record: &KeyValue| record.shared_value().map(|record| NewState::Object(object_bytes(&record)));
        if let Some((new, change)) = draft.packed() {
            (self.base, self.state) = (change.digest_before, whole(new));
            self.result = Some(Finished::Packed(new.clone(), change));
        } else if draft.is_changed {
            let mut before = self.record.as_ref().map(Record::decode).transpose().ok()?.unwrap_or_default().object;
            let with_flushed = replica.flushes.drop_flushed_keeping(key.database(), &mut before);
            let after = draft.into_record(replica, key).ok()?;
            let new = keyed(key, &after);
            (self.base, self.state) = (before.digest(key), whole(&new));
            self.result = Some(Finished::Decoded(new, Box::new([with_flushed.unwrap_or(before), after.object])));
        } else {
            self.base = draft.into_record(replica, key).ok()?.object.digest(key);
        }
        Some(())
    }

    /// A [patch](crate::domain::object::patch) that turns the base into the new state, if that is much smaller.
    pub fn patch(&self, replica: &Replica, key: &StorageKey) -> Option<Bytes> {
        let NewState::Object(object) = self.state.as_ref()? else { return None };
        replica.patch(key, self.record.as_ref()?, object)
    }

    /// Drops the draft, so that it no longer shares pages with the store's index.
    pub fn discard(&mut self) {
        self.result = None;
    }

    /// Makes the draft visible. Returns false if that has failed.
    pub fn store(&mut self, replica: &Replica, batch: &mut Batch, key: &StorageKey, now_ms: u64) -> bool {
        // The write was admitted when it ran, so a disk that has become full since does not refuse it.
        batch.removing(true);
        match self.result.take() {
            None => true,
            Some(Finished::Paged(draft)) => draft.store(replica, batch, key, now_ms).is_ok(),
            Some(Finished::Packed(new, change)) => {
                self.replace(replica, batch, (key, &new), now_ms, || replica.note_packed(key, &new, change))
            }
            Some(Finished::Decoded(new, objects)) => {
                self.replace(replica, batch, (key, &new), now_ms, || replica.note_change(key, &objects[0], &objects[1]))
            }
        }
    }

    /// Stores a record as it is and calls `note`, or merges it if the stored copy has changed meanwhile.
    fn replace(
        &self,
        replica: &Replica,
        batch: &mut Batch,
        (key, new): (&StorageKey, &KeyValue),
        now_ms: u64,
        note: impl FnOnce(),
    ) -> bool {
        let stored = replica.rewrite(batch, key, (None, now_ms), |old| {
            if old != self.record || replica.flushes.version() != self.flushed {
                return (Err(NotStored::Raced), None);
            }
            note();
            (Ok(Stored::default()), Some(new.clone()))
        });
        let Err(NotStored::Raced) = stored else { return stored.is_ok() };
        let mut draft = Draft::of_record(new.shared_value(), self.conflict);
        draft.is_changed = true;
        draft.store(replica, batch, key, now_ms).is_ok()
    }
}

/// Runs a read or a write. Returns `None` if it needs the general path.
fn run(replica: &Replica, draft: &mut Draft, is_paged: bool, operation: &Operation, now_ms: u64) -> Option<Outcome> {
    let Operation { key, kind, .. } = operation;
    let outcome = match kind {
        OperationKind::Sequence(steps) => Outcome::Sequence(
            steps.iter().map(|step| run(replica, draft, is_paged, step, now_ms)).collect::<Option<_>>()?,
        ),
        OperationKind::Query(request) if replica.is_listed(key, request, now_ms) => return None,
        OperationKind::Edit(edit) if edit.seen.is_some() || (is_paged && is_bulk(&edit.work)) => return None,
        _ if is_paged && replica.rebuilt_bytes(key, kind) >= PAGED_BYTES_MAX => return None,
        _ if kind.is_read() => draft.read(replica, (key, kind), PAGED_BYTES_MAX as u64, now_ms).ok()?,
        _ => draft.write(replica, key, kind, now_ms),
    };
    match &outcome {
        // An error may mean that the read has to wait for memory.
        Outcome::Edited(edited) if kind.is_read() && edited.result.replies().iter().any(Result::is_err) => None,
        Outcome::Failed(Failure::WrongType | Failure::NotInteger | Failure::Overflow) => Some(outcome),
        Outcome::Failed(_) | Outcome::Raced | Outcome::Deferred => None,
        _ => (is_paged || draft.size().encoded < DRAFT_BYTES_MAX).then_some(outcome),
    }
}

fn is_small(record: &Bytes) -> bool {
    record.len() < DRAFT_BYTES_MAX && is_whole(record) && !is_large_collection(record)
}

fn is_bulk(work: &Work) -> bool {
    let Work::Run(requests) = work else { return false };
    requests.iter().map(|request| request.arguments.len()).sum::<usize>() > PAGED_ARGUMENTS_MAX
}

impl Replica {
    /// Whether a write or its key is so large that a transaction, which logs and sends whole values, would multiply its
    /// cost.
    pub fn is_large_write(&self, key: &StorageKey, kind: &OperationKind) -> bool {
        if kind.written_bytes() >= DRAFT_BYTES_MAX || are_writes_large() {
            return true;
        }
        if !self.has_index(key) {
            return !self.store.get_without_deltas(key.as_bytes()).is_ok_and(|record| record.iter().all(is_small));
        }
        let OperationKind::Edit(edit) = kind else { return false };
        let Work::Run(requests) = &edit.work else { return false };
        let lookups = requests.iter().filter(|request| matches!(request.needs, AccessPattern::Lookups(_)));
        is_bulk(&edit.work)
            || self.rebuilt_bytes(key, kind) >= PAGED_BYTES_MAX
            || lookups.map(|request| request.arguments.len()).sum::<usize>() >= LOOKUP_ARGUMENTS_MIN
    }

    /// The digest of a key, unless this node's copy is incomplete or damaged.
    pub fn digest_as_home(&self, key: &StorageKey, now_ms: u64) -> Result<Digest, Refusal> {
        let packed = self.read_packed(key, |held| held.digest(key)).map(|(_, digest)| digest);
        match packed.or_else(|| Some(self.summary_indexed(key, now_ms)?.digest)) {
            Some(digest) => Ok(digest),
            // All members would have to be decoded.
            None if self.paged_bytes(key) > inline_collection_bytes_max() => Err(Refusal::Large),
            None => self.peek_as_home(key).map(|copy| copy.digest(key)),
        }
    }

    /// Makes the next write of a key use a new actor, because another node may hold a draft that this node lacks.
    pub fn retire_actor(&self, batch: &mut Batch, key: &StorageKey, now_ms: u64) {
        let retire = |_: &Replica, record: &Record| {
            Ok(record.actor_epoch.map(|_| Record { actor_epoch: None, ..record.clone() }))
        };
        if self.paged_bytes(key) > inline_collection_bytes_max()
            || self.change(batch, key, (None, now_ms), retire).is_err()
        {
            self.retire_all_actors();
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

    fn build(replica: &Replica, kinds: &[OperationKind]) -> Option<Offer> {
        let mut steps: Vec<_> = kinds.iter().map(|kind| (Operation::new(key(), kind.clone()), None)).collect();
        let steps = steps.iter_mut().map(|(operation, outcome)| (&*operation, outcome));
        Offer::build(replica, (&key(), Conflict::Siblings), steps, &mut (1 << 20), wall_ms())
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
            let Some(NewState::Object(sent)) = &offer.state else { panic!("a string is sent whole") };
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
    fn a_read_offers_no_state_and_a_large_result_gets_no_offer() {
        assert!(build(&replica(), &[OperationKind::Get]).unwrap().state.is_none());
        let large = Put { value: Some(vec![0; DRAFT_BYTES_MAX].into()), ..value("", Basis::Local) };
        assert!(build(&replica(), &[OperationKind::Put(large)]).is_none());
    }
}
