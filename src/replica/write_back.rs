//! Background write-back of large collections that have become idle. Their members can then be evicted from memory, and
//! the next start has few deltas to replay.
//!
//! No reply depends on this task: a collection that keeps changing is written back as part of its own writes.

use super::Replica;
use crate::runtime::env::spawn_blocking;
use crate::runtime::ticks;
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// The interval between two checks of a collection.
const PAUSE: Duration = Duration::from_secs(1);

/// The maximum number of batches for one collection before the task moves on to the next.
const BATCHES_MAX: usize = 4096;

impl Replica {
    /// Runs the write-back task forever.
    pub async fn write_back(self: Arc<Self>) {
        loop {
            ticks::pause(PAUSE).await;
            self.loans.end_idle();
            if self.store.may_have_abandoned_pages() {
                let store = self.store.clone();
                // After an error, the next pass tries again.
                drop(spawn_blocking(move || store.remove_abandoned_pages()).await);
            }
            for key in self.store.take_dirty_keys() {
                for _ in 0..BATCHES_MAX {
                    if !self.write_back_some(key.clone()).await {
                        break;
                    }
                }
            }
        }
    }

    /// Writes back one batch, and returns whether there is more to write.
    async fn write_back_some(self: &Arc<Self>, key: Bytes) -> bool {
        let (replica, (sender, hear)) = (self.clone(), oneshot::channel());
        let writing = spawn_blocking(move || {
            let mut batch = Batch::background();
            // The next read of the key will hit the same error and report it.
            let goes_on = replica.store.write_back(&mut batch, &key).unwrap_or_default();
            match batch.is_empty() {
                true => _ = sender.send(goes_on),
                false => replica.submit(batch, false, move |result| _ = sender.send(goes_on && result.is_ok())),
            }
        });
        writing.await.is_ok() && hear.await.unwrap_or_default()
    }
}
