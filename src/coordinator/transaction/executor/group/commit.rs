//! Commits a group at its executor: proposes the writes, has them applied, and releases the locks.

use super::{Committed, Replication, RunningGroup};
use crate::coordinator::pubsub::held;
use crate::coordinator::read_leases::ReadLeases;
use crate::coordinator::request::placement::is_local;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::distribution::{Distribution, Learners};
use crate::coordinator::transaction::flush_record;
use crate::coordinator::transaction::footprint::COMMIT_BYTES_MAX;
use crate::coordinator::transaction::participant::QUEUE_WAIT;
use crate::coordinator::transaction::participant::staging::Expansion;
use crate::coordinator::transaction::voting::{Proposal, Reply, VOTE_TIME_MAX, time_to_process};
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::policy::Policy;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::message::transaction::{Ending, Request, Response, Write, size_of_writes};
use crate::dynamo::transaction::homes::{Homes, Nodes, majority};
use crate::dynamo::transaction::locked_key::LockedKey;
use crate::dynamo::transaction::votes::Tally;
use crate::runtime::offload;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most groups that a node may have acknowledged but not yet applied. Further clients wait for their writes.
const BACKLOG_MAX: usize = 4096;

/// The most keys of a group that replies early. Applying more keys would take longer than the client's next script
/// waits for an undeclared key.
const EARLY_KEYS_MAX: usize = 1024;

type Report<'a> = &'a mut (dyn FnMut(Committed) + Send);

impl RunningGroup {
    /// Releases a group that has not proposed any writes.
    pub fn abort(&self) {
        self.release_at(self.asked.iter().copied(), &[]);
    }

    fn release_at(&self, nodes: impl Iterator<Item = u16>, missed: &[NodeTag]) {
        let ending = Ending::Executed { missed: missed.to_vec() };
        self.participant.send_one_way(&self.view, nodes, &Request::Release(self.header.clone(), ending));
    }

    /// Commits the group and releases it. Calls `report` once, as soon as the clients may have their replies and the next
    /// group may ask for the locks. If this is cancelled, only a recovery releases the locks.
    pub async fn finish(&mut self, report: impl FnOnce(Committed) + Send) {
        let mut report = Some(report);
        let mut report_once = |committed: Committed| report.take().map_or((), |report| report(committed));
        let committed = self.commit(&mut report_once).await;
        if committed.is_ok() {
            self.publish().await;
        }
        self.release(&committed);
        report_once(committed.map(|missed| Replication::Applied(missed.into())));
    }

    /// Publishes the messages. The group must still hold its locks, and every read must already see its writes.
    pub(super) async fn publish(&mut self) {
        if !self.messages.is_empty() {
            let are_local = self.keys().all(|key| is_local(&self.view, key.database()));
            Box::pin(held::publish(std::mem::take(&mut self.messages), self.has_written, are_local)).await;
        }
    }

    /// Returns the home nodes that have not acknowledged their writes.
    async fn commit(&mut self, report_early: Report<'_>) -> Result<Vec<NodeTag>, Failure> {
        if self.keys.len() > 1 && self.size().encoded > 0 {
            self.barrier_guard = Some(self.participant.barriers.commits.guard().await);
        }
        self.commit_guard = Some(self.participant.write_gate.commit().await);
        if !self.is_draft() {
            return Box::pin(self.decide_and_apply(report_early)).await;
        }
        if self.is_proven_by_leases() {
            return Ok(Vec::new());
        }
        self.revoke_leaves().await;
        self.commit_draft(report_early).await
    }

    /// Whether a draft has written nothing, and this node's read leases prove that it has read the current state.
    fn is_proven_by_leases(&self) -> bool {
        let (leases, me) = (&self.participant.read_leases, self.view.me as u16);
        let copies = self.keys.iter().map(|(key, locked)| Some((key.clone(), locked.copy_at(me)?.digest)));
        self.view.leased_databases != 0
            && !self.is_broken
            && self.workspace.size().encoded == 0
            && copies.collect::<Option<Vec<_>>>().is_some_and(|copies| leases.prove(&copies))
    }

    /// Makes the holders of read leases stop trusting the group's keys. They cannot trust them again while they are locked.
    async fn revoke_leaves(&self) {
        let leases = &self.participant.read_leases;
        let databases = leases.databases(&self.participant.peers.glance());
        if databases != 0 && !is_broken(Mutation::TransactionKeepsTrust) {
            let leaves = ReadLeases::leaves(databases, self.keys.keys());
            Box::pin(leases.revoke(Some(leaves))).await;
        }
    }

    /// Releases the locks after a commit, or leaves a group that is in doubt to a recovery.
    fn release(&mut self, committed: &Result<Vec<NodeTag>, Failure>) {
        match committed {
            _ if self.is_draft() => self.unlock_draft(),
            Ok(missed) if !self.is_recovered => {
                self.participant.ledger.lock().end_group(self.header.id, true);
                self.release_at(self.asked.iter().copied(), missed)
            }
            // This node's watermark must not pass the group before a recovery has ended it.
            Err(Failure::InDoubt) => self.participant.adopt(&self.header),
            _ => {}
        }
    }

    async fn decide_and_apply(&mut self, report_early: Report<'_>) -> Result<Vec<NodeTag>, Failure> {
        let mut writes: Arc<[Write]> =
            self.collect_writes().await.ok_or(Failure::Aborted).inspect_err(|_| self.abort())?.into();
        if size_of_writes(&writes) > COMMIT_BYTES_MAX {
            self.abort();
            return Err(Failure::TransactionTooLarge);
        }
        if self.keys.is_empty() || (writes.is_empty() && is_broken(Mutation::ReadsWithoutCommit)) {
            return Ok(Vec::new());
        }
        if self.spread_bases(&writes).await.is_none() || !self.secure_locks(&writes).await {
            self.abort();
            return Err(Failure::Aborted);
        }
        self.revoke_leaves().await;
        if writes.iter().any(Write::is_patch) {
            let staged = Box::pin(self.stage_patches(writes)).await;
            writes = staged.ok_or(Failure::Aborted).inspect_err(|_| self.abort())?;
        }
        let (view, header, flushes) = (self.view.clone(), self.header.clone(), flush_record::in_writes(&writes));
        if is_broken(Mutation::AppliesBeforeCommit) {
            let own = writes.iter().filter(|write| self.keys[&write.key].host == view.me as u16);
            self.participant.merge_writes(self.scope, own.cloned().collect(), false).await;
        }
        let proposal = self.proposal(writes);
        if self.participant.ledger.admit(&proposal.records, Some(header.id)).is_err() {
            self.abort();
            return Err(Failure::Aborted);
        }
        if is_broken(Mutation::RepliesBeforeDecision) {
            report_early(Ok(Replication::Logged(header.id)));
        }
        // From here on, only a decision may release the locks. Even a read-only group needs a decision, as proof that
        // no recovery has released its locks.
        let (Tally::Agreed(_), is_fenced) =
            self.participant.propose(&view, &header, Ballot::default(), &proposal).await
        else {
            self.is_recovered = true;
            return self.recover_own().await;
        };
        if is_broken(Mutation::UnlocksBeforeApply) {
            self.abort();
            tokio::time::sleep(QUEUE_WAIT).await;
        }
        let is_early = proposal.reply == Reply::WhenDecided && is_fenced && !proposal.writes.is_empty();
        if is_early {
            self.publish().await;
        }
        let mut distribution = Distribution::new(&self.participant, &view, &header, &proposal);
        distribution.refer_to_votes(is_early);
        let learners = Learners::send(&self.participant, &view, &header, &proposal);
        if is_early {
            // The nodes that have neither a vote nor a write are no longer needed.
            let is_idle =
                |node: &u16| proposal.placement.share(*node).is_empty() && !header.acceptors.contains(&self.tag(*node));
            // This node's ledger takes a release to mean that the writes are on a majority.
            let others =
                self.asked.iter().copied().filter(|node| usize::from(*node) != view.me || proposal.records.is_empty());
            let idle: Nodes = others.filter(is_idle).collect();
            if !proposal.records.is_empty() && is_idle(&(view.me as u16)) {
                // The release waits for the other nodes' fsyncs, which the next group must not do.
                self.participant.finish_unlocking(header.id, true);
            }
            self.asked.retain(|node| !idle.contains(node));
            self.release_at(idle.into_iter(), &[]);
            self.participant.own_groups.applies.lock().begin(header.id.timestamp);
            report_early(Ok(Replication::Logged(header.id)));
        }
        let (mut missed, is_on_majority) = distribution.finish(self.w).await;
        if let Some(mut learners) = learners {
            if is_early && is_on_majority {
                // A node without a vote has not unlocked the keys, and must not keep them until another region responds.
                let is_host = |node: &u16| usize::from(*node) == view.me || self.hosts.contains_key(node);
                let locked: Nodes = distribution.without_vote.iter().copied().filter(|node| !is_host(node)).collect();
                self.asked.retain(|node| !locked.contains(node));
                self.release_at(locked.into_iter(), &missed);
            }
            missed.extend(Box::pin(learners.finish()).await);
        }
        if is_early {
            self.participant.own_groups.note_applied(header.id, &missed);
        }
        // The locks keep the commit's record alive, from which a recovery would publish the flushes.
        if is_on_majority && self.participant.publish_flushes(flushes).await {
            Ok(missed)
        } else {
            Err(Failure::InDoubt)
        }
    }

    fn proposal(&mut self, writes: Arc<[Write]>) -> Proposal {
        let reply = if self.may_reply_early(&writes) { Reply::WhenDecided } else { Reply::WhenApplied };
        self.has_written = !writes.is_empty();
        let mut proposal = Proposal::new(&self.view, self.scope, writes, reply);
        if self.keys.values().any(|locked| locked.homes.has_spare()) {
            // The group may have turned to its spare voters after it had locked some keys without them.
            self.asked.extend(proposal.placement.shares.keys());
            proposal.spares =
                self.keys[0].homes.learners.iter().copied().filter(|node| !self.asked.contains(node)).collect();
        }
        if !self.records.is_empty() && !proposal.writes.is_empty() {
            proposal.records = std::mem::take(&mut self.records).into();
        }
        proposal
    }

    /// Whether the votes of a majority satisfy W and meet every read quorum, in each ring. A large group never replies
    /// early, because its memory is charged to its client, and because scans would wait too long for its writes.
    fn may_reply_early(&self, writes: &[Write]) -> bool {
        let is_majority_enough = |write: &Write| {
            let database = usize::from(write.key.database());
            let fits = |policy: Policy, voters: &Nodes, w: u8| (w..=policy.r).contains(&(majority(voters.len()) as u8));
            let other = self.view.other.as_ref().map(|other| other.policies[database]);
            let Homes { read, other: next, .. } = &*self.keys[&write.key].homes;
            fits(self.view.policies[database], read, self.w)
                && other.is_none_or(|other| fits(other, next, self.w.max(other.w)))
        };
        self.keys.len() <= EARLY_KEYS_MAX
            && !offload::is_large(0, size_of_writes(writes))
            && writes.iter().all(is_majority_enough)
            && self.has_room_in_backlog()
            && flush_record::in_writes(writes).is_empty()
    }

    pub(super) fn has_room_in_backlog(&self) -> bool {
        self.participant.own_groups.applies.lock().backlog() < BACKLOG_MAX
    }

    /// Finds out what has become of a proposal that too few acceptors have confirmed.
    async fn recover_own(&self) -> Result<Vec<NodeTag>, Failure> {
        // A recovery only guarantees that the writes are on a majority, which may be fewer than W nodes.
        let needs_more =
            |locked: &LockedKey| locked.homes.read.len().min(usize::from(self.w)) > majority(locked.homes.read.len());
        match self.participant.recover(&self.header).await {
            Ok(true) if !self.keys.values().any(needs_more) => {
                // A recovery does not wait for the learners, so `WAIT` must not count them.
                let learners = self.keys.values().flat_map(|locked| &locked.homes.learners).map(|node| self.tag(*node));
                Ok(Vec::from_iter(learners.collect::<BTreeSet<_>>()))
            }
            Ok(false) => Err(Failure::Aborted),
            _ => Err(Failure::InDoubt),
        }
    }

    /// Has the patches [staged](crate::coordinator::transaction::participant::staging), and returns the writes to propose.
    /// A patch that no majority can stage is replaced with its whole write.
    async fn stage_patches(&self, writes: Arc<[Write]>) -> Option<Arc<[Write]>> {
        let staged = self.stage_at_homes(writes.iter().filter(|write| write.is_patch()).cloned().collect()).await;
        let mut writes = writes.to_vec();
        for write in &mut writes {
            if write.is_patch() && !self.keys.get(&write.key)?.homes.has_majority(|node| staged.contains(&node)) {
                let Expansion::Found(whole) = self.participant.expand(&self.view, self.scope, write).await else {
                    return None;
                };
                *write = whole;
            }
        }
        Some(writes.into())
    }

    /// Returns the nodes that have staged all the patches of their keys.
    async fn stage_at_homes(&self, patches: Arc<[Write]>) -> Nodes {
        let (bytes, patches) = (size_of_writes(&patches), Proposal::new(&self.view, self.scope, patches, Reply::Never));
        let (time, mut staged) = (self.participant.peers.time_for(bytes), Nodes::new());
        let mut calls =
            Calls::new(&self.participant, &self.view, time).extended(VOTE_TIME_MAX + time_to_process(bytes));
        for &node in patches.placement.shares.keys() {
            calls.send(node, Request::Stage(self.header.clone(), patches.writes_of(node)));
        }
        while !patches.placement.has_quorums(0, |node| staged.contains(&node))
            && let Some((from, response)) = calls.next().await
        {
            match response {
                Response::Done => staged.push(from),
                // Sending the whole value is quicker than waiting for a node that may be down.
                Response::Declined => calls.wait_only_for_stragglers(time_to_process(bytes)),
                _ => {}
            }
        }
        staged
    }
}
