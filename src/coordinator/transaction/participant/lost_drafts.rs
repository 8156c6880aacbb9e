//! Keeps the [lost drafts](crate::dynamo::draft::recovery) of this node and of those that it has voted for, until their
//! outcomes are known.
//!
//! # Contract
//! - A draft is lost if it was open at a restart, its drafter has abandoned it, or its voter has got no second vote. Its keys
//!   then have lost votes. Those of the written keys hold back reads too.
//! - A lost draft is offered again until another node has it. It is withdrawn only once no node will accept it, or if its
//!   note lacks the writes.
//! - If the third home node has lost its data, a draft [yields](Recovery::Yield) to a rival, unless it may have been
//!   acknowledged. If all others have, such a draft is stored without a vote, unless one of its keys has changed.
//! - A copy that contains one of its writes proves that it was chosen. The node then stores all of them.
//!
//! # Format
//! The `Meta` keyspace holds one or more [`LoggedDraft`]s, encoded with postcard, under `draft/` and a unique name of up to 24
//! bytes. The tags of the home nodes that have got no offer follow that name.

use super::Participant;
use super::comparing::voters;
use super::lost::{LostDraft, Name, Unasked};
use super::second_offers::{second_offers, vote_in};
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::scope::Scope;
use crate::domain::causality::{Dot, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::patch::is_patch;
use crate::domain::object::summary::Summary;
use crate::dynamo::draft::recovery::{Attempt, LostVote, Recovery, recovery};
use crate::dynamo::draft::votes::Vote;
use crate::dynamo::message::transaction::{
    DRAFT_NOTES_PREFIX, GroupId, LoggedDraft, NewState, Request, Response, SecondOffers, Write, encode,
};
use crate::dynamo::transaction::homes::Nodes;
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use crate::storage::commit::batch::Batch;
use crate::storage::error::StorageError;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

/// The longest pause between two offers of a lost draft.
const PAUSE_MAX: Duration = Duration::from_millis(100);

/// The most lost drafts that are offered at once.
const ATTEMPTS_MAX: usize = 256;

fn name_of(draft: &LoggedDraft) -> Name {
    [draft.writes[0].key.token().0, draft.last.0, draft.id.executor.0]
}

fn note_key(name: Name, unasked: &[NodeTag]) -> Bytes {
    let words = name.into_iter().chain(unasked.iter().map(|tag| tag.0));
    DRAFT_NOTES_PREFIX.iter().copied().chain(words.flat_map(u64::to_be_bytes)).collect()
}

/// The key of the note that the drafts of a round share.
pub fn round_note_key(round: u64, unasked: &[NodeTag]) -> Bytes {
    note_key([round, 0, 0], unasked)
}

/// The other voters of a key, apart from the `asked` ones.
pub fn unasked(view: &View, key: &StorageKey, asked: impl Iterator<Item = u16>) -> impl Iterator<Item = NodeTag> {
    let asked = Nodes::from_iter(asked.chain([view.me as u16]));
    voters(view, key).into_iter().filter(move |node| !asked.contains(node)).map(|node| view.node(node).tag)
}

impl LostDraft {
    /// The other nodes that may have voted for the draft.
    fn voters(&self, view: &View) -> Nodes {
        let (mut nodes, unasked) = (voters(view, &self.draft.writes[0].key), self.unasked.lock());
        nodes.retain(|node| usize::from(*node) != view.me && !unasked.contains(&view.node(*node).tag));
        nodes
    }

    /// This node's votes. While the draft can still be accepted, the keys that it has only read must not change either.
    fn votes(&self, view: &View) -> Vec<LostVote> {
        let (LoggedDraft { id, last, bases, writes, .. }, voters) = (&self.draft, self.voters(view));
        let written = foldhash::HashSet::from_iter(writes.iter().map(|write| &write.key));
        let vote = |(key, base): &(StorageKey, _)| LostVote {
            key: key.clone(),
            base: *base,
            timestamp: *last,
            drafter: id.executor,
            holds_reads: written.contains(key),
            is_stuck: false,
            voters: voters.iter().map(|node| view.node(*node).tag).collect(),
        };
        bases.iter().map(vote).collect()
    }
}

/// Keeping the lost drafts.
impl Participant {
    /// Restores the drafts that were open before a restart. Those in an outdated store were decided long ago.
    pub fn restore_drafts(&self, is_outdated: bool) -> Result<(), StorageError> {
        self.restore_distrust()?;
        let (mut keys, mut drafts) = (BTreeSet::new(), BTreeMap::<Name, (LoggedDraft, Unasked)>::new());
        self.replica.store().scan_meta(DRAFT_NOTES_PREFIX, |key, mut note| {
            keys.insert(Bytes::copy_from_slice(key));
            let (tags, _) = key.get(DRAFT_NOTES_PREFIX.len() + size_of::<Name>()..).unwrap_or_default().as_chunks();
            let unasked = Unasked::from_iter(tags.iter().map(|tag| NodeTag(u64::from_be_bytes(*tag))));
            while let Ok((draft, rest)) = postcard::take_from_bytes::<LoggedDraft>(note) {
                note = rest;
                // A draft is in two notes if the node stopped just after it had lost the draft.
                let (_, common) = drafts.entry(name_of(&draft)).or_insert((draft, unasked.clone()));
                common.retain(|tag| unasked.contains(tag));
            }
        })?;
        for (name, (draft, unasked)) in
            drafts.into_iter().filter(|_| !is_outdated && !is_broken(Mutation::LoggedDraftsForgotten))
        {
            keys.remove(&note_key(name, &unasked));
            self.lose_draft(draft, unasked, self.replica.in_flight.enter());
        }
        self.forget_notes(keys.into_iter());
        Ok(())
    }

    /// Takes over a draft that another node may have stored, and gives it a note of its own. Its keys must still be open.
    pub(in crate::coordinator) fn lose_draft(&self, mut draft: LoggedDraft, unasked: Unasked, epoch: EpochGuard) {
        // Release 0.8 logs patches, which no longer fit a copy that has moved on.
        let whole = |write: &Write| match &write.state {
            NewState::Object(patch) if is_patch(patch) => {
                Some(Write { state: NewState::Object(self.replica.expand(&write.key, patch)?), ..write.clone() })
            }
            _ => Some(write.clone()),
        };
        let writes = draft.writes.iter().map(whole).collect::<Option<_>>();
        let is_complete = writes.is_some();
        tracing::debug!(key = ?draft.writes[0].key, drafter = %draft.id.executor, is_complete, "lost a draft");
        draft.writes = writes.unwrap_or(draft.writes);
        let lost =
            LostDraft { draft, is_complete, unasked: unasked.into(), is_chosen: Default::default(), _epoch: epoch };
        self.log_lost_draft(&lost, Batch::background());
        self.lost_drafts.drafts.lock().insert(name_of(&lost.draft), Arc::new(lost));
        self.lost_drafts.added.notify_one();
    }

    /// Logs a lost draft, and keeps its keys out of all quorums.
    fn log_lost_draft(&self, lost: &LostDraft, mut batch: Batch) {
        let (view, key) = (self.peers.view(), note_key(name_of(&lost.draft), &lost.unasked.lock()));
        self.put_note(&mut batch, key, Some(encode(&lost.draft).into()));
        drop(batch);
        view.nodes.iter().for_each(|node| self.replica.in_flight.miss(node.tag));
        lost.votes(&view).into_iter().for_each(|vote| self.locks.drafts.lose(vote));
    }

    /// The lost drafts that may have been acknowledged, each with one of its keys.
    pub(super) fn complete_lost_drafts(&self) -> Vec<(GroupId, StorageKey)> {
        let drafts = self.lost_drafts.drafts.lock();
        drafts
            .values()
            .filter(|lost| lost.is_complete)
            .map(|lost| (lost.draft.id, lost.draft.writes[0].key.clone()))
            .collect()
    }

    /// Whether this node may be the only one left that has an acknowledged write, outside its copies.
    pub fn has_lost_drafts(&self) -> bool {
        self.lost_drafts.drafts.lock().values().any(|lost| lost.is_complete)
    }

    pub(super) fn is_lost_draft(&self, id: GroupId) -> bool {
        self.lost_drafts.drafts.lock().values().any(|lost| lost.draft.id == id)
    }

    /// Counts a second offer as its sender's vote, if this node has lost the same draft. Returns whether it has.
    pub(super) fn second_lost_draft(&self, drafter: NodeTag, offers: &SecondOffers) -> bool {
        let offered = || offers.offers.iter().map(|offer| &offer.write);
        let is_same = |lost: &&Arc<LostDraft>| {
            lost.draft.id.executor == drafter
                && lost.draft.writes.len() == offers.offers.len()
                && offered().all(|write| lost.draft.writes.contains(write))
        };
        let drafts = self.lost_drafts.drafts.lock();
        let on_key = |Token(token)| drafts.range([token, 0, 0]..=[token, u64::MAX, u64::MAX]).map(|(_, lost)| lost);
        let same = offered().flat_map(|write| on_key(write.key.token())).find(is_same);
        same.inspect(|lost| _ = lost.is_chosen.send_replace(true)).is_some()
    }
}

/// Finding their outcomes.
impl Participant {
    /// Settles each lost draft. It never returns.
    pub(in crate::coordinator) async fn settle_lost_drafts(self: &Arc<Self>) {
        let (permits, mut started, mut settling) =
            (Semaphore::new(ATTEMPTS_MAX), BTreeSet::new(), FuturesUnordered::new());
        loop {
            let all = Vec::from_iter(self.lost_drafts.drafts.lock().iter().map(|(name, lost)| (*name, lost.clone())));
            settling.extend(
                all.into_iter().filter(|(name, _)| started.insert(*name)).map(|(_, lost)| self.settle(lost, &permits)),
            );
            loop {
                tokio::select! {
                    biased;
                    () = self.lost_drafts.added.notified() => break,
                    Some(name) = settling.next() => drop(started.remove(&name)),
                }
            }
        }
    }

    /// Tries to settle a lost draft until that has succeeded, and then forgets it.
    async fn settle(self: &Arc<Self>, lost: Arc<LostDraft>, permits: &Semaphore) -> Name {
        let (name, mut pause) = (name_of(&lost.draft), RETRY_PAUSE);
        let (view, has_run) = loop {
            let (permit, view) = (permits.acquire().await, self.peers.view());
            let is_up = |node: u16| view.node(node).is_reachable() && view.node(node).standing().is_heard();
            let had_peer = voters(&view, &lost.draft.writes[0].key)
                .into_iter()
                .any(|node| usize::from(node) != view.me && is_up(node));
            if let Ok(has_run) = self.try_to_settle(&view, &lost).await {
                break (view, has_run);
            }
            drop(permit);
            let is_back = |tag: &NodeTag| view.index_of_tag(*tag).is_some_and(|node| is_up(node as u16));
            if lost.is_complete && lost.unasked.lock().iter().any(is_back) {
                // A node that has got no offer can decide the draft, but then has to be heard before it is withdrawn.
                let (mut batch, unasked) = (Batch::background(), std::mem::take(&mut *lost.unasked.lock()));
                self.put_note(&mut batch, note_key(name, &unasked), None);
                self.log_lost_draft(&lost, batch);
                continue;
            }
            if had_peer {
                lost.votes(&view).iter().for_each(|vote| self.locks.drafts.update(vote, |vote| vote.is_stuck = true));
            }
            sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        };
        if lost.draft.id.executor != view.own().tag {
            self.ledger.end_draft(&lost.draft.records, has_run);
        }
        view.nodes.iter().for_each(|node| self.replica.in_flight.miss(node.tag));
        lost.draft.writes.iter().for_each(|write| self.replica.report_late_copy(&write.key));
        self.forget_notes([note_key(name, &lost.unasked.lock())].into_iter());
        lost.votes(&view).iter().for_each(|vote| self.locks.drafts.settle(vote));
        self.lost_drafts.drafts.lock().remove(&name);
        self.settled.notify_waiters();
        name
    }

    /// Makes one attempt. If that succeeds, it returns whether the draft has taken effect, unless that is unknown.
    async fn try_to_settle(self: &Arc<Self>, view: &View, lost: &LostDraft) -> Result<Option<bool>, Recovery> {
        let (draft, is_own) = (&lost.draft, lost.draft.id.executor == view.own().tag);
        let keys = Vec::from_iter(draft.bases.iter().map(|(key, _)| key.clone()));
        let offers = second_offers(view, draft, self.inspect(&keys).await.summaries.into_iter());
        let marked = Vec::from_iter(offers.offers.iter().filter_map(|one| Some((one.write.key.clone(), one.mark?))));
        let arrived = self.keys_with_mark(&marked).await;
        // A drafter replies once it has logged the outcome, but a power failure can take that record.
        let may_be_acknowledged = !is_own || !draft.records.is_empty() || (self.is_unsure() && !self.may_lack_writes());
        let mut is_chosen = lost.is_chosen.subscribe();
        let next = match arrived.is_empty() {
            _ if !lost.is_complete => Recovery::Withdraw,
            false => Recovery::Store,
            true => tokio::select! {
                biased;
                _ = is_chosen.wait_for(|is_chosen| *is_chosen) => Recovery::Store,
                next = self.offer_again(view, lost, offers, may_be_acknowledged) => next,
            },
        };
        // Only a written key can show that no other node has accepted the draft.
        let mut written =
            Vec::from_iter(draft.writes.iter().flat_map(|write| self.locks.drafts.lost_votes_on(&write.key)));
        written.retain(|vote| (vote.drafter, vote.timestamp) == (draft.id.executor, draft.last));
        let may_return = |tag: &NodeTag| view.index_of_tag(*tag).is_some_and(|node| !view.node(node as u16).is_dead);
        let next = match next {
            // A node that has got no offer may hold a rival, which the node without data may have acknowledged instead.
            Recovery::StoreIfUnchanged if lost.unasked.lock().iter().any(may_return) => Recovery::Wait,
            Recovery::StoreIfUnchanged | Recovery::Yield if !may_be_acknowledged => Recovery::Withdraw,
            Recovery::StoreIfUnchanged | Recovery::WithdrawIfChanged => match self.has_changed(&written).await {
                Some(true) => Recovery::Withdraw,
                Some(false) if next == Recovery::StoreIfUnchanged => {
                    self.send_to_voters(view, draft).await;
                    Recovery::Store
                }
                _ => Recovery::Wait,
            },
            next => next,
        };
        let is_settled = match next {
            Recovery::Store => {
                let merge = |writes| self.merge_writes(Scope::at(draft.id.executor), writes, false);
                // Changes may no longer fit a copy that already has their result.
                let missing = || draft.writes.iter().filter(|write| !arrived.contains(&write.key)).cloned().collect();
                merge(draft.writes.to_vec()).await == Response::Done
                    || (!arrived.is_empty() && merge(missing()).await == Response::Done)
            }
            Recovery::Discard => true,
            Recovery::Withdraw => self.withdraw_votes(written, draft.bases.len() > 1).await.is_ok(),
            _ => false,
        };
        if !is_settled {
            return Err(next);
        }
        if is_own && !marked.is_empty() && next != Recovery::Store && self.keys_with_mark(&marked).await.is_empty() {
            self.own_groups.note_aborted(draft.id);
        }
        Ok((next != Recovery::Withdraw).then_some(next == Recovery::Store))
    }

    /// Sends a draft that nobody has voted on as a committed one, because repair would spread its keys one by one.
    async fn send_to_voters(self: &Arc<Self>, view: &View, draft: &LoggedDraft) {
        let mut calls = Calls::new(self, view, self.peers.request_timeout());
        calls.send_to_all(&voters(view, &draft.writes[0].key), &Request::Apply(draft.writes.to_vec(), false));
        while calls.next().await.is_some() {}
    }

    /// The keys whose copies contain the draft's write.
    async fn keys_with_mark(&self, marked: &[(StorageKey, Dot)]) -> Vec<StorageKey> {
        let copies = self.inspect(&Vec::from_iter(marked.iter().map(|(key, _)| key.clone()))).await.summaries;
        let with_mark =
            |(own, (key, mark)): (Option<Summary>, &(StorageKey, Dot))| own?.seen.covers(mark).then(|| key.clone());
        copies.into_iter().zip(marked).filter_map(with_mark).collect()
    }

    async fn offer_again(
        self: &Arc<Self>,
        view: &View,
        lost: &LostDraft,
        mut offers: SecondOffers,
        may_be_acknowledged: bool,
    ) -> Recovery {
        // The offer carries this node's vote.
        if timeout(self.peers.request_timeout(), self.commit(Batch::background(), true)).await != Ok(Response::Done) {
            return Recovery::Wait;
        }
        let (others, id) = (lost.voters(view), lost.draft.id);
        let mut attempt =
            Attempt { voters: others.len(), is_checked: id.executor != view.own().tag, ..Attempt::default() };
        loop {
            let mut calls = Calls::new(self, view, self.peers.request_timeout()).extended(self.peers.lock_wait_max());
            let asked: Nodes = others.iter().copied().filter(|at| view.node(*at).standing().is_heard()).collect();
            let request = if attempt.is_checked {
                Request::OfferChecked(id, offers.clone())
            } else {
                Request::OfferAgain(offers.clone())
            };
            calls.send_to_all(&asked, &request);
            let mut votes = Vec::new();
            attempt.without_data = others.iter().filter(|at| view.node(**at).is_dead).count();
            while !votes.iter().any(|vote| matches!(vote, Vote::Accepted | Vote::Superseded))
                && let Some((_, response)) = calls.next().await
            {
                match response {
                    Response::Abstained => attempt.without_data += 1,
                    response => votes.push(vote_in(&response)),
                }
            }
            // A call that is still running may be about to store the draft.
            votes.extend(calls.pending.iter().map(|_| Vote::Unknown));
            match recovery(&votes, attempt) {
                Recovery::Insist => attempt.has_insisted = true,
                next => return next,
            }
            // The node that has lost its data no longer relies on its fence, and may have seen the keys that were read.
            offers.offers[0].records.clear();
            if may_be_acknowledged {
                offers.reads.clear();
            }
        }
    }
}
