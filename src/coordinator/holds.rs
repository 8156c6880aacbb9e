//! A *hold* closes one [barrier](super::barrier) on every node that responds, and waits for the work that has passed it. It
//! gives a command on a whole database the exclusion that a single Redis gets from having one thread.
//!
//! # Contract
//! - A hold of commands lasts until it is released, or until its node has been silent for [`SILENCE_MAX`] twice over. A hold of
//!   commits is not renewed once it has begun, so commits wait only briefly for a long scan.
//! - A silent node is left out. The others refuse its commands during a hold of commands, and its commits spoil a hold
//!   of commits.
//! - A node of release 0.8 cannot hold anything back, and is treated as if it did.

use super::barrier::Barrier;
use super::previous_release;
use super::transaction::participant::Participant;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::hold::{Held, Request, Response, Step};
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::decode;
use crate::membership::NotDone;
use crate::membership::resets::ResetDigest;
use crate::membership::view::{Node, View};
use crate::peer::link::Link;
use crate::runtime::env::{random_u64, spawn};
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long a node may take to respond, on a network without delay.
const SILENCE_MAX: Duration = Duration::from_millis(500);
/// How long commits wait for a scan.
const COMMITS_HELD_MAX: Duration = Duration::from_millis(250);
/// How long the first attempt waits for running work. Each further one may wait twice as long.
const FIRST_DRAIN_MAX: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The longest pause between two attempts.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// A hold that this node has begun. Dropping it releases it.
pub struct Hold {
    participant: Arc<Participant>,
    id: u64,
    held: Held,
    /// The nodes that take part, including this one.
    nodes: Vec<NodeTag>,
    /// The links of the other nodes that were asked.
    links: Vec<Arc<Link>>,
    /// The resets that this node knew at the start.
    resets: ResetDigest,
    is_released: AtomicBool,
}

impl Hold {
    /// Begins a hold, and waits until the work that it holds back has ended everywhere. `check` says whether some nodes
    /// are enough.
    pub(super) async fn begin(
        participant: &Arc<Participant>,
        held: Held,
        check: impl Fn(&View, &[NodeTag]) -> Result<(), Failure>,
    ) -> Result<Arc<Hold>, Failure> {
        let peers = &participant.peers;
        let (deadline, mut silent) = (Instant::now() + peers.lock_wait_max(), Vec::new());
        let (mut drain_max, mut backoff) =
            (FIRST_DRAIN_MAX + 4 * peers.round_trip(), 2 * POLL_INTERVAL + peers.round_trip());
        loop {
            let view = peers.view();
            let mut hold = Hold::new(participant, held, &view, &silent);
            let failure = match check(&view, &hold.nodes) {
                Err(failure) if silent.is_empty() => return Err(failure),
                Err(failure) => {
                    silent.clear();
                    failure
                }
                Ok(()) => match hold.drain(drain_max, &mut silent).await {
                    Response::Quiet => match check(&view, &hold.nodes) {
                        Ok(()) => return Ok(hold.kept()),
                        Err(failure) => failure,
                    },
                    Response::Draining => {
                        drain_max *= 2;
                        Failure::Busy
                    }
                    Response::Refused => Failure::Busy,
                },
            };
            drop(hold);
            if Instant::now() >= deadline {
                return Err(failure);
            }
            // The jitter separates nodes that have refused each other.
            sleep(POLL_INTERVAL + backoff.mul_f64(random_u64() as f64 / u64::MAX as f64)).await;
            backoff = (2 * backoff).min(BACKOFF_MAX + 4 * peers.round_trip());
        }
    }

    fn new(participant: &Arc<Participant>, held: Held, view: &View, silent: &[NodeTag]) -> Hold {
        let takes_part = |node: &&Node| {
            node.link.is_none() || (!node.is_dead && node.standing().is_working() && !silent.contains(&node.tag))
        };
        let nodes = Vec::from_iter(view.nodes.iter().filter(takes_part).map(|node| node.tag));
        Hold {
            participant: participant.clone(),
            id: random_u64(),
            held,
            nodes,
            links: Vec::new(),
            resets: participant.peers.membership.resets.digest(),
            is_released: false.into(),
        }
    }

    /// Makes one attempt. It leaves out the nodes that do not respond, and adds them to `silent`.
    async fn drain(&mut self, limit: Duration, silent: &mut Vec<NodeTag>) -> Response {
        let (deadline, view) = (Instant::now() + limit, self.participant.peers.view());
        let mut step = Step::Begin(self.nodes.clone(), self.lease());
        loop {
            let own = self.serve_here(&step);
            if own == Response::Refused {
                return own;
            }
            if let Step::Begin(..) = step {
                let links = self.nodes.iter().filter_map(|node| view.node_of_tag(*node)?.link.clone());
                self.links = links.filter(|link| previous_release::is_upgraded(link)).collect();
            }
            let mut is_quiet = own == Response::Quiet;
            for (node, response) in self.ask(step).await {
                match response {
                    Some(Response::Refused) => return Response::Refused,
                    Some(_) => {}
                    None => {
                        self.nodes.retain(|other| *other != node);
                        silent.push(node);
                    }
                }
                is_quiet &= response == Some(Response::Quiet);
            }
            if is_quiet {
                return Response::Quiet;
            }
            if Instant::now() >= deadline {
                return Response::Draining;
            }
            sleep(POLL_INTERVAL).await;
            step = self.renewal();
        }
    }

    /// Starts to renew a hold of commands.
    fn kept(self) -> Arc<Hold> {
        let hold = Arc::new(self);
        if hold.held == Held::Commands && !hold.links.is_empty() {
            let (own, period) = (Arc::downgrade(&hold), hold.lease() / 4);
            spawn(async move {
                loop {
                    sleep(period).await;
                    let Some(hold) = own.upgrade().filter(|hold| !hold.is_released.load(Relaxed)) else { return };
                    hold.send(hold.renewal());
                }
            });
        }
        hold
    }

    fn silence_max(&self) -> Duration {
        SILENCE_MAX + 4 * self.participant.peers.round_trip()
    }

    fn lease(&self) -> Duration {
        match self.held {
            Held::Commands => 2 * self.silence_max(),
            Held::Commits => COMMITS_HELD_MAX + 8 * self.participant.peers.round_trip(),
        }
    }

    fn renewal(&self) -> Step {
        Step::Renew(self.nodes.clone(), self.lease())
    }

    fn ending(&self) -> Step {
        let resets = &self.participant.peers.membership.resets;
        let digest = resets.digest();
        Step::End(self.nodes.iter().copied().filter(|node| !resets.is_unaware(*node)).collect(), digest)
    }

    fn request(&self, step: Step) -> Request {
        Request { id: self.id, held: self.held, step }
    }

    fn serve_here(&self, step: &Step) -> Response {
        serve(&self.participant, self.request(step.clone()), true)
    }

    /// The responses of the other nodes that take part.
    async fn ask(&self, step: Step) -> Vec<(NodeTag, Option<Response>)> {
        let body = self.request(step).body();
        let mut calls = Vec::new();
        for link in self.links.iter().filter(|link| self.nodes.contains(&link.peer().tag())) {
            let call = link.ask(body.clone(), self.silence_max());
            calls.push(async move { (link.peer().tag(), call.await.ok().and_then(|body| decode(&body))) });
        }
        join_all(calls).await
    }

    fn send(&self, step: Step) {
        let body = self.request(step).body();
        self.links.iter().for_each(|link| link.call(body.clone(), 2 * self.silence_max(), Box::new(drop)));
    }

    /// Whether every node that takes part has saved this node's resets. The others need not, because their commands are
    /// refused until they have.
    pub(super) fn is_reset_known(&self) -> bool {
        !self.nodes.iter().any(|node| self.participant.peers.membership.resets.is_unaware(*node))
    }

    /// The outcome of a reset during this hold, for which only the nodes that take part count.
    pub(super) fn judge(&self, outcome: Result<(), NotDone>) -> Result<(), NotDone> {
        let has_reset = self.participant.peers.membership.resets.digest() != self.resets;
        match outcome {
            Err(NotDone::NotEverywhere(_)) if has_reset && self.is_reset_known() => Ok(()),
            outcome => outcome,
        }
    }

    /// Whether no node reports that a hold of commands has expired, which it does if this node was paused.
    pub(super) async fn is_intact(&self) -> bool {
        self.ask(self.renewal()).await.iter().all(|(_, response)| *response != Some(Response::Refused))
    }

    /// Releases the hold. Returns whether every node confirms that it has lasted.
    pub(super) async fn end(&self) -> bool {
        self.is_released.store(true, Relaxed);
        let (own, others) = (self.serve_here(&self.ending()), self.ask(self.ending()).await);
        own == Response::Quiet && others.iter().all(|(_, response)| *response == Some(Response::Quiet))
    }

    /// Releases the hold without waiting for the other nodes.
    pub(super) fn release(&self) {
        if !self.is_released.swap(true, Relaxed) {
            self.send(self.ending());
            self.serve_here(&self.ending());
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        self.release();
    }
}

/// Serves a request. A hold of commands needs no time limit if it `is_own`, because it cannot outlive its [`Hold`].
pub(super) fn serve(participant: &Participant, Request { id, held, step }: Request, is_own: bool) -> Response {
    let barrier: &Barrier = match held {
        Held::Commands => &participant.barriers.commands,
        Held::Commits => &participant.barriers.commits,
    };
    let limit = |lease: Duration| (!is_own || held == Held::Commits).then_some(lease);
    let (is_closed, nodes) = match step {
        Step::Begin(nodes, lease) if held == Held::Commands => {
            (barrier.close_alone(id, nodes.clone(), limit(lease)), nodes)
        }
        Step::Begin(nodes, lease) => (barrier.close(id, nodes.clone(), limit(lease)), nodes),
        Step::Renew(nodes, lease) => (barrier.renew(id, nodes.clone(), limit(lease)), nodes),
        Step::End(aware, digest) => {
            participant.peers.membership.resets.note_aware(digest, &aware);
            return if barrier.open(id) { Response::Quiet } else { Response::Refused };
        }
    };
    if !is_closed {
        Response::Refused
    } else if barrier.has_sections()
        || barrier.has_guards()
        || (held == Held::Commits && participant.has_groups_outside(&nodes))
    {
        Response::Draining
    } else {
        Response::Quiet
    }
}
