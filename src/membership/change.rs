//! Drives ring changes: collects the nodes' reports, proposes the next ring configuration when it is due, and votes.
//!
//! # Contract
//! - A configuration is saved locally before it is acted on or sent to any node, and so are this node's votes.
//! - When [`crate::dynamo::gossip::change`] says that a step is due, one of the voters proposes it. The first reachable
//!   voter does so immediately, and the others follow after a delay if the step has not happened by then.
//! - [`Membership::versions`] wakes its receivers only after the view with that version is visible.

use super::change_state::ChangeStatus;
use super::driver::Driver;
use super::long_request::LongRequest;
use super::peer_table::Peer;
use super::view::{Rings, View};
use super::{Command, Membership, broadcast, call};
use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::{Configuration, Phase};
use crate::dynamo::gossip::change::{self, Facts, Waiting};
use crate::dynamo::gossip::state::ClusterState;
use crate::dynamo::gossip::vote::{Counted, Proposer};
use crate::dynamo::message::change::{
    Ballot, ChangeReport, Progress, Proposal, TROUBLE_BYTES_MAX, VoteRequest, VoteResponse,
};
use crate::dynamo::message::control::{Control, Refusal};
use crate::runtime::env::{boxed, spawn};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// How long a voter may take to answer.
const VOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// How much later each further voter proposes what is due.
const TURN: Duration = Duration::from_millis(700);

/// How often a report is repeated while the members change.
const REPORT_EVERY: Duration = Duration::from_secs(1);

impl Membership {
    /// Wakes on every new version of the configuration, once the view shows it.
    pub fn versions(&self) -> watch::Receiver<u64> {
        self.versions.subscribe()
    }

    /// How far this node is. It is told to the others at once if it is news, and now and then.
    pub fn report(&self, mut progress: Progress) {
        let trouble = &mut progress.trouble;
        let end = (0..=trouble.len().min(TROUBLE_BYTES_MAX)).rev().find(|end| trouble.is_char_boundary(*end));
        trouble.truncate(end.unwrap_or_default());
        *self.progress.lock() = progress;
    }

    /// Whether this node has all that it is to be a home of, by the configuration that `view` shows.
    pub fn is_complete(&self, view: &View) -> bool {
        let progress = self.progress.lock();
        progress.version == view.version && progress.complete
    }

    /// Whether another member has said that it goes by the configuration that `view` shows. Before the first change all do.
    pub fn is_in_step(&self, view: &View, member: &NodeId) -> bool {
        let change = self.change.borrow();
        view.version == 0 || change.version == view.version && change.progress.contains_key(member)
    }

    /// The change as this node knows it.
    pub fn change(&self) -> Arc<ChangeStatus> {
        self.change.borrow().clone()
    }

    /// Wakes when [`Membership::change`] has news.
    pub fn change_news(&self) -> watch::Receiver<Arc<ChangeStatus>> {
        self.change.subscribe()
    }

    /// Whether more than half of the voters say now that this is the latest configuration. When too few answer, it may not be.
    pub async fn is_latest(&self, version: u64) -> bool {
        let (done, outcome) = oneshot::channel();
        self.commands.send(Command::IsLatest { version, done }).await.is_ok() && outcome.await.unwrap_or(false)
    }
}

impl Driver {
    /// The latest configuration.
    fn configuration(&self) -> Option<Configuration> {
        self.state.as_ref().map(|state| state.configuration())
    }

    /// Another member has said how far it is.
    pub(super) fn heard_progress(&mut self, from: NodeId, report: ChangeReport) {
        if self.state.as_ref().is_some_and(|state| state.members.contains_key(&from)) {
            let known = self.changes.reports.insert(from, report.clone());
            if known.is_none_or(|known| known != report) {
                self.look_at_change();
            }
        }
    }

    /// Tells the others how far this node is, if that is news or they may have missed it, and takes the next step if it is due.
    pub(super) fn drive_change(&mut self) {
        let (Some(membership), Some(configuration)) = (self.membership.upgrade(), self.configuration()) else { return };
        if let Some(state) = &self.state {
            // Whose death was taken back has a vote again.
            self.changes.forced.retain(|id| state.desired_state.is_dead(id));
        }
        if is_broken(Mutation::TwoDeadAtOnce)
            && let Some(state) = &self.state
        {
            self.changes.forced.extend(state.members.keys().filter(|id| state.desired_state.is_dead(id)));
        }
        if is_broken(Mutation::StableBeforeAllKnow)
            && configuration.phase == Phase::Switched
            && let Some(state) = &self.state
        {
            let progress = Progress { version: configuration.version, knows: true, ..Progress::default() };
            let report = ChangeReport { digest: configuration.digest(), progress };
            self.changes.reports.extend(state.members.keys().map(|id| (*id, report.clone())));
        }
        // What was said of the version before says nothing of this one.
        let said = Some(membership.progress.lock().clone()).filter(|said| said.version == configuration.version);
        let progress = said.unwrap_or_else(|| Progress { version: configuration.version, ..Progress::default() });
        let report = ChangeReport { digest: configuration.digest(), progress };
        let is_known = self.changes.reports.get(&self.me.id) == Some(&report);
        if !is_known {
            self.changes.reports.insert(self.me.id, report.clone());
            self.look_at_change();
        }
        let told = self.changes.told.as_ref();
        let is_fresh = told.is_some_and(|(told, at)| *told == report && at.elapsed() < REPORT_EVERY);
        // Who was started anew has to hear from everybody that the ring is known.
        let is_quiet = configuration.version == 0
            && is_known
            && self.is_at_rest()
            && told.is_some_and(|(told, _)| *told == report);
        if !is_fresh && !is_quiet {
            self.changes.told = Some((report.clone(), Instant::now()));
            let body = Control::Progress(report).encode();
            self.peers.iter().for_each(|peer| peer.link.tell(body.clone()));
        }
        self.propose_if_due(&configuration);
    }

    /// Whether nothing changes, and nothing is to change.
    fn is_at_rest(&self) -> bool {
        self.membership.upgrade().is_some_and(|membership| {
            let change = membership.change.borrow();
            change.waits_for == Some(Waiting::Nothing)
        })
    }

    /// What is to follow the present configuration, or what it waits for.
    fn due(&self) -> Option<Result<Configuration, Waiting>> {
        self.due_of(self.state.as_ref()?)
    }

    /// The same for a state that is not adopted yet.
    pub(super) fn due_of(&self, state: &ClusterState) -> Option<Result<Configuration, Waiting>> {
        let members: BTreeSet<NodeId> = state.present().map(|member| member.id).collect();
        let due = change::next(Facts {
            configuration: &state.configuration(),
            desired_state: &state.desired_state,
            members: &members,
            reports: &self.changes.reports,
            founded: state.founded()?,
            forced: &self.changes.forced,
        });
        if is_broken(Mutation::CancelLate)
            && let Some(before) = state.configuration().before_switch()
            && before.ring.with(&state.desired_state, &before.removed, None) == before.ring
        {
            let next = state.configuration().successor();
            return Some(Ok(Configuration { phase: Phase::Stable, ring: before.ring, other: None, ..next }));
        }
        Some(due)
    }

    /// Draws what others see of the change anew.
    pub(super) fn look_at_change(&mut self) {
        let (Some(membership), Some(state), Some(due)) = (self.membership.upgrade(), &self.state, self.due()) else {
            return;
        };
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
        let status = ChangeStatus { version: configuration.version, all_know, progress, waits_for: due.err() };
        if is_broken(Mutation::ReadOnceCopied)
            && membership.view().phase == Phase::Transfer
            && status.all_know
            && status.progress.values().all(|progress| progress.complete)
            && let Some((state, rings)) = self.state.as_ref().zip(self.rings.as_ref().and_then(Rings::switched))
        {
            let way = |id: &NodeId| self.peers.way(id).map(|peer| (peer.link.clone(), peer.health.clone()));
            View::of(state, self.me.id, &rings, way).into_iter().for_each(|view| membership.view.store(Arc::new(view)));
        }
        let is_news = |known: &mut Arc<ChangeStatus>| {
            let is_news = **known != status;
            if is_news {
                *known = Arc::new(status);
            }
            is_news
        };
        membership.change.send_if_modified(is_news);
        // Who is read from may serve at any time; a newcomer once everybody writes to it.
        let view = membership.view();
        let may_serve = view.is_read_from(view.me) || view.is_in_ring(view.me) && all_know;
        if may_serve && view.cluster_id != 0 {
            membership.formed.send_if_modified(|formed| !std::mem::replace(formed, true));
        }
    }

    /// Has the next configuration voted about, if there is one and it is this node's turn.
    fn propose_if_due(&mut self, configuration: &Configuration) {
        let Some(state) = &self.state else { return };
        let is_undecided = self.changes.acceptor.is_undecided(configuration);
        if self.changes.is_proposing || self.changes.due_since.is_none() && !is_undecided {
            return;
        }
        let voters = configuration.voters();
        if !voters.contains(&self.me.id) {
            return;
        }
        // What was accepted may be decided, and nobody know: it is brought to an end.
        let proposed = match self.due() {
            Some(Ok(next)) => Proposal { configuration: next, desired_state: state.desired_state.clone() },
            _ if is_undecided => {
                self.changes.due_since.get_or_insert_with(Instant::now);
                Proposal { configuration: configuration.successor(), desired_state: state.desired_state.clone() }
            }
            _ => return,
        };
        let before = |peer: &&Peer| voters.contains(&peer.id) && peer.id < self.me.id;
        let turn = TURN * u32::try_from(self.peers.reachable().filter(before).count()).unwrap_or(u32::MAX);
        if self.changes.due_since.is_none_or(|since| since.elapsed() < turn) {
            return;
        }
        if is_broken(Mutation::ChangeWithoutVote) {
            let ended = self.membership.upgrade().map(|membership| membership.commands.clone());
            if let Some(commands) = ended {
                let _ = commands.try_send(Command::VoteEnded(Ok(proposed)));
            }
            return;
        }
        let ballot = self.changes.acceptor.next_ballot(configuration, self.changes.outbid, self.me.id.tag());
        let others = self.peers.iter().filter(|peer| voters.contains(&peer.id)).cloned().collect();
        let voters: BTreeSet<NodeId> = voters.difference(&self.changes.forced).copied().collect();
        let (proposer, request) = Proposer::start(voters, configuration, ballot, proposed);
        self.changes.is_proposing = true;
        let known = self.encoded();
        spawn(propose(proposer, request, (self.me.id, known), others, self.membership.clone()));
    }

    /// Answers as a voter. What it says is on disk.
    pub(super) async fn vote(&mut self, request: &VoteRequest) -> Result<VoteResponse, Refusal> {
        let configuration = self.configuration().ok_or(Refusal::NoClusterYet)?;
        let mut acceptor = self.changes.acceptor.clone();
        let answer = acceptor.answer(request, &configuration);
        if acceptor != self.changes.acceptor {
            // Writing to a vector fails only for types whose length is unknown, which this one does not contain.
            let bytes = postcard::to_allocvec(&acceptor).unwrap_or_default();
            (self.hooks.save_vote)(bytes).await.map_err(Refusal::NotSaved)?;
            self.changes.acceptor = acceptor;
        }
        Ok(answer)
    }

    /// A proposal of this node was voted about.
    pub(super) async fn voted(&mut self, outcome: Result<Proposal, Ballot>) {
        self.changes.is_proposing = false;
        let proposal = match outcome {
            Ok(proposal) => proposal,
            Err(outbid) => {
                self.changes.outbid = self.changes.outbid.max(outbid);
                // The others first, so that two do not outbid each other for ever.
                self.changes.due_since = Some(Instant::now());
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
        // Whoever is let go hears of it, too: afterwards nobody speaks to it any more.
        let all: Vec<Peer> = self.reachable();
        match self.adopt(state).await {
            Ok(()) => drop(spawn(broadcast::push(all, self.news()))),
            // It is decided all the same, and will be heard from others, or voted about again.
            Err(refusal) => self.mention(&refusal),
        }
    }

    /// Whether, as far as this voter knows, nothing follows a configuration.
    pub(super) fn is_latest(&self, version: u64, digest: u64) -> bool {
        self.configuration().is_some_and(|known| {
            (known.version, known.digest()) == (version, digest) && !self.changes.acceptor.is_undecided(&known)
        })
    }

    /// Asks the other voters whether that is the latest configuration.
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
                asked.spawn(boxed(
                    async move { call::ask(&link, Control::IsLatest(version, digest), VOTE_TIMEOUT).await },
                ));
            }
            while 2 * agreed <= voters.len()
                && let Some(answer) = asked.join_next().await
            {
                agreed += usize::from(matches!(answer, Ok(Ok(Control::Latest(true)))));
            }
            // Whoever asked may have gone away meanwhile.
            let _ = done.send(2 * agreed > voters.len());
        });
    }

    /// Says in the log what has changed about the ring.
    pub(super) fn announce_configuration(&self, before: Option<&Configuration>, now: &Configuration) {
        let Some(before) = before.filter(|before| before.version < now.version) else { return };
        let (came, went) = (now.target().nodes(), before.target().nodes());
        let names = |of: &BTreeSet<NodeId>, without: &BTreeSet<NodeId>| -> Vec<String> {
            of.difference(without).map(NodeId::to_string).collect()
        };
        let (new, gone) = (names(&came, &went), names(&went, &came));
        match now.phase {
            Phase::Transfer => tracing::info!(
                version = now.version,
                ?new,
                ?gone,
                "the ring is changing: the new home nodes are copying data"
            ),
            Phase::Switched => {
                tracing::info!(version = now.version, "the ring is changing: reads now use the new ring")
            }
            Phase::Stable => tracing::info!(version = now.version, ?gone, "the ring is stable"),
        }
    }
}

/// Has a proposal voted about, and gives the outcome to the driver. `me`: who proposes, and the cluster state that it knows, encoded.
async fn propose(
    mut proposer: Proposer,
    mut request: VoteRequest,
    me: (NodeId, Vec<u8>),
    others: Vec<Peer>,
    membership: Weak<Membership>,
) {
    let mut outcome = Err(Ballot::default());
    while let Some(counted) = ask_all(&mut proposer, &request, &me, &others, &membership).await {
        match counted {
            Counted::Ask(next) => request = next,
            Counted::Decided(proposal) => {
                outcome = Ok(proposal);
                break;
            }
            Counted::Outbid(ballot) => {
                outcome = Err(ballot);
                break;
            }
            Counted::Pending => break,
        }
    }
    if let Some(membership) = membership.upgrade() {
        // An error means that the node is stopping.
        drop(membership.commands.send(Command::VoteEnded(outcome)).await);
    }
}

/// Asks all voters one question until it is decided what comes of it; `None` if this node cannot vote.
async fn ask_all(
    proposer: &mut Proposer,
    request: &VoteRequest,
    (me, known): &(NodeId, Vec<u8>),
    others: &[Peer],
    membership: &Weak<Membership>,
) -> Option<Counted> {
    // First this node: its own promise keeps it from using the number twice, should it stop before the others answer.
    let (done, own) = oneshot::channel();
    membership.upgrade()?.commands.send(Command::Vote { request: request.clone(), done }).await.ok()?;
    let mut counted = proposer.answered(*me, own.await.ok()?.ok()?);
    let mut asked = JoinSet::new();
    let question = LongRequest::new(&Control::Vote(request.clone()), known);
    for Peer { id, link, .. } in others.iter().cloned() {
        let question = question.clone();
        asked.spawn(boxed(async move { (id, question.ask(&link, VOTE_TIMEOUT).await) }));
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
