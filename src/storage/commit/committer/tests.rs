//! Tests of the inline committer: which batches it commits, which it leaves to the commit thread, and that no batch
//! waits for a task that is not running.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::tests::{
    Awaited, GatedEngine, gated, outcome_of, spawn_inline_committer, store, submit,
};
use crate::storage::commit::store::{Fsync, Store};
use crate::storage::commit::unsynced::NotSynced;
use crate::storage::engine::{FSYNCS_MAX, Keyspace};
use crate::storage::key_value::KeyValue;
use crate::storage::memory::MemoryEngine;
use crate::storage::test_support::batch_with;

fn one(store: &Store) -> Batch {
    batch_with(store, "a", "1")
}

/// The name of the thread that commits a batch.
fn committed_by(engine: &GatedEngine, store: &Store, batch: Batch, sync: bool) -> String {
    outcome_of(&submit(store, batch, sync)).unwrap();
    engine.threads.lock().last().unwrap().clone()
}

/// Waits until the inline committer is running and commits a batch.
fn wait_for_inline_committer(engine: &GatedEngine, store: &Store) -> Duration {
    let begun = Instant::now();
    while committed_by(engine, store, one(store), false) != "runtime" {
        assert!(begun.elapsed() < Duration::from_secs(10), "the inline committer did not start");
        std::thread::sleep(Duration::from_millis(10));
    }
    begun.elapsed()
}

/// Creates a store whose inline committer runs until the returned runtime is dropped.
fn running(fsync: Fsync) -> (Arc<GatedEngine>, Store, tokio::runtime::Runtime) {
    let (engine, store) = gated(fsync);
    let runtime = spawn_inline_committer(&store);
    wait_for_inline_committer(&engine, &store);
    (engine, store, runtime)
}

/// Waits until `count` commits have started.
fn until_committed(engine: &GatedEngine, count: usize) {
    let begun = Instant::now();
    while engine.threads.lock().len() < count {
        assert!(begun.elapsed() < Duration::from_secs(5), "the commit did not start");
        std::thread::yield_now();
    }
}

#[test]
fn only_light_work_is_committed_inline() {
    let (engine, store) = gated(Fsync::No);
    assert_eq!(committed_by(&engine, &store, one(&store), false), "commit", "no inline committer is running");
    let inline_committer = spawn_inline_committer(&store);
    wait_for_inline_committer(&engine, &store);
    let by = |batch, sync| committed_by(&engine, &store, batch, sync);
    assert_eq!(by(one(&store), true), "commit", "the batch needs an fsync");

    let mut batch = one(&store);
    store.put_meta(&mut batch, Keyspace::Hints, "h".into(), Some("1".into()));
    assert_eq!(by(batch, false), "commit", "a hint needs an engine lookup");

    let mut batch = Batch::new();
    for at in 0..1100 {
        let key = format!("{at}");
        store.update(&mut batch, key.as_bytes(), |_| ((), Some(KeyValue::copied(&key, [0; 1000])))).unwrap();
    }
    assert_eq!(by(batch, false), "commit", "the batch is larger than 1 MiB");

    engine.commits_inline.store(false, Ordering::Relaxed);
    assert_eq!(by(one(&store), false), "commit", "the engine cannot commit inline");
    engine.commits_inline.store(true, Ordering::Relaxed);
    wait_for_inline_committer(&engine, &store);

    drop(inline_committer);
    assert_eq!(by(one(&store), false), "commit", "the inline committer has stopped");
}

#[test]
fn batches_from_ready_tasks_share_one_commit_and_complete_in_order() {
    let (engine, store, runtime) = running(Fsync::No);
    let store = Arc::new(store);
    let before = engine.threads.lock().len();
    let (deliver, results) = std::sync::mpsc::channel();
    let submitted = Arc::new(parking_lot::Mutex::new(Vec::new()));
    let (noted, shared) = (submitted.clone(), store.clone());
    runtime.spawn(async move {
        for at in 0..5 {
            let (store, deliver, submitted) = (shared.clone(), deliver.clone(), noted.clone());
            tokio::spawn(async move {
                submitted.lock().push(at);
                store.submit(one(&store), false, Box::new(move |_| deliver.send(at).unwrap()));
            });
        }
    });
    let results: Vec<i32> = results.iter().collect();
    assert_eq!((results.len(), &results), (5, &*submitted.lock()));
    assert_eq!(engine.threads.lock()[before..], ["runtime"]);
}

#[test]
fn the_commit_thread_takes_over_during_an_fsync() {
    let (engine, store, _inline_committer) = running(Fsync::EverySec);
    let held_up = engine.syncing.lock();
    let begun = Instant::now();
    while (0..20).any(|_| committed_by(&engine, &store, one(&store), false) != "commit") {
        assert!(begun.elapsed() < Duration::from_secs(10), "a sync is due every second");
        std::thread::sleep(Duration::from_millis(10));
    }
    drop(held_up);
    wait_for_inline_committer(&engine, &store);
}

/// Submits a batch, and waits until it is in the log.
fn written(engine: &GatedEngine, store: &Store, key: &str) -> Awaited {
    let before = engine.threads.lock().len();
    let receiver = submit(store, batch_with(store, key, "1"), false);
    until_committed(engine, before + 1);
    receiver
}

/// Waits until `count` fsyncs have started.
fn until_syncing(engine: &GatedEngine, count: usize) {
    let begun = Instant::now();
    while engine.syncs_begun.load(Ordering::Relaxed) < count {
        assert!(begun.elapsed() < Duration::from_secs(5), "the fsync did not start");
        std::thread::yield_now();
    }
}

#[test]
fn three_fsyncs_overlap_and_later_batches_share_the_next_one() {
    let (engine, store, _inline_committer) = running(Fsync::Always);
    let (before, held_up) = (engine.syncs_begun.load(Ordering::Relaxed), engine.syncing.lock());
    let receivers = ["a", "b", "c", "d", "e"].map(|key| written(&engine, &store, key));
    until_syncing(&engine, before + FSYNCS_MAX);
    assert!(receivers[0].recv_timeout(Duration::from_millis(50)).is_err(), "no fsync has finished");
    drop(held_up);
    assert!(receivers.iter().all(|receiver| outcome_of(receiver).unwrap().durable));
    assert_eq!(engine.syncs_begun.load(Ordering::Relaxed), before + FSYNCS_MAX + 1);
}

#[test]
fn a_failed_fsync_fails_those_beside_it_and_the_readers_of_their_keys() {
    let (engine, store, _inline_committer) = running(Fsync::Always);
    let (before, held_up) = (engine.syncs_begun.load(Ordering::Relaxed), engine.syncing.lock());
    engine.failing_sync.store(before + 1, Ordering::Relaxed);
    let first = written(&engine, &store, "first");
    until_syncing(&engine, before + 1);
    let second = written(&engine, &store, "second");
    until_syncing(&engine, before + 2);
    let read = store.unsynced(b"second").unwrap();
    assert!(read.outcome().is_none() && store.unsynced(b"a").is_none(), "only the changed keys have to wait");
    drop(held_up);
    assert!(outcome_of(&first).is_err() && outcome_of(&second).is_err());
    assert_eq!(read.outcome(), Some(Err(NotSynced)));
    outcome_of(&submit(&store, one(&store), false)).unwrap();
    assert!(store.all_unsynced().is_empty(), "a later fsync has saved both keys");
}

#[test]
fn a_background_batch_needs_no_fsync() {
    let (engine, store, _inline_committer) = running(Fsync::Always);
    let _held_up = engine.syncing.lock();
    let mut batch = Batch::background();
    store.update(&mut batch, b"key", |_| ((), Some(KeyValue::copied("key", "1")))).unwrap();
    assert!(store.unsynced(b"key").is_none());
    assert!(!outcome_of(&submit(&store, batch, false)).unwrap().durable);
}

#[test]
fn the_commit_thread_completes_a_held_group_in_order() {
    for leaves in [true, false] {
        let (engine, store, inline_committer) = running(Fsync::Always);
        let before = engine.threads.lock().len();
        let held_up = engine.syncing.lock();
        let (deliver, results) = std::sync::mpsc::channel();
        let submit = |at: u32, sync| {
            let deliver = deliver.clone();
            store.submit(one(&store), sync, Box::new(move |result| deliver.send((at, result.is_ok())).unwrap()));
        };
        submit(1, false);
        until_committed(&engine, before + 1);
        // This submission wakes the commit thread.
        submit(2, true);
        if leaves {
            drop(inline_committer);
        }
        drop(held_up);
        let receiver = || results.recv_timeout(Duration::from_secs(5)).unwrap();
        assert_eq!([receiver(), receiver()], [(1, true), (2, true)]);
    }
}

#[test]
fn a_failed_fsync_is_reported_to_the_submitter() {
    let (engine, store, _inline_committer) = running(Fsync::Always);
    let (before, losses) = (engine.threads.lock().len(), store.losses());
    let held_up = engine.syncing.lock();
    let first = submit(&store, one(&store), false);
    until_committed(&engine, before + 1);
    engine.memory.refuse_writes(true);
    drop(held_up);
    assert!(outcome_of(&first).is_err_and(|error| error.is_in_doubt()));
    assert_eq!(store.losses(), losses + 1);
    engine.memory.refuse_writes(false);
    outcome_of(&submit(&store, one(&store), false)).unwrap();
}

#[test]
fn the_commit_thread_takes_over_when_the_inline_committer_stops() {
    let store = store(Arc::new(MemoryEngine::new()), Fsync::No, false);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    runtime.spawn(store.run_inline());
    runtime.block_on(tokio::task::yield_now());
    let receiver = submit(&store, one(&store), false);
    assert!(receiver.recv_timeout(Duration::from_millis(50)).is_err(), "the inline committer has not been woken");
    drop(runtime);
    outcome_of(&receiver).unwrap();
}

#[test]
fn a_barrier_on_the_inline_committer_thread_does_not_deadlock() {
    let store = Arc::new(store(Arc::new(MemoryEngine::new()), Fsync::No, false));
    let runtime = spawn_inline_committer(&store);
    let (results, receiver) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        store.submit(one(&store), false, Box::new(|_| ()));
        results.send(store.commit_barrier()).unwrap();
    });
    assert_eq!(receiver.recv_timeout(Duration::from_secs(5)), Ok(Ok(())));
}

#[test]
fn a_wait_for_an_fsync_on_the_inline_committer_thread_does_not_deadlock() {
    let (engine, store, runtime) = running(Fsync::Always);
    let (store, held_up) = (Arc::new(store), engine.syncing.lock());
    let first = written(&engine, &store, "first");
    let (results, receiver) = std::sync::mpsc::channel();
    runtime.spawn(async move {
        results.send(None).unwrap();
        results.send(Some(store.sync())).unwrap();
    });
    assert_eq!(receiver.recv(), Ok(None));
    drop(held_up);
    assert_eq!(receiver.recv_timeout(Duration::from_secs(5)), Ok(Some(Ok(()))));
    outcome_of(&first).unwrap();
}

#[test]
fn a_slow_commit_pauses_the_inline_committer_for_a_second() {
    let (engine, store, _inline_committer) = running(Fsync::No);
    engine.shut(true);
    let slow = submit(&store, one(&store), false);
    std::thread::sleep(Duration::from_millis(60));
    let begun = Instant::now();
    engine.shut(false);
    outcome_of(&slow).unwrap();
    // The inline committer reports the outcome before it pauses.
    std::thread::sleep(Duration::from_millis(50));
    assert_eq!(committed_by(&engine, &store, one(&store), false), "commit");
    wait_for_inline_committer(&engine, &store);
    assert!(begun.elapsed() >= Duration::from_secs(1));
}

#[test]
fn an_inline_completion_callback_can_drop_the_store() {
    let engine = Arc::new(MemoryEngine::with_crashes());
    let store = store(engine.clone(), Fsync::No, false);
    let _inline_committer = spawn_inline_committer(&store);
    let batch = one(&store);
    let (results, receiver) = std::sync::mpsc::channel();
    let shared = Arc::new(store);
    let last = shared.clone();
    shared.submit(
        batch,
        false,
        Box::new(move |result| {
            // Wait until this callback holds the last reference.
            while Arc::strong_count(&last) > 1 {
                std::thread::yield_now();
            }
            drop(last);
            results.send(result).unwrap();
        }),
    );
    drop(shared);
    assert!(receiver.recv_timeout(Duration::from_secs(5)).unwrap().is_ok());
}
