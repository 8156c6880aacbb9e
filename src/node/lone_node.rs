//! Asks the seeds of a [lone node](crate::dynamo::gossip::lone_node) for their clusters, and carries out the verdict.
//!
//! Only a node that serves no clients yet gives up its cluster, so no write can arrive after it was found empty. It
//! leaves a marker and restarts. The next start sets its files aside, and joins as a new node.
//!
//! # Waits
//! A seed has [`TIMEOUT`] to respond. Like a new node, an empty one that is not the first seed waits until it has a
//! cluster to join, or another node has joined it.

use super::cluster::saved_state;
use super::dismissal::KEPT_FILES;
use super::error::{Exit, StartError};
use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::dynamo::gossip::identity::Dismissal;
use crate::dynamo::gossip::lone_node::{Seed, Verdict, verdict};
use crate::dynamo::gossip::state::ClusterState;
use crate::dynamo::message::control::Control;
use crate::membership::view::View;
use crate::peer::dial::{AskError, DialError, ask_address};
use crate::peer::handshake::{HandshakeError, Refusal};
use crate::peer::settings::PeerSettings;
use crate::storage::data_dir::DataDir;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The marker. It holds the id of the node that gives up its cluster, followed by the seed to ask first.
const ABANDONED_FILE: &str = "abandoned";

const TIMEOUT: Duration = Duration::from_secs(2);

const ASK_EVERY: Duration = Duration::from_secs(1);

/// A node that has started as a cluster of its own, although it has seeds.
#[derive(Clone)]
pub(super) struct LoneNode {
    coordinator: Arc<Coordinator>,
    peers: Arc<PeerSettings>,
    seeds: Vec<String>,
}

fn is_lone(view: &View) -> bool {
    view.nodes.len() == 1 && view.configuration.removed.is_empty()
}

impl LoneNode {
    /// Returns `None` unless this node is lone and has seeds.
    pub(super) fn detect(
        coordinator: &Arc<Coordinator>,
        peers: &Arc<PeerSettings>,
        config: &Config,
    ) -> Option<LoneNode> {
        let applies = !config.seeds.is_empty() && is_lone(&coordinator.view());
        applies.then(|| LoneNode {
            coordinator: coordinator.clone(),
            peers: peers.clone(),
            seeds: config.seeds.clone(),
        })
    }

    /// Returns once this node may serve clients from its own cluster.
    pub(super) async fn check(&self, data_dir: &DataDir) -> Result<(), StartError> {
        let mut has_logged = false;
        while let Some(found) = self.ask_seeds().await {
            match verdict(self.coordinator.replica().holds_data(), &found) {
                Verdict::Serve => break,
                Verdict::Join(at) => {
                    let seed = &self.seeds[at];
                    tracing::warn!(seed, "this node has run alone and is empty; restarting to join its seed's cluster");
                    data_dir
                        .write_checksummed(ABANDONED_FILE, &[&data_dir.node_id().0[..], seed.as_bytes()].concat())?;
                    return Err(Exit::Restart.into());
                }
                Verdict::Refuse(at) => {
                    return Err(StartError::Setting(format!(
                        "this node has run alone and holds data, but its seed {} belongs to another cluster; two \
                         clusters do not merge; nothing was deleted; to join, move {} aside and start with an empty \
                         directory; to keep the data, first start without seeds and take a backup",
                        self.seeds[at],
                        data_dir.dir().display()
                    )));
                }
                Verdict::Wait if std::mem::replace(&mut has_logged, true) => {}
                Verdict::Wait => tracing::info!(
                    seeds = ?self.seeds,
                    "this node has run alone and is empty, so it waits for its seeds; to let it serve alone, remove the \
                     seeds, or list this node first"
                ),
            }
            sleep(ASK_EVERY).await;
        }
        Ok(())
    }

    /// Restarts the serving node if a seed that was down turns out to have a cluster. Returns once it is not lone.
    pub(super) async fn watch(self) {
        while let Some(found) = self.ask_seeds().await.filter(|found| found.iter().any(|seed| *seed != Seed::Myself)) {
            match verdict(self.coordinator.replica().holds_data(), &found) {
                // Of two lone nodes with data, the one that is starting refuses.
                Verdict::Refuse(at) if found[at] == Seed::Filled => {}
                Verdict::Join(_) | Verdict::Refuse(_) => return self.peers.witness.dismiss(Dismissal::Lone),
                Verdict::Serve | Verdict::Wait => {}
            }
            sleep(ASK_EVERY).await;
        }
    }

    /// Returns the finding at each seed, or `None` if this node is no longer lone.
    async fn ask_seeds(&self) -> Option<Vec<Seed>> {
        let requests: Vec<_> = self.seeds.iter().map(|seed| timeout(TIMEOUT, self.examine(seed))).collect();
        let found = join_all(requests).await.into_iter().map(|found| found.ok().flatten().unwrap_or(Seed::Nothing));
        is_lone(&self.coordinator.view()).then(|| found.collect())
    }

    async fn examine(&self, seed: &str) -> Option<Seed> {
        if seed == self.coordinator.view().own().address() {
            return Some(Seed::Myself);
        }
        let response = match ask_address(&self.peers, seed, Control::Pull.encode(), TIMEOUT).await {
            Err(AskError::Dial(DialError::HandshakeError(
                HandshakeError::Ours(Refusal::SameNode) | HandshakeError::Theirs(Refusal::SameNode),
            ))) => return Some(Seed::Myself),
            response => response.ok()?.1,
        };
        let Ok(Control::State(state)) = Control::decode(&response) else { return None };
        let state = ClusterState::decode(&state).ok()?;
        // A cluster that lists this node is its own, or one that it is joining through CLUSTER MEET.
        if state.members.contains_key(&self.coordinator.view().own().id) {
            return None;
        }
        if state.ids().count() > 1 {
            return Some(Seed::Cluster);
        }
        let (_, response) = ask_address(&self.peers, seed, Control::Survey.encode(), TIMEOUT).await.ok()?;
        let Ok(Control::Holding(holds_data)) = Control::decode(&response) else { return None };
        Some(if holds_data { Seed::Filled } else { Seed::Empty })
    }
}

/// Acts on the marker, before the store is opened, and returns the seeds in the order in which to ask them. The chosen
/// one comes first, because an earlier one may be a lone node too, and would admit this node into the wrong cluster.
pub(super) fn prepare_directory(config: &Config) -> Result<Vec<String>, StartError> {
    let mut seeds = config.seeds.clone();
    if !config.dir.join(ABANDONED_FILE).exists() {
        return Ok(seeds);
    }
    let mut data_dir = DataDir::open(&config.dir, &config.cluster_name, None)?;
    let marker = data_dir.read_checksummed(ABANDONED_FILE)?.unwrap_or_default();
    // Another node may have joined just before the restart.
    if let Some(chosen) = marker.strip_prefix(&data_dir.node_id().0[..])
        && saved_state(&data_dir)?.is_none_or(|state| state.ids().count() == 1)
    {
        let aside = data_dir.replace_node(&[&KEPT_FILES[..], &[ABANDONED_FILE]].concat())?;
        tracing::warn!(?aside, "set aside the files from this node's time alone; they hold its settings, but no keys");
        seeds.sort_by_key(|seed| seed.as_bytes() != chosen);
    }
    data_dir.remove_checksummed(ABANDONED_FILE)?;
    Ok(seeds)
}
