//! A store that only pretends to write, so that a backup can be measured on a full disk.

use super::store::{Store, Stored};
use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::sync::Arc;

/// Reads from another store, and keeps only the names and sizes of the files that are written.
pub struct DryRun {
    store: Arc<dyn Store>,
    written: Mutex<BTreeMap<String, Stored>>,
}

impl DryRun {
    pub fn new(store: Arc<dyn Store>) -> DryRun {
        DryRun { store, written: Mutex::default() }
    }
}

impl Store for DryRun {
    fn get(&self, name: &str, bytes_max: u64) -> io::Result<Bytes> {
        self.store.get(name, bytes_max)
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        self.written.lock().insert(name.to_owned(), Stored { bytes: bytes.len() as u64, modified_ms: 0 });
        Ok(())
    }

    fn list(&self, folder: &str) -> io::Result<BTreeMap<String, Stored>> {
        let mut files = self.store.list(folder)?;
        files.extend(self.written.lock().clone().into_iter().filter(|(name, _)| name.starts_with(folder)));
        Ok(files)
    }

    fn delete(&self, _name: &str) -> io::Result<()> {
        Err(ErrorKind::Unsupported.into())
    }
}
