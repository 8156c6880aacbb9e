//! Request IDs, by which the retry of a `DYN.SET` or `DYN.DEL` is recognized.
//!
//! A write adds a *request entry* to its object's context, so the ID reaches a replica if and only if the write does. The
//! entry covers no sibling, and clients never see it. Every write stores and sends the whole context, so a busy key moves
//! its entries to an *archive*: records without a value, which are replicated like keys but are invisible to clients.
//!
//! | Entry | Node | Epoch | HLC |
//! |---|---|---|---|
//! | an ID | [`REQUESTS`] and 32 bits of a hash of the write's actor | a hash of the key and the ID | that of the write |
//! | a cutoff | the same | 0 | the IDs of that actor are archived up to here |
//! | a removal | [`REQUESTS`] and 32 bits of a hash of a dot | [`REMOVED`] | that of the dot, whose sibling every merge drops |
//! | an ID in an old record | a hash of the key and the ID | the same as in the first row | that of the write, whose actor this is |
//!
//! # Contract
//! - A cutoff is written only after the archive has acknowledged the IDs. A copy that has an actor's entry has also seen
//!   all its earlier ones, so a cutoff never drops an ID that its writer has missed.
//! - If two attempts of one request have not seen each other, a merge drops the earlier one, unless one of their
//!   entries has been archived by then.

use super::request::TRANSACTIONS;
use super::tracked::TRACKED;
use super::value::Value;
use super::{Object, Sibling};
use crate::domain::causality::context::{REQUESTS, cutoff_of, is_request};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, hash_tag};
use crate::util::simulated::is_simulated;
use std::collections::BTreeMap;
use xxhash_rust::xxh3::{Xxh3, xxh3_64, xxh3_128};

/// How long an ID is kept after its write is causally stable.
pub const ID_MEMORY_MS: u64 = 60 * 60 * 1000;

/// The number of IDs in one of the 256 records of an archive. The chance that a record gets more of the key's last 4,096
/// IDs is below 10^-19.
const RECORD_IDS_MAX: usize = 64;

/// The name of every record of an archive starts with this.
const ARCHIVE_PREFIX: &[u8] = b"\0dynamis-request-ids{";

/// The part of a key's hash tag that is repeated in these names, so that they usually share the key's slot.
const TAG_BYTES_MAX: usize = 512;

/// The epoch of a removal's entry. That of an ID is odd.
const REMOVED: Hlc = Hlc(2);

/// The actor of an entry that only a write's outcome contains. It says that the object has no other sibling from the
/// actor of that write, so its client may get an ordinary entry for it.
pub const SOLE_WRITE: Actor = Actor { node: REQUESTS, actor_epoch: Hlc(4) };

/// The hash of a key and an ID, which is the same on every node. Old records have writes under it.
pub fn request_actor(key: &StorageKey, id: &[u8]) -> Actor {
    let mut hash = Xxh3::new();
    hash.update(&(id.len() as u64).to_le_bytes());
    hash.update(id);
    hash.update(key.as_bytes());
    let hash = hash.digest128();
    Actor { node: NodeTag((hash >> 64) as u64), actor_epoch: Hlc(hash as u64 | 1) }
}

/// The node of the request entries that an actor writes.
fn writer_of(actor: Actor) -> NodeTag {
    let hash = xxh3_64([actor.node.0, actor.actor_epoch.0].map(u64::to_le_bytes).as_flattened());
    NodeTag(REQUESTS.0 | (hash >> 32))
}

/// The entry that records that a request has made this write.
pub fn entry_for(request: Actor, write: Dot) -> Dot {
    Dot { hlc: write.hlc, actor: Actor { node: writer_of(write.actor), ..request } }
}

/// The entry that removes one write from the replicas that have it. Its actor's entry would also cover earlier writes.
fn removal_of(write: Dot) -> Dot {
    let node = writer_of(Actor { node: NodeTag(write.actor.node.0 ^ write.hlc.0), ..write.actor });
    Dot { hlc: write.hlc, actor: Actor { node, actor_epoch: REMOVED } }
}

fn dots(context: &Context) -> impl Iterator<Item = Dot> + Clone {
    context.entries().iter().map(|(actor, hlc)| Dot { hlc: *hlc, actor: *actor })
}

/// The entries of IDs.
fn ids(context: &Context) -> impl Iterator<Item = Dot> + Clone {
    dots(context).filter(|entry| is_request(&entry.actor) && entry.actor.actor_epoch.0 % 2 == 1)
}

/// The entry of a request's latest attempt.
pub fn find(context: &Context, request: Actor) -> Option<Dot> {
    let own = ids(context).filter(|entry| entry.actor.actor_epoch == request.actor_epoch);
    own.chain(context.get(&request).map(|hlc| Dot { hlc, actor: request })).max()
}

/// The write that an entry stands for, unless the context no longer has its actor.
pub fn write_of(context: &Context, entry: Dot) -> Option<Dot> {
    let is_writer = |own: &Dot| !is_request(&own.actor) && writer_of(own.actor) == entry.actor.node;
    match is_request(&entry.actor) {
        true => dots(context).find(is_writer).map(|own| Dot { actor: own.actor, ..entry }),
        false => Some(entry),
    }
}

/// The last write of the node that has returned this context for it.
pub fn last_write(context: &Context) -> Option<Dot> {
    dots(context).filter(|dot| !is_request(&dot.actor) && dot.actor.node != TRACKED).max()
}

/// Lets a write's request entry follow it to its new dot.
pub fn restamp(context: &mut Context, (before, after): (Dot, Dot)) {
    let entry = ids(context).find(|entry| *entry == entry_for(entry.actor, before));
    entry.into_iter().for_each(|entry| context.add(entry_for(entry.actor, after)));
}

/// The record of a key's archive that holds a request, if any does.
pub fn archive_key(key: &StorageKey, request: Actor) -> StorageKey {
    let (tag, record) = (hash_tag(key.user_key()), [(request.actor_epoch.0 >> 56) as u8]);
    let hash = xxh3_128(key.user_key()).to_le_bytes();
    StorageKey::any(
        key.database(),
        &[ARCHIVE_PREFIX, &tag[..tag.len().min(TAG_BYTES_MAX)], b"}", &hash, &record].concat(),
    )
}

/// Whether a record belongs to an archive.
pub fn is_archive(key: &StorageKey) -> bool {
    key.user_key().starts_with(ARCHIVE_PREFIX)
}

/// The IDs that a write moves to the archive before it runs.
#[derive(Debug, Default)]
pub struct Archiving {
    /// The entries to add to each record.
    pub records: BTreeMap<StorageKey, Context>,
    /// The entries that remove those IDs from the key's context.
    pub cutoffs: Context,
}

impl Archiving {
    /// The work of a request that has found this context. Only some requests take it on, because concurrent ones would
    /// all do the same.
    pub fn due(key: &StorageKey, context: &Context, request: Actor) -> Archiving {
        let (count, count_min) = (ids(context).count(), if is_simulated() { 2 } else { 16 });
        let mut archiving = Archiving::default();
        if count >= 4 * count_min || (count >= count_min && request.node.0.is_multiple_of(8)) {
            for Dot { hlc, actor } in ids(context) {
                let record = archiving.records.entry(archive_key(key, actor)).or_default();
                record.add(Dot { hlc, actor: Actor { node: REQUESTS, ..actor } });
                archiving.cutoffs.add(Dot { hlc, actor: cutoff_of(actor.node) });
            }
        }
        archiving
    }
}

impl<V: Value> Object<V> {
    /// The part of the context that a reader gets, which has no request IDs. Those in old records are actors, so they
    /// stay while they have a sibling.
    pub fn client_context(&self) -> Context {
        // A node's epoch is never later than its writes. A hash nearly always is, and the few others do no harm.
        let is_hash = |actor: &Actor, hlc: Hlc| {
            actor.actor_epoch > hlc
                && ![TRANSACTIONS, TRACKED].contains(&actor.node)
                && !is_broken(Mutation::IdsInContexts)
        };
        let has_sibling = |actor: &Actor| self.siblings.iter().any(|sibling| sibling.dot.actor == *actor);
        self.context.filtered(|actor, hlc| !is_request(actor) && (!is_hash(actor, hlc) || has_sibling(actor)))
    }

    /// Adds entries to a record of an archive, and drops the oldest beyond its capacity. The key's expiry keeps the
    /// tombstone from being collected, and repair would ignore a record without one.
    pub fn archive(&self, entries: &Context, tombstone: Sibling<V>) -> Object<V> {
        let lifetime = tombstone.expiry;
        let mut record = Object { lifetime, ..self.overwritten(tombstone) };
        record.context.join(entries);
        let mut times: Vec<Hlc> = ids(&record.context).map(|entry| entry.hlc).collect();
        times.sort_unstable();
        if let Some(last_dropped) = times.iter().rev().nth(RECORD_IDS_MAX) {
            record.context.join(&Context::from_iter([(cutoff_of(REQUESTS), *last_dropped)]));
        }
        record
    }

    /// Removes the sibling with this dot, even if it has not arrived yet. A [put](Object::put) must follow, or other
    /// replicas would not notice.
    pub fn remove_write(&mut self, write: Dot) {
        self.remove(|old| old.dot == write);
        self.remove_on_arrival(write);
    }

    /// Lets a later merge remove the sibling with this dot, if this copy has not seen it.
    pub(super) fn remove_on_arrival(&mut self, write: Dot) {
        if !self.context.covers(&write) {
            self.context.add(removal_of(write));
        }
    }

    /// The [`SOLE_WRITE`] entry of the newest sibling, if it has earned one.
    pub fn sole_write(&self) -> Option<Dot> {
        let (newest, others) = self.siblings.split_last()?;
        let is_sole = others.iter().all(|other| other.dot.actor != newest.dot.actor);
        is_sole.then_some(Dot { actor: SOLE_WRITE, ..newest.dot })
    }

    /// Drops the siblings that a removal names, and those of attempts that a later attempt of the same request has not
    /// seen. Both spare a sibling with increments, which are other clients' writes.
    #[inline]
    pub(super) fn drop_replaced(&mut self) {
        if !dots(&self.context).any(|entry| is_request(&entry.actor)) {
            return;
        }
        self.siblings
            .retain(|sibling| !self.context.covers(&removal_of(sibling.dot)) || !sibling.increments.is_empty());
        let mut attempts: Vec<Dot> = ids(&self.context).collect();
        attempts.sort_unstable_by_key(|entry| (entry.actor.actor_epoch, *entry));
        for pair in attempts.windows(2).filter(|pair| pair[0].actor.actor_epoch == pair[1].actor.actor_epoch) {
            self.siblings.retain(|sibling| {
                sibling.dot.hlc != pair[0].hlc
                    || entry_for(pair[0].actor, sibling.dot) != pair[0]
                    || !sibling.increments.is_empty()
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::object::test_support::dot;
    use crate::domain::policy::Conflict;
    use bytes::Bytes;

    fn key() -> StorageKey {
        StorageKey::any(0, b"cart")
    }

    fn request(number: u64) -> Actor {
        request_actor(&key(), &number.to_le_bytes())
    }

    fn write(object: &mut Object, seen: &Context, dot: Dot, request: Actor) {
        object.put(seen, Sibling::new(dot, dot.actor.node, Some(Bytes::new()), None), Conflict::Siblings);
        object.context.add(entry_for(request, dot));
    }

    #[test]
    fn a_busy_key_stays_small_and_remembers_its_last_ids() {
        let (mut object, mut archive) = (Object::default(), BTreeMap::<StorageKey, Object>::new());
        for number in 1..=30_000 {
            let Archiving { records, mut cutoffs } = Archiving::due(&key(), &object.context, request(number));
            for (name, entries) in records {
                assert!(is_archive(&name) && name.token().slot() == key().token().slot());
                let record = archive.entry(name).or_default();
                *record = record.archive(&entries, Sibling::new(dot(1, number), NodeTag(1), None, Some(1)));
            }
            cutoffs.join(&object.client_context());
            write(&mut object, &cutoffs, dot(number % 3, number), request(number));
            assert!(object.context.entries().len() <= 70 && object.client_context().entries().len() <= 3);
        }
        assert!(archive.values().all(|record| ids(&record.context).count() <= RECORD_IDS_MAX));
        let is_known = |request| {
            find(&object.context, request).or_else(|| find(&archive[&archive_key(&key(), request)].context, request))
        };
        assert!((30_000 - 4096..=30_000).all(|number| is_known(request(number)).is_some()));
        assert_eq!(is_known(request(30_001)), None);
    }

    #[test]
    fn a_cutoff_spares_the_ids_of_the_other_side_of_a_partition() {
        let (mut left, mut right) = (Object::default(), Object::default());
        write(&mut right, &Context::new(), dot(2, 1), request(0));
        (2..=65).for_each(|number| write(&mut left, &Context::new(), dot(1, number), request(number)));
        let lagging = left.clone();
        left.context.join(&Archiving::due(&key(), &lagging.context, request(66)).cutoffs);
        assert!(left.context.descends(&lagging.context));
        let merged = lagging.merge(left, Conflict::Siblings).merge(right, Conflict::Siblings);
        assert_eq!(ids(&merged.context).collect::<Vec<_>>(), [entry_for(request(0), dot(2, 1))]);
    }

    #[test]
    fn a_first_attempt_does_not_return_after_its_retry_was_replaced() {
        let (mut first, mut retry) = (Object::default(), Object::default());
        write(&mut first, &Context::new(), dot(1, 5), request(0));
        write(&mut retry, &Context::new(), dot(2, 6), request(0));
        let seen = retry.client_context();
        write(&mut retry, &seen, dot(2, 7), request(1));
        let merged = first.merge(retry, Conflict::Siblings);
        assert_eq!(merged.siblings.iter().map(|sibling| sibling.dot).collect::<Vec<_>>(), [dot(2, 7)]);
    }

    #[test]
    fn a_removal_replaces_one_write_that_arrives_later() {
        let (mut first, mut second) = (Object::default(), Object::default());
        write(&mut first, &Context::new(), dot(1, 4), request(0));
        assert_eq!(first.sole_write().map(|entry| entry.hlc), Some(Hlc(4)));
        write(&mut first, &Context::new(), dot(1, 5), request(1));
        assert_eq!(first.sole_write(), None);
        second.remove_write(dot(1, 5));
        write(&mut second, &Context::new(), dot(2, 6), request(2));
        let merged = first.merged(second.clone(), Conflict::Siblings);
        assert_eq!(merged.siblings.iter().map(|sibling| sibling.dot).collect::<Vec<_>>(), [dot(1, 4), dot(2, 6)]);
        assert_eq!(second.merge(first, Conflict::Siblings), merged);
    }

    #[test]
    fn readers_get_only_the_ids_of_release_0_7_that_have_a_sibling() {
        let mut object = Object::<Bytes>::default();
        for number in 1..=4097 {
            object.overwrite(Sibling::new(Dot { hlc: Hlc(number), actor: request(number) }, NodeTag(1), None, None));
        }
        assert_eq!(object.client_context().entries(), [(request(4097), Hlc(4097))]);
        assert!(find(&object.context, request(1)).is_some());
    }
}
