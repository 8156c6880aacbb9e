//! Background repair: the tasks that bring replicas back in sync and reclaim space. A *home node* of a key is one of
//! the N nodes that store it.
//!
//! - [`rebuild`]: a node whose store lost fsynced writes, or could not be opened at all, copies the affected slots from
//!   the other home nodes. It serves no reads for them until it has finished, or until an operator accepts the loss.
//! - [`handoff`] delivers the copies that this node accepted for unreachable home nodes, and then deletes them.
//!   It also bounds the hints for such copies, and finds the copies whose hints were dropped.
//! - [`exchange`] is anti-entropy: home nodes continuously compare their replicas and repair the differences.
//! - [`reconcile`] repairs the differences within one large collection, and [`pieces`] transfers an entire large
//!   collection.
//! - [`flush_purge`] reclaims the space of flushed databases.
//! - [`reclaim`] compacts the store before deleted values fill the disk, and after they have.
//! - [`checkpoints`] saves the summaries of the records. Without one, [`backfill`] recounts them while the node serves.
//! - [`transfer`] copies partitions to this node, or hands them over, when the ring changes.
//!   It shares the copying of a [`partition`] with the rebuild.
//! - [`scrub`] reads all data periodically to find bit rot, and [`damage`] drops what is damaged so that it is rebuilt.
//! - [`pauses`] honours an operator's pauses of background work for as long as that is safe.
//! - [`stability`] determines which writes every home node has on disk, and [`reap`] garbage-collects below that point.
//!   [`resumable_round`] does the same while some node is always down.
//!
//! # Waits
//! Every task is restarted if it panics, and retries a request that times out. The background budget gives the tasks at
//! least 64 KiB per second, and an operator's pause lasts at most a day.
//!
//! | Task | Timeout | Notes |
//! |---|---|---|
//! | Stability | 4 s per call | A node that is down blocks the watermark |
//! | Anti-entropy | 10 s per request, plus 1 s per 4 MB | The peer releases its repair lock after 3 s of silence |
//! | Handoff | 10 s per page, plus 1 s per 4 MB | It polls for returned home nodes every 200 ms |
//! | Rebuilding | 95 s per page | A page may hold the largest possible collection |
//! | Copying partitions | 95 s per page or check of old values | Four pages of 1 MiB are in flight |
//! | Handing partitions over | 10 s per request | It retries after 0.2 to 5 s |
//! | A collection in pieces | 95 s per piece | The sender releases a snapshot that is not read for 120 s |
//!
//! A repeated transfer of partitions compares the data that has already arrived, and does not send it again.

mod homes;
pub mod checkpoints;
pub mod backfill;
pub mod stability;
pub mod reconcile;
pub mod pieces;
pub mod exchange;
pub mod resumable_round;
mod partition;
pub mod rebuild;
pub mod handoff;
pub mod flush_purge;
pub mod reap;
pub mod reclaim;
pub mod pauses;
pub mod damage;
pub mod scrub;
pub mod transfer;

use crate::replica::Replica;
use crate::replica::write::edit::COLLECTION_BYTES_MAX;
use crate::runtime::env::spawn_blocking;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::time::Duration;

/// The extra time allowed for a request that fetches or stores `bytes` of copies. It assumes 4 MB/s, the rate for
/// collection members, which are the slowest to merge.
const fn time_to_merge(bytes: usize) -> Duration {
    Duration::from_millis((bytes >> 12) as u64)
}

/// The timeout for fetching a page of copies from another home node. The page may hold a collection of the maximum
/// size.
const COPIES_TIMEOUT: Duration = Duration::from_secs(30).saturating_add(time_to_merge(COLLECTION_BYTES_MAX));

/// How many times copies are requested within one [epoch](crate::replica::gc::in_flight) if the GC watermark rises
/// while they are in transit. The watermark stops rising soon after a task enters an epoch and stays in it. If each
/// attempt used a new epoch, a large collection could be refused as too old every time it arrived.
const ASKED_MAX: usize = 4;

/// Runs work that reads or writes the store on a thread that may block.
async fn on_disk<T: Send + 'static>(
    replica: &Arc<Replica>,
    work: impl FnOnce(&Arc<Replica>) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, StorageError> {
    let replica = replica.clone();
    spawn_blocking(move || work(&replica)).await.unwrap_or(Err(StorageError::Stopped))
}
