//! Purges what was flushed: no reader sees it any more, but its bytes still lie in the records.
//!
//! # Contract
//! - One pass over all records for each flush, or for several that come while one is under way. That it ended is noted on disk, so that
//!   a crash begins none anew.
//! - Like all background work it waits for its share of the node's budget ([`crate::runtime::throttle`]) after each page.
//! - It makes room, so a full disk does not stop it. Where the store refuses writes all the same it tries again later; what
//!   was flushed stays invisible meanwhile.

use crate::replica::Replica;
use crate::replica::flush::Purge;
use crate::runtime::env::{Instant, spawn_blocking};
use crate::runtime::throttle::task::Task;
use crate::storage::commit::batch::Batch;
use crate::storage::data_dir::DataDir;
use crate::storage::error::StorageError;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How long to wait after a failure.
const PAUSE: Duration = Duration::from_secs(1);

/// The name under which is kept what was purged.
pub const PURGED_FILE: &str = "swept";

/// Sweeps whenever there is something to sweep, for ever.
pub async fn run(replica: Arc<Replica>, data_dir: Arc<DataDir>) {
    loop {
        replica.to_purge().await;
        let purged = async {
            purge(&replica).await?;
            note_end(&replica, &data_dir).await
        };
        if let Err(error) = purged.await {
            tracing::warn!(%error, "what was flushed could not be removed from the disk yet; it is tried again; see to this node's disk");
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn purge(replica: &Arc<Replica>) -> Result<(), StorageError> {
    let beginner = replica.clone();
    let mut purge = spawn_blocking(move || beginner.begin_purge()).await.map_err(|_| StorageError::Stopped)?;
    loop {
        let begun = Instant::now();
        replica.writable().await;
        let (purged, bytes) = page(replica, purge).await?;
        purge = purged;
        let Some(bytes) = bytes else { break };
        replica.throttle.take_time(Task::Flush, bytes as u64, begun.elapsed()).await;
    }
    replica.end_purge(&purge);
    Ok(())
}

async fn note_end(replica: &Arc<Replica>, data_dir: &Arc<DataDir>) -> Result<(), StorageError> {
    let (purger, data_dir) = (replica.clone(), data_dir.clone());
    let noted = spawn_blocking(move || {
        if let Err(error) = data_dir.write_checksummed(PURGED_FILE, &purger.purged_saved()?) {
            tracing::warn!(%error, "that a flush was carried out could not be noted; after a crash it is carried out again; see to this node's disk");
        }
        Ok(())
    });
    noted.await.map_err(|_| StorageError::Stopped)?
}

/// One page, committed, and its bytes; `None` if it was the last.
async fn page(replica: &Arc<Replica>, mut purge: Purge) -> Result<(Purge, Option<usize>), StorageError> {
    let purger = replica.clone();
    let (purge, batch, bytes) = spawn_blocking(move || {
        let mut batch = Batch::freeing_space();
        let bytes = purger.purge_page(&mut purge, &mut batch)?;
        Ok::<_, StorageError>((purge, batch, bytes))
    })
    .await
    .map_err(|_| StorageError::Stopped)??;
    if !batch.is_empty() {
        let (told, hear) = oneshot::channel();
        replica.submit(batch, false, move |result| drop(told.send(result)));
        hear.await.map_err(|_| StorageError::Stopped)??;
    }
    Ok((purge, bytes))
}
