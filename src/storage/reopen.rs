//! A wrapper that lets a storage engine be closed and reopened while other threads are using it.
//!
//! # Contract
//! - Every call goes to the currently open engine, or fails immediately with [`StorageError::Closed`]. No call waits
//!   for a reopen.
//! - [`Engine::reopen`] closes the old engine only after it has [secured](Engine::secure) its contents and is no longer
//!   in use. Until then, the old engine's memory may hold the only copy of some data. If a caller keeps using the old
//!   engine, that engine stays open.
//! - The new engine becomes visible only after `admit` accepts it. If opening or `admit` fails, the engine stays closed
//!   and the caller may retry.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;

use crate::domain::object::value::{BlobRef, BlobValue};
use crate::runtime::env::Instant;

use super::damage::{LogDamage, ReportLoss, TableCheck};
use super::engine::{Admit, Background, DerivedRequest, Engine, Keyspace, ObjectSnapshot, Pending, Visit, Write};
use super::error::StorageError;
use super::key_value::KeyValue;

/// How long closing waits for calls in progress, such as scans.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// Opens the engine, or returns its error message.
pub type Opener = Box<dyn Fn() -> Result<Arc<dyn Engine>, String> + Send + Sync>;

/// An engine that can be reopened in place.
pub struct Reopenable {
    current: ArcSwapOption<Arc<dyn Engine>>,
    open: Opener,
}

impl Reopenable {
    /// Wraps an open engine, which closes when its last reference is dropped. `open` is used to reopen it.
    pub fn new(engine: Arc<dyn Engine>, open: Opener) -> Reopenable {
        Reopenable { current: ArcSwapOption::from_pointee(engine), open }
    }

    fn with<T>(&self, call: impl FnOnce(&dyn Engine) -> Result<T, StorageError>) -> Result<T, StorageError> {
        match &*self.current.load() {
            Some(engine) => call(&***engine),
            None => Err(StorageError::Closed),
        }
    }

    /// Like [`Reopenable::with`], for a call that cannot fail. A closed engine does nothing and returns the default.
    fn if_open<T: Default>(&self, call: impl FnOnce(&dyn Engine) -> T) -> T {
        self.with(|engine| Ok(call(engine))).unwrap_or_default()
    }

    /// Closes the engine once no thread is using it.
    fn close(&self) -> Result<(), StorageError> {
        let Some(mut engine) = self.current.swap(None) else { return Ok(()) };
        let until = Instant::now() + REOPEN_TIMEOUT;
        loop {
            engine = match Arc::try_unwrap(engine) {
                Ok(alone) => {
                    drop(alone);
                    return Ok(());
                }
                Err(shared) => shared,
            };
            if Instant::now() >= until {
                self.current.store(Some(engine));
                return Err(StorageError::Poisoned);
            }
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

impl Engine for Reopenable {
    fn get(&self, space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.with(|engine| engine.get(space, key))
    }

    fn fetch_ahead(&self, keys: &[&[u8]]) -> Option<Pending> {
        // If the engine is closed, the read itself reports the error.
        self.if_open(|engine| engine.fetch_ahead(keys))
    }

    fn write_blobs_ahead(&self, record: &KeyValue, sync: bool) {
        // If the engine is closed, the commit reports the error.
        self.if_open(|engine| engine.write_blobs_ahead(record, sync));
    }

    fn commit(&self, writes: &[Write], sync: bool) -> Result<(), StorageError> {
        self.with(|engine| engine.commit(writes, sync))
    }

    fn can_commit_inline(&self) -> bool {
        self.if_open(|engine| engine.can_commit_inline())
    }

    fn is_full(&self) -> bool {
        self.if_open(|engine| engine.is_full())
    }

    fn is_behind(&self) -> bool {
        self.if_open(|engine| engine.is_behind())
    }

    fn steer_compaction(&self, is_paused: bool, bytes_per_s: u64) {
        // The caller repeats this call, so a closed engine gets the setting after it reopens.
        self.if_open(|engine| engine.steer_compaction(is_paused, bytes_per_s));
    }

    fn compact_all(&self) {
        // A closed engine has nothing to merge.
        self.if_open(|engine| engine.compact_all());
    }

    fn background(&self) -> Background {
        self.if_open(|engine| engine.background())
    }

    fn sync(&self) -> Result<(), StorageError> {
        self.with(|engine| engine.sync())
    }

    fn secure(&self) -> Result<(), StorageError> {
        self.with(|engine| engine.secure())
    }

    fn is_in_doubt(&self) -> bool {
        self.if_open(|engine| engine.is_in_doubt())
    }

    fn lacks_commits(&self) -> bool {
        self.if_open(|engine| engine.lacks_commits())
    }

    fn scan(&self, space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.with(|engine| engine.scan(space, from, to, visit))
    }

    fn derived(&self, request: DerivedRequest<'_, '_>) -> Result<(), StorageError> {
        self.with(|engine| engine.derived(request))
    }

    fn scan_logged(&self, visit: &mut Visit<'_>) -> Result<(), StorageError> {
        self.with(|engine| engine.scan_logged(visit))
    }

    fn value(&self, apart: &BlobValue) -> Result<Option<Bytes>, StorageError> {
        self.with(|engine| engine.value(apart))
    }

    fn expect_edit(&self, key: &[u8]) {
        self.if_open(|engine| engine.expect_edit(key));
    }

    fn expects_edit(&self, key: &[u8]) -> bool {
        self.if_open(|engine| engine.expects_edit(key))
    }

    fn replaced(&self, key: &[u8], old: &Bytes, new: Option<&Bytes>) {
        // A closed engine finds the unreferenced blobs when it reopens.
        self.if_open(|engine| engine.replaced(key, old, new));
    }

    fn tidy(&self) -> Result<(), StorageError> {
        self.with(|engine| engine.tidy())
    }

    fn give_back(&self) -> Result<(), StorageError> {
        self.with(|engine| engine.give_back())
    }

    fn log_damage(&self) -> LogDamage {
        self.if_open(|engine| engine.log_damage())
    }

    fn has_damage(&self) -> bool {
        self.if_open(|engine| engine.has_damage())
    }

    fn repair(&self, report: &mut ReportLoss<'_>) -> Result<(), StorageError> {
        self.with(|engine| engine.repair(report))
    }

    fn table_ids(&self) -> Vec<u64> {
        self.if_open(|engine| engine.table_ids())
    }

    fn check_table(&self, id: u64) -> Result<Option<TableCheck>, StorageError> {
        self.with(|engine| engine.check_table(id))
    }

    fn mark_table_damaged(&self, id: u64) {
        // If the engine is closed, the next read or check of that table finds the damage again.
        self.if_open(|engine| engine.mark_table_damaged(id));
    }

    fn check_log_and_metadata(&self) -> Result<u64, StorageError> {
        self.with(|engine| engine.check_log_and_metadata())
    }

    fn is_value_intact(&self, apart: &BlobRef) -> Result<bool, StorageError> {
        self.with(|engine| engine.is_value_intact(apart))
    }

    fn snapshot(&self) -> Result<Box<dyn ObjectSnapshot>, StorageError> {
        self.with(|engine| engine.snapshot())
    }

    fn disk_bytes(&self) -> u64 {
        self.if_open(|engine| engine.disk_bytes())
    }

    fn retained_bytes(&self) -> u64 {
        self.if_open(|engine| engine.retained_bytes())
    }

    fn can_reopen(&self) -> bool {
        true
    }

    fn reopen(&self, admit: &mut Admit<'_>) -> Result<(), StorageError> {
        match self.secure() {
            // `Closed` means that an earlier attempt called `secure` and closed the engine, but could not reopen it.
            Ok(()) | Err(StorageError::Closed) => self.close()?,
            Err(error) => return Err(error),
        }
        let engine = (self.open)().map_err(|why| StorageError::Reopen { why })?;
        admit(&*engine)?;
        self.current.store(Some(Arc::new(engine)));
        Ok(())
    }
}

/// Counts an engine's hints, which takes a few microseconds for each.
pub(super) fn count_hints(engine: &dyn Engine) -> Result<u64, StorageError> {
    let mut count = 0;
    engine.scan(Keyspace::Hints, &[], None, &mut |_, _| {
        count += 1;
        ControlFlow::Continue(())
    })?;
    Ok(count)
}
