//! Purges flushed data. After FLUSHDB or FLUSHALL no reader sees the data, but its records still take up disk space.
//!
//! # Contract
//! - Each flush causes one pass over its databases; flushes that arrive during a pass share the next one.
//! - Finished passes are recorded on disk after [`RECORD_AFTER`] without a flush, and at a clean stop. A crash before that
//!   only repeats a pass, because the flush itself is saved with the cluster state.
//! - Like all background work, it waits for its share of the node's budget ([`crate::runtime::throttle`]) after each
//!   page.
//! - It reclaims space, so a full disk does not stop it. If the store refuses its writes anyway, it retries later, and
//!   the flushed data stays invisible meanwhile.

use super::on_disk;
use crate::replica::Replica;
use crate::runtime::env::Instant;
use crate::runtime::throttle::task::Task;
use crate::storage::commit::batch::Batch;
use crate::storage::data_dir::DataDir;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long to wait after a failure.
const PAUSE: Duration = Duration::from_secs(1);

/// Recording a pass takes three fsyncs, which the flushes that follow within this time share.
const RECORD_AFTER: Duration = Duration::from_secs(5);

/// The file that records which flushes have been purged.
pub const PURGED_FILE: &str = "swept";

/// Purges after each flush. Never returns.
pub async fn run(replica: Arc<Replica>, data_dir: Arc<DataDir>) {
    loop {
        replica.to_purge().await;
        let purged = async {
            purge(&replica).await?;
            if timeout(RECORD_AFTER, replica.to_purge()).await.is_ok() {
                return Ok(());
            }
            record_purge(&replica, &data_dir).await
        };
        if let Err(error) = purged.await {
            tracing::warn!(%error, "could not remove flushed data from the disk; will retry; check this node's disk");
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn purge(replica: &Arc<Replica>) -> Result<(), StorageError> {
    let mut purge = on_disk(replica, |replica| Ok(replica.begin_purge())).await?;
    loop {
        let begun = Instant::now();
        replica.writable().await;
        let purging = on_disk(replica, move |replica| {
            let mut batch = Batch::freeing_space().in_background();
            let bytes = replica.purge_page(&mut purge, &mut batch)?;
            Ok((purge, batch, bytes))
        });
        let (purged, batch, bytes) = purging.await?;
        purge = purged;
        if !batch.is_empty() {
            replica.commit(batch, false).await?;
        }
        let Some(bytes) = bytes else { break };
        replica.throttle.take_time(Task::Flush, bytes as u64, begun.elapsed()).await;
    }
    replica.end_purge(&purge);
    Ok(())
}

async fn record_purge(replica: &Arc<Replica>, data_dir: &Arc<DataDir>) -> Result<(), StorageError> {
    let data_dir = data_dir.clone();
    let noted = on_disk(replica, move |replica| {
        if let Err(error) = data_dir.write_checksummed(PURGED_FILE, &replica.purged_saved()?) {
            tracing::warn!(%error, "could not record that flushed data was purged; a crash will repeat the purge; check this node's disk");
        }
        Ok(())
    });
    noted.await
}
