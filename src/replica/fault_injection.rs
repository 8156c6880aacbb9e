//! Fault injection and inspection of a replica, for simulations. A server does not include this module.

use super::Replica;
use super::clock::NodeClock;
use crate::domain::causality::{Context, Dot, Hlc};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::packed::Packed;
use crate::domain::object::record::Record;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Held, Value};
use crate::domain::object::{Object, Sibling};
use crate::domain::policy::Conflict;
use crate::dynamo::merkle::tree::Run;
use crate::dynamo::message::operation::Put;
use crate::runtime::env::simulation::{Minted, minted};

/// Notes a write event: `object` is what it found here, `given` the context that came with it.
pub(super) fn note_minted(key: &StorageKey, sibling: &Sibling<Held>, object: &Object<Held>, given: Option<&Context>) {
    let replaced = |dot: &Dot| given.is_none_or(|given| given.covers(dot));
    minted(Minted {
        key: key.as_bytes().to_vec(),
        dot: sibling.dot,
        value: sibling.value.as_ref().and_then(Held::at_hand).map(<[u8]>::to_vec),
        expires: sibling.expiry.1.is_some(),
        replaced: object.siblings.iter().map(|sibling| sibling.dot).filter(replaced).collect(),
        given: given.cloned(),
    });
}

/// Notes a write event that replaces all it found here.
pub(super) fn note_overwritten(key: &StorageKey, dot: Dot, put: &Put, held: Option<&Packed<'_>>) {
    minted(Minted {
        key: key.as_bytes().to_vec(),
        dot,
        value: put.value.as_deref().map(<[u8]>::to_vec),
        expires: put.expiry.is_some(),
        replaced: held.into_iter().flat_map(Packed::siblings).map(|sibling| sibling.dot).collect(),
        given: None,
    });
}

/// Notes a write event that takes the place of itself.
pub(super) fn note_restamped(key: &StorageKey, object: &Object<Held>, dots: Option<(Dot, Dot)>) {
    let Some((before, after)) = dots.filter(|(before, after)| before != after) else { return };
    let mut given = Context::new();
    given.add(before);
    let Some(sibling) = object.siblings.iter().find(|sibling| sibling.dot == after) else { return };
    minted(Minted {
        key: key.as_bytes().to_vec(),
        dot: after,
        value: sibling.value.as_ref().and_then(Held::at_hand).map(<[u8]>::to_vec),
        expires: sibling.expiry.1.is_some(),
        replaced: vec![before],
        given: Some(given),
    });
}

/// The rule by which copies are merged.
pub(super) fn conflict(conflict: Conflict) -> Conflict {
    if is_broken(Mutation::MergeDropsSibling) { Conflict::Newest } else { conflict }
}

/// A put with a context computed as a merge, if that is to be.
pub(super) fn put_as_merge(object: &Object<Held>, given: &Context, sibling: &Sibling<Held>) -> Option<Object<Held>> {
    is_broken(Mutation::PutIsMerge).then(|| {
        let mut put = Object { context: given.clone(), siblings: vec![sibling.clone()], lifetime: object.lifetime };
        put.context.add(sibling.dot);
        object.clone().merge(put, Conflict::Siblings)
    })
}

/// What changes that travel alone were made to, as their receiver takes it, who holds `own`.
pub(super) fn changes_build_on(before: &Summary, own: &Summary) -> Summary {
    if is_broken(Mutation::ChangesAppliedUnseen) { own.clone() } else { before.clone() }
}

/// The epoch of the actor that adds.
pub(super) fn actor_epoch_to_add(record: &Record, actor_epoch: Hlc) -> Hlc {
    if is_broken(Mutation::CountsUnderOldName) { record.actor_epoch.unwrap_or(actor_epoch) } else { actor_epoch }
}

/// What a copy that arrives makes of the one that is here.
pub(super) fn with_counts_replaced(held: &Object<Held>, arriving: &Object<Held>) -> Object<Held> {
    let mut held = held.clone();
    let is_replaced =
        |dot| is_broken(Mutation::CountsReplaced) && arriving.siblings.iter().any(|other| other.dot == dot);
    held.siblings.iter_mut().filter(|sibling| is_replaced(sibling.dot)).for_each(|sibling| sibling.increments.clear());
    held
}

/// The leaves that a comparison lists.
pub(super) fn leaves(leaves: &[u32]) -> Vec<u32> {
    let skips = is_broken(Mutation::ExchangeSkipsLeaves);
    leaves.iter().copied().filter(|leaf| !skips || leaf % 3 != 0).collect()
}

/// Whether copies kept for others are kept without a note.
pub(super) fn forgets_hints() -> bool {
    is_broken(Mutation::HintForgotten)
}

/// Whether a copy is taken in however old it may be.
pub(super) fn takes_old_copies() -> bool {
    is_broken(Mutation::OldCopiesTaken)
}

impl Replica {
    /// Where what is kept beside the records is not what they add up to; `None`: nowhere, or they are still being counted.
    pub fn wrong_sums(&self) -> Option<String> {
        if self.is_backfilling() {
            return None;
        }
        let clock = NodeClock::new(Hlc(1), Hlc(u64::MAX), 500);
        let fresh = Replica::new(self.store.clone(), self.tag, clock, Hlc(0), u32::MAX);
        fresh.count_all().expect("a simulated disk can be read");
        let sums = |replica: &Replica, database| {
            let whole = Run { bits: 0, index: 0 };
            (replica.keyspace(database), replica.trees.sums(database, &[whole]), replica.gc_candidates.tombstones())
        };
        let differs = |database: &u8| sums(self, *database) != sums(&fresh, *database);
        let database = (0..DATABASES).find(differs)?;
        Some(format!("database {database}: {:?}, not {:?}", sums(self, database), sums(&fresh, database)))
    }
}
