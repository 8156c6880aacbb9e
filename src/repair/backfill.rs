//! Drives the online backfill of the counts, the trees and the due index ([`crate::replica::summary::backfill`]).
//!
//! # Contract
//! - Like all background work, it waits for its share of the node's budget ([`crate::runtime::throttle`]) after each
//!   page, unless a caller is waiting for it to finish.
//! - If the store cannot be read, it retries later. The counts are treated as unknown meanwhile.

use super::checkpoints::INDEX_BYTES_MAX;
use super::on_disk;
use crate::replica::Replica;
use crate::runtime::env::Instant;
use crate::runtime::throttle::task::Task;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait after a failure.
const PAUSE: Duration = Duration::from_secs(1);

/// Runs a backfill whenever one is needed. Never returns.
pub async fn run(replica: Arc<Replica>) {
    loop {
        replica.to_backfill().await;
        let begun = Instant::now();
        match read_all(&replica).await {
            Ok(()) => {
                let (_, keys) = replica.backfilled();
                tracing::info!(keys, seconds = begun.elapsed().as_secs_f32(), "finished recounting the records");
            }
            Err(error) => {
                tracing::warn!(%error, "could not count the records; will retry; check this node's disk");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}

async fn read_all(replica: &Arc<Replica>) -> Result<(), StorageError> {
    loop {
        // The checkpoints move the index to the disk.
        while replica.unsaved_bytes().1 > INDEX_BYTES_MAX / 4 {
            tokio::time::sleep(PAUSE / 10).await;
        }
        let begun = Instant::now();
        let Some(bytes) = on_disk(replica, |replica| replica.backfill_page()).await? else { return Ok(()) };
        tokio::select! {
            biased;
            () = replica.backfill_hurried() => {}
            () = replica.throttle.take_time(Task::Count, bytes, begun.elapsed()) => {}
        }
    }
}
