//! Opens a node's storage, and recovers the state that its last incarnation kept besides the records: the clock lease,
//! actor epochs, the GC watermark, and the sums over the records.

use super::cluster::{CLUSTER_FILE, saved_state};
use super::error::StartError;
use crate::config::{AppendFsync, Config, StorageEngine};
use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::gossip::state::ClusterState;
use crate::repair::flush_purge::PURGED_FILE;
use crate::replica::Replica;
use crate::replica::clock::{NodeClock, wall_ms};
use crate::runtime::env::spawn_blocking;
use crate::runtime::memory_budget::sizes::Sizes;
use crate::storage::checkpoint::Checkpoint;
use crate::storage::commit::store::{Fsync, StoreSettings};
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::{self, FileError, absent_if_damaged};
use crate::storage::error::{OpenError, StorageError};
use crate::storage::lsm::DiskSettings;
use crate::storage::open::{self, EngineChoice, Opened};
use std::sync::Arc;
use std::time::Duration;

/// The file in which a clean shutdown saves each node's latest write, and the progress of purging flushed data.
const FLUSHES_FILE: &str = "flushes";

/// The file that stores the timestamp from which actor epochs are valid, as a little-endian `u64`. It keeps the actors
/// that a crash invalidated invalid across later clean restarts.
const ACTOR_EPOCHS_FILE: &str = "births";

/// The file that stores each node's latest write, as of a checkpoint of the log.
const SEEN_FILE: &str = "seen";

/// The engine that the configuration asks for.
pub(super) fn engine(config: &Config) -> EngineChoice {
    match config.storage_engine {
        StorageEngine::Fjall => {
            // Table blocks get 1/8 of the cache and records get 5/16. The operating system's page cache also holds the
            // blocks, so a record miss costs far more than a block miss. The rest of the budget allows for the memory
            // fragmentation that was measured.
            let Sizes { cache_bytes: bytes, unflushed_bytes, .. } = Sizes::of(config);
            let settings = DiskSettings::sized(bytes / 8, bytes / 16 * 5, unflushed_bytes);
            let settings = DiskSettings { checkpoint: Some(Checkpoint::default()), ..settings };
            EngineChoice::Disk(match config.memtable_bytes {
                0 if config.disk_limit() == 0 => settings,
                0 => settings.with_disk_limit(config.disk_limit()),
                bytes => settings.with_memtables(bytes),
            })
        }
        StorageEngine::Memory => EngineChoice::Memory,
    }
}

pub(super) async fn open_storage(engine: EngineChoice, config: &Config) -> Result<Opened, StartError> {
    warn_unless_durable(config);
    let sizes = Sizes::of(config);
    let settings = open::Settings {
        dir: config.dir.clone(),
        cluster: config.cluster_name.clone(),
        node_id: None,
        engine,
        store: StoreSettings {
            fsync: fsync(config),
            free_bytes_min: config.free_space_min_bytes,
            stall_max: Duration::from_millis(config.request_timeout_ms),
            index_bytes: sizes.index_bytes,
            queued_bytes_max: sizes.queued_bytes,
            ..StoreSettings::default()
        },
    };
    Ok(spawn_blocking(move || open_or_set_aside(settings)).await??)
}

/// Opens the storage. If its files are provably corrupted and other nodes hold copies, the files are set aside, and the
/// node starts empty and rebuilds. A standalone node refuses to start instead, because its files are the only copy of
/// the data.
fn open_or_set_aside(settings: open::Settings) -> Result<Opened, OpenError> {
    let error = match open::open(settings.clone()) {
        Err(error @ OpenError::Corrupt { .. }) => error,
        opened => return opened,
    };
    let saved = absent_if_damaged(checksummed_file::read(&settings.dir, CLUSTER_FILE))?;
    let state = saved.and_then(|saved| ClusterState::decode(&saved).ok());
    if state.is_none_or(|state| state.present().count() < 2) {
        return Err(error);
    }
    let aside = open::set_aside(&settings, wall_ms())?;
    tracing::error!(%error, ?aside, "the corrupted store was set aside; this node starts empty and rebuilds from the other nodes; keep the set-aside directory until the rebuild has finished, and check this disk");
    open::open(settings)
}

fn warn_unless_durable(config: &Config) {
    if config.appendfsync != AppendFsync::Always && config.storage_engine != StorageEngine::Memory {
        tracing::warn!(
            "appendfsync is not always, so this node replies before its writes are on disk, and a power failure can lose \
             acknowledged writes; Redis's stock redis.conf sets everysec; remove that setting to rule this out"
        );
    }
}

/// Redis's `appendfsync` in the store's terms.
pub(super) fn fsync(config: &Config) -> Fsync {
    match config.appendfsync {
        // Memory has nothing to fsync, so no reply needs to wait.
        AppendFsync::Always if config.storage_engine == StorageEngine::Memory => Fsync::EverySec,
        AppendFsync::Always => Fsync::Always,
        AppendFsync::Everysec => Fsync::EverySec,
        AppendFsync::No => Fsync::No,
    }
}

/// Starts the clock at the previous incarnation's lease, so that no timestamp is issued twice. Also returns the time
/// from which actor epochs are valid. An unclean shutdown or a truncated log invalidates all earlier actors, because
/// this node may have lost some of its own writes.
pub(super) fn restore_clock(config: &Config, opened: &Opened) -> Result<(NodeClock, Hlc), StartError> {
    let clock = NodeClock::new(opened.lease, opened.lease, config.max_clock_drift_ms);
    if !config.seeds.is_empty() || saved_state(&opened.data_dir)?.is_some_and(|state| state.present().count() > 1) {
        clock.time.expect_peers();
    }
    let lease = clock.next_lease();
    opened.data_dir.write_lease(lease)?;
    clock.extend(lease);
    if opened.truncated {
        tracing::error!("the storage has lost writes that were on disk (its log was truncated); check this disk");
    }
    let valid_from = match opened.clean && !opened.truncated {
        true => saved_timestamp(&opened.data_dir, ACTOR_EPOCHS_FILE)?,
        // The lease is above every timestamp of the earlier incarnations, and below the first of this one.
        false => {
            opened.data_dir.write_checksummed(ACTOR_EPOCHS_FILE, &opened.lease.0.to_le_bytes())?;
            opened.lease
        }
    };
    let valid_from = match is_broken(Mutation::ActorSurvivesCrash) {
        true => Hlc(0),
        false => valid_from,
    };
    Ok((clock, valid_from))
}

/// Saves the timestamp from which actor epochs are valid, if it has risen since this node started.
pub(super) fn save_retired_actors(replica: &Replica, data_dir: &DataDir) -> Result<(), FileError> {
    let valid_from = replica.actors_retired_before();
    if valid_from > saved_timestamp(data_dir, ACTOR_EPOCHS_FILE)? {
        data_dir.write_checksummed(ACTOR_EPOCHS_FILE, &valid_from.0.to_le_bytes())?;
    }
    Ok(())
}

/// Reads a file that holds one timestamp. The result is 0 if there is no such file.
pub(super) fn saved_timestamp(data_dir: &DataDir, file: &'static str) -> Result<Hlc, FileError> {
    let saved = data_dir.read_checksummed(file)?.and_then(|saved| saved.try_into().ok());
    Ok(Hlc(saved.map_or(0, u64::from_le_bytes)))
}

/// Whether no other node can ever have written here. The member list keeps even the nodes that have left.
fn has_always_been_alone(data_dir: &DataDir) -> Result<bool, FileError> {
    let saved = absent_if_damaged(data_dir.read_checksummed(CLUSTER_FILE))?;
    Ok(saved.and_then(|saved| ClusterState::decode(&saved).ok()).is_some_and(|state| state.members.len() == 1))
}

/// Restores the summaries of the records. After a crash, each node's latest write is recomputed from the log, because a
/// flush may need it.
pub(super) async fn take_sums(
    replica: &Arc<Replica>,
    opened: &Opened,
    checkpoint: &Checkpoint,
) -> Result<(), StartError> {
    let read = |name| absent_if_damaged(opened.data_dir.read_checksummed(name));
    let saved = |name| if opened.clean { read(name) } else { Ok(None) };
    let incarnation = opened.start_number.saturating_sub(1);
    if !opened.fresh {
        if opened.lost {
            replica.begin_backfill();
        }
        let (replica, start_number) = (replica.clone(), opened.start_number);
        spawn_blocking(move || replica.restore_summaries(start_number)).await?;
    }
    let is_known = saved(FLUSHES_FILE)?.is_some_and(|flushes| replica.flushes_restored(&flushes, incarnation).is_ok());
    if let Some(purged) = read(PURGED_FILE)?.filter(|_| !is_known && !opened.lost) {
        // A damaged file is ignored, and the purge runs again.
        let _ = replica.purged_restored(&purged);
    }
    if !is_known && !has_always_been_alone(&opened.data_dir)? {
        let (reader, saved, flushed) = (replica.clone(), read(SEEN_FILE)?, checkpoint.flushed());
        let find = move || loop {
            match reader.find_seen(saved.as_deref(), flushed) {
                // A damaged table would make every start fail, so repair it now instead of in the background.
                Err(StorageError::Corrupt { .. }) if reader.store().engine().has_damage() => reader.repair_files()?,
                found => return found,
            }
        };
        let found = spawn_blocking(find).await?;
        found.map_err(|error| StartError::of_store(opened, error))?;
    }
    let (data_dir, seen) = (opened.data_dir.clone(), replica.seen_saver());
    checkpoint.begin(Box::new(move |upto| data_dir.write_checksummed(SEEN_FILE, &seen(upto))));
    Ok(())
}

/// Saves the summaries of the records for the next incarnation.
pub(super) fn save_sums(replica: &Replica, data_dir: &DataDir) -> Result<(), FileError> {
    if replica.is_checkpoint_due(true)
        && let Err(error) = replica.checkpoint(data_dir.start_number())
    {
        tracing::warn!(%error, "could not write a last checkpoint; no data is lost, but the next start may take longer");
    }
    data_dir.write_checksummed(FLUSHES_FILE, &replica.flushes_saved(data_dir.start_number()))
}
