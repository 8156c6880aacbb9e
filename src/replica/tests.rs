//! Tests the replica's contract on the in-memory storage engine, without threads.

mod backfill;
mod counterexamples;
mod counting;
mod count;
mod flush;
mod keys;
mod stability;
mod merkle_trees;
mod ring_change;

use super::Replica;
use super::clock::{NodeClock, wall_ms};
use super::serve::{OldCopy, Terms};
use super::write::apply::OtherCopies;
use super::write::increment::Reading;
use super::write::{NotStored, Stored};
use crate::domain::causality::{Context, Hlc, NodeTag};
use crate::domain::key::{Slots, StorageKey};
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::record::Record;
use crate::domain::object::test_support::actor;
use crate::domain::object::value::Metadata;
use crate::domain::policy::{Conflict, Policy};
use crate::dynamo::message::data::{
    ONE_OF_SEVERAL, Refusal, Request, Response, SEND_ONCE_BYTES_MIN, looking, read_responses, responses_body,
};
use crate::dynamo::message::operation::{Basis, Edit, Failure, Operation, OperationKind, Put};
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::{Store, StoreSettings};
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::engine::{Engine, Keyspace, Write};
use crate::storage::memory::MemoryEngine;
use bytes::Bytes;
use std::sync::{Arc, mpsc};

const ME: NodeTag = NodeTag(7);

pub(super) fn replica_over(engine: Arc<MemoryEngine>, valid_from: Hlc) -> Arc<Replica> {
    replica_from(engine, valid_from, Hlc::from_ms(wall_ms()))
}

fn replica_from(engine: Arc<MemoryEngine>, valid_from: Hlc, start: Hlc) -> Arc<Replica> {
    let settings = StoreSettings { inline: true, ..StoreSettings::default() };
    let store = Store::new(engine, settings, None, CommitId::default()).unwrap();
    let clock = NodeClock::new(start, Hlc(u64::MAX), 500);
    Arc::new(Replica::new(Arc::new(store), ME, clock, valid_from, 3))
}

pub(crate) fn replica() -> Arc<Replica> {
    replica_over(Arc::new(MemoryEngine::new()), Hlc(0))
}

/// Creates a replica whose store commits on its own threads, so that many writes are in flight at any moment.
pub(super) fn busy_replica(engine: Arc<dyn Engine>, siblings_max: u32) -> Arc<Replica> {
    let store = Store::new(engine, StoreSettings::default(), None, CommitId::default()).unwrap();
    let clock = NodeClock::new(Hlc::from_ms(wall_ms()), Hlc(u64::MAX), 500);
    Arc::new(Replica::new(Arc::new(store), ME, clock, Hlc(0), siblings_max))
}

/// Also returns the engine, so that a test can damage it or start another replica on it.
pub(super) fn engine_and_replica() -> (Arc<MemoryEngine>, Arc<Replica>) {
    let engine = Arc::new(MemoryEngine::new());
    (engine.clone(), replica_over(engine, Hlc(0)))
}

/// Creates a replica whose clock starts at zero.
pub(super) fn replica_behind() -> Arc<Replica> {
    replica_from(Arc::new(MemoryEngine::new()), Hlc(0), Hlc(0))
}

pub(crate) fn key() -> StorageKey {
    StorageKey::new(0, b"key").unwrap()
}

pub(crate) fn value(text: &'static str, basis: Basis) -> Put {
    Put { value: Some(Bytes::from_static(text.as_bytes())), expiry: None, basis, id: None }
}

/// Runs `write` on a new batch, whose commit must succeed.
pub(super) fn committed<T>(replica: &Arc<Replica>, write: impl FnOnce(&mut Batch) -> T) -> T {
    let mut batch = Batch::new();
    let answer = write(&mut batch);
    replica.submit(batch, false, |result| assert!(result.is_ok()));
    answer
}

fn put_at(replica: &Arc<Replica>, key: &StorageKey, put: &Put) -> Result<Context, NotStored> {
    let stored = committed(replica, |batch| replica.put(batch, key, put, Conflict::Siblings, None, wall_ms()));
    stored.map(|stored| stored.context)
}

pub(crate) fn put(replica: &Arc<Replica>, put: &Put) -> Result<Context, NotStored> {
    put_at(replica, &key(), put)
}

/// Stores a value with a hint for `home`.
pub(super) fn put_for(replica: &Arc<Replica>, key: &StorageKey, home: NodeTag) {
    let blind = value("a value of some length", Basis::Local);
    committed(replica, |batch| replica.put(batch, key, &blind, Conflict::Siblings, Some(home), wall_ms())).unwrap();
}

fn take_in(replica: &Arc<Replica>, key: &StorageKey, object: Object, conflict: Conflict) {
    committed(replica, |batch| replica.merge(batch, key, object, Hlc(0), conflict, None)).unwrap();
}

/// The replica's copy of the test key.
fn held(replica: &Replica) -> Object {
    replica.read(&key()).unwrap()
}

/// Whether the replica has a record of the test key.
pub(super) fn is_stored(replica: &Replica) -> bool {
    replica.store().get(key().as_bytes()).unwrap().is_some()
}

fn values(object: &Object) -> Vec<Bytes> {
    object.live(wall_ms()).filter_map(|sibling| sibling.value.clone()).collect()
}

#[test]
fn set_overwrites_the_local_value_and_a_blind_put_adds_a_sibling() {
    let replica = replica();
    put(&replica, &value("a", Basis::Local)).unwrap();
    put(&replica, &value("b", Basis::Local)).unwrap();
    assert_eq!(values(&replica.read(&key()).unwrap()), ["b"]);
    put(&replica, &value("c", Basis::Nothing)).unwrap();
    let both = replica.read(&key()).unwrap();
    assert_eq!(values(&both), ["b", "c"]);
    put(&replica, &value("d", Basis::given(both.context))).unwrap();
    assert_eq!(values(&replica.read(&key()).unwrap()), ["d"]);
}

#[test]
fn a_key_keeps_its_actor_until_an_unclean_shutdown() {
    let (engine, first) = engine_and_replica();
    put(&first, &value("a", Basis::Local)).unwrap();
    let context = put(&first, &value("b", Basis::Local)).unwrap();
    assert_eq!(context.entries().len(), 1);
    let clean = replica_over(engine.clone(), Hlc(0));
    assert_eq!(put(&clean, &value("c", Basis::Local)).unwrap().entries().len(), 1);
    // An unclean shutdown invalidates the actor. Otherwise its next version would supersede writes that the crash lost.
    let unclean = replica_over(engine, Hlc(u64::MAX));
    assert_eq!(put(&unclean, &value("d", Basis::Local)).unwrap().entries().len(), 2);
}

/// Returns a replica that holds "a", and an unsubmitted batch that its engine will refuse.
fn about_to_lose() -> (Arc<MemoryEngine>, Arc<Replica>, Batch) {
    let (engine, replica) = engine_and_replica();
    put(&replica, &value("a", Basis::Local)).unwrap();
    engine.refuse_writes(true);
    let mut batch = Batch::new();
    replica.put(&mut batch, &key(), &value("lost", Basis::Local), Conflict::Siblings, None, wall_ms()).unwrap();
    (engine, replica, batch)
}

#[test]
fn a_failed_commit_invalidates_all_actors() {
    let (engine, replica, batch) = about_to_lose();
    replica.submit(batch, false, |result| assert!(result.is_err()));
    engine.refuse_writes(false);
    assert_eq!(values(&replica.read(&key()).unwrap()), ["a"]);
    assert_eq!(put(&replica, &value("b", Basis::Local)).unwrap().entries().len(), 2);
}

#[test]
fn actors_are_invalidated_before_any_write_can_follow_a_failed_commit() {
    let (engine, replica, batch) = about_to_lose();
    // The commit thread has rolled the write back, but has not told the replica yet. Other nodes may have acknowledged
    // that write, and reusing the actor would supersede it there.
    replica.store().submit(batch, false, Box::new(|result| assert!(result.is_err())));
    engine.refuse_writes(false);
    assert_eq!(put(&replica, &value("b", Basis::Local)).unwrap().entries().len(), 2);
    assert_eq!(put(&replica, &value("c", Basis::Local)).unwrap().entries().len(), 2, "one new actor is enough");
}

#[test]
fn forged_contexts_cannot_grow_a_key_without_limit() {
    let replica = replica();
    let made_up = |from: u64| -> Context { (from..from + 8_096).map(|node| (actor(node), Hlc(1))).collect() };
    put(&replica, &value("a", Basis::given(made_up(0)))).unwrap();
    let refused = put(&replica, &value("b", Basis::given(made_up(10_000))));
    assert_eq!(refused, Err(NotStored::Failed(Failure::ContextFull { limit: 8192 })));
    assert_eq!(values(&replica.read(&key()).unwrap()), ["a"], "nothing was changed");
    for n in 0..95 {
        put(&replica, &Put { id: Some(Box::new(Bytes::from(format!("{n}")))), ..value("c", Basis::Local) }).unwrap();
    }
    let refused =
        put(&replica, &Put { id: Some(Box::new(Bytes::from_static(b"one more"))), ..value("d", Basis::Local) });
    assert_eq!(refused, Err(NotStored::Failed(Failure::ContextFull { limit: 8192 })));
    let context = put(&replica, &value("e", Basis::Local)).unwrap();
    put(&replica, &value("f", Basis::given(context))).unwrap();
}

#[test]
fn siblings_are_bounded_and_a_context_from_the_far_future_is_refused() {
    let replica = replica();
    for text in ["a", "b", "c"] {
        put(&replica, &value(text, Basis::Nothing)).unwrap();
    }
    let refused = put(&replica, &value("d", Basis::Nothing));
    assert_eq!(refused, Err(NotStored::Failed(Failure::SiblingsFull { count: 3 })));
    let future: Context = [(actor(ME.0), Hlc::from_ms(wall_ms() + 25 * 3_600_000))].into_iter().collect();
    let refused = put(&replica, &value("e", Basis::given(future)));
    assert_eq!(refused, Err(NotStored::Failed(Failure::ContextFromFuture)));
    assert_eq!(replica.read(&key()).unwrap().siblings.len(), 3);
}

#[test]
fn retries_with_the_same_request_id_create_only_one_sibling() {
    let replica = replica();
    let tried = Put { id: Some(Box::new(Bytes::from_static(b"id"))), ..value("a", Basis::Nothing) };
    put(&replica, &tried).unwrap();
    let first = replica.read(&key()).unwrap();
    assert_eq!(put(&replica, &tried).unwrap(), first.context);
    assert_eq!((first.siblings.len(), replica.read(&key()).unwrap()), (1, first));
}

#[test]
fn a_damaged_record_is_an_error_until_a_copy_replaces_it() {
    let (engine, replica) = engine_and_replica();
    put(&replica, &value("a", Basis::Local)).unwrap();
    let whole = replica.read(&key()).unwrap();
    let damaged = Write::put(Keyspace::Objects, key().as_bytes(), b"not a record");
    engine.commit(&[damaged], false).unwrap();
    let noted = || replica.stats.damaged.load(std::sync::atomic::Ordering::Relaxed);
    assert_eq!((replica.glance_as_home(&key()), noted()), (None, 0), "glance_as_home does not report damage");
    assert_eq!((replica.read(&key()), noted()), (Err(Refusal::Damaged), 1));
    assert_eq!(put(&replica, &value("b", Basis::Local)), Err(NotStored::Failed(Failure::Damaged)));
    take_in(&replica, &key(), whole.clone(), Conflict::Siblings);
    assert_eq!(replica.read(&key()).unwrap(), whole);
}

#[test]
fn key_counts_follow_writes_deletes_and_expiries() {
    let (engine, replica) = engine_and_replica();
    let count = |replica: &Replica| replica.count(Slots::ALL, 0).unwrap();
    put(&replica, &value("a", Basis::Local)).unwrap();
    put(&replica, &value("b", Basis::Nothing)).unwrap();
    assert_eq!((count(&replica), replica.keyspace(0), replica.keyspace(1)), (1, (1, 0), (0, 0)));
    put(&replica, &Put { expiry: Some(wall_ms() - 1), ..value("a", Basis::Local) }).unwrap();
    assert_eq!((count(&replica), replica.keyspace(0)), (0, (1, 1)));
    put(&replica, &Put { value: None, ..value("", Basis::Local) }).unwrap();
    assert_eq!((count(&replica), replica.keyspace(0)), (0, (0, 0)));
    put(&replica, &value("a", Basis::Local)).unwrap();
    let again = replica_over(engine, Hlc(0));
    again.count_all().unwrap();
    assert_eq!(count(&again), 1);
}

fn serve(replica: &Arc<Replica>, requests: Vec<Request>) -> Vec<Response> {
    serve_by(replica, requests, Terms::of(&[Policy::default(); 16]))
}

fn serve_by(replica: &Arc<Replica>, requests: Vec<Request>, terms: Terms<'_>) -> Vec<Response> {
    let count = requests.len();
    let (answers, old) = serve_frame(replica, requests, terms);
    assert!(old.is_empty());
    read_responses(&Bytes::from(responses_body(&answers)), count).unwrap()
}

fn serve_frame(replica: &Arc<Replica>, requests: Vec<Request>, terms: Terms<'_>) -> (Vec<Response>, Vec<OldCopy>) {
    let (sender, receiver) = mpsc::channel();
    replica.serve(requests, false, terms, move |answers, old| sender.send((answers, old)).unwrap());
    receiver.try_recv().unwrap()
}

#[test]
fn a_frame_is_served_in_order_and_reads_see_the_writes_before_them() {
    let (source, target) = (replica(), replica());
    put(&source, &value("a", Basis::Local)).unwrap();
    let object = source.read(&key()).unwrap();
    let home = Some(NodeTag(9));
    let write = Request::Write { key: key(), object: object.to_bytes(), sync: true, home, gc_watermark: Hlc(0) };
    let read = |known: Digest| Request::Read { key: key(), known };
    let answers = serve(&target, vec![read(Digest(1)), write, read(Digest(1)), read(object.digest(&key()))]);
    let empty = Response::Object(Object::default());
    assert_eq!(answers, [empty, Response::Applied { durable: true }, Response::Object(object), Response::Same]);
    let mut hints = 0;
    let mut count = |_: &[u8], _: &[u8]| {
        hints += 1;
        std::ops::ControlFlow::Continue(())
    };
    target.store().scan(Keyspace::Hints, &[], None, &mut count).unwrap();
    assert_eq!(hints, 1);
}

#[test]
fn a_large_object_is_withheld_when_several_replicas_are_asked() {
    let replica = replica();
    let read = || vec![Request::Read { key: key(), known: ONE_OF_SEVERAL }];
    assert_eq!(serve(&replica, read()), [Response::Object(Object::default())]);
    put(&replica, &value("short", Basis::Local)).unwrap();
    assert_eq!(serve(&replica, read()), [Response::Object(replica.read(&key()).unwrap())]);
    put(&replica, &value("long".repeat(SEND_ONCE_BYTES_MIN / 4).leak(), Basis::Local)).unwrap();
    assert_eq!(serve(&replica, read()), [Response::Refused(Refusal::Long)]);
    let alone = Request::Read { key: key(), known: Digest(0) };
    assert_eq!(serve(&replica, vec![alone]), [Response::Object(replica.read(&key()).unwrap())]);
}

#[test]
fn metadata_reads_and_writes_carry_no_values() {
    let (source, target) = (replica(), replica());
    put(&source, &value("a", Basis::Local)).unwrap();
    let object = source.read(&key()).unwrap();
    let look = |known| Request::Read { key: key(), known: looking(known) };
    let head = object.clone().into_metadata();
    let answers = serve(&source, vec![look(Digest(0)), look(object.digest(&key()))]);
    assert_eq!(answers, [Response::Metadata(Box::new(head.clone())), Response::Same]);
    let write = |head: &Metadata| {
        let head = Box::new(head.clone());
        vec![Request::WriteMetadata { key: key(), head, sync: false, home: None, gc_watermark: Hlc(0) }]
    };
    assert_eq!(serve(&target, write(&head)), [Response::Refused(Refusal::Lacks)]);
    assert_eq!(target.read(&key()).unwrap(), Object::default(), "nothing was changed");
    let mut expiring = head;
    expiring.expire(0, Hlc(object.highest().0 + 1), Some(u64::MAX));
    assert!(matches!(serve(&source, write(&expiring))[..], [Response::Applied { .. }]));
    let changed = source.read(&key()).unwrap();
    assert_eq!((changed.siblings[0].expiry.1, &changed.siblings[0].value), (Some(u64::MAX), &object.siblings[0].value));
}

#[test]
fn a_rebuilding_replica_refuses_reads() {
    let replica = replica();
    replica.start_rebuild();
    let read = Request::Read { key: key(), known: Digest(0) };
    assert_eq!(serve(&replica, vec![read]), [Response::Refused(Refusal::Rebuilding)]);
    put(&replica, &value("a", Basis::Local)).unwrap();
    assert_eq!((replica.read_as_home(&key()), replica.glance_as_home(&key())), (Err(Refusal::Rebuilding), None));
    let page = replica.page(&[], None).unwrap();
    assert_eq!((page.objects.len(), page.more), (1, false));
    replica.end_rebuild_pass(replica.begin_rebuild_pass()).unwrap();
    assert_eq!(values(&replica.read_as_home(&key()).unwrap()), ["a"]);
}

#[test]
fn a_record_stores_the_actor_epoch_of_its_node() {
    let replica = replica();
    put(&replica, &value("a", Basis::Local)).unwrap();
    let bytes = replica.store().get(key().as_bytes()).unwrap().unwrap();
    assert!(Record::decode(&bytes).unwrap().actor_epoch.is_some());
}

/// Shorthands for [`Replica::apply`].
impl Replica {
    pub(crate) fn put(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        put: &Put,
        conflict: Conflict,
        home: Option<NodeTag>,
        now_ms: u64,
    ) -> Result<Stored, NotStored> {
        let operation = Operation::new(key.clone(), OperationKind::Put(put.clone()));
        self.apply(batch, &operation, OtherCopies::Unread, (conflict, home), now_ms)
    }

    pub(crate) fn edit(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        (edit, reading): (&Edit, Reading),
        conflict: Conflict,
        home: Option<NodeTag>,
        now_ms: u64,
    ) -> Result<Stored, NotStored> {
        let operation = Operation::new(key.clone(), OperationKind::Edit(Box::new(edit.clone())));
        self.apply(batch, &operation, OtherCopies::Read(reading), (conflict, home), now_ms)
    }
}
