//! Runs the phases of a group's [vote](crate::dynamo::transaction::votes), for its executor or for a recovery.

use super::calls::Calls;
use super::participant::Participant;
use super::scope::Scope;
use crate::coordinator::ledger::SharedLedger;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, GroupHeader, Record, Request, Response, Write};
use crate::dynamo::transaction::homes::Nodes;
use crate::dynamo::transaction::placement::Placement;
use crate::dynamo::transaction::votes::{Poll, Tally};
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use crate::runtime::offload;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a node that reports progress may take to log a small vote.
pub(super) const VOTE_TIME_MAX: Duration = Duration::from_secs(3);

/// The time that a heavily loaded node needs for this much data.
pub(super) fn time_to_process(bytes: usize) -> Duration {
    Duration::from_micros(bytes as u64)
}

/// When the clients of a group get their replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    /// As soon as the commit is decided and the written keys are fenced.
    WhenDecided,
    /// After the writes are applied. Readers may use any single home node, so the vote waits briefly for all of them.
    WhenApplied,
    /// The proposer is recovering the group, and has no clients.
    Never,
}

/// The writes that a group is to commit.
pub(super) struct Proposal {
    pub writes: Arc<[Write]>,
    pub placement: Placement,
    /// For each learner, the positions of its writes.
    pub learners: BTreeMap<u16, Vec<u32>>,
    /// The nodes that are not asked even if they are acceptors.
    pub spares: Nodes,
    pub reply: Reply,
    /// The forwarded requests that take effect with the writes.
    pub records: Arc<[Record]>,
}

impl Proposal {
    pub fn new(view: &View, scope: Scope, writes: Arc<[Write]>, reply: Reply) -> Proposal {
        let (mut placement, mut learners) = (Placement::default(), BTreeMap::<u16, Vec<u32>>::new());
        for (at, write) in writes.iter().enumerate() {
            let homes = scope.homes(view, &write.key);
            homes.learners.iter().for_each(|node| learners.entry(*node).or_default().push(at as u32));
            placement.add(at, homes);
        }
        Proposal { writes, placement, learners, spares: Nodes::new(), reply, records: Arc::default() }
    }

    /// The writes that one node stores.
    pub fn writes_of(&self, node: u16) -> Vec<Write> {
        self.writes_at(self.placement.share(node))
    }

    pub fn writes_at(&self, positions: &[u32]) -> Vec<Write> {
        positions.iter().map(|at| self.writes[*at as usize].clone()).collect()
    }
}

/// One phase in progress.
struct Phase<'a> {
    calls: Calls<'a>,
    poll: Poll,
    acceptors: Nodes,
    /// The acceptors and witnesses that have logged the decision.
    voted: Nodes,
    tally: Option<Tally>,
    processing_time: Duration,
    ledger: &'a SharedLedger,
    /// This node's own vote, which [waits](crate::dynamo::ledger) until another acceptor has the records.
    own_vote: Option<(u16, Request)>,
}

impl Phase<'_> {
    /// Counts the next response. Returns false if none is left to wait for.
    async fn advance(&mut self) -> bool {
        let Some((from, response)) = self.calls.next().await else { return false };
        match response {
            Response::Done => {
                self.voted.push(from);
                if let Some((me, vote)) = self.own_vote.take_if(|_| self.acceptors.contains(&from)) {
                    self.calls.send(me, vote);
                }
            }
            Response::Fenced(id) => {
                self.ledger.lock().fence(id.stream, id.number);
                self.calls.wait_only_for_stragglers(self.processing_time);
            }
            // A higher ballot is quicker than waiting for an acceptor that may be down.
            Response::Outbid(_) => self.calls.wait_only_for_stragglers(self.processing_time),
            _ => {}
        }
        if self.tally.is_none() && self.acceptors.contains(&from) {
            self.tally = self.poll.count(response);
        }
        true
    }

    async fn result(&mut self) -> Tally {
        while self.tally.is_none() && self.advance().await {}
        self.tally.clone().unwrap_or_else(|| self.poll.failure())
    }
}

impl Participant {
    /// Runs one phase of Paxos with the acceptors alone. It is the prepare phase if there is no decision.
    pub(super) async fn poll(
        self: &Arc<Self>,
        view: &View,
        group: &GroupHeader,
        ballot: Ballot,
        decision: Option<Decision>,
    ) -> Tally {
        let request = Request::Vote(group.clone(), ballot, decision.clone());
        // After a power failure, a single acceptor may be left with a commit on which later ones build.
        let hears_all = decision.is_none() && self.is_unsure();
        let mut phase = self.ask_acceptors(view, group, (ballot, decision), request, &[]).await;
        let mut tally = phase.result().await;
        while hears_all
            && let Tally::Agreed(_) = tally
            && let Some((_, response)) = phase.calls.next().await
        {
            tally = phase.poll.count(response).unwrap_or(tally);
        }
        tally
    }

    /// Runs the accept phase of a commit with the acceptors and the witnesses. Also returns whether a majority of each
    /// written key's home nodes has voted, and has thereby fenced the key.
    pub(super) async fn propose(
        self: &Arc<Self>,
        view: &View,
        group: &GroupHeader,
        ballot: Ballot,
        proposal: &Proposal,
    ) -> (Tally, bool) {
        let request = |writes: Arc<[Write]>| match proposal.reply {
            Reply::WhenDecided => Request::Propose(group.clone(), writes),
            _ => Request::Vote(group.clone(), ballot, Some(Decision::Commit(writes))),
        };
        let decision = Some(Decision::Commit(proposal.writes.clone()));
        let (writes, records) = (proposal.writes.clone(), proposal.records.clone());
        let vote = match records.is_empty() {
            true => request(writes),
            false => Request::ProposeRecorded(group.clone(), writes, proposal.reply == Reply::WhenDecided, records),
        };
        let mut phase = self.ask_acceptors(view, group, (ballot, decision), vote, &proposal.spares).await;
        for witness in proposal.placement.shares.keys() {
            if !phase.acceptors.contains(witness) {
                phase.calls.send(*witness, request(proposal.writes_of(*witness).into()));
            }
        }
        let tally = phase.result().await;
        if !matches!(tally, Tally::Agreed(_)) {
            return (tally, false);
        }
        while !proposal.placement.has_quorums(0, |node| phase.voted.contains(&node))
            && !is_broken(Mutation::RepliesBeforeWitnesses)
        {
            if !phase.advance().await {
                return (tally, false);
            }
        }
        if proposal.reply == Reply::WhenApplied {
            phase.calls.wait_only_for_stragglers(phase.processing_time);
            while phase.advance().await {}
        }
        (tally, true)
    }

    async fn ask_acceptors<'a>(
        self: &'a Arc<Self>,
        view: &'a View,
        group: &GroupHeader,
        (ballot, decision): (Ballot, Option<Decision>),
        request: Request,
        spares: &[u16],
    ) -> Phase<'a> {
        let bytes = decision.as_ref().map_or(0, Decision::bytes);
        offload::begin_if(offload::is_large(0, bytes)).await;
        // The responses to a prepare phase may carry writes of any size.
        let extra = if decision.is_some() { VOTE_TIME_MAX + time_to_process(bytes) } else { PROGRESS_MAX };
        let mut phase = Phase {
            calls: Calls::new(self, view, self.peers.time_for(bytes)).extended(extra),
            poll: Poll::new(group.acceptors.len(), ballot, decision.unwrap_or(Decision::Abort)),
            acceptors: Nodes::new(),
            voted: Nodes::new(),
            tally: None,
            ledger: &self.ledger,
            own_vote: None,
            processing_time: time_to_process(bytes),
        };
        for acceptor in group.acceptors.iter() {
            match view.index_of_tag(*acceptor).filter(|at| !view.nodes[*at].is_dead) {
                Some(at) => phase.acceptors.push(at as u16),
                // A node that has left the cluster has taken its votes with it.
                None => phase.tally = phase.tally.take().or(phase.poll.count(Response::Abstained)),
            }
        }
        let (me, mut asked) = (view.me as u16, phase.acceptors.clone());
        asked.retain(|node| !spares.contains(node));
        if let Request::ProposeRecorded(group, writes, replies_early, _) = &request
            && asked.contains(&me)
        {
            asked.retain(|node| *node != me);
            // The executor has already added the records to this node's ledger.
            let vote = Request::ProposeRecorded(group.clone(), writes.clone(), *replies_early, Arc::default());
            phase.own_vote = Some((me, vote));
        }
        phase.calls.send_to_all(&asked, &request);
        phase
    }
}
