//! Drives a [resumable round](crate::dynamo::stability::resumable) while garbage collection is stalled.
//!
//! Each incarnation saves the state under its own number. The next one takes it over only if it has lost no data, so a loss
//! is not forgotten even if the incarnation that has found it ends at once.

use super::exchange::compare::compare_with;
use super::exchange::peer::Urgency;
use super::stability::StabilityDriver;
use crate::domain::causality::NodeTag;
use crate::domain::ring_config::Phase;
use crate::dynamo::message::control::Control;
use crate::dynamo::stability::begins;
use crate::dynamo::stability::resumable::{ResumableRound, STAGES, StageId, Task};
use crate::membership::Membership;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::replica::gc::in_flight::EarlierEpochs;
use crate::runtime::env::{boxed, random_u64, spawn_blocking};
use crate::runtime::{throttle, ticks};
use crate::storage::data_dir::DataDir;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The file with the incarnation and its [`ResumableRound`], encoded with postcard.
const FILE: &str = "round";

const TICK: Duration = Duration::from_millis(300);

/// News goes to this many nodes in a tick. Without news, one is enough to find a node that has returned.
const FANOUT: usize = 4;

/// A node starts a round at most this often, even if a slow clock makes each one useless.
const START_INTERVAL: Duration = Duration::from_secs(5);

const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// The parts of a node that a round uses.
#[derive(Clone)]
pub struct Parts {
    /// Passes on the other nodes' progress, and takes the result.
    pub stability: Arc<StabilityDriver>,
    /// The ring and the links.
    pub membership: Arc<Membership>,
    /// This node's copies and clock.
    pub replica: Arc<Replica>,
    /// Where the state is saved.
    pub data_dir: Arc<DataDir>,
}

/// Runs forever. `has_lost_power` says that this incarnation may lack the last writes of the previous one.
pub async fn run(parts: Parts, incarnation: u64, has_lost_power: bool) {
    let data_dir = parts.data_dir.clone();
    let file = spawn_blocking(move || postcard::from_bytes::<(u64, _)>(&data_dir.read_checksummed(FILE).ok()??).ok());
    let inherited = file.await.ok().flatten().filter(|(writer, _)| writer + 1 == incarnation && !has_lost_power);
    while parts.membership.view().epoch == 0 {
        ticks::pause(TICK).await;
    }
    let round = inherited.map_or_else(|| fresh(&parts.membership.view()), |(_, round)| round);
    let (mut driver, mut saved) =
        (Driver { parts, round, losses: 0, started: None, stage: None, tasks: JoinSet::new() }, None);
    loop {
        let recipients = driver.step();
        // Any saved state must be kept current, because it could otherwise outlive a loss.
        if saved.as_ref().map_or(driver.is_open(), |saved| *saved != driver.round) {
            let (data_dir, body) =
                (driver.parts.data_dir.clone(), postcard::to_allocvec(&(incarnation, &driver.round)));
            let save = move || {
                data_dir
                    .write_checksummed(FILE, &body.unwrap_or_default())
                    .or_else(|_| data_dir.remove_checksummed(FILE))
            };
            if let Ok(Ok(())) = spawn_blocking(save).await {
                saved = Some(driver.round.clone());
            }
        }
        let view = driver.parts.membership.view();
        for link in recipients.into_iter().filter_map(|tag| view.node_of_tag(tag)?.link.as_ref()) {
            link.tell(Control::RoundProgress(driver.round.progress().clone()).encode());
        }
        ticks::pause(TICK).await;
    }
}

fn fresh(view: &View) -> ResumableRound {
    let others = view.nodes.iter().filter(|node| node.link.is_some() && !node.is_dead).map(|node| node.tag);
    ResumableRound::new(view.ring_fingerprint, view.own().tag, others.collect())
}

struct Driver {
    parts: Parts,
    round: ResumableRound,
    losses: u64,
    started: Option<Instant>,
    /// The current stage, and the requests that were running at its start.
    stage: Option<(StageId, EarlierEpochs)>,
    /// At most one task, which returns the nodes for which it has succeeded.
    tasks: JoinSet<(StageId, Vec<NodeTag>)>,
}

impl Driver {
    /// Whether the round can still raise the cluster watermark.
    fn is_open(&self) -> bool {
        self.round.cutoff() > self.parts.stability.status().cluster_watermark
    }

    /// Returns the nodes that should be told the progress.
    fn step(&mut self) -> Vec<NodeTag> {
        let Parts { stability, membership, replica, .. } = self.parts.clone();
        let (view, losses, heard) = (membership.view(), replica.losses_found(), stability.take_round_progress());
        if std::mem::replace(&mut self.losses, losses) != losses || self.round.progress().ring != view.ring_fingerprint
        {
            self.round = fresh(&view);
        }
        if view.phase != Phase::Stable || view.nodes.len() < 3 || replica.is_rebuilding() {
            return Vec::new();
        }
        let before = self.round.progress().clone();
        while let Some(Ok((stage, nodes))) = self.tasks.try_join_next() {
            nodes.into_iter().for_each(|node| self.round.completed(stage, node));
        }
        heard.values().for_each(|theirs| self.round.heard(theirs));
        let is_needed = !self.is_open()
            && stability.status().is_stalled
            && self.started.is_none_or(|at| at.elapsed() >= START_INTERVAL);
        if is_needed {
            self.started = Some(Instant::now());
            self.round.start_next();
        }
        if is_needed || self.is_open() {
            self.round.join(|| (replica.clock.advance(), random_u64()));
            self.start_task(&view);
        }
        if self.round.finished_by_all() + 1 >= STAGES.len() {
            // Another node may collect garbage as soon as it hears that this one has finished.
            replica.raise_gc_watermark_max(self.round.cutoff());
        }
        if let Some(watermark) = self.round.watermark() {
            stability.settle(view.membership_fingerprint, watermark);
        }

        let own = self.round.progress();
        let behind = heard.iter().filter(|(_, theirs)| theirs.ring == own.ring && *theirs != own).map(|(tag, _)| *tag);
        let mut peers: Vec<NodeTag> =
            view.nodes.iter().filter(|node| node.is_reachable() && node.link.is_some()).map(|node| node.tag).collect();
        let count = peers.len().min(if *own == before { self.is_open().into() } else { FANOUT });
        (0..count).map(|_| peers.swap_remove(random_u64() as usize % peers.len())).chain(behind.take(FANOUT)).collect()
    }

    fn start_task(&mut self, view: &Arc<View>) {
        let Some((stage, task, nodes)) = self.round.wanted() else { return };
        self.stage.take_if(|(current, _)| *current != stage);
        let (_, earlier) = self.stage.get_or_insert_with(|| (stage, self.parts.replica.in_flight.advance()));
        if !earlier.has_ended() || !self.tasks.is_empty() {
            return;
        }
        let (parts, view) = (self.parts.clone(), view.clone());
        self.tasks.spawn(boxed(async move {
            let done = match task {
                Task::Flush => {
                    join_all(nodes.iter().map(|tag| flush(&view, *tag))).await.into_iter().flatten().collect()
                }
                Task::HandOff => handed_off(&parts, &view, nodes).await.unwrap_or_default(),
                Task::Compare => compare(&parts, &view, nodes).await,
            };
            (stage, done)
        }));
    }
}

async fn flush(view: &View, tag: NodeTag) -> Option<NodeTag> {
    let link = view.node_of_tag(tag).filter(|node| node.is_reachable())?.link.as_ref()?;
    let response = link.ask(Control::Flush(view.own().incarnation).encode(), FLUSH_TIMEOUT).await.ok()?;
    (Control::decode(&response) == Ok(Control::Same)).then_some(tag)
}

/// The nodes for which this one keeps no copies.
async fn handed_off(parts: &Parts, view: &View, nodes: BTreeSet<NodeTag>) -> Option<Vec<NodeTag>> {
    let replica = parts.replica.clone();
    let owed = spawn_blocking(move || replica.homes_with_copies_here()).await.ok()??;
    // The copies for a former member may go to any node.
    let is_peer = |tag: &NodeTag| view.index_of_tag(*tag).is_some_and(|at| at != view.me && !view.nodes[at].is_dead);
    let done = Vec::from_iter(&nodes - &owed);
    let counts = !done.is_empty() && owed.iter().all(is_peer) && !parts.replica.may_keep_strays(view.version);
    (counts && parts.stability.fsync_now().await).then_some(done)
}

async fn compare(
    Parts { membership, replica, .. }: &Parts,
    view: &Arc<View>,
    nodes: BTreeSet<NodeTag>,
) -> Vec<NodeTag> {
    let (mine, mut done): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|tag| begins(view.own().tag, *tag));
    for peer in mine.into_iter().filter_map(|tag| view.index_of_tag(tag)) {
        if view.nodes[peer].is_reachable()
            && !replica.is_backfilling()
            && !replica.throttle.is_paused(throttle::task::Task::Exchange)
            && compare_with(membership, replica, view, peer, Urgency::Wanted).await.is_ok()
        {
            done.push(view.nodes[peer].tag);
        }
    }
    done
}
