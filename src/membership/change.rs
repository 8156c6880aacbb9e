//! Drives ring changes: collects the nodes' reports, proposes the next ring configuration when it is due, and votes.
//!
//! # Contract
//! - A configuration is saved locally before it is acted on or sent to any node, and so are this node's votes.
//! - When [`crate::dynamo::gossip::change`] says that a step is due, one of the voters proposes it. The first reachable
//!   voter does so immediately, and the others follow after a delay if the step has not happened by then. A voter
//!   that meets another proposer [backs off](crate::dynamo::gossip::vote::Backoff).
//! - [`Membership::versions`] wakes its receivers only after the view with that version is visible.

use super::call::{self, LongRequest};
use super::change_state::ChangeStatus;
use super::driver::Driver;
use super::peer_table::Peer;
use super::view::{Rings, View};
use super::{Command, Membership, broadcast, tell_driver};
use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::desired_state::DesiredState;
use crate::domain::ring_config::{Configuration, Phase};
use crate::dynamo::gossip::change::{self, Facts, Waiting};
use crate::dynamo::gossip::vote::{Counted, Proposer};
use crate::dynamo::message::change::{
    Ballot, ChangeReport, Progress, Proposal, TROUBLE_BYTES_MAX, VoteRequest, VoteResponse,
};
use crate::dynamo::message::control::{Control, Refusal};
use crate::runtime::env::{boxed, random_u64, spawn};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How long a voter may take to answer, apart from saving its vote.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// How much longer each voter waits than the previous one before it proposes a step that is due.
const PROPOSAL_STAGGER: Duration = Duration::from_millis(700);

impl Membership {
    /// Waits until the view meets a condition, which is checked for each new version of the configuration.
    pub async fn until_view(&self, is_met: impl Fn(&View) -> bool) {
        self.version.until(|_| is_met(&self.view())).await;
    }

    /// Records this node's progress. It is sent to the other nodes as soon as it changes, and also periodically.
    pub fn report(&self, mut progress: Progress) {
        let trouble = &mut progress.trouble;
        let end = (0..=trouble.len().min(TROUBLE_BYTES_MAX)).rev().find(|end| trouble.is_char_boundary(*end));
        trouble.truncate(end.unwrap_or_default());
        *self.progress.lock() = progress;
    }

    /// Whether this node holds all the data that the configuration of `view` assigns to it.
    pub fn is_complete(&self, view: &View) -> bool {
        let progress = self.progress.lock();
        progress.version == view.version && progress.complete
    }

    /// Whether another node has reported that it uses the configuration of `view`. This is always true before the first
    /// ring change.
    pub fn is_in_step(&self, view: &View, member: &NodeId) -> bool {
        let change = self.change();
        view.version == 0 || change.version == view.version && change.progress.contains_key(member)
    }

    /// Returns the status of the ring change, as far as this node knows it.
    pub fn change(&self) -> Arc<ChangeStatus> {
        self.change.get()
    }

    /// Waits until the result of [`Membership::change`] meets a condition.
    pub async fn until_change(&self, is_met: impl Fn(&ChangeStatus) -> bool) {
        self.change.until(|change| is_met(change)).await;
    }

    /// Whether a majority of the voters confirm that `version` is the latest configuration. Returns false if too few
    /// respond.
    pub async fn is_latest(&self, version: u64) -> bool {
        self.ask_driver(|done| Command::IsLatest { version, done }).await.unwrap_or(false)
    }
}

impl Driver {
    fn configuration(&self) -> Option<Configuration> {
        self.state.as_ref().map(|state| state.configuration())
    }

    /// Records another node's progress report.
    pub(super) fn heard_progress(&mut self, from: NodeId, report: ChangeReport) {
        if self.state.as_ref().is_some_and(|state| state.members.contains_key(&from)) {
            let known = self.changes.reports.insert(from, report.clone());
            if known.is_none_or(|known| known != report) {
                self.refresh_change_status();
            }
        }
    }

    /// Sends this node's progress to the other nodes if it has changed or they may have missed it. Then proposes the
    /// next step if one is due.
    pub(super) fn drive_change(&mut self) {
        let (Some(membership), Some(state)) = (self.membership.upgrade(), &self.state) else { return };
        let configuration = state.configuration();
        // A node whose forced removal was cancelled can vote again.
        self.changes.forced.retain(|id| state.desired_state.is_dead(id));
        if is_broken(Mutation::TwoDeadAtOnce) {
            self.changes.forced.extend(state.members.keys().filter(|id| state.desired_state.is_dead(id)));
        }
        if is_broken(Mutation::StableBeforeAllKnow) && configuration.phase == Phase::Switched {
            let progress = Progress { version: configuration.version, knows: true, ..Progress::default() };
            let report = ChangeReport { digest: configuration.digest(), progress };
            self.changes.reports.extend(state.members.keys().map(|id| (*id, report.clone())));
        }
        // Progress under the previous version does not count for this one.
        let reported =
            Some(membership.progress.lock().clone()).filter(|reported| reported.version == configuration.version);
        let progress = reported.unwrap_or_else(|| Progress { version: configuration.version, ..Progress::default() });
        let report = ChangeReport { digest: configuration.digest(), progress };
        let is_known = self.changes.reports.get(&self.me.id) == Some(&report);
        if !is_known {
            self.changes.reports.insert(self.me.id, report.clone());
            self.refresh_change_status();
        }
        let last_sent = self.changes.last_sent.as_ref().filter(|(sent, _)| *sent == report).map(|(_, at)| *at);
        let is_fresh = last_sent.is_some_and(|at| at.elapsed() < membership.cycle());
        // The report is only repeated, and no ring change is running or requested.
        let is_reminder = last_sent.is_some() && membership.change().waits_for == Some(Waiting::Nothing);
        // Reports continue after a change, because a restarted node must learn that every node knows the ring.
        // Self-healing needs them before the first change, too.
        let is_quiet =
            is_reminder && is_known && configuration.version == 0 && membership.outage.lock().report.missing.is_none();
        if !is_fresh && !is_quiet {
            let peers: Vec<NodeId> = self.peers.iter().map(|peer| peer.id).collect();
            let recipients =
                if is_reminder { self.changes.reminders.recipients(&peers) } else { BTreeSet::from_iter(peers) };
            self.changes.last_sent = Some((report.clone(), Instant::now()));
            let body = Control::Progress(report).encode();
            recipients.iter().filter_map(|id| self.peers.get(id)).for_each(|peer| peer.link.tell(body.clone()));
        }
        self.propose_if_due(&configuration);
    }

    /// Returns the next configuration, or the condition that it is waiting for.
    pub(super) fn due(&self, desired_state: &DesiredState) -> Option<Result<Configuration, Waiting>> {
        let state = self.state.as_ref()?;
        let members: BTreeSet<NodeId> = state.present().map(|member| member.id).collect();
        let configuration = &state.configuration();
        let due = change::next(Facts {
            configuration,
            desired_state,
            members: &members,
            reports: &self.changes.reports,
            ring: &self.rings.as_ref()?.read,
            forced: &self.changes.forced,
        });
        if is_broken(Mutation::CancelLate)
            && let Some(before) = state.configuration().before_switch()
            && before.ring.with(desired_state, &before.removed, None) == before.ring
        {
            let next = state.configuration().successor();
            return Some(Ok(Configuration { phase: Phase::Stable, ring: before.ring, other: None, ..next }));
        }
        Some(due)
    }

    /// Recomputes and publishes the status of the ring change.
    pub(super) fn refresh_change_status(&mut self) {
        let (Some(membership), Some(state)) = (self.membership.upgrade(), &self.state) else { return };
        let Some(due) = self.due(&state.desired_state) else { return };
        let configuration = state.configuration();
        let digest = configuration.digest();
        let reports = self.changes.reports.iter().filter(|(_, report)| report.digest == digest);
        let progress: BTreeMap<NodeId, Progress> = reports.map(|(id, report)| (*id, report.progress.clone())).collect();
        let knows = |id: NodeId| progress.get(&id).is_some_and(|progress| progress.knows);
        let all_know = state.present().all(|member| knows(member.id));
        if due.is_ok() {
            self.changes.due_since.get_or_insert_with(Instant::now);
        } else {
            self.changes.due_since = None;
        }
        if membership.change().version != configuration.version {
            self.changes.backoff.decided();
            self.changes.yields_until = None;
        }
        let status = ChangeStatus { version: configuration.version, all_know, progress, waits_for: due.err() };
        if is_broken(Mutation::ReadOnceCopied)
            && membership.view().phase.is_copying()
            && status.all_know
            && status.progress.values().all(|progress| progress.complete)
            && let Some((state, rings)) = self.state.as_ref().zip(self.rings.as_ref().and_then(Rings::switched))
        {
            let way = |id: &NodeId| self.peers.way(id).map(|peer| (peer.link.clone(), peer.health.clone()));
            View::of(state, self.me.id, &rings, way).into_iter().for_each(|view| membership.show(view));
        }
        membership.change.set(Arc::new(status));
        // A node in the read ring may always serve clients. A new node may serve once all nodes send it writes.
        let view = membership.view();
        let may_serve = view.is_read_from(view.me) || view.is_in_ring(view.me) && all_know;
        if may_serve && view.cluster_id != 0 {
            membership.formed.send_if_modified(|formed| !std::mem::replace(formed, true));
        }
    }

    /// Starts a vote on the next configuration, if one is due and it is this node's turn to propose.
    fn propose_if_due(&mut self, configuration: &Configuration) {
        let Some(state) = &self.state else { return };
        // A proposal that only a failed node has accepted must not take effect on its return, when it may be unsafe.
        let is_abandoned = self.changes.acceptor.has_promised(configuration)
            && self.changes.yields_until.is_none_or(|until| until + VOTE_TIMEOUT < Instant::now());
        let is_undecided = is_abandoned || self.changes.acceptor.is_undecided(configuration);
        if self.changes.is_proposing || self.changes.due_since.is_none() && !is_undecided {
            return;
        }
        let voters = configuration.voters();
        if !voters.contains(&self.me.id) {
            return;
        }
        // An accepted proposal may have been decided without any node knowing it, so that vote must be finished.
        let proposed = match self.due(&state.desired_state) {
            Some(Ok(next)) => Proposal { configuration: next, desired_state: state.desired_state.clone() },
            _ if is_undecided => {
                self.changes.due_since.get_or_insert_with(Instant::now);
                Proposal { configuration: configuration.successor(), desired_state: state.desired_state.clone() }
            }
            _ => return,
        };
        let before = |peer: &&Peer| voters.contains(&peer.id) && peer.id < self.me.id;
        let turn = PROPOSAL_STAGGER * u32::try_from(self.peers.reachable().filter(before).count()).unwrap_or(u32::MAX);
        if self.changes.due_since.max(self.changes.yields_until).is_none_or(|since| Instant::now() < since + turn) {
            return;
        }
        self.start_vote(configuration, proposed);
    }

    /// Proposes the successor of `configuration`, in which this node must be a voter.
    pub(super) fn start_vote(&mut self, configuration: &Configuration, proposed: Proposal) {
        let voters = configuration.voters();
        if is_broken(Mutation::ChangeWithoutVote) {
            if let Some(membership) = self.membership.upgrade() {
                let _ = membership.commands.try_send(Command::VoteEnded(Ok(proposed)));
            }
            return;
        }
        let ballot = self.changes.acceptor.next_ballot(configuration, self.changes.outbid, self.me.id.tag());
        let others = self.peers.iter().filter(|peer| voters.contains(&peer.id)).cloned().collect();
        let voters: BTreeSet<NodeId> = voters.difference(&self.changes.forced).copied().collect();
        let (proposer, request) = Proposer::start(voters, configuration, ballot, proposed);
        self.changes.is_proposing = true;
        let (known, timeout) = (self.encoded(), VOTE_TIMEOUT + self.changes.backoff.vote_time());
        spawn(propose(proposer, request, (self.me.id, known), others, timeout, self.membership.clone()));
    }

    /// Handles a vote request. The vote is saved to disk before it is returned.
    pub(super) async fn vote(&mut self, request: &VoteRequest) -> Result<VoteResponse, Refusal> {
        let configuration = self.configuration().ok_or(Refusal::NoClusterYet)?;
        let mut acceptor = self.changes.acceptor.clone();
        let answer = acceptor.answer(request, &configuration);
        if acceptor != self.changes.acceptor {
            // Writing to a vector fails only for types whose length is unknown, which this one does not contain.
            let bytes = postcard::to_allocvec(&acceptor).unwrap_or_default();
            let started = Instant::now();
            (self.hooks.save_vote)(bytes).await.map_err(Refusal::NotSaved)?;
            (self.changes.acceptor, self.changes.backoff.save_time) = (acceptor, started.elapsed());
            if request.ballot.by != self.me.id.tag() {
                self.yield_vote();
            }
        }
        Ok(answer)
    }

    /// Gives another proposer time to finish.
    fn yield_vote(&mut self) {
        self.changes.yields_until = Some(Instant::now() + self.changes.backoff.pause(random_u64()));
    }

    /// Handles the result of a vote on this node's proposal.
    pub(super) async fn voted(&mut self, outcome: Result<Proposal, Ballot>) {
        self.changes.is_proposing = false;
        let proposal = match outcome {
            Ok(proposal) => proposal,
            Err(outbid) => {
                self.changes.outbid = self.changes.outbid.max(outbid);
                // A vote that has found no majority has no rival, and should resume soon after the nodes return.
                if outbid != Ballot::default() {
                    self.changes.backoff.outbid();
                }
                self.yield_vote();
                return;
            }
        };
        let Some(mut state) = self.state.clone() else { return };
        let is_later = proposal.configuration.version > state.configuration().version;
        if !is_later {
            return;
        }
        state.desired_state.join(&proposal.desired_state);
        state.configuration = Some(proposal.configuration);
        // Pruning changes the membership fingerprint, so it costs an extra stability round at any other time.
        state.prune();
        // A removed node learns of its removal from a refused handshake, because only that says whether it was forced.
        if !state.present().any(|member| member.id == self.me.id) {
            // This node has finished a vote that began in its absence, and repeats it until another node has the result.
            let news = LongRequest::new(&Control::SetState(state.encode()), &self.encoded());
            spawn(broadcast::push(self.reachable(), news));
            return self.yield_vote();
        }
        match self.adopt(state).await {
            Ok(()) => drop(spawn(broadcast::push(self.reachable(), self.news()))),
            // The decision stands. This node will learn of it from the others, or through another vote.
            Err(refusal) => self.mention(&refusal),
        }
    }

    /// Whether the given configuration is the latest, as far as this voter knows.
    pub(super) fn is_latest(&self, version: u64, digest: u64) -> bool {
        self.configuration().is_some_and(|known| {
            (known.version, known.digest()) == (version, digest) && !self.changes.acceptor.is_undecided(&known)
        })
    }

    /// Asks the other voters whether `version` is the latest configuration.
    pub(super) fn ask_latest(&self, version: u64, done: oneshot::Sender<bool>) {
        let Some(configuration) = self.configuration().filter(|known| known.version == version) else {
            let _ = done.send(false);
            return;
        };
        let (voters, digest) = (configuration.voters(), configuration.digest());
        let mut agreed = usize::from(voters.contains(&self.me.id) && self.is_latest(version, digest));
        let others: Vec<Peer> = self.peers.iter().filter(|peer| voters.contains(&peer.id)).cloned().collect();
        spawn(async move {
            let mut asked = JoinSet::new();
            for Peer { link, .. } in others {
                let request = Control::IsLatest(version, digest);
                asked.spawn(boxed(async move { call::ask(&link, request, VOTE_TIMEOUT).await }));
            }
            while 2 * agreed <= voters.len()
                && let Some(answer) = asked.join_next().await
            {
                agreed += usize::from(matches!(answer, Ok(Ok(Control::Latest(true)))));
            }
            // The caller may have stopped waiting.
            let _ = done.send(2 * agreed > voters.len());
        });
    }

    /// Logs how the ring has changed.
    pub(super) fn announce_configuration(&self, before: Option<&Configuration>, now: &Configuration) {
        let Some(before) = before.filter(|before| before.version < now.version) else { return };
        let (came, went) = (now.target().nodes(), before.target().nodes());
        let names = |of: &BTreeSet<NodeId>, without: &BTreeSet<NodeId>| -> Vec<String> {
            of.difference(without).map(NodeId::to_string).collect()
        };
        let (version, new, gone) = (now.version, names(&came, &went), names(&went, &came));
        match now.phase {
            Phase::Transfer if before.phase == Phase::PreCopy => {
                tracing::info!(version, "the ring is changing: the new home nodes are checking their data")
            }
            Phase::PreCopy | Phase::Transfer => {
                tracing::info!(version, ?new, ?gone, "the ring is changing: the new home nodes are copying data")
            }
            Phase::Switched => tracing::info!(version, "the ring is changing: reads now use the new ring"),
            Phase::Stable => tracing::info!(version, ?gone, "the ring is stable"),
        }
    }
}

/// Runs the vote on a proposal and sends the outcome to the driver. `me` holds the proposer's id and its encoded
/// cluster state.
async fn propose(
    mut proposer: Proposer,
    request: VoteRequest,
    me: (NodeId, Vec<u8>),
    others: Vec<Peer>,
    timeout: Duration,
    membership: Weak<Membership>,
) {
    let mut counted = Some(Counted::Ask(request));
    while let Some(Counted::Ask(request)) = counted {
        counted = ask_all(&mut proposer, &request, &me, &others, timeout, &membership).await;
    }
    let outcome = match counted {
        Some(Counted::Decided(proposal)) => Ok(proposal),
        Some(Counted::Outbid(ballot)) => Err(ballot),
        _ => Err(Ballot::default()),
    };
    tell_driver(&membership, Command::VoteEnded(outcome)).await;
}

/// Sends one request to all voters, and counts responses until the outcome is known. Returns `None` if this node cannot
/// vote.
async fn ask_all(
    proposer: &mut Proposer,
    request: &VoteRequest,
    (me, known): &(NodeId, Vec<u8>),
    others: &[Peer],
    timeout: Duration,
    membership: &Weak<Membership>,
) -> Option<Counted> {
    // This node votes first. If it stops before the others respond, its saved promise prevents it from reusing the
    // ballot after a restart.
    let (done, own) = oneshot::channel();
    membership.upgrade()?.commands.send(Command::Vote { request: request.clone(), done }).await.ok()?;
    let mut counted = proposer.answered(*me, own.await.ok()?.ok()?);
    let mut asked = JoinSet::new();
    let question = LongRequest::new(&Control::Vote(Box::new(request.clone())), known);
    for Peer { id, link, .. } in others.iter().cloned() {
        let question = question.clone();
        asked.spawn(boxed(async move { (id, question.ask(&link, timeout).await) }));
    }
    while counted == Counted::Pending
        && let Some(answer) = asked.join_next().await
    {
        if let Ok((id, Ok(Control::Voted(answer)))) = answer {
            counted = proposer.answered(id, answer);
        }
    }
    Some(counted)
}
