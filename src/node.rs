//! The node: assembles all the components, starts them and stops them.
//!
//! # Contract
//! - A failure to start is reported in one clear sentence, before anything visible to other nodes has changed.
//! - Clients are served once the node is in a cluster. Until then their connections wait for at most a second, and then
//!   get the replies that Redis gives while it loads, such as `LOADING`.
//! - After [`Node::stop`], every acknowledged write is on disk and the next start is fast.
//!
//! # Waits
//! - A new node waits without a deadline for its cluster, for the cluster's users, and for all nodes to count it. A
//!   restarted node waits 500 ms for its links, and for the flushes and user changes that it missed.
//! - A stopping node waits `shutdown-drain-ms` for cluster and Sentinel clients to leave, 5 s plus 50 round trips for
//!   other nodes' requests and transactions, and 2 s to notify the other nodes. Its last fsync has no deadline, because
//!   acknowledged writes must reach the disk.
//! - A [`dev_cluster`] gives its nodes 60 s to start, and kills those that take more than 20 s to exit.

mod error;
mod cluster;
pub mod default_dir;
pub mod dev_cluster;
mod disk_watch;
mod dismissal;
mod lone_node;
mod founding;
pub mod hidden_flags;
mod listen;
pub mod logging;
pub mod notify;
mod protection;
mod recovery;
mod roll_call;
mod settings;
mod start;
pub mod threads;
mod upgrade;

use crate::command::Server;
use crate::coordinator::Coordinator;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::Phase;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use crate::server::ClientServer;
use crate::storage::data_dir::DataDir;
use recovery::save_sums;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::task::JoinHandle;

pub use error::{Exit, StartError};

/// How often a stopping node checks whether its clients have disconnected and its requests have finished.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a node that has left the ring still serves its connected clients. Its handover runs meanwhile, and a client
/// that connects for each task can finish that task.
const LEAVING_LINGER: Duration = Duration::from_secs(2);

pub struct Node {
    data_dir: Arc<DataDir>,
    replica: Arc<Replica>,
    membership: Arc<Membership>,
    coordinator: Arc<Coordinator>,
    server: Arc<Server>,
    client_server: ClientServer,
    sentinel: Option<JoinHandle<()>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Node {
    /// The server state that commands use.
    pub fn server(&self) -> &Arc<Server> {
        &self.server
    }

    /// Warns about the policies in `given` that differ from this cluster's.
    pub fn warn_of_ignored(&self, given: &BTreeSet<String>) {
        for sentence in founding::outdated(&self.coordinator, &self.server.config.load(), given) {
            tracing::warn!("{sentence}");
        }
    }

    pub fn coordinator(&self) -> &Arc<Coordinator> {
        &self.coordinator
    }

    /// Returns once this node may no longer serve. A leaving node redirects its clients as soon as it is out of
    /// the ring, because it can no longer serve them and their writes would be lost with it.
    pub async fn gone(&self) -> Exit {
        let dismissal = tokio::select! {
            biased;
            dismissal = self.membership.gone() => dismissal,
            never = self.retire() => match never {},
        };
        dismissal::record(dismissal, &self.server.config.load(), &self.data_dir)
    }

    /// Stops serving clients once this node is out of the ring. It never returns.
    async fn retire(&self) -> Infallible {
        if is_broken(Mutation::UnplacedServes) {
            return pending().await;
        }

        // A node that has just moved to another cluster is still waiting for its place.
        let has_place =
            |view: &View| view.phase != Phase::Stable || view.is_in_ring(view.me) || !self.membership.is_formed();
        self.membership.until_view(|view| !has_place(view)).await;
        tracing::info!("this node no longer has a place in the ring; redirecting its clients");
        self.close(LEAVING_LINGER).await;
        self.replica.retire();
        pending().await
    }

    /// Redirects clients, stops accepting them, and serves the remaining ones for up to `linger`. It then finishes the
    /// requests in progress.
    async fn close(&self, linger: Duration) {
        self.server.begin_stop();
        self.drain().await;
        self.sentinel.iter().for_each(JoinHandle::abort);
        if !linger.is_zero() {
            self.client_server.linger(linger).await;
        }
        self.client_server.stop().await;
        self.coordinator.deliveries.stop();
        finish_forwarded(&self.coordinator, &self.replica).await;
    }

    /// Shuts down cleanly: drains the clients, notifies the other nodes, and writes everything to disk.
    pub async fn stop(self) {
        self.close(Duration::ZERO).await;
        self.membership.stop().await;
        self.tasks.iter().for_each(JoinHandle::abort);
        self.server.coordinator.stop_drafting();
        let (replica, data_dir) = (self.replica, self.data_dir);
        let stability = self.coordinator.stability().clone();

        let stopped = spawn_blocking(move || {
            stability.save_positions(&data_dir);
            replica.stop_acking_hints();
            if let Err(error) = replica.store().commit_barrier() {
                tracing::error!(%error, "could not store the last writes on this node; those that other nodes also acknowledged are \
                     stored there; check this node's disk");
            }
            if let Err(error) = save_sums(&replica, &data_dir) {
                tracing::warn!(%error, "could not save each node's latest write; the next start will find those in the log");
            }
            if let Err(error) = recovery::save_retired_actors(&replica, &data_dir) {
                tracing::error!(
                    %error,
                    "could not record that this node lacks some of its own writes; the next start will recover as \
                     after a crash; check this node's disk"
                );
                return;
            }

            replica.store().stop();
            // Give up the unused lease. Otherwise, the next incarnation's timestamps would start ahead of real time.
            if let Err(error) = data_dir.write_lease(replica.clock.end()) {
                tracing::warn!(
                    %error,
                    "could not save the clock; after the next start, timestamps will be a few seconds ahead"
                );
            }
        });
        if let Err(error) = stopped.await {
            tracing::error!(%error, "could not stop the storage cleanly; the next start will recover as after a crash; check this node's \
                 disk");
        }
        tracing::info!("stopped");
    }

    /// Sends cluster and Sentinel clients to other nodes, until they have left or `shutdown-drain-ms` has passed. All
    /// clients are served as usual in the meantime.
    async fn drain(&self) {
        let view = self.membership.view();
        if self.membership.is_gone()
            || !view.nodes.iter().any(|node| node.link.is_some() && node.is_reachable() && !node.is_leaving())
        {
            return;
        }
        self.membership.leave_service().await;
        let drain = Duration::from_millis(self.server.config.load().shutdown_drain_ms);
        // With a Sentinel port, wait for all clients: any of them may be listening for the failover announcement, on
        // this node or another one.
        let remaining = || match self.sentinel {
            Some(_) => self.server.clients.count() + self.server.sentinel_clients.count(),
            None => self.server.cluster_maps.cluster_clients(),
        };
        let left = async {
            while remaining() > 0 {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(drain, left).await.is_err() {
            tracing::info!("{} connections are still open after {drain:?}", remaining());
        }
    }
}

/// Waits until the other nodes no longer depend on this one: the requests and transactions that were in progress have
/// ended, and no new ones were forwarded or hosted here meanwhile. A request may first have to wait for a lock.
async fn finish_forwarded(coordinator: &Coordinator, replica: &Replica) {
    let forwarded = || coordinator.stats.forwarded_in.load(Ordering::Relaxed);
    let finished = async {
        loop {
            let before = forwarded();
            let earlier = replica.in_flight.advance();
            tokio::time::sleep(DRAIN_POLL_INTERVAL + 2 * coordinator.membership().round_trip()).await;
            // Without a quorum, nothing can finish.
            while !earlier.has_ended() && !coordinator.membership().is_cut_off(&coordinator.view()) {
                tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
            }
            if forwarded() == before
                && (!coordinator.participant.hosts_drafts() || coordinator.membership().is_cut_off(&coordinator.view()))
            {
                return;
            }
        }
    };
    let limit = coordinator.lock_wait_max();
    if tokio::time::timeout(limit, finished).await.is_err() {
        tracing::info!("requests are still in progress after {limit:?}");
    }
}

#[cfg(test)]
mod tests;
