//! Cluster membership: tracks which nodes are members, which are reachable and which data each stores, and gives
//! requests one consistent view of it.
//!
//! # Contract
//! - [`Membership::view`] is cheap, never blocks, and returns a consistent snapshot. The indexes of [`View::nodes`] are
//!   those of [`Ring::members`](crate::domain::ring::Ring::members).
//! - [`Membership::start`] takes the state that an earlier incarnation saved, and resumes from it immediately. Without
//!   saved state, the node looks for its cluster (see [`bootstrap`](crate::dynamo::gossip::bootstrap)) until
//!   [`Membership::formed`] returns. Until then the view contains only this node, no request may be served from it, and
//!   nodes that ask to join get a response that asks them to retry.
//! - [`Membership::handle`] handles the control messages of other nodes.
//! - [`Membership::announce`] announces a new address of this node to all other nodes.
//!
//! # Invariants
//! - A changed cluster state is saved *before* it is published, acted on or acknowledged. If it cannot be saved,
//!   nothing changes.
//! - The ring is recomputed only when the membership changes. The links and health records of nodes that did not move
//!   are kept.
//! - A node that missed a change learns of it by comparing digests every second. Changes are also pushed, so other
//!   nodes need not wait for that.
//!
//! # Out of scope
//! A new node does not get a place in the ring immediately if the cluster holds data, or might hold some on an
//! unreachable node. In that case the ring changes by a vote, and data moves first ([`change`], [`desired_state`]). Two
//! clusters are never merged; the node logs one message for each other cluster that it meets.
//!
//! # Waits
//! - A change such as `FLUSHALL`, `SWAPDB` or a new address waits for the disk, and for 2 s per node. If the membership
//!   task dies, its dropped response channel ends the wait. `CLUSTER MEET` waits 8 s.
//! - Each request of a vote takes at most 2 s, and the vote is retried indefinitely. If its proposer dies, another
//!   voter proposes again.
//! - A ring change has no deadline. A node that is down blocks it until that node returns or is declared dead. Nodes
//!   report their progress every second and after each change.
//! - `DYN.DATABASE` waits 30 s for its ring change, which then completes without the client.

mod call;
pub mod ring_request;
pub mod change_state;
mod announce;
pub mod flush;
pub mod best_effort;
pub mod resets;
pub mod health;
pub mod view;
pub mod contact;
pub mod announced_address;
pub mod change;
pub mod desired_state;
pub mod forced_removals;
pub mod healing;
pub mod meeting;

mod swap_databases;
mod clocks;
mod disks;
mod driver;
mod control_service;
mod peer_table;
mod seeds;
mod broadcast;
pub mod registers;
#[cfg(test)]
mod tests;

use crate::domain::causality::{Hlc, NodeId, NodeTag};
use crate::domain::key::databases::Shown;
use crate::domain::key::{DATABASES, Partitions};
use crate::domain::object::flush::FlushVectors;
use crate::domain::policy::Policy;
use crate::domain::ring_config::{FirstHomes, Quorums};
use crate::dynamo::gossip::detector;
use crate::dynamo::gossip::identity::Dismissal;
use crate::dynamo::gossip::state::StateError;
use crate::dynamo::message::change::{Ballot, Observation, Progress, Proposal, VoteRequest, VoteResponse};
use crate::dynamo::message::control::{Control, DiskState, JoinRequest, Reached, Refusal};
use crate::peer::handshake::{Level, PROTOCOL_LEVEL};
use crate::peer::settings::PeerSettings;
use crate::replica::clock::NodeClock;
use crate::runtime::news::News;
use announced_address::AnnouncedAddress;
use arc_swap::{ArcSwap, Guard};
use change_state::ChangeStatus;
use parking_lot::Mutex;
use resets::Resets;
use ring_request::RingRequest;
use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use view::View;

/// How long a stopping node waits for its driver, which may be blocked, usually by a stalled disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// The error for a command that the driver did not carry out, because it has ended.
const STOPPING: &str = "the node is stopping; nothing changed";

/// The settings that [`Membership::start`] needs.
pub struct Settings {
    /// This node's identity and addresses. `cluster_id` is filled in from the saved state.
    pub me: JoinRequest,
    /// `seeds`: node addresses, host:cluster-port.
    pub seeds: Vec<String>,
    /// The number of partitions (Q), used if this node founds the cluster.
    pub partitions: Partitions,
    /// The policies of the databases, used if this node founds the cluster.
    pub policies: [Policy; DATABASES as usize],
    /// The first homes of the databases, used if this node founds the cluster.
    pub first_homes: [FirstHomes; DATABASES as usize],
    /// The settings that all links share.
    pub peers: Arc<PeerSettings>,
    /// The timing of the failure detector.
    pub detector: detector::Settings,
    /// The seed for all random choices, such as the id of a new cluster and the peers to gossip with.
    pub random_seed: u64,
    /// Whether the zone in `me` was set explicitly. A default value never causes data to move.
    pub is_zone_given: bool,
    /// Whether the weight in `me` was set explicitly.
    pub is_weight_given: bool,
    /// The bytes that [`Hooks::save_vote`] last saved.
    pub vote: Option<Vec<u8>>,
    /// The dead node that this new node replaces.
    pub instead_of: Option<NodeId>,
    /// Whether this node may create a cluster. The successor of a forgotten node knows that one exists.
    pub may_found: bool,
}

/// A future that resolves when a save has succeeded or failed.
pub type Saving = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// The callbacks through which membership reaches the rest of the node.
pub struct Hooks {
    /// Durably replaces the saved cluster state.
    pub save: Box<dyn Fn(Vec<u8>) -> Saving + Send + Sync>,
    /// Durably replaces this node's saved votes. They are stored separately, because they are not gossiped.
    pub save_vote: Box<dyn Fn(Vec<u8>) -> Saving + Send + Sync>,
    /// Whether this node holds any data.
    pub holds_data: Box<dyn Fn() -> bool + Send + Sync>,
    /// Returns the time in Unix milliseconds.
    pub now_ms: Box<dyn Fn() -> u64 + Send + Sync>,
    /// The node's clock, which receives the member list and the other nodes' clock readings.
    pub clock: Arc<NodeClock>,
    /// Returns the latest write timestamp that this node has seen from each node, in the given databases (bit 0 is
    /// database 0).
    pub reached: Box<dyn Fn(u16) -> Reached + Send + Sync>,
    /// Puts flush vectors into effect after they have been saved.
    pub apply_flush: Box<dyn Fn(&FlushVectors) + Send + Sync>,
}

/// A callback that receives the encoded response to a message.
pub type Responder = Box<dyn FnOnce(Vec<u8>) + Send>;

/// Why membership cannot start. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The saved state cannot be read.
    #[error("the saved member list cannot be used: {0}")]
    Saved(#[from] StateError),
    /// The saved state belongs to another node, or this node is not allowed to rejoin.
    #[error("this node cannot return to its cluster: {0}")]
    Refused(#[from] Refusal),
    /// The saved member list does not include this node.
    #[error(
        "the saved member list does not include this node, {0}: the directory mixes the files of two nodes; nothing \
         changed; restore it, or start with an empty directory"
    )]
    NotAMember(NodeId),
    /// This node's saved votes cannot be read.
    #[error("could not read this node's saved votes on ring changes; nothing changed; use the release that wrote them")]
    Vote,
}

/// Why a change was not applied on every reachable node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotDone {
    /// Nothing was changed.
    #[error("{0}")]
    NothingChanged(String),
    /// The change was applied in part, or may have been. Usually it is saved locally and will still spread.
    #[error("{0}")]
    NotEverywhere(String),
}

impl NotDone {
    fn stopping() -> NotDone {
        NotDone::NothingChanged(STOPPING.to_owned())
    }
}

/// The channel that reports whether a change was applied on every reachable node.
type Done = oneshot::Sender<Result<(), NotDone>>;

/// A node's handle to its cluster membership. The module documentation gives the contract.
pub struct Membership {
    view: ArcSwap<View>,
    /// Whether the view has only this node. It is cleared before a larger view appears.
    is_alone: AtomicBool,
    /// A copy of the view's database mapping, for callers that do not need the whole view.
    databases: Shown,
    /// The stored databases whose `best-effort` is `yes`, and those for which it is `no` (bit 0 is database 0).
    best_effort: [AtomicU16; 2],
    /// The flushes and swaps that this node knows.
    pub resets: Arc<Resets>,
    commands: mpsc::Sender<Command>,
    formed: watch::Sender<bool>,
    /// Whether this node has synchronized its cluster state with another node since it started.
    compared: watch::Sender<bool>,
    /// The version of the configuration that the view shows.
    version: News<u64>,
    change: News<Arc<ChangeStatus>>,
    /// Why this node must stop serving, if it must.
    gone: watch::Sender<Option<Dismissal>>,
    /// Whether this node has lost [`contact`] with a quorum.
    cut_off: watch::Sender<bool>,
    /// This node's progress in the current ring change.
    progress: Mutex<Progress>,
    /// This node's latest observation for [`healing`].
    outage: Mutex<Observation>,
    clock: Arc<NodeClock>,
    detector: detector::Settings,
    messages_dropped: AtomicU64,
    packets_refused: AtomicU64,
    leaving: AtomicBool,
    disk: Mutex<DiskState>,
    sound_disks: Mutex<Vec<NodeId>>,
    round_trip_ms: AtomicU64,
    is_network_local: AtomicBool,
    /// The lowest protocol level that a peer has reported.
    lowest_level: AtomicU32,
    /// See [`PeerSettings::confirmed_level`].
    confirmed_level: Arc<AtomicU32>,
    /// Whether the previous release refuses this node's directory.
    has_raised_format: AtomicBool,
}

/// Membership statistics for INFO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stats {
    /// The number of reachable nodes, including this one.
    pub members_up: usize,
    /// The number of unreachable nodes.
    pub members_down: usize,
    /// The longest time until a node that stops responding is marked as down.
    pub failure_detection_max: Duration,
    /// How many times the failure detector has marked any node as down.
    pub downs: u64,
    /// How many times a node was marked as unreachable after several late responses in a row.
    pub lates: u64,
    /// The number of control messages dropped because the queue was full.
    pub messages_dropped: u64,
    /// The number of invalid failure detector packets.
    pub packets_refused: u64,
}

/// Stored databases and nodes, each with the timestamp up to which that node's writes to that database are deleted.
pub type FlushLine = Vec<(u8, NodeTag, Hlc)>;

/// A request to the driver.
enum Command {
    Message { from: NodeId, message: Control, answer: Responder },
    Surveyed { request: JoinRequest, holds_data: Result<bool, Refusal>, answer: Responder },
    LinkUp(NodeId),
    Vote { request: VoteRequest, done: oneshot::Sender<Result<VoteResponse, Refusal>> },
    VoteEnded(Result<Proposal, Ballot>),
    Meet { other: String, done: Done },
    RequestChange { request: RingRequest, done: oneshot::Sender<Result<(), String>> },
    ProposeRemoval { ids: BTreeSet<NodeId>, version: u64, done: oneshot::Sender<Result<(), Refusal>> },
    IsLatest { version: u64, done: oneshot::Sender<bool> },
    Found(oneshot::Sender<Result<(), String>>),
    Join(Vec<u8>, oneshot::Sender<Result<(), String>>),
    Merge(Option<NodeId>, Vec<u8>),
    Foreign(Refusal),
    HasRequestedQuorums { index: u8, done: oneshot::Sender<bool> },
    NeedsVote { w: usize, done: oneshot::Sender<bool> },
    SetPolicy { index: u8, policy: Policy, done: Done },
    DrawFlushLine { databases: u16, done: oneshot::Sender<Result<FlushLine, String>> },
    Broadcast(Done),
    Flush { line: FlushLine, done: Done },
    Swap { pair: (u8, u8), done: Done },
    Announce { announced_address: AnnouncedAddress, done: oneshot::Sender<Result<(), String>> },
    Leave(oneshot::Sender<()>),
    Stop(oneshot::Sender<()>),
}

/// Sends the driver a command from one of its background tasks. The command is dropped if the node is stopping.
async fn tell_driver(membership: &Weak<Membership>, command: Command) {
    if let Some(membership) = membership.upgrade() {
        drop(membership.commands.send(command).await);
    }
}

impl Membership {
    /// Sends the driver a command and waits for its response. Returns `None` if the node is stopping.
    async fn ask_driver<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Option<T> {
        let (done, response) = oneshot::channel();
        self.commands.send(command(done)).await.ok()?;
        response.await.ok()
    }

    /// Has the driver make a change on every reachable node. `unknown` is the error if the driver ends meanwhile.
    async fn change_everywhere(&self, command: impl FnOnce(Done) -> Command, unknown: &str) -> Result<(), NotDone> {
        let (done, outcome) = oneshot::channel();
        self.commands.send(command(done)).await.map_err(|_| NotDone::stopping())?;
        outcome.await.unwrap_or_else(|_| Err(NotDone::NotEverywhere(unknown.to_owned())))
    }

    /// The cluster as this node sees it now.
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// Borrows the current view. Hold the guard only briefly.
    pub fn glance(&self) -> Guard<Arc<View>> {
        self.view.load()
    }

    /// Whether this node is the whole cluster. This is cheaper than a glance at the view.
    #[inline]
    pub fn is_alone(&self) -> bool {
        self.is_alone.load(Ordering::SeqCst)
    }

    fn show(&self, view: View) {
        let is_alone = view.nodes.len() == 1;
        self.is_alone.fetch_and(is_alone, Ordering::SeqCst);
        self.view.store(Arc::new(view));
        self.is_alone.store(is_alone, Ordering::SeqCst);
    }

    /// Whether the node is in a cluster.
    pub fn is_formed(&self) -> bool {
        *self.formed.borrow()
    }

    /// Returns once the node is in a cluster.
    pub async fn formed(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        drop(self.formed.subscribe().wait_for(|formed| *formed).await);
    }

    /// Waits until this node has moved to another cluster and does not have its place in that ring yet.
    pub async fn unformed(&self) {
        drop(self.formed.subscribe().wait_for(|formed| !*formed).await);
    }

    /// Waits until this node must stop serving, because it was removed or is not the current node with its id.
    pub async fn gone(&self) -> Dismissal {
        // The sender lives in `self`, so waiting cannot fail.
        let mut gone = self.gone.subscribe();
        let dismissal = gone.wait_for(Option::is_some).await.ok().and_then(|dismissal| *dismissal);
        dismissal.unwrap_or(Dismissal::Removed)
    }

    /// Whether [`Membership::gone`] has returned, or would.
    pub fn is_gone(&self) -> bool {
        self.gone.borrow().is_some()
    }

    /// Waits until this node, which has just started, has merged another node's cluster state and has tried to connect
    /// to every node. That state includes the flushes that this node missed. Returns after `limit` at the latest,
    /// because all other nodes may be down.
    pub async fn caught_up(&self, limit: Duration) {
        if self.view().nodes.len() == 1 {
            return;
        }
        let catching_up = async {
            drop(self.compared.subscribe().wait_for(|compared| *compared).await);
            // A request fails at once if it needs a node whose link is still connecting.
            for node in &self.view().nodes {
                if let Some(link) = &node.link {
                    link.dialed().await;
                }
            }
            tokio::join!(self.clock_checked(limit), self.show_resets());
        };
        drop(timeout(limit, catching_up).await);
    }

    /// Sends this node's state to its peers. A peer that has also just started refuses this node's commands until it has
    /// seen that both know the same [`resets`].
    async fn show_resets(&self) {
        if self.resets.digest() != 0 {
            // A peer that does not respond compares its state with this node's later.
            let _ = self.change_everywhere(Command::Broadcast, "").await;
        }
    }

    /// Records that a node has connected to this one. If the link to that node is backing off, it reconnects now.
    pub fn greeted(&self, id: NodeId) {
        let view = self.view();
        if let Some(link) = view.node_of(&id).and_then(|node| node.link.as_ref()) {
            link.retry_now();
        }
    }

    /// Sets a database's policy on every node. Returns once it is saved locally and on every reachable node; an error
    /// says which of the two failed. Unreachable nodes learn of it when they return. If the cluster holds data, a new
    /// N, R or W requires a ring change, which is complete when this returns.
    pub async fn set_policy(&self, index: u8, policy: Policy) -> Result<(), NotDone> {
        if index >= DATABASES {
            return Err(NotDone::NothingChanged(format!(
                "there are {DATABASES} databases, numbered from 0; nothing changed"
            )));
        }
        policy.check().map_err(|error| NotDone::NothingChanged(format!("{error}; nothing changed")))?;
        let quorums = Quorums::of(&policy);
        let view = self.view();
        let mut is_voted = false;
        if quorums != Quorums::of(&view.configured[usize::from(index)]) {
            let w = view.policy(index).w.into();
            is_voted = self.ask_driver(|done| Command::NeedsVote { w, done }).await.ok_or_else(NotDone::stopping)?;
            if is_voted {
                self.change_quorums(RingRequest::Quorums, index, quorums).await?;
            }
        }
        self.save_policy(index, policy, is_voted).await
    }

    /// Like [`Membership::set_policy`], for an operator who has named N, R or W. They replace an earlier request that has
    /// not taken effect yet, even if they equal the values in force.
    pub async fn set_quorums_and_policy(&self, index: u8, policy: Policy) -> Result<(), NotDone> {
        let (done, is_requested) = oneshot::channel();
        self.commands.send(Command::HasRequestedQuorums { index, done }).await.map_err(|_| NotDone::stopping())?;
        if policy.check().is_err() || !is_requested.await.map_err(|_| NotDone::stopping())? {
            return self.set_policy(index, policy).await;
        }
        self.change_quorums(RingRequest::Quorums, index, Quorums::of(&policy)).await?;
        self.save_policy(index, policy, true).await
    }

    /// Like [`Membership::set_policy`], but with the [quorums of a kind](Membership::quorums_of).
    pub async fn set_kind(&self, index: u8, quorums: Quorums, policy: Policy) -> Result<(), NotDone> {
        self.change_quorums(RingRequest::Kind, index, quorums).await?;
        self.save_policy(index, policy, true).await
    }

    /// Saves the options that need no vote. `is_voted` says that the quorums have been changed already.
    async fn save_policy(&self, index: u8, policy: Policy, is_voted: bool) -> Result<(), NotDone> {
        let unknown = "the node is stopping, and may or may not have saved the change";
        let set = self.change_everywhere(|done| Command::SetPolicy { index, policy, done }, unknown).await;
        set.map_err(|not_done| match not_done {
            NotDone::NothingChanged(why) if is_voted => NotDone::NotEverywhere(format!(
                "N, R and W were changed, but the other options could not be saved ({why}); repeat the command"
            )),
            not_done => not_done,
        })
    }

    /// Returns the statistics for INFO.
    pub fn stats(&self) -> Stats {
        let view = self.view();
        let members_up = view.nodes.iter().filter(|node| node.is_reachable()).count();
        let fallen = view.nodes.iter().map(|node| node.health.fallen());
        let (downs, lates) = fallen.fold((0, 0), |sum, fallen| (sum.0 + fallen.0, sum.1 + fallen.1));
        let detection_max = self.detector.detection_max(view.nodes.len());
        Stats {
            members_up,
            failure_detection_max: self.detector.stretched(detection_max, self.round_trip()),
            downs,
            lates,
            members_down: view.nodes.len() - members_up,
            messages_dropped: self.messages_dropped.load(Ordering::Relaxed),
            packets_refused: self.packets_refused.load(Ordering::Relaxed),
        }
    }

    /// Tells the reachable nodes that this node is about to stop, so that they redirect cluster clients elsewhere.
    /// Returns once each has responded or timed out. This node keeps working until [`Membership::stop`].
    pub async fn leave_service(&self) {
        self.leaving.store(true, Ordering::Relaxed);
        self.stop_driver(Command::Leave).await;
    }

    /// Whether this node is about to stop.
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// How often a node may repeat a report to all others.
    pub fn cycle(&self) -> Duration {
        crate::dynamo::stability::cycle(self.glance().nodes.len(), self.detector.probe_period)
    }

    /// The longest round trip to a connected node. Timers that wait for several nodes are derived from it.
    pub fn round_trip(&self) -> Duration {
        Duration::from_millis(self.round_trip_ms.load(Ordering::Relaxed))
    }

    /// Whether the network's own delay to every connected node is below a millisecond.
    pub fn is_network_local(&self) -> bool {
        self.is_network_local.load(Ordering::Relaxed)
    }

    /// Records the protocol level that every node has reached.
    pub fn confirm_level(&self, level: Level) {
        self.confirmed_level.store(level.0, Ordering::Relaxed);
    }

    /// Records that the previous release refuses this node's directory, even after a power failure.
    pub fn note_raised_format(&self) {
        self.has_raised_format.store(true, Ordering::Relaxed);
    }

    /// Whether the previous release refuses this node's directory.
    pub fn has_raised_format(&self) -> bool {
        self.has_raised_format.load(Ordering::Relaxed)
    }

    /// Whether the upgrade to a protocol level is confirmed, so that this node may store and spread its formats. This
    /// call is cheap.
    pub fn all_support(&self, level: Level) -> bool {
        self.confirmed_level.load(Ordering::Relaxed).min(self.lowest_level.load(Ordering::Relaxed)) >= level.0
            && (level < PROTOCOL_LEVEL || self.has_raised_format())
    }

    /// The client address of a node that lacks a protocol level, or that is unreachable and might lack it.
    pub fn node_below(&self, level: Level) -> Option<String> {
        if self.all_support(level) {
            return None;
        }
        let (view, is_confirmed) = (self.view(), self.confirmed_level.load(Ordering::Relaxed) >= level.0);
        let node = view.nodes.iter().filter(|node| !node.is_dead).find(|node| {
            node.link.as_ref().is_some_and(|link| link.level().map_or(!is_confirmed, |own| own < level))
        })?;
        Some(format!("{}:{}", node.host, node.port))
    }

    /// Notifies the other nodes, then stops the links and the driver.
    pub async fn stop(&self) {
        self.stop_driver(Command::Stop).await;
    }

    /// Sends the driver a shutdown command, and waits a limited time for it to finish.
    async fn stop_driver(&self, command: impl FnOnce(oneshot::Sender<()>) -> Command) {
        if timeout(STOP_TIMEOUT, self.ask_driver(command)).await.is_err() {
            tracing::warn!("could not notify the other nodes in time that this node is stopping; they will detect it");
        }
    }
}
