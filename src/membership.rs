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

mod call;
pub mod ring_request;
pub mod change_state;
mod announce;
pub mod flush;
pub mod health;
pub mod view;
pub mod announced_address;
pub mod change;
pub mod desired_state;
pub mod meeting;

mod swap_databases;
mod driver;
mod control_service;
mod peer_table;
mod seeds;
mod broadcast;
mod long_request;
pub mod registers;
#[cfg(test)]
mod tests;

use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::databases::Shown;
use crate::domain::key::{DATABASES, Partitions};
use crate::domain::object::flush::FlushVectors;
use crate::domain::policy::Policy;
use crate::domain::ring_config::Quorums;
use crate::dynamo::gossip::detector;
use crate::dynamo::gossip::state::StateError;
use crate::dynamo::message::change::{Ballot, Progress, Proposal, VoteRequest, VoteResponse};
use crate::dynamo::message::control::{Control, JoinRequest, Reached, Refusal};
use crate::peer::settings::PeerSettings;
use crate::replica::clock::NodeClock;
use announced_address::AnnouncedAddress;
use arc_swap::{ArcSwap, Guard};
use change_state::ChangeStatus;
use parking_lot::Mutex;
use ring_request::RingRequest;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::timeout;
use view::View;

/// How long a node that stops waits for its driver, whatever holds that up: a disk that takes nothing, mostly.
const STOP_PATIENCE: Duration = Duration::from_secs(2);

/// What a node brings along.
pub struct Settings {
    /// What this node says of itself. `cluster_id` is filled in from what was saved.
    pub me: JoinRequest,
    /// `seeds`: node addresses, host:cluster-port.
    pub seeds: Vec<String>,
    /// Q, for a cluster founded here.
    pub partitions: Partitions,
    /// The policies of the databases, for a cluster founded here.
    pub policies: [Policy; DATABASES as usize],
    /// What all links share.
    pub peers: Arc<PeerSettings>,
    /// The pace of failure detection.
    pub detector: detector::Settings,
    /// Where all randomness comes from: the id of a founded cluster, whom to gossip with.
    pub random_seed: u64,
    /// Whether somebody has chosen the zone in `me`: a default is nobody's wish, and moves no data.
    pub is_zone_given: bool,
    /// The same for the weight.
    pub is_weight_given: bool,
    /// What [`Hooks::save_vote`] saved last.
    pub vote: Option<Vec<u8>>,
    /// The dead member whose place a fresh node is to take.
    pub instead_of: Option<NodeId>,
}

/// The future of a save: done, or why not.
pub type Saving = Pin<Box<dyn Future<Output = Result<(), String>> + Send>>;

/// What membership needs done by others.
pub struct Hooks {
    /// Saves these bytes durably in place of the last ones.
    pub save: Box<dyn Fn(Vec<u8>) -> Saving + Send + Sync>,
    /// The same for what this node has voted; it lies apart, since nobody else is told.
    pub save_vote: Box<dyn Fn(Vec<u8>) -> Saving + Send + Sync>,
    /// Whether this node holds any data.
    pub holds_data: Box<dyn Fn() -> bool + Send + Sync>,
    /// Unix milliseconds.
    pub now_ms: Box<dyn Fn() -> u64 + Send + Sync>,
    /// Is told who the members are, and what their clocks show.
    pub clock: Arc<NodeClock>,
    /// How far everyone has written in some databases (bit 0 is database 0), as far as this node knows.
    pub reached: Box<dyn Fn(u16) -> Reached + Send + Sync>,
    /// These flush vectors hold from now on; they are saved.
    pub apply_flush: Box<dyn Fn(&FlushVectors) + Send + Sync>,
}

/// Takes the encoded answer to a message.
pub type Responder = Box<dyn FnOnce(Vec<u8>) + Send>;

/// Why membership cannot start. Nothing changed.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// What was saved cannot be read.
    #[error("the saved member list cannot be used: {0}")]
    Saved(#[from] StateError),
    /// What was saved belongs to another node, or this node may not come back.
    #[error("this node cannot return to its cluster: {0}")]
    Refused(#[from] Refusal),
    /// What was saved does not know this node.
    #[error(
        "the saved member list does not include this node, {0}: the directory mixes the files of two nodes; nothing \
         changed; restore it, or start with an empty directory"
    )]
    NotAMember(NodeId),
    /// What this node has voted cannot be read.
    #[error("could not read this node's saved votes on ring changes; nothing changed; use the release that wrote them")]
    Vote,
}

/// Why something is not done on every member that can be reached.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotDone {
    /// Nothing was changed.
    #[error("{0}")]
    NothingChanged(String),
    /// Something was changed, or may have been. Usually it is saved here, and still spreads.
    #[error("{0}")]
    NotEverywhere(String),
}

/// Who waits until something is done everywhere.
type Done = oneshot::Sender<Result<(), NotDone>>;

/// What was collected: the answers with their nodes, or why there are not enough.
type Collected = Result<Vec<(NodeTag, Reached)>, String>;

/// A node's place in its cluster. See the module.
pub struct Membership {
    view: ArcSwap<View>,
    /// What the view says, for those who need only that.
    databases: Shown,
    commands: mpsc::Sender<Command>,
    formed: watch::Sender<bool>,
    /// Whether what another member knows was taken in since the start.
    compared: watch::Sender<bool>,
    /// The version of the configuration that the view shows.
    versions: watch::Sender<u64>,
    change: watch::Sender<Arc<ChangeStatus>>,
    /// Whether this node is no member any more.
    gone: watch::Sender<bool>,
    /// How far this node is in the change of the ring.
    progress: Mutex<Progress>,
    detector: detector::Settings,
    counters: Counters,
    leaving: AtomicBool,
}

#[derive(Default)]
struct Counters {
    messages_dropped: AtomicU64,
    packets_refused: AtomicU64,
}

/// Figures for INFO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stats {
    /// Members that can be reached, this node included.
    pub members_up: usize,
    /// Members that cannot.
    pub members_down: usize,
    /// The longest time until a member that falls silent is held to be away.
    pub failure_detection_max: Duration,
    /// How often the failure detector has held a member to be away, over all members.
    pub downs: u64,
    /// How often a member was held to be unreachable for answering late several times running.
    pub lates: u64,
    /// Control messages not handled because too many waited.
    pub messages_dropped: u64,
    /// Packets of the failure detector that made no sense.
    pub packets_refused: u64,
}

/// What the driver is asked to do.
enum Command {
    Message { from: NodeId, message: Control, answer: Responder },
    Surveyed { request: JoinRequest, holds_data: Result<bool, Refusal>, answer: Responder },
    LinkUp(NodeId),
    Vote { request: VoteRequest, done: oneshot::Sender<Result<VoteResponse, Refusal>> },
    VoteEnded(Result<Proposal, Ballot>),
    Meet { other: String, done: Done },
    RequestChange { request: RingRequest, done: oneshot::Sender<Result<(), String>> },
    IsLatest { version: u64, done: oneshot::Sender<bool> },
    Found(oneshot::Sender<Result<(), String>>),
    Join(Vec<u8>, oneshot::Sender<Result<(), String>>),
    Merge(Option<NodeId>, Vec<u8>),
    Foreign(Refusal),
    NeedsVote { w: usize, done: oneshot::Sender<bool> },
    SetPolicy { index: u8, policy: Policy, done: Done },
    Flush { databases: u16, done: Done },
    Collected { databases: u16, collected: Collected, done: Done },
    Swap { pair: (u8, u8), done: Done },
    Announce { announced_address: AnnouncedAddress, done: oneshot::Sender<Result<(), String>> },
    Leave(oneshot::Sender<()>),
    Stop(oneshot::Sender<()>),
}

impl Membership {
    /// The cluster as this node sees it now.
    pub fn view(&self) -> Arc<View> {
        self.view.load_full()
    }

    /// The same for a moment: not to be kept.
    pub fn glance(&self) -> Guard<Arc<View>> {
        self.view.load()
    }

    /// Whether the node is in a cluster.
    pub fn is_formed(&self) -> bool {
        *self.formed.borrow()
    }

    /// Returns once the node is in a cluster.
    pub async fn formed(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        let mut formed = self.formed.subscribe();
        let waited = formed.wait_for(|formed| *formed).await;
        drop(waited);
    }

    /// Returns when the node has come to another cluster, and waits for its place there.
    pub async fn unformed(&self) {
        let mut formed = self.formed.subscribe();
        let waited = formed.wait_for(|formed| !*formed).await;
        drop(waited);
    }

    /// Returns once this node is no member any more, for good: it was let go, or declared dead.
    pub async fn gone(&self) {
        // The sender lives in `self`, so waiting cannot fail.
        let mut gone = self.gone.subscribe();
        let waited = gone.wait_for(|gone| *gone).await;
        drop(waited);
    }

    /// Waits until a node that has just started has the cluster state of some other node, which includes the flushes that it
    /// missed, and has tried to connect to every node. Returns after `limit` at the latest, because they may all be down.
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
        };
        drop(timeout(limit, catching_up).await);
    }

    /// A node has dialed us: a link to it that waits to try again should try now.
    pub fn greeted(&self, id: NodeId) {
        let view = self.view();
        if let Some(link) = view.index_of(&id).and_then(|index| view.nodes[index].link.as_ref()) {
            link.retry_now();
        }
    }

    /// Sets a database's policy on every member. Returns once it is saved here and on every member that can be reached;
    /// the others take it when they return. An error says which of the two did not happen. Another N, R or W takes a change of
    /// the ring where there is data, and holds when this returns.
    pub async fn set_policy(&self, index: u8, policy: Policy) -> Result<(), NotDone> {
        if index >= DATABASES {
            return Err(NotDone::NothingChanged(format!(
                "there are {DATABASES} databases, numbered from 0; nothing changed"
            )));
        }
        policy.check().map_err(|error| NotDone::NothingChanged(format!("{error}; nothing changed")))?;
        let stopped = || NotDone::NothingChanged("the node is stopping; nothing changed".to_owned());
        let quorums = Quorums::of(&policy);
        let view = self.view();
        let mut is_voted = false;
        if quorums != Quorums::of(&view.configured[usize::from(index)]) {
            let w = view.policies[usize::from(index)].w.into();
            let (done, moves) = oneshot::channel();
            self.commands.send(Command::NeedsVote { w, done }).await.map_err(|_| stopped())?;
            is_voted = moves.await.map_err(|_| stopped())?;
            if is_voted {
                self.change_quorums(index, quorums).await?;
            }
        }
        let (done, outcome) = oneshot::channel();
        let unknown =
            || NotDone::NotEverywhere("the node is stopping, and may or may not have saved the change".to_owned());
        let set = match self.commands.send(Command::SetPolicy { index, policy, done }).await {
            Ok(()) => outcome.await.unwrap_or_else(|_| Err(unknown())),
            Err(_) => Err(stopped()),
        };
        set.map_err(|not_done| match not_done {
            NotDone::NothingChanged(why) if is_voted => NotDone::NotEverywhere(format!(
                "N, R and W were changed, but the other options could not be saved ({why}); repeat the command"
            )),
            not_done => not_done,
        })
    }

    /// Figures for INFO.
    pub fn stats(&self) -> Stats {
        let view = self.view();
        let members_up = view.nodes.iter().filter(|node| node.is_reachable()).count();
        let fallen = view.nodes.iter().map(|node| node.health.fallen());
        let (downs, lates) = fallen.fold((0, 0), |sum, fallen| (sum.0 + fallen.0, sum.1 + fallen.1));
        Stats {
            members_up,
            failure_detection_max: self.detector.detection_max(view.nodes.len()),
            downs,
            lates,
            members_down: view.nodes.len() - members_up,
            messages_dropped: self.counters.messages_dropped.load(Ordering::Relaxed),
            packets_refused: self.counters.packets_refused.load(Ordering::Relaxed),
        }
    }

    /// Tells the members that can be reached that this node is about to stop, so that cluster clients are sent elsewhere.
    /// It goes on doing its work until [`Membership::stop`]. Returns once they know, or do not answer.
    pub async fn leave_service(&self) {
        self.leaving.store(true, Ordering::Relaxed);
        self.tell_driver(Command::Leave).await;
    }

    /// Whether this node is about to stop.
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    /// Says goodbye to the others, and stops links and driver.
    pub async fn stop(&self) {
        self.tell_driver(Command::Stop).await;
    }

    /// Has the driver do something on the way out, and waits for that, but not for ever.
    async fn tell_driver(&self, command: impl FnOnce(oneshot::Sender<()>) -> Command) {
        let (done, told) = oneshot::channel();
        let telling = async {
            if self.commands.send(command(done)).await.is_ok() {
                // An error means that the driver has ended already.
                drop(told.await);
            }
        };
        if timeout(STOP_PATIENCE, telling).await.is_err() {
            tracing::warn!("could not notify the other nodes in time that this node is stopping; they will detect it");
        }
    }
}
