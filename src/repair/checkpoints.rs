//! Writes [checkpoints](crate::replica::summary::checkpoint) when they are due, and keeps the count of expired keys
//! current, so that `DBSIZE` has little to catch up on. Both must keep up with the clients, so they use no budget.

use crate::replica::Replica;
use crate::replica::summary::checkpoint::INDEX_BYTES_DUE;
use crate::runtime::env::spawn_blocking;
use crate::runtime::ticks;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const TICK: Duration = Duration::from_millis(250);

/// A node counts as idle after this long without a write.
const IDLE_TIME: Duration = Duration::from_secs(2);

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// If checkpoints keep failing, the index is dropped at this size, and rebuilt later.
pub(super) const INDEX_BYTES_MAX: usize = 8 * INDEX_BYTES_DUE;

/// Runs forever.
pub async fn run(replica: Arc<Replica>, incarnation: u64) {
    let (mut unsaved, mut changed_at, mut has_warned) = (replica.unsaved_bytes(), Instant::now(), false);
    loop {
        if std::mem::replace(&mut unsaved, replica.unsaved_bytes()) != unsaved {
            changed_at = Instant::now();
        }
        let is_due = replica.is_checkpoint_due(changed_at.elapsed() >= IDLE_TIME);
        if is_due || replica.has_uncounted_expiries() {
            let own = replica.clone();
            let work = move || {
                let saved = if is_due { own.checkpoint(incarnation) } else { Ok(()) };
                saved.and(own.count_expired(|| own.clock.now_ms()).map(drop))
            };
            if let Ok(Err(error)) = spawn_blocking(work).await {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(
                        %error,
                        "could not update the checkpoint of the key counts; no data is lost; will retry; check this \
                         node's disk"
                    );
                }
                if unsaved.1 > INDEX_BYTES_MAX {
                    replica.begin_backfill();
                }
                sleep(RETRY_PAUSE).await;
            } else {
                has_warned = false;
            }
        }
        ticks::pause(TICK).await;
    }
}
