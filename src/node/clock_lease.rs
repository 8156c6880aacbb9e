//! Saves the clock's lease, which is the upper limit on the timestamps that this node may issue.

use super::error::StartError;
use crate::replica::Replica;
use crate::replica::clock::LEASE_RENEW_MS;
use crate::runtime::env::spawn_blocking;
use crate::storage::data_dir::DataDir;
use std::sync::Arc;
use std::time::Duration;

/// Persists a new lease immediately, which is needed after the clock has jumped forward.
pub(super) async fn persist_lease(replica: &Replica, data_dir: &Arc<DataDir>) -> Result<(), StartError> {
    let (lease, data_dir) = (replica.clock.next_lease(), data_dir.clone());
    spawn_blocking(move || data_dir.write_lease(lease)).await??;
    replica.clock.extend(lease);
    Ok(())
}

/// Keeps renewing the clock's lease before it runs out. If the disk stalls, the clock stops issuing timestamps at the
/// end of the lease, and [`super::disk_watch`] makes the node unavailable.
pub(super) async fn renew_lease(replica: Arc<Replica>, data_dir: Arc<DataDir>) {
    let mut ticks = tokio::time::interval(Duration::from_millis(LEASE_RENEW_MS));
    loop {
        tokio::select! {
            biased;
            _ = ticks.tick() => {}
            () = replica.clock.lease_wanted() => {}
        }
        let lease = replica.clock.next_lease();
        let data_dir = data_dir.clone();
        match spawn_blocking(move || data_dir.write_lease(lease)).await {
            Ok(Ok(())) => replica.clock.extend(lease),
            Ok(Err(error)) => {
                replica.clock.renewal_failed();
                tracing::error!(%error, "could not renew the clock lease; if this continues, writes will be refused within seconds; check \
                     this node's disk")
            }
            Err(error) if error.is_panic() => {
                tracing::error!("saving the clock lease panicked; will retry")
            }
            Err(_) => return,
        }
    }
}
