//! Compares single keys with their other home nodes, while this node may have lost [writes](super::reboot) or
//! [votes](crate::dynamo::draft::recovery).
//!
//! # Contract
//! - Such a copy counts toward no lock and no read quorum before it has been compared. The exception is a key that has
//!   lost its majority, whose remaining copies may be stale anyway.
//! - An unsure node compares a key for every lock, because a group whose lock it has forgotten may still be running.
//!   For the same reason, it neither offers drafts nor accepts first offers.

use super::{Participant, QUEUE_WAIT};
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::request::placement::{among_voters, homes, is_local};
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::scope::Scope;
use crate::domain::causality::NodeTag;
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::summary::Summary;
use crate::dynamo::completeness::Source as Peer;
use crate::dynamo::draft::recovery::LostVote;
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Request, Response, Source, Withdrawal};
use crate::dynamo::standing::Standing;
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::reboot::{Comparison, Trust};
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use crate::runtime::ticks;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// The number of compared keys that are remembered. Forgetting one costs another comparison.
const COMPARED_MAX: usize = 100_000;

/// How often a key is compared again while one of its home nodes is absent.
const RECHECK: Duration = Duration::from_secs(1);

/// The state of each node that was asked about a key.
type Peers = SmallVec<[(u16, Peer); 4]>;

/// The home nodes that order the plain commands of this node's region.
pub fn voters(view: &View, key: &StorageKey) -> Nodes {
    homes(view, key, among_voters(view, view.policy_of(key)).n).collect()
}

fn name(key: &StorageKey) -> (Token, u8) {
    (key.token(), key.database())
}

impl Participant {
    /// Whether any copy may need a comparison.
    #[inline]
    pub(in crate::coordinator) fn has_doubts(&self) -> bool {
        self.is_unsure() || self.locks.drafts.lost_votes() > 0
    }

    /// Whether this node's copy has to be compared before it counts toward a read quorum. `writes` says that a write
    /// depends on that read.
    pub(in crate::coordinator) fn doubts(&self, view: &View, key: &StorageKey, writes: bool) -> bool {
        let is_valid = |until: &Option<Instant>| until.is_none_or(|until| Instant::now() < until);
        let is_compared = || self.boot.compared.lock().get(&name(key)).is_some_and(is_valid);
        let is_doubtful = (self.is_unsure() && !is_compared())
            || self.locks.drafts.lost_votes_on(key).iter().any(|vote| writes || vote.holds_reads);
        is_doubtful && !self.replica.is_incomplete(key) && {
            let voters = voters(view, key);
            // Without a majority, no comparison could succeed, and only `DYN.*` commands run.
            let present = voters.iter().filter(|node| !view.node(**node).standing().is_lost()).count();
            voters.contains(&(view.me as u16)) && 2 * present > voters.len()
        }
    }

    /// Compares keys for plain commands. [`Participant::doubts`] then shows the result for each.
    pub(in crate::coordinator) async fn compare(self: &Arc<Self>, keys: &[StorageKey]) {
        let comparing = async {
            let deadline = Instant::now() + self.peers.request_timeout() / 2;
            loop {
                let (view, known) = (self.peers.view(), self.state.lock().groups.keys().copied().collect());
                let homes = keys.iter().map(|key| Homes::new(voters(&view, key), Nodes::new())).collect();
                let results = [self.recover_writes(&view, keys, homes, known).await, self.recover_votes(keys).await];
                if !results.contains(&Err(Response::Queued)) || Instant::now() >= deadline {
                    return;
                }
                sleep(RETRY_PAUSE).await;
            }
        };
        // This node's own disk may hang.
        let _ = timeout(self.peers.lock_wait_max(), Box::pin(comparing)).await;
    }

    /// Compares the keys that a group has locked here. An error is the response to the group.
    pub(super) async fn compare_locked(
        self: &Arc<Self>,
        group: &GroupHeader,
        keys: &[StorageKey],
    ) -> Result<(), Response> {
        let view = self.peers.view();
        let homes = keys.iter().map(|key| Scope::of(group).homes(&view, key)).collect();
        self.recover_writes(&view, keys, homes, self.groups_in_line(group, keys)).await?;
        self.recover_votes(keys).await
    }

    /// Fetches what a power failure has taken, unless a group other than the `known` ones holds a key elsewhere.
    async fn recover_writes(
        self: &Arc<Self>,
        view: &View,
        keys: &[StorageKey],
        homes: Vec<Homes>,
        known: Vec<GroupId>,
    ) -> Result<(), Response> {
        if !self.is_unsure() {
            return Ok(());
        }
        let asked = homes.iter().map(|homes| homes.all().collect()).collect();
        let found = self.merge_copies(view, keys, asked, &|keys| Request::InspectUnlocked(keys, known.clone())).await?;
        let (now, may_lack_writes) = (Instant::now(), self.may_lack_writes());
        let (mut compared, mut result) = (self.boot.compared.lock(), Ok(()));
        for ((key, homes), peers) in keys.iter().zip(&homes).zip(found) {
            // The voters of another region prove nothing about this region's writes.
            let is_own = homes.read == voters(view, key);
            if is_own && compared.get(&name(key)) == Some(&None) {
                continue;
            }
            let others: Vec<Peer> = peers.iter().filter(|(node, _)| homes.is_read(*node)).map(|peer| peer.1).collect();
            let policy = view.policy_of(key);
            let trust = Comparison { policy, others: &others, may_lack_writes }.trust();
            if trust == Trust::Withheld {
                self.report_withheld();
                result = Err(Response::Uncompared);
            } else if is_own {
                if compared.len() >= COMPARED_MAX {
                    compared.clear();
                }
                compared.insert(name(key), (trust != Trust::Proven).then_some(now + RECHECK));
            }
        }
        result
    }

    fn report_withheld(&self) {
        if self.unsure_waits.fetch_add(1, Relaxed).is_multiple_of(10_000) {
            tracing::warn!(
                "this node may have lost a key's latest write in a crash or network fault, and the node that may have it \
                 does not respond; requests for such keys are refused; start the missing node (DYN.MEMBERS shows it), \
                 or run CLUSTER FORGET if it is gone for good"
            );
        }
    }

    /// Waits briefly until the lost drafts of some keys are settled.
    async fn recover_votes(&self, keys: &[StorageKey]) -> Result<(), Response> {
        let deadline = Instant::now() + QUEUE_WAIT;
        loop {
            let settled = self.settled.notified();
            let votes = Vec::from_iter(keys.iter().flat_map(|key| self.locks.drafts.lost_votes_on(key)));
            if votes.is_empty() {
                return Ok(());
            } else if votes.iter().any(|vote| vote.is_stuck) {
                self.report_withheld();
                return Err(Response::Uncompared);
            }
            timeout_at(deadline, settled).await.map_err(|_| Response::Queued)?;
        }
    }

    /// Withdraws a draft that this node has lost, and fetches its writes if another node has them. `votes` are those on its
    /// written keys.
    pub(super) async fn withdraw_votes(
        self: &Arc<Self>,
        votes: Vec<LostVote>,
        has_other_keys: bool,
    ) -> Result<(), Response> {
        let (view, gate) = (self.peers.view(), &self.locks.drafts);
        let withdrawal = |LostVote { key, drafter, base, timestamp, .. }: &LostVote| Withdrawal {
            key: key.token(),
            drafter: *drafter,
            base: *base,
            timestamp: *timestamp,
        };
        let request = |keys| Request::Withdraw(votes.iter().map(withdrawal).collect(), keys);
        let keys = Vec::from_iter(votes.iter().map(|vote| vote.key.clone()));
        // A node that has handed a key over has no vote on it, and must not fetch it again.
        let asked = keys
            .iter()
            .map(|key| Some(voters(&view, key)).filter(|all| all.contains(&(view.me as u16))).unwrap_or_default())
            .collect();
        let found = self.merge_copies(&view, &keys, asked, &request).await?;
        let (copies, mut are_settled) = (self.inspect(&keys).await.summaries, true);
        for ((vote, peers), own) in votes.iter().zip(found).zip(copies) {
            let absent = peers.iter().filter(|peer| peer.1 == Peer::Down);
            let absent: Vec<NodeTag> = absent.map(|(node, _)| view.node(*node).tag).collect();
            // Another region's write proves nothing about a transaction, whose other keys would show only half of it.
            let may_be_remote = has_other_keys && is_local(&view, vote.key.database());
            let compared = if may_be_remote { 0 } else { peers.len() - absent.len() };
            are_settled &= vote.is_settled(&own.unwrap_or_default(), (compared, &absent), self.replica.gc_watermark());
            gate.update(vote, |vote| vote.voters.retain(|voter| absent.contains(voter)));
        }
        if are_settled { Ok(()) } else { Err(Response::Uncompared) }
    }

    /// Merges the voters' copies without withdrawing anything, and returns whether a key differs from its draft's base.
    /// Returns `None` if none does, but a voter has not responded.
    pub(super) async fn has_changed(self: &Arc<Self>, votes: &[LostVote]) -> Option<bool> {
        let (view, keys) = (self.peers.view(), Vec::from_iter(votes.iter().map(|vote| vote.key.clone())));
        let asked = keys.iter().map(|key| voters(&view, key)).collect();
        let found = self.merge_copies(&view, &keys, asked, &|keys| Request::Withdraw(Vec::new(), keys)).await;
        let copies = self.inspect(&keys).await.summaries;
        let differs = |(vote, own): (&LostVote, Option<Summary>)| own.is_none_or(|own| own.digest != vote.base);
        let has_changed = votes.is_empty() || votes.iter().zip(copies).any(differs);
        let is_complete = found.is_ok_and(|found| found.iter().flatten().all(|peer| peer.1 != Peer::Down));
        (has_changed || is_complete).then_some(has_changed)
    }

    /// Serves [`Request::Withdraw`].
    pub(super) async fn withdraw(&self, withdrawals: Vec<Withdrawal>, keys: &[StorageKey]) -> Response {
        if self.locks.drafts.withdraw(withdrawals) {
            Response::Copies(self.inspect(keys).await)
        } else {
            Response::Queued
        }
    }

    /// Asks some nodes about each key, and merges their copies into this node's.
    async fn merge_copies(
        self: &Arc<Self>,
        view: &View,
        keys: &[StorageKey],
        asked: Vec<Nodes>,
        request: &(dyn Fn(Vec<StorageKey>) -> Request + Sync),
    ) -> Result<Vec<Peers>, Response> {
        let (mut found, mut shares) = (vec![Peers::new(); keys.len()], BTreeMap::<u16, Vec<usize>>::new());
        for (at, nodes) in asked.into_iter().enumerate() {
            for other in nodes.into_iter().filter(|node| usize::from(*node) != view.me) {
                let node = view.node(other);
                found[at].push((other, if node.is_dead { Peer::Incomplete } else { Peer::Down }));
                if !node.is_dead && node.standing() < Standing::Unheard {
                    shares.entry(other).or_default().push(at);
                }
            }
        }
        // The requester has to get its response even if another node is silent.
        let mut calls = Calls::new(self, view, self.peers.request_timeout() / 2).extended(PROGRESS_MAX);
        for (node, share) in &shares {
            calls.send(*node, request(share.iter().map(|at| keys[*at].clone()).collect()));
        }
        let mut sources = Vec::new();
        while let Some((from, response)) = calls.next().await {
            let (copies, is_sure) = match response {
                Response::Copies(copies) => (copies, true),
                Response::UnsureCopies(copies) => (copies, false),
                Response::Queued => return Err(Response::Queued),
                _ => continue,
            };
            let node = view.node(from).tag;
            for (at, summary) in shares[&from].iter().zip(copies.summaries) {
                let state = if is_sure && summary.is_some() { Peer::Complete } else { Peer::Incomplete };
                found[*at].iter_mut().filter(|peer| peer.0 == from).for_each(|peer| peer.1 = state);
                sources.extend(summary.map(|summary| Source { key: keys[*at].clone(), node, summary }));
            }
        }
        let is_merged = sources.is_empty() || self.catch_up_with(sources).await == Response::Done;
        if is_merged { Ok(found) } else { Err(Response::Uncompared) }
    }

    /// Forgets old withdrawals, and follows how many nodes have lost power with this one. It never returns.
    pub(in crate::coordinator) async fn keep_comparing(self: &Arc<Self>) {
        loop {
            ticks::pause(RECHECK).await;
            self.locks.drafts.collect_garbage(self.replica.gc_watermark());
            self.count_unsure_peers().await;
        }
    }
}
