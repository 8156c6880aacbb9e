//! Tests of the store's most fragile guarantees: ordering, barriers and failure handling.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use super::{Committed, Fsync, Store, StoreSettings};
use crate::storage::commit::batch::Batch;
use crate::storage::data_dir::commit_id::{COMMIT_ID_KEY, CommitId};
use crate::storage::engine::{Engine, Keyspace, Visit, Write};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::storage::memory::MemoryEngine;
use crate::storage::test_support::batch_with;

/// Receives the outcome of a batch.
pub(in crate::storage) type Awaited = Receiver<Result<Committed, StorageError>>;

/// A memory engine whose commits wait while the gate is shut, so that tests decide what falls into one group.
#[derive(Default)]
pub(in crate::storage) struct GatedEngine {
    pub(in crate::storage) memory: MemoryEngine,
    shut: Mutex<bool>,
    opened: Condvar,
    commits: Mutex<Vec<Vec<Write>>>,
    /// The name of the thread of each commit.
    pub(in crate::storage) threads: Mutex<Vec<String>>,
    pub(in crate::storage) commits_inline: AtomicBool,
    pub(in crate::storage) is_full: AtomicBool,
    /// Whether every commit panics.
    panics: AtomicBool,
    /// A test holds this lock to block fsyncs.
    pub(in crate::storage) syncing: Mutex<()>,
    pub(in crate::storage) syncs_begun: AtomicUsize,
    /// The number of the fsync that fails, counted from 1.
    pub(in crate::storage) failing_sync: AtomicUsize,
    /// A test holds this lock to block `write_blobs_ahead`.
    preparing: Mutex<()>,
}

impl GatedEngine {
    pub(in crate::storage) fn new() -> Arc<GatedEngine> {
        let memory = MemoryEngine::with_crashes();
        Arc::new(GatedEngine { memory, commits_inline: AtomicBool::new(true), ..GatedEngine::default() })
    }

    pub(in crate::storage) fn shut(&self, shut: bool) {
        *self.shut.lock() = shut;
        self.opened.notify_all();
    }
}

impl Engine for GatedEngine {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.memory.get(space, key)
    }

    fn commit(&self, writes: &[Write], sync: bool) -> Result<(), StorageError> {
        assert!(!self.panics.load(Ordering::Relaxed), "injected panic");
        self.commits.lock().push(writes.to_vec());
        self.threads.lock().push(std::thread::current().name().unwrap_or_default().to_owned());
        let mut shut = self.shut.lock();
        while *shut {
            self.opened.wait(&mut shut);
        }
        self.memory.commit(writes, sync)
    }

    fn write_blobs_ahead(&self, record: &KeyValue, _sync: bool) {
        assert_eq!(record.key(), b"large");
        let _held_up = self.preparing.lock();
    }

    fn can_commit_inline(&self) -> bool {
        self.commits_inline.load(Ordering::Relaxed)
    }

    fn is_full(&self) -> bool {
        self.is_full.load(Ordering::Relaxed)
    }

    fn sync(&self) -> Result<(), StorageError> {
        let number = self.syncs_begun.fetch_add(1, Ordering::Relaxed) + 1;
        let _held_up = self.syncing.lock();
        if number == self.failing_sync.load(Ordering::Relaxed) {
            return Err(StorageError::write("injected failure"));
        }
        self.memory.sync()
    }

    fn scan(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.memory.scan(space, from, to, visit)
    }

    fn disk_bytes(&self) -> u64 {
        self.memory.disk_bytes()
    }
}

pub(in crate::storage) fn store(engine: Arc<dyn Engine>, fsync: Fsync, inline: bool) -> Store {
    let settings = StoreSettings { fsync, inline, queued_bytes_max: 1000, ..StoreSettings::default() };
    Store::new(engine, settings, None, CommitId::default()).unwrap()
}

/// Creates a store with threads on a [`GatedEngine`].
pub(in crate::storage) fn gated(fsync: Fsync) -> (Arc<GatedEngine>, Store) {
    let engine = GatedEngine::new();
    (engine.clone(), store(engine, fsync, false))
}

fn put(store: &Store, batch: &mut Batch, key: &'static str, value: &'static str) {
    store.update(batch, key.as_bytes(), |_| ((), Some(KeyValue::copied(key, value)))).unwrap();
}

fn keep(store: &Store, batch: &mut Batch, key: &'static str) -> Option<Bytes> {
    store.update(batch, key.as_bytes(), |old| (old, None)).unwrap()
}

pub(in crate::storage) fn submit(store: &Store, batch: Batch, sync: bool) -> Awaited {
    let (sender, receiver) = channel();
    store.submit(batch, sync, Box::new(move |result| drop(sender.send(result))));
    receiver
}

pub(in crate::storage) fn outcome_of(receiver: &Awaited) -> Result<Committed, StorageError> {
    receiver.recv_timeout(Duration::from_secs(5)).unwrap()
}

/// Submits a batch with one write.
fn submit_put(store: &Store, key: &'static str, value: &'static str) -> Awaited {
    submit(store, batch_with(store, key, value), false)
}

/// Whether a batch is durable, and the number of its commit.
fn progress_of(receiver: &Awaited) -> Result<(bool, u64), StorageError> {
    outcome_of(receiver).map(|committed| (committed.durable, committed.number))
}

fn is_ready(future: impl Future<Output = ()>) -> bool {
    matches!(pin!(future).poll(&mut Context::from_waker(Waker::noop())), Poll::Ready(()))
}

/// Shuts the gate and waits until the commit thread blocks on it.
fn stand_at_gate(engine: &GatedEngine, store: &Store) -> Awaited {
    engine.shut(true);
    let before = engine.commits.lock().len();
    let receiver = submit_put(store, "gate", "shut");
    while engine.commits.lock().len() == before {
        std::thread::yield_now();
    }
    receiver
}

#[test]
fn changes_are_visible_at_once_and_a_group_writes_each_key_once() {
    let (engine, store) = gated(Fsync::Always);
    let gate = stand_at_gate(&engine, &store);
    let mut receivers = Vec::new();
    for value in ["1", "2", "3"] {
        let mut batch = Batch::new();
        put(&store, &mut batch, "a", value);
        put(&store, &mut batch, "b", value);
        store.put_meta(&mut batch, Keyspace::Hints, "h".into(), Some(value.into()));
        receivers.push(submit(&store, batch, false));
        assert_eq!(store.get(b"a").unwrap(), Some(value.into()));
    }
    assert_eq!(engine.get(Keyspace::Objects, b"a").unwrap(), None);
    assert!(receivers.iter().all(|receiver| receiver.try_recv().is_err()));
    engine.shut(false);
    assert_eq!(progress_of(&gate), Ok((true, 1)));
    for receiver in &receivers {
        assert_eq!(progress_of(receiver), Ok((true, 2)));
    }
    let commits = engine.commits.lock();
    let keys: Vec<_> = commits[1].iter().map(|write| (write.key(), write.space)).collect();
    assert_eq!(
        keys,
        [
            (&b"a"[..], Keyspace::Objects),
            (b"b", Keyspace::Objects),
            (b"h", Keyspace::Hints),
            (&COMMIT_ID_KEY, Keyspace::Meta)
        ]
    );
    assert!(commits[1][..3].iter().all(|write| write.value() == Some(b"3")));
    let stats = store.stats();
    assert_eq!((stats.commits, stats.syncs, stats.commit_keys_last, stats.submissions), (2, 2, 3, 4));
    assert_eq!((stats.queued_bytes, stats.uncommitted_keys), (0, 0));
}

#[test]
fn a_batch_that_reads_an_unsubmitted_value_commits_it() {
    let (engine, store) = gated(Fsync::No);
    let (writer, mut looker) = (batch_with(&store, "a", "1"), Batch::new());
    assert_eq!(keep(&store, &mut looker, "a"), Some("1".into()));
    let looked = submit(&store, looker, true);
    assert_eq!(progress_of(&looked), Ok((true, 1)));
    assert_eq!(engine.memory.crash(0), 0);
    assert_eq!(engine.get(Keyspace::Objects, b"a").unwrap(), Some("1".into()));
    assert_eq!(progress_of(&submit(&store, writer, false)), Ok((true, 1)));

    let mut nothing = Batch::new();
    keep(&store, &mut nothing, "a");
    assert!(nothing.is_empty(), "a committed record needs no barrier");
}

#[test]
fn a_key_is_committed_in_edit_order_regardless_of_submission_order() {
    let (engine, store) = gated(Fsync::No);
    let (first, second) = (batch_with(&store, "a", "1"), batch_with(&store, "a", "2"));
    outcome_of(&submit(&store, second, false)).unwrap();
    outcome_of(&submit(&store, first, false)).unwrap();
    assert_eq!(engine.get(Keyspace::Objects, b"a").unwrap(), Some("2".into()));
    assert_eq!(store.get(b"a").unwrap(), Some("2".into()));
}

#[test]
fn a_failed_group_is_rolled_back_and_fails_dependent_batches() {
    let engine = Arc::new(MemoryEngine::new());
    let store = store(engine.clone(), Fsync::Always, false);
    let (writer, mut looker) = (batch_with(&store, "a", "1"), Batch::new());
    keep(&store, &mut looker, "a");
    engine.refuse_writes(true);
    assert!(matches!(outcome_of(&submit(&store, writer, false)), Err(StorageError::Write { .. })));
    assert_eq!(store.get(b"a").unwrap(), None);
    engine.refuse_writes(false);
    assert_eq!(outcome_of(&submit(&store, looker, false)), Err(StorageError::Overtaken));
    assert_eq!(progress_of(&submit_put(&store, "a", "2")), Ok((true, 1)));
    assert_eq!(store.stats().failures, 1);
}

#[test]
fn a_commit_is_reported_as_durable_only_after_an_fsync() {
    let engine = Arc::new(MemoryEngine::with_crashes());
    let store = store(engine.clone(), Fsync::No, false);
    assert_eq!(progress_of(&submit_put(&store, "a", "1")), Ok((false, 1)));
    assert!(is_ready(store.durable(0)) && !is_ready(store.durable(1)));
    assert_eq!(progress_of(&submit(&store, Batch::new(), true)), Ok((true, 1)));
    assert!(is_ready(store.durable(1)));
    outcome_of(&submit_put(&store, "a", "2")).unwrap();
    store.set_fsync(Fsync::EverySec);
    assert!(!outcome_of(&submit_put(&store, "b", "2")).unwrap().durable);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let waited = runtime.block_on(async { tokio::time::timeout(Duration::from_secs(5), store.durable(3)).await });
    assert!(waited.is_ok(), "everysec fsyncs without a request");
    assert_eq!(engine.crash(0), 0);
}

#[test]
fn commits_continue_during_a_periodic_fsync_unless_it_hangs() {
    let engine = GatedEngine::new();
    let held_up = engine.syncing.lock();
    let store = store(engine.clone(), Fsync::EverySec, false);
    let begun = std::time::Instant::now();
    let mut heard_since = Vec::new();
    let waiting = loop {
        let receiver = submit_put(&store, "a", "1");
        match receiver.recv_timeout(Duration::from_millis(300)) {
            Ok(committed) => heard_since.push((begun.elapsed(), committed.unwrap().number)),
            Err(_) => break receiver,
        }
        std::thread::sleep(Duration::from_millis(5));
        assert!(begun.elapsed() < Duration::from_secs(60), "commits never waited for the fsync");
    };
    let (last, number) = *heard_since.last().unwrap();
    assert!(
        last > Duration::from_secs(2),
        "a sync is due after one second and may take two; commits ended after {last:?}"
    );
    assert!(!is_ready(store.durable(1)) && store.stats().syncs == 0);
    drop(held_up);
    outcome_of(&waiting).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let waited = runtime.block_on(async { tokio::time::timeout(Duration::from_secs(5), store.durable(number)).await });
    assert!(waited.is_ok(), "commits made during the fsync are fsynced too");
    store.stop();
    assert_eq!(engine.memory.crash(0), 0);
}

/// Submits two batches that need an fsync while fsyncs are blocked. The second is written during the first one's fsync.
fn two_waiters(store: &Store) -> [Awaited; 2] {
    ["first", "second"].map(|key| {
        let waiter = submit(store, batch_with(store, key, "1"), true);
        assert!(!outcome_of(&submit_put(store, "plain", key)).unwrap().durable);
        assert!(waiter.try_recv().is_err());
        waiter
    })
}

#[test]
fn only_batches_that_need_an_fsync_wait_and_none_relies_on_an_earlier_one() {
    let (engine, store) = gated(Fsync::No);
    let held_up = engine.syncing.lock();
    let waiters = two_waiters(&store);
    drop(held_up);
    assert!(waiters.iter().all(|waiter| outcome_of(waiter).unwrap().durable));
    assert_eq!((store.stats().syncs, store.stats().queued_bytes, engine.memory.crash(0)), (2, 0, 0));
}

#[test]
fn a_failed_fsync_also_fails_the_batches_that_were_written_during_it() {
    let (engine, store) = gated(Fsync::No);
    let held_up = engine.syncing.lock();
    let waiters = two_waiters(&store);
    engine.memory.refuse_writes(true);
    drop(held_up);
    assert!(waiters.iter().all(|waiter| outcome_of(waiter).is_err_and(|error| error.is_in_doubt())));
    assert_eq!((store.stats().sync_failures, store.stats().queued_bytes), (1, 0));
}

#[test]
fn an_unhurried_batch_gets_its_fsync_from_an_idle_or_closing_store() {
    let (engine, store) = gated(Fsync::No);
    let write = |value| {
        let mut batch = Batch::unhurried(20);
        put(&store, &mut batch, "a", value);
        submit(&store, batch, true)
    };
    for value in ["1", "2"] {
        // A slow fsync lengthens the next delay.
        let (held_up, waiter) = (engine.syncing.lock(), write(value));
        assert!(waiter.recv_timeout(Duration::from_millis(100)).is_err());
        drop(held_up);
        assert!(outcome_of(&waiter).unwrap().durable);
    }
    let last = write("3");
    drop(store);
    assert_eq!((outcome_of(&last).unwrap().durable, engine.memory.crash(0)), (true, 0));
}

#[test]
fn callers_wait_while_the_queue_is_full() {
    let (engine, store) = gated(Fsync::No);
    let gate = stand_at_gate(&engine, &store);
    assert!(is_ready(store.wait_for_capacity()));
    let receiver = submit(&store, batch_with(&store, "big", [0; 2000]), false);
    let mut waiting = pin!(store.wait_for_capacity());
    let mut context = Context::from_waker(Waker::noop());
    assert!(waiting.as_mut().poll(&mut context).is_pending());
    engine.shut(false);
    outcome_of(&gate).unwrap();
    outcome_of(&receiver).unwrap();
    assert!(waiting.poll(&mut context).is_ready());
}

#[test]
fn a_panic_on_the_commit_thread_releases_all_waiters() {
    let engine = GatedEngine::new();
    engine.panics.store(true, Ordering::Relaxed);
    let store = store(engine, Fsync::No, false);
    let batches = ["a", "b", "c"].map(|key| batch_with(&store, key, [0; 2000]));
    let waiting = store.wait_for_capacity();
    let waiting_for = batches.map(|batch| submit(&store, batch, false));
    waiting_for.iter().for_each(|receiver| assert!(outcome_of(receiver).is_err()));
    assert!(store.commit_barrier().is_err() && !store.is_writable());
    assert!(is_ready(waiting), "a failed store must not wait for queue capacity");
}

#[test]
fn a_dropped_batch_is_committed_and_a_stopped_store_refuses_writes() {
    let engine = Arc::new(MemoryEngine::with_crashes());
    let store = store(engine.clone(), Fsync::No, false);
    drop(batch_with(&store, "a", "1"));
    let late = batch_with(&store, "b", "1");
    store.stop();
    assert_eq!(engine.crash(0), 0, "stopping fsyncs all commits");
    assert_eq!(engine.get(Keyspace::Objects, b"a").unwrap(), Some("1".into()));
    assert_eq!(outcome_of(&submit(&store, late, false)), Err(StorageError::Stopped));
    assert_eq!(store.commit_barrier(), Err(StorageError::Stopped));
    let edited = store.update(&mut Batch::new(), b"c", |_| ((), Some(KeyValue::copied("c", "1"))));
    assert_eq!(edited, Err(StorageError::Stopped));
}

#[test]
fn a_panic_in_a_completion_does_not_end_the_thread_and_a_bad_key_fails_only_its_batch() {
    let store = store(Arc::new(MemoryEngine::new()), Fsync::No, false);
    let batch = batch_with(&store, "a", "1");
    store.submit(batch, false, Box::new(|_| std::panic::resume_unwind(Box::new("on purpose"))));
    assert_eq!(store.commit_barrier(), Ok(()));
    let mut batch = Batch::new();
    store.put_meta(&mut batch, Keyspace::Hints, Bytes::new(), None);
    store.put_meta(&mut batch, Keyspace::Hints, "h".into(), Some("1".into()));
    assert_eq!(outcome_of(&submit(&store, batch, false)), Err(StorageError::KeyLength { bytes: 0 }));
    assert_eq!(store.get_other(Keyspace::Hints, b"h"), Ok(None));
    let edited = store.update(&mut Batch::new(), b"", |_| ((), None));
    assert_eq!(edited, Err(StorageError::KeyLength { bytes: 0 }));
}

/// Runs an inline committer on its own runtime, until the returned runtime is dropped.
pub(in crate::storage) fn spawn_inline_committer(store: &Store) -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).thread_name("runtime").enable_time().build().unwrap();
    runtime.spawn(store.run_inline());
    runtime
}

#[test]
fn concurrent_increments_lose_no_updates() {
    count_up(false);
    count_up(true);
}

fn count_up(with_inline_committer: bool) {
    const THREADS: u64 = 4;
    const ROUNDS: u64 = 300;
    let engine = Arc::new(MemoryEngine::with_crashes());
    let store = store(engine.clone(), Fsync::EverySec, false);
    let _inline_committer = with_inline_committer.then(|| spawn_inline_committer(&store));
    let number = |bytes: &Bytes| u64::from_be_bytes(bytes[..].try_into().unwrap());
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            let store = &store;
            scope.spawn(move || {
                for round in 0..ROUNDS {
                    let mut batch = Batch::new();
                    let key = [b'k', ((thread + round) % 3) as u8];
                    store
                        .update(&mut batch, &key, |old| {
                            let next = old.as_ref().map_or(0, number) + 1;
                            ((), Some(KeyValue::copied(key, next.to_be_bytes())))
                        })
                        .unwrap();
                    let seen = store.get(&key).unwrap().as_ref().map(number);
                    assert!(seen.is_some());
                    let receiver = submit(store, batch, round % 50 == 0);
                    if round % 7 == 0 {
                        outcome_of(&receiver).unwrap();
                    }
                }
            });
        }
    });
    store.commit_barrier().unwrap();
    let sum: u64 = (0..3u8).map(|n| number(&engine.get(Keyspace::Objects, &[b'k', n]).unwrap().unwrap())).sum();
    assert_eq!(sum, THREADS * ROUNDS);
    assert_eq!(store.stats().uncommitted_keys, 0);
}

#[test]
fn only_light_work_overtakes_a_large_record() {
    let (engine, store) = gated(Fsync::No);
    store.commit_barrier().unwrap();
    let held_up = engine.preparing.lock();
    let large = Bytes::from(vec![1; 2 << 20]);
    let large_done = submit(&store, batch_with(&store, "large", &large), false);

    let mut batch = Batch::new();
    store.put_meta(&mut batch, Keyspace::Hints, "hint".into(), Some("1".into()));
    let hint_done = submit(&store, batch, false);
    let synced = submit(&store, Batch::new(), true);
    outcome_of(&submit_put(&store, "light", "1")).unwrap();
    assert!([&large_done, &hint_done, &synced].iter().all(|done| done.try_recv().is_err()));
    assert_eq!(engine.get(Keyspace::Objects, b"large").unwrap(), None);

    drop(held_up);
    outcome_of(&large_done).unwrap();
    outcome_of(&hint_done).unwrap();
    assert!(outcome_of(&synced).unwrap().durable);
    assert_eq!(engine.get(Keyspace::Objects, b"large").unwrap(), Some(large));
    let committed = engine.commits.lock().concat();
    let place = |key: &[u8]| committed.iter().position(|write| write.key() == key).unwrap();
    assert!(place(b"light") < place(b"large") && place(b"large") < place(b"hint"));
}

#[test]
fn a_stop_waits_for_large_records() {
    let (engine, store) = gated(Fsync::No);
    store.commit_barrier().unwrap();
    let large = Bytes::from(vec![1; 2 << 20]);
    let done = submit(&store, batch_with(&store, "large", &large), false);
    store.stop();
    outcome_of(&done).unwrap();
    assert_eq!(engine.get(Keyspace::Objects, b"large").unwrap(), Some(large));
}

#[cfg(test)]
mod model;

#[test]
fn a_batch_that_touches_part_of_an_atomic_batch_commits_all_of_it() {
    let engine = Arc::new(MemoryEngine::new());
    let store = store(engine.clone(), Fsync::No, true);
    let mut unsubmitted = Vec::new();
    for keys in [["c", "d"], ["b", "c"], ["a", "b"], ["x", "y"]] {
        let mut batch = Batch::new();
        store.atomically(&mut batch, |batch| keys.into_iter().for_each(|key| put(&store, batch, key, "new")));
        unsubmitted.push(batch);
    }
    let mut other = Batch::new();
    keep(&store, &mut other, "a");
    outcome_of(&submit(&store, other, false)).unwrap();
    let is_committed = |key: &str| engine.get(Keyspace::Objects, key.as_bytes()).unwrap().is_some();
    assert_eq!(["a", "b", "c", "d", "x", "y"].map(is_committed), [true, true, true, true, false, false]);
    drop(unsubmitted);
    assert!(store.shared.atomic_batches.lock().is_empty());
}

#[test]
fn other_keys_are_committed_while_a_large_atomic_batch_is_edited() {
    let engine = Arc::new(MemoryEngine::new());
    let store = store(engine.clone(), Fsync::No, false);
    let is_committed = |key: &str| engine.get(Keyspace::Objects, key.as_bytes()).unwrap().is_some();
    let mut large = Batch::new();
    let overlapping = store.atomically_on(&mut large, ["a", "b"].map(Bytes::from).into_iter().collect(), |large| {
        put(&store, large, "a", "new");
        outcome_of(&submit_put(&store, "x", "new")).unwrap();
        assert_eq!(["a", "x"].map(is_committed), [false, true]);
        let mut overlapping = Batch::new();
        keep(&store, &mut overlapping, "a");
        let done = submit(&store, overlapping, false);
        assert!(done.recv_timeout(std::time::Duration::from_millis(50)).is_err());
        put(&store, large, "b", "new");
        done
    });
    outcome_of(&overlapping).unwrap();
    assert_eq!(["a", "b"].map(is_committed), [true, true]);
}
