//! Helpers that the tests of several storage modules share.

use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::commit::batch::Batch;
use super::commit::store::Store;
use super::engine::{Engine, Keyspace};
use super::key_value::KeyValue;

/// Writes a record in a new batch, which is not submitted yet.
pub(super) fn batch_with(store: &Store, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Batch {
    let (mut batch, keyed) = (Batch::new(), KeyValue::copied(&key, value));
    store.update(&mut batch, key.as_ref(), |_| ((), Some(keyed))).unwrap();
    batch
}

/// Lists the keys and values of a keyspace.
pub(super) fn entries(engine: &dyn Engine, space: Keyspace) -> Vec<(Bytes, Bytes)> {
    let mut seen = Vec::new();
    let mut note = |key: &[u8], value: &[u8]| {
        seen.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    };
    engine.scan(space, &[], None, &mut note).unwrap();
    seen
}

/// Copies a directory with everything in it.
pub(super) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &to.join(entry.file_name())),
            false => drop(std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap()),
        }
    }
}

/// Polls a condition, and fails the test if it does not come true.
pub(super) fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < Duration::from_secs(30), "not within 30 s: {what}");
        std::thread::sleep(Duration::from_millis(1));
    }
}
