//! Opens a node's storage and reports the condition in which it was found.
//!
//! # Contract
//! - A failed [`open`] discards nothing that a later attempt needs. An I/O error is returned as [`OpenError::Io`] and
//!   is never mistaken for a missing or damaged file.
//! - The condition is reported once, and the evidence for it stays on disk until the new incarnation's first fsync. If
//!   the storage is `fresh`, `truncated` or not `clean`, and the caller must therefore restore data from other nodes,
//!   the caller records this need in its first batch. That record is durable before the evidence disappears.
//!
//! This module does not repair storage. After an [`OpenError::Corrupt`], and only then, the caller may call
//! [`set_aside`] and open the storage again.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::domain::causality::{Hlc, NodeId};

use super::checkpoint::Checkpoint;
use super::commit::store::{Store, StoreSettings};
use super::data_dir::DataDir;
use super::data_dir::checksummed_file::{At, FileError};
use super::data_dir::commit_id::{COMMIT_ID_KEY, CommitId, is_truncated};
use super::engine::{Engine, Keyspace};
use super::error::{OpenError, StorageError};
use super::lsm::{DiskEngine, DiskSettings};
use super::memory::MemoryEngine;
use super::migrate;
use super::reopen::Reopenable;

/// Which engine a node uses.
#[derive(Clone)]
pub enum EngineChoice {
    Disk(DiskSettings),
    /// The in-memory engine. It always starts empty, and never records a clean stop.
    Memory,
    /// An engine that outlives the store and is treated as a disk. Used in simulation.
    Given(Arc<dyn Engine>),
}

impl EngineChoice {
    /// Returns the engine's checkpoint, or an unused one if the engine has none.
    pub fn checkpoint(&self) -> Checkpoint {
        match self {
            EngineChoice::Disk(settings) => settings.checkpoint.clone().unwrap_or_default(),
            EngineChoice::Memory | EngineChoice::Given(_) => Checkpoint::default(),
        }
    }
}

/// What is needed to open a node's storage.
#[derive(Clone)]
pub struct Settings {
    /// The data directory, which is created if necessary.
    pub dir: PathBuf,
    /// The cluster the node belongs to.
    pub cluster: String,
    /// The id for a new node, or `None` for a random id.
    pub node_id: Option<NodeId>,
    pub engine: EngineChoice,
    pub store: StoreSettings,
}

/// A node's open storage, and the condition in which it was found.
pub struct Opened {
    pub store: Arc<Store>,
    pub data_dir: Arc<DataDir>,
    pub node_id: NodeId,
    /// The number of this incarnation, starting at 1.
    pub start_number: u64,
    /// The number of the last commit of the earlier incarnations.
    pub last_commit: u64,
    /// The previous incarnation's clock lease. No new timestamp may be lower. Zero for a new node.
    pub lease: Hlc,
    /// Whether the previous incarnation stopped cleanly and the engine is unchanged since then.
    pub clean: bool,
    /// Whether the engine lacks fsynced data, or that cannot be ruled out.
    pub truncated: bool,
    /// Whether the engine is empty.
    pub fresh: bool,
    /// Whether data was lost: the engine is incomplete, or empty after a restart. This stays true on later starts until
    /// [`Opened::refilled`] is called.
    pub lost: bool,
}

impl Opened {
    /// Durably records that the lost data has been rebuilt.
    pub fn refilled(data_dir: &DataDir) -> Result<(), FileError> {
        data_dir.forget_loss()
    }
}

/// Opens or creates a node's storage. This may block for seconds while the engine replays its log.
pub fn open(settings: Settings) -> Result<Opened, OpenError> {
    let data_dir = Arc::new(DataDir::open(&settings.dir, &settings.cluster, settings.node_id)?);
    let failed = |error: StorageError| OpenError::of_engine(&data_dir.engine_folder(), error);
    let (engine, lasting): (Arc<dyn Engine>, bool) = match settings.engine {
        EngineChoice::Disk(disk) => {
            let folder = data_dir.engine_folder();
            let disk = disk.staggered(data_dir.node_id().0[0]);
            let engine = open_disk(&folder, &disk, data_dir.commit_id_found())?;
            // Without a commit id, the engine does not work around damage, so the check after reopening detects any
            // missing data.
            let again = move || open_disk(&folder, &disk, None).map_err(|error| error.to_string());
            (Arc::new(Reopenable::new(engine, Box::new(again))), true)
        }
        EngineChoice::Memory => (Arc::new(MemoryEngine::new()), false),
        EngineChoice::Given(engine) => (engine, true),
    };
    let last = engine.get(Keyspace::Meta, &COMMIT_ID_KEY).map_err(failed)?;
    let fresh = last.is_none();
    let last = last.map_or(Some(CommitId::default()), |bytes| CommitId::decode(&bytes));
    let truncated = lasting && is_truncated(last, data_dir.commit_id_found());
    let last = last.unwrap_or_default();
    let is_whole = !truncated && engine.log_damage().lost.is_empty();
    let clean = lasting && is_whole && data_dir.clean_found()? == Some(last.number);
    let lost =
        truncated || (fresh && data_dir.start_number() > 1) || engine.lacks_commits() || data_dir.loss_found()?;
    if lost {
        // Record the loss before its evidence disappears, so that a crash during the rebuild does not hide it.
        data_dir.note_loss()?;
    }
    if engine.is_in_doubt() {
        engine.reopen(&mut |_| Ok(())).map_err(failed)?;
    }
    // Never reuse a commit number, even if the engine has lost that commit.
    let marked = data_dir.commit_id_found().filter(|_| lasting).unwrap_or_default();
    let onwards = if marked.number > last.number { marked } else { last };
    let record_commit_id = || engine.commit(&[onwards.write()], true).map_err(failed);
    // Write the id before counting the start. Otherwise, a crash in between would make the empty engine look like a
    // loss.
    if lasting && fresh && !lost {
        record_commit_id()?;
    }
    data_dir.begin()?;
    // Write the id after the clean-stop marker is removed, so that the marker never matches an incomplete engine.
    if lasting && lost && (fresh || truncated) {
        record_commit_id()?;
    }
    migrate::pops::convert(&*engine, data_dir.node_id().tag()).map_err(failed)?;
    let drafts = migrate::drafts::read(data_dir.dir(), data_dir.node_id().tag())?;
    migrate::drafts::convert(&*engine, &drafts).map_err(failed)?;
    migrate::drafts::remove(data_dir.dir())?;
    migrate::summaries::remove(data_dir.dir())?;
    let store =
        Store::new(engine, settings.store, lasting.then(|| data_dir.clone()), onwards).at(&data_dir.engine_folder())?;
    Ok(Opened {
        store: Arc::new(store),
        node_id: data_dir.node_id(),
        start_number: data_dir.start_number(),
        last_commit: onwards.number,
        lease: data_dir.lease_found(),
        clean,
        truncated,
        fresh,
        lost,
        data_dir,
    })
}

/// Like [`DataDir::set_aside`], but for a directory that could not be opened because its engine is corrupted.
pub fn set_aside(settings: &Settings, now_ms: u64) -> Result<Option<PathBuf>, OpenError> {
    Ok(DataDir::open(&settings.dir, &settings.cluster, settings.node_id)?.set_aside(now_ms)?)
}

/// Opens the on-disk engine. A panic does not count as corruption, because it may come from a bug in this program that
/// would affect every node.
fn open_disk(folder: &Path, settings: &DiskSettings, synced: Option<CommitId>) -> Result<Arc<dyn Engine>, OpenError> {
    match catch_unwind(AssertUnwindSafe(|| DiskEngine::open_after(folder, settings, synced))) {
        Ok(opened) => Ok(Arc::new(opened?)),
        Err(_) => Err(OpenError::Engine { path: folder.into(), why: "it panicked".into() }),
    }
}

#[cfg(test)]
mod tests;
