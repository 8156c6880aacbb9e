//! Tests of a node's storage across several restarts, on a real disk.

use std::fs;

use super::*;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Fsync;
use crate::storage::error::StorageError;
use crate::storage::key_value::KeyValue;
use crate::storage::test_support::{batch_with, copy};

fn settings(dir: &Path) -> Settings {
    let disk = DiskSettings { cache_bytes: 1 << 20, ..DiskSettings::default() };
    Settings {
        dir: dir.to_path_buf(),
        cluster: "north".into(),
        node_id: None,
        engine: EngineChoice::Disk(disk),
        store: StoreSettings { fsync: Fsync::Always, ..StoreSettings::default() },
    }
}

fn put(store: &Store, key: &str, value: &str) {
    store.submit(batch_with(store, key, value), false, Box::new(|result| assert!(result.unwrap().durable)));
    store.commit_barrier().unwrap();
}

fn get(store: &Store, key: &str) -> Option<String> {
    store.get(key.as_bytes()).unwrap().map(|value| String::from_utf8(value.to_vec()).unwrap())
}

fn condition(opened: &Opened) -> (u64, bool, bool, bool) {
    (opened.start_number, opened.clean, opened.truncated, opened.fresh)
}

#[test]
fn a_clean_stop_is_reported_only_by_the_next_start() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(settings(dir.path())).unwrap();
    assert_eq!(condition(&first), (1, false, false, true));
    let node_id = first.node_id;
    put(&first.store, "a", "1");
    first.data_dir.write_lease(Hlc(5)).unwrap();
    first.store.stop();
    drop(first);

    let second = open(settings(dir.path())).unwrap();
    assert_eq!(condition(&second), (2, true, false, false));
    assert_eq!((second.node_id, second.lease, get(&second.store, "a")), (node_id, Hlc(5), Some("1".into())));
    drop(second);

    let third = open(settings(dir.path())).unwrap();
    assert_eq!(condition(&third), (3, false, false, false));
}

#[test]
fn a_stop_with_an_unsubmitted_batch_is_not_clean() {
    let dir = tempfile::tempdir().unwrap();
    let first = open(settings(dir.path())).unwrap();
    put(&first.store, "a", "1");
    let batch = batch_with(&first.store, "a", "2");
    first.store.stop();
    first.store.submit(batch, false, Box::new(|result| assert_eq!(result, Err(StorageError::Stopped))));
    drop(first);
    let second = open(settings(dir.path())).unwrap();
    assert_eq!((condition(&second), get(&second.store, "a")), ((2, false, false, false), Some("1".into())));
}

#[test]
fn a_killed_node_keeps_acknowledged_writes_and_reports_an_unclean_stop() {
    let (dir, killed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let opened = open(settings(dir.path())).unwrap();
    put(&opened.store, "a", "1");
    put(&opened.store, "b", "2");
    copy(dir.path(), killed.path());
    let after = open(settings(killed.path())).unwrap();
    assert_eq!(condition(&after), (2, false, false, false));
    assert_eq!((get(&after.store, "a"), get(&after.store, "b")), (Some("1".into()), Some("2".into())));
}

#[test]
fn a_truncated_engine_is_reported_as_lost_until_it_is_rebuilt() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open(settings(dir.path())).unwrap();
    assert!(!opened.lost);
    put(&opened.store, "a", "1");
    opened.store.stop();
    drop(opened);
    let data_dir = DataDir::open(dir.path(), "north", None).unwrap();
    data_dir.write_commit_id(CommitId { number: 900, ..data_dir.commit_id_found().unwrap() }).unwrap();
    drop(data_dir);
    let opened = open(settings(dir.path())).unwrap();
    assert_eq!((condition(&opened), opened.lost), ((2, false, true, false), true));
    assert!(opened.store.stats().number >= 900, "commit numbers are not reused");
    drop(opened);
    // Simulates a crash before the rebuild has finished.
    let opened = open(settings(dir.path())).unwrap();
    assert_eq!((opened.truncated, opened.lost), (false, true));
    put(&opened.store, "filling", "yes");
    Opened::refilled(&opened.data_dir).unwrap();
    opened.store.stop();
    drop(opened);
    let opened = open(settings(dir.path())).unwrap();
    assert_eq!((condition(&opened), opened.lost), ((4, true, false, false), false));
    drop(opened);

    let data_dir = DataDir::open(dir.path(), "north", None).unwrap();
    data_dir.write_commit_id(CommitId { checksum: 1, ..data_dir.commit_id_found().unwrap() }).unwrap();
    drop(data_dir);
    assert!(open(settings(dir.path())).unwrap().truncated, "same number, different history");
}

#[test]
fn a_wiped_engine_counts_as_lost_but_a_kill_before_the_first_fsync_does_not() {
    let (dir, killed) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let settings_at =
        |dir: &Path| Settings { store: StoreSettings { fsync: Fsync::No, ..settings(dir).store }, ..settings(dir) };
    let opened = open(settings_at(dir.path())).unwrap();
    let batch = batch_with(&opened.store, "a", "1");
    opened.store.submit(batch, false, Box::new(|result| assert!(result.is_ok())));
    opened.store.commit_barrier().unwrap();
    copy(dir.path(), killed.path());
    let after = open(settings_at(killed.path())).unwrap();
    assert_eq!((get(&after.store, "a"), after.fresh, after.lost), (Some("1".into()), false, false));
    after.store.stop();
    drop(after);
    fs::remove_dir_all(killed.path().join("objects")).unwrap();
    assert!(open(settings_at(killed.path())).unwrap().lost);
}

#[test]
fn an_engine_that_does_not_open_can_be_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open(settings(dir.path())).unwrap();
    let node_id = opened.node_id;
    put(&opened.store, "a", "1");
    drop(opened);
    fs::write(dir.path().join("objects/sstables/manifest"), b"rubbish").unwrap();
    let error = open(settings(dir.path())).err().unwrap();
    assert!(matches!(&error, OpenError::Corrupt { path, .. } if path.ends_with("sstables/manifest")), "{error}");
    let aside = set_aside(&settings(dir.path()), 42).unwrap().unwrap();
    assert!(aside.ends_with("objects.corrupt-42") && aside.is_dir());
    let opened = open(settings(dir.path())).unwrap();
    assert_eq!(condition(&opened), (2, false, false, true));
    assert_eq!((opened.node_id, get(&opened.store, "a")), (node_id, None));
}

/// A directory with one key, stopped cleanly.
fn stopped_with_a_key() -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    let opened = open(settings(dir.path())).unwrap();
    put(&opened.store, "a", "1");
    opened.store.stop();
    dir
}

#[test]
fn a_removed_lock_file_is_not_treated_as_corruption() {
    let dir = stopped_with_a_key();
    fs::remove_file(dir.path().join("objects/lock")).unwrap();
    let opened = open(settings(dir.path())).unwrap();
    assert_eq!((opened.lost, get(&opened.store, "a")), (false, Some("1".into())));
}

#[test]
fn a_manifest_of_a_later_release_is_not_treated_as_corruption() {
    let dir = stopped_with_a_key();
    let tables = dir.path().join("objects/sstables");
    crate::storage::data_dir::checksummed_file::write(&tables, "manifest", &[3]).unwrap();
    assert!(matches!(open(settings(dir.path())), Err(OpenError::NewerFormat { found: 3, .. })));
}

#[test]
fn a_directory_in_use_or_of_another_cluster_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let opened = open(settings(dir.path())).unwrap();
    assert!(matches!(open(settings(dir.path())), Err(OpenError::Locked { .. })));
    drop(opened);
    let south = Settings { cluster: "south".into(), ..settings(dir.path()) };
    let error = open(south).err().unwrap();
    assert!(matches!(&error, OpenError::OtherCluster { found, wanted, .. } if found == "north" && wanted == "south"));
    assert_eq!(open(settings(dir.path())).unwrap().start_number, 2, "a refused start is not counted");
}

#[test]
fn open_errors_identify_the_unreadable_file() {
    let dir = tempfile::tempdir().unwrap();
    drop(open(settings(dir.path())).unwrap());
    let path = dir.path().join("identity");
    let sound = fs::read(&path).unwrap();

    let mut newer = sound.clone();
    newer[9] = 99;
    newer[sound.len() / 2 + 9] = 99;
    fs::write(&path, newer).unwrap();
    assert!(matches!(open(settings(dir.path())), Err(OpenError::NewerFormat { found: 99, .. })));

    fs::write(&path, &sound[1..sound.len() / 2]).unwrap();
    assert!(matches!(open(settings(dir.path())), Err(OpenError::Unreadable { path: named, .. }) if named == path));

    fs::remove_file(&path).unwrap();
    assert!(matches!(open(settings(dir.path())), Err(OpenError::Unreadable { path: named, .. }) if named == path));

    assert!(matches!(open(settings(&dir.path().join("lock"))), Err(OpenError::Io { .. })));
}

#[test]
fn a_lost_page_in_the_middle_of_the_log_is_always_detected() {
    use std::os::unix::fs::FileExt;
    let (dir, damaged) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let store = StoreSettings { fsync: Fsync::No, ..StoreSettings::default() };
    let opened = open(Settings { store, ..settings(dir.path()) }).unwrap();
    for n in 0..300 {
        let batch = batch_with(&opened.store, format!("key-{n}"), [b'v'; 100]);
        opened.store.submit(batch, false, Box::new(|result| assert!(result.is_ok())));
        if n % 10 == 0 {
            opened.store.commit_barrier().unwrap();
        }
    }
    opened.store.sync().unwrap();
    opened.store.stop();
    drop(opened);
    for page in 1..4 {
        let copied = damaged.path().join(page.to_string());
        copy(dir.path(), &copied);
        let segments = fs::read_dir(crate::storage::lsm::log_folder(&copied.join("objects"))).unwrap();
        let journal =
            segments.map(|entry| entry.unwrap().path()).max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap();
        let file = fs::OpenOptions::new().write(true).open(journal).unwrap();
        file.write_all_at(&[0; 4096], page * 4096).unwrap();
        match open(settings(&copied)) {
            Err(OpenError::Corrupt { .. }) => (),
            Ok(opened) => assert!(opened.truncated && !opened.clean),
            Err(other) => panic!("{other}"),
        }
    }
}

#[test]
fn a_full_disk_refuses_only_edits() {
    let dir = tempfile::tempdir().unwrap();
    let store = StoreSettings { free_bytes_min: u64::MAX, ..StoreSettings::default() };
    let opened = open(Settings { store, ..settings(dir.path()) }).unwrap();
    let edited = opened.store.update(&mut Batch::new(), b"a", |_| ((), Some(KeyValue::copied("a", "1"))));
    assert_eq!(edited, Err(StorageError::DiskFull { free_bytes_min: u64::MAX }));
    assert_eq!((get(&opened.store, "a"), opened.store.commit_barrier()), (None, Ok(())));
    assert!(opened.store.stats().disk_full);
}

#[test]
fn a_memory_node_keeps_only_its_identity() {
    let dir = tempfile::tempdir().unwrap();
    let memory = || Settings { engine: EngineChoice::Memory, ..settings(dir.path()) };
    let opened = open(memory()).unwrap();
    let node_id = opened.node_id;
    put(&opened.store, "a", "1");
    opened.store.stop();
    drop(opened);
    let opened = open(memory()).unwrap();
    assert_eq!(condition(&opened), (2, false, false, true));
    assert_eq!((opened.node_id, get(&opened.store, "a")), (node_id, None));
}

#[test]
fn an_injected_engine_keeps_synced_writes_after_a_crash() {
    let dir = tempfile::tempdir().unwrap();
    let engine = Arc::new(MemoryEngine::with_crashes());
    let given = |fsync| Settings {
        engine: EngineChoice::Given(engine.clone()),
        store: StoreSettings { fsync, inline: true, ..StoreSettings::default() },
        ..settings(dir.path())
    };
    let opened = open(given(Fsync::Always)).unwrap();
    put(&opened.store, "a", "1");
    opened.store.set_fsync(Fsync::No);
    let batch = batch_with(&opened.store, "b", "2");
    opened.store.submit(batch, false, Box::new(|result| assert!(!result.unwrap().durable)));
    drop(opened);
    assert_eq!(engine.crash(0), 1);
    let opened = open(given(Fsync::Always)).unwrap();
    assert_eq!(condition(&opened), (2, false, false, false));
    assert_eq!((get(&opened.store, "a"), get(&opened.store, "b")), (Some("1".into()), None));
}
