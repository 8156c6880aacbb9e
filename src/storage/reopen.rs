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
        while let Err(shared) = Arc::try_unwrap(engine) {
            if Instant::now() >= until {
                self.current.store(Some(shared));
                return Err(StorageError::Poisoned);
            }
            engine = shared;
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }
}

/// Implements methods of [`Engine`] by calling the open engine through `$via`, with the same arguments.
macro_rules! forward {
    ($via:ident: $(fn $name:ident($($argument:ident: $kind:ty),*) $(-> $result:ty)?;)*) => { $(
        fn $name(&self, $($argument: $kind),*) $(-> $result)? {
            self.$via(|engine| engine.$name($($argument),*))
        }
    )* };
}

impl Engine for Reopenable {
    forward! { with:
        fn get(space: Keyspace, key: &[u8]) -> Result<Option<Bytes>, StorageError>;
        fn commit(writes: &[Write], sync: bool) -> Result<(), StorageError>;
        fn sync() -> Result<(), StorageError>;
        fn secure() -> Result<(), StorageError>;
        fn scan(space: Keyspace, from: &[u8], to: Option<&[u8]>, visit: &mut Visit<'_>) -> Result<(), StorageError>;
        fn derived(request: DerivedRequest<'_, '_>) -> Result<(), StorageError>;
        fn scan_logged(visit: &mut Visit<'_>) -> Result<(), StorageError>;
        fn value(apart: &BlobValue) -> Result<Option<Bytes>, StorageError>;
        fn tidy() -> Result<(), StorageError>;
        fn give_back() -> Result<(), StorageError>;
        fn repair(report: &mut ReportLoss<'_>) -> Result<(), StorageError>;
        fn check_table(id: u64) -> Result<Option<TableCheck>, StorageError>;
        fn check_log_and_metadata() -> Result<u64, StorageError>;
        fn is_value_intact(apart: &BlobRef) -> Result<bool, StorageError>;
        fn snapshot() -> Result<Box<dyn ObjectSnapshot>, StorageError>;
    }

    forward! { if_open:
        fn can_commit_inline() -> bool;
        fn is_full() -> bool;
        fn is_behind() -> bool;
        fn has_slow_reads() -> bool;
        fn background() -> Background;
        fn is_in_doubt() -> bool;
        fn lacks_commits() -> bool;
        fn expect_edit(key: &[u8]);
        fn expects_edit(key: &[u8]) -> bool;
        fn log_damage() -> LogDamage;
        fn has_damage() -> bool;
        fn table_ids() -> Vec<u64>;
        fn disk_bytes() -> u64;
        fn retained_bytes() -> u64;
        // If the engine is closed, the read itself reports the error.
        fn fetch_ahead(keys: &[&[u8]]) -> Option<Pending>;
        // If the engine is closed, the commit reports the error.
        fn write_blobs_ahead(record: &KeyValue, sync: bool);
        // The caller repeats this call, so a closed engine gets the setting after it reopens.
        fn steer_compaction(is_paused: bool, bytes_per_s: u64);
        // A closed engine has nothing to merge.
        fn compact_all();
        // A closed engine finds the unreferenced blobs when it reopens.
        fn replaced(key: &[u8], old: &Bytes, new: Option<&Bytes>);
        // If the engine is closed, the next read or check of that table finds the damage again.
        fn mark_table_damaged(id: u64);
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
