//! Tests of how the store handles a failing engine.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::Reopened;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::tests::{outcome_of, submit};
use crate::storage::commit::store::{Fsync, Store, StoreSettings};
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::commit_id::CommitId;
use crate::storage::engine::{Engine, Keyspace, Write};
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::storage::memory::MemoryEngine;
use crate::storage::reopen::Reopenable;
use crate::storage::test_support::wait_until;

/// A store on a disk that outlives its engine, with hooks to observe and control reopening.
struct Bench {
    disk: Arc<MemoryEngine>,
    store: Store,
    notifications: Arc<Mutex<Vec<Reopened>>>,
    opened: Arc<AtomicUsize>,
    refuses_to_open: Arc<AtomicBool>,
}

fn bench(fsync: Fsync, loses_on_opening: bool, data_dir: Option<Arc<DataDir>>) -> Bench {
    let disk = Arc::new(MemoryEngine::with_crashes());
    let (opened, refuses_to_open) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let (again, counted, refuses) = (disk.clone(), opened.clone(), refuses_to_open.clone());
    let open = move || {
        counted.fetch_add(1, Ordering::Relaxed);
        if refuses.load(Ordering::Relaxed) {
            return Err("told to refuse".to_owned());
        }
        if loses_on_opening {
            again.commit(&[Write::remove(Keyspace::Objects, "a")], true).unwrap();
        }
        Ok(again.clone() as Arc<dyn Engine>)
    };
    let engine = Reopenable::new(disk.clone(), Box::new(open));
    let settings = StoreSettings { fsync, ..StoreSettings::default() };
    let store = Store::new(Arc::new(engine), settings, data_dir, CommitId::default()).unwrap();
    let notifications = Arc::new(Mutex::new(Vec::new()));
    let receiver = notifications.clone();
    store.on_reopened(Box::new(move |reopened| receiver.lock().push(reopened)));
    Bench { disk, store, notifications, opened, refuses_to_open }
}

fn put(store: &Store, key: &'static str) -> Result<(), StorageError> {
    let mut batch = Batch::new();
    store.update(&mut batch, key.as_bytes(), |_| ((), Some(KeyValue::copied(key, "v"))))?;
    outcome_of(&submit(store, batch, false)).map(drop)
}

impl Bench {
    /// Lets the disk fail during one call, and checks that the call fails.
    fn fail(&self, call: impl FnOnce(&Store) -> Result<(), StorageError>) {
        self.disk.refuse_writes(true);
        call(&self.store).unwrap_err();
        self.disk.refuse_writes(false);
    }
}

#[test]
fn a_disk_error_makes_the_store_read_only_until_it_reopens() {
    let bench = bench(Fsync::Always, false, None);
    put(&bench.store, "a").unwrap();
    bench.disk.refuse_writes(true);
    assert!(matches!(put(&bench.store, "b"), Err(StorageError::Write { .. })), "the outcome is unknown");
    assert_eq!(put(&bench.store, "c"), Err(StorageError::Poisoned), "refused before anything is changed");
    assert!(!bench.store.is_writable());
    assert_eq!(bench.store.get(b"a").unwrap(), Some("v".into()));
    std::thread::sleep(Duration::from_millis(400));
    assert_eq!(bench.opened.load(Ordering::Relaxed), 0, "the engine stays open until its data is durable");
    assert_eq!(bench.store.get(b"a").unwrap(), Some("v".into()));
    bench.disk.refuse_writes(false);
    wait_until("the store accepts writes again", || bench.store.is_writable());
    put(&bench.store, "d").unwrap();
    assert_eq!((bench.store.get(b"a").unwrap(), bench.store.get(b"b").unwrap()), (Some("v".into()), None));
    assert!(bench.notifications.lock().iter().all(|reopened| !reopened.lost));
    let stats = bench.store.stats();
    assert_eq!((stats.broken, stats.recoveries), (false, 1));
}

#[test]
fn reopening_detects_and_records_a_lost_acknowledged_write() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Arc::new(DataDir::open(dir.path(), "c", None).unwrap());
    let bench = bench(Fsync::No, true, Some(data_dir.clone()));
    put(&bench.store, "a").unwrap();
    bench.fail(|store| put(store, "failed"));
    wait_until("the store accepts writes again", || bench.store.is_writable());
    assert_eq!(bench.notifications.lock().as_slice(), [Reopened { lost: true }]);
    assert!(data_dir.loss_found().unwrap());
    assert_eq!(bench.store.get(b"a").unwrap(), None, "the write is really lost");
}

#[test]
fn data_from_a_failed_fsync_is_durable_before_writes_resume() {
    let bench = bench(Fsync::No, false, None);
    put(&bench.store, "acknowledged").unwrap();
    bench.fail(Store::sync);
    wait_until("the store accepts writes again", || bench.store.is_writable());
    assert_eq!(bench.disk.crash(0), 0, "every write was reported as durable");
    assert_eq!(bench.disk.get(Keyspace::Objects, b"acknowledged").unwrap(), Some("v".into()));
}

#[test]
fn stopping_a_failed_store_makes_its_commits_durable() {
    let bench = bench(Fsync::No, false, None);
    put(&bench.store, "acknowledged").unwrap();
    bench.fail(Store::sync);
    bench.store.stop();
    assert_eq!((bench.opened.load(Ordering::Relaxed), bench.disk.crash(0)), (0, 0));
    assert_eq!(bench.disk.get(Keyspace::Objects, b"acknowledged").unwrap(), Some("v".into()));
}

#[test]
fn reopening_detects_an_outdated_commit_id() {
    let bench = bench(Fsync::Always, false, None);
    put(&bench.store, "a").unwrap();
    bench.fail(|store| put(store, "b"));
    // Keep the record, but replace the engine's commit id with an older one.
    let older = CommitId { number: 0, checksum: 7 }.write();
    bench.disk.commit(&[older], true).unwrap();
    wait_until("the store accepts writes again", || bench.store.is_writable());
    assert_eq!(bench.notifications.lock().as_slice(), [Reopened { lost: true }]);
    put(&bench.store, "c").unwrap();
}

#[test]
fn reads_fail_immediately_until_the_engine_reopens() {
    let bench = bench(Fsync::Always, false, None);
    put(&bench.store, "a").unwrap();
    bench.refuses_to_open.store(true, Ordering::Relaxed);
    bench.fail(|store| put(store, "b"));
    wait_until("the engine is closed", || bench.store.get(b"a") == Err(StorageError::Closed));
    bench.refuses_to_open.store(false, Ordering::Relaxed);
    wait_until("the store accepts writes again", || bench.store.is_writable());
    assert_eq!(bench.store.get(b"a").unwrap(), Some("v".into()));
    assert_eq!(bench.notifications.lock().as_slice(), [Reopened { lost: false }]);
}

#[test]
fn reopening_waits_for_a_running_scan() {
    let disk = Arc::new(MemoryEngine::new());
    let again = disk.clone();
    let open = move || Ok(again.clone() as Arc<dyn Engine>);
    let engine = Arc::new(Reopenable::new(disk.clone(), Box::new(open)));
    disk.commit(&[Write::put(Keyspace::Objects, "a", "1")], true).unwrap();
    let (reads, read) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
    let reader = {
        let (engine, reads, read) = (engine.clone(), reads.clone(), read.clone());
        std::thread::spawn(move || {
            engine.scan(Keyspace::Objects, b"", None, &mut |_, _| {
                reads.store(true, Ordering::Release);
                std::thread::sleep(Duration::from_millis(50));
                read.store(true, Ordering::Release);
                std::ops::ControlFlow::Continue(())
            })
        })
    };
    wait_until("the scan has started", || reads.load(Ordering::Acquire));
    engine.reopen(&mut |_| if read.load(Ordering::Acquire) { Ok(()) } else { Err(StorageError::Stopped) }).unwrap();
    reader.join().unwrap().unwrap();
    assert_eq!(engine.get(Keyspace::Objects, b"a").unwrap(), Some("1".into()));
}

#[test]
fn a_full_disk_allows_only_edits_that_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = Arc::new(DataDir::open(dir.path(), "c", None).unwrap());
    let bench = bench(Fsync::No, false, Some(data_dir));
    put(&bench.store, "a").unwrap();
    bench.store.set_free_bytes_min(u64::MAX);
    wait_until("the store refuses writes", || !bench.store.is_writable());
    assert!(matches!(put(&bench.store, "b"), Err(StorageError::DiskFull { .. })));
    let mut batch = Batch::freeing_space();
    bench.store.edit(&mut batch, b"a", |_| ((), crate::storage::commit::batch::Edit::Remove)).unwrap();
    outcome_of(&submit(&bench.store, batch, false)).unwrap();
    assert_eq!(bench.store.get(b"a").unwrap(), None);
    bench.store.set_free_bytes_min(0);
    wait_until("the store accepts writes again", || bench.store.is_writable());
    put(&bench.store, "b").unwrap();
    assert!(bench.store.stats().free_bytes < u64::MAX);
}
