//! Finds out whether a node that starts at a new address has moved or was copied, before it announces that address.
//!
//! The handshake would refuse a copy too. However, the copies of a whole cluster find each other through their seeds,
//! and might stop dialing the original before it has objected.
//!
//! # Waits
//! An address has [`TIMEOUT`] to respond. Nodes that still have a connection from the previous incarnation are asked
//! again until they have decided, for at most [`SILENCE_MAX`].

use super::cluster::saved_state;
use super::dismissal::separation_advice;
use super::error::StartError;
use crate::config::Config;
use crate::dynamo::gossip::identity::{Dismissal, Objection, SILENCE_MAX};
use crate::dynamo::gossip::state::{Member, address};
use crate::peer::dial::{DialError, dial};
use crate::peer::handshake::{HandshakeError, Refusal};
use crate::peer::settings::PeerSettings;
use crate::storage::data_dir::DataDir;
use futures_util::future::join_all;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

const TIMEOUT: Duration = Duration::from_secs(1);

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Dials the saved addresses. Any finding is recorded as the witness's dismissal. The listener must be running.
pub(super) async fn run(config: &Config, peers: &PeerSettings, data_dir: &DataDir) -> Result<(), StartError> {
    let Some(state) = saved_state(data_dir)? else { return Ok(()) };
    let me = data_dir.node_id();
    let others: Vec<String> = state.present().filter(|member| member.id != me).map(Member::address).collect();
    let Some(previous) = state.members.get(&me).map(Member::address).filter(|_| !others.is_empty()) else {
        return Ok(());
    };
    let own = address(config.announced_host(), config.announced_cluster_port());
    if previous == own && !config.is_everywhere() {
        return Ok(());
    }
    if response(peers, &previous).await == Some(Err(Refusal::SameNode)) {
        if !peers.witness.has_met_own_id.load(Relaxed) {
            peers.witness.dismiss(Dismissal::Duplicate);
        }
        return Ok(());
    }
    let (deadline, contested) = (Instant::now() + SILENCE_MAX, Err(Refusal::Identity(Objection::Contested)));
    while responses(peers, &others).await.contains(&contested) && Instant::now() < deadline {
        sleep(RETRY_PAUSE).await;
    }
    // While its original restarts, only the seeds distinguish a copy for a drill from a restored node.
    if matches!(peers.witness.dismissal(), Some(Dismissal::Outdated(_))) && config.seeds.iter().any(|seed| *seed != own)
    {
        let is_member = |response: &Result<(), Refusal>| matches!(response, Ok(()) | Err(Refusal::Identity(_)));
        if !responses(peers, &config.seeds).await.iter().any(is_member) {
            return Err(StartError::Setting(format!(
                "this directory is an old copy from a cluster that is still running, but none of the seeds belongs to \
                 that cluster; the cluster is unaffected; to return to it, add a running node to seeds; {}",
                separation_advice(config)
            )));
        }
    }
    Ok(())
}

async fn responses(peers: &PeerSettings, addresses: &[String]) -> Vec<Result<(), Refusal>> {
    join_all(addresses.iter().map(|address| response(peers, address))).await.into_iter().flatten().collect()
}

/// Whether the node at an address accepts this one, or `None` if it does not say.
async fn response(peers: &PeerSettings, address: &str) -> Option<Result<(), Refusal>> {
    match timeout(TIMEOUT, dial(peers, address, None)).await.ok()? {
        Ok(_) => Some(Ok(())),
        Err(DialError::HandshakeError(HandshakeError::Theirs(refusal))) => Some(Err(refusal)),
        Err(_) => None,
    }
}
