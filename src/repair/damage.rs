//! Runs the repair of damaged files and records as soon as a read, a compaction or the scrub has found some.
//!
//! It cannot be paused, because reads of the damaged data fail until it has run.

use super::on_disk;
use crate::replica::Replica;
use crate::runtime::ticks;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often the task polls for damage.
const POLL: Duration = Duration::from_millis(200);

/// The longest pause after a repair has failed.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// Repairs damage forever. The first round handles any damage found at startup.
pub async fn run(replica: Arc<Replica>) {
    let mut pause = POLL;
    loop {
        if let Err(error) = on_disk(&replica, |replica| replica.repair_damage()).await {
            tracing::warn!(%error, "could not repair damaged data; will retry; check this node's disk and its free space");
            sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
            continue;
        }
        pause = POLL;
        ticks::pause(POLL).await;
        while !replica.has_damage() {
            ticks::pause(POLL).await;
        }
    }
}
