//! Compares single keys with their other home nodes, while this node may have lost [writes](super::reboot) or
//! [votes](crate::dynamo::plain_write::lost_vote).
//!
//! # Contract
//! - Such a copy counts toward no lock and no read quorum before it has been compared. The exception is a key that has
//!   lost its majority, whose remaining copies may be stale anyway.
//! - An unsure node compares a key for every lock, because a group whose lock it has forgotten may still be running.
//!   For the same reason, it neither offers nor accepts drafts.

use super::Participant;
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::request::placement::{among_voters, homes, is_local};
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::scope::Scope;
use crate::domain::causality::NodeTag;
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::summary::Summary;
use crate::dynamo::completeness::Source as Peer;
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Request, Response, Source, Withdrawal};
use crate::dynamo::plain_write::lost_vote::LostVote;
use crate::dynamo::standing::Standing;
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::reboot::{Comparison, Trust};
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use crate::runtime::ticks;
use futures_util::future::select;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The number of compared keys that are remembered. Forgetting one costs another comparison.
const COMPARED_MAX: usize = 100_000;

/// How often a key is compared again while one of its home nodes is absent.
const RECHECK: Duration = Duration::from_secs(1);

/// How often a node with a lost vote looks for voters that have become reachable.
const VOTER_POLL: Duration = Duration::from_millis(100);

/// The state of each node that was asked about a key.
type Peers = SmallVec<[(u16, Peer); 4]>;

/// The home nodes that order the plain commands of this node's region.
pub(super) fn voters(view: &View, key: &StorageKey) -> Nodes {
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

    /// Settles the lost votes on some keys. Those of logged drafts are left to the task that offers them again.
    pub(in crate::coordinator) async fn recover_votes(self: &Arc<Self>, keys: &[StorageKey]) -> Result<(), Response> {
        let votes = keys.iter().flat_map(|key| self.locks.drafts.lost_votes_on(key));
        let (logged, others): (Vec<_>, _) = votes.partition(|vote| vote.is_offered_again);
        self.withdraw_votes(others).await?;
        if logged.is_empty() { Ok(()) } else { Err(Response::Uncompared) }
    }

    /// Withdraws the drafts that this node has lost, and fetches those that a voter has accepted.
    pub(super) async fn withdraw_votes(self: &Arc<Self>, votes: Vec<LostVote>) -> Result<(), Response> {
        let (view, gate, mut lost) = (self.peers.view(), &self.locks.drafts, BTreeMap::<_, Vec<_>>::new());
        votes.into_iter().for_each(|vote| lost.entry(vote.key.clone()).or_default().push(vote));
        if lost.is_empty() {
            return Ok(());
        }
        let request = |keys: Vec<StorageKey>| {
            let withdrawal = |vote: &LostVote| Withdrawal {
                key: vote.key.token(),
                drafter: view.own().tag,
                base: vote.base,
                timestamp: vote.timestamp,
            };
            Request::Withdraw(keys.iter().flat_map(|key| &lost[key]).map(withdrawal).collect(), keys)
        };
        let keys: Vec<StorageKey> = lost.keys().cloned().collect();
        // A node that has handed a key over has no vote on it, and must not fetch it again.
        let asked = keys
            .iter()
            .map(|key| Some(voters(&view, key)).filter(|all| all.contains(&(view.me as u16))).unwrap_or_default())
            .collect();
        let found = self.merge_copies(&view, &keys, asked, &request).await?;
        let (copies, mut settled) = (self.inspect(&keys).await.summaries, Vec::new());
        for ((votes, peers), own) in lost.values().zip(found).zip(copies) {
            let absent = peers.iter().filter(|peer| peer.1 == Peer::Down);
            let absent: Vec<NodeTag> = absent.map(|(node, _)| view.node(*node).tag).collect();
            // Another region's write proves nothing about a transaction, whose other keys would show only half of it.
            let may_be_remote = votes[0].is_offered_again && is_local(&view, votes[0].key.database());
            let (own, compared) = (own.unwrap_or_default(), if may_be_remote { 0 } else { peers.len() - absent.len() });
            // One draft may be the base of the next, so none is settled before all are.
            match votes.iter().all(|vote| vote.is_settled(&own, (compared, &absent), self.replica.gc_watermark())) {
                true => settled.push(votes),
                false => {
                    votes.iter().for_each(|vote| gate.narrow(vote, &absent));
                    self.report_withheld();
                }
            }
        }
        settled.iter().flat_map(|votes| votes.iter()).for_each(|vote| gate.settle(vote));
        if settled.len() == keys.len() { Ok(()) } else { Err(Response::Uncompared) }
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

    /// Settles each lost vote as soon as its voters are up, so that a later failure blocks no key. It never returns.
    pub(in crate::coordinator) async fn keep_comparing(self: &Arc<Self>) {
        let (gate, mut recheck_at) = (&self.locks.drafts, Instant::now() + RECHECK);
        loop {
            // A write of the other home nodes can settle a vote too, but only asking them reveals it.
            let (view, is_recheck) = (self.peers.view(), Instant::now() + VOTER_POLL >= recheck_at);
            let is_heard = |tag: &NodeTag| view.node_of_tag(*tag).is_some_and(|node| node.standing().is_heard());
            let mut votes = gate.collect_garbage(self.replica.gc_watermark());
            votes.retain(|vote| !vote.is_offered_again && (is_recheck || vote.voters.iter().any(is_heard)));
            drop(view);
            for keys in Vec::from_iter(votes.into_iter().map(|vote| vote.key)).chunks(256) {
                // The votes that remain are tried again.
                let _ = self.recover_votes(keys).await;
            }
            if is_recheck {
                self.count_unsure_peers().await;
                recheck_at = Instant::now() + RECHECK;
            }
            let pause = ticks::pause(if gate.lost_votes() > 0 { VOTER_POLL } else { RECHECK });
            select(pin!(pause), pin!(gate.has_lost.notified())).await;
        }
    }
}
