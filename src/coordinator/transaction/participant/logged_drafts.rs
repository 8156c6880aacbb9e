//! Keeps the drafts whose writes this node has logged, until their outcome is known.
//!
//! Two kinds of [drafts](crate::dynamo::quorum::draft) must not get lost at their first home node. That of a transaction
//! has several keys, and repair could spread only some of them. That of a forwarded write may be acknowledged by its
//! origin, as soon as that node has accepted it. The first home therefore logs their writes before it offers them, and
//! reads of the written keys wait there while they are open.
//!
//! # Contract
//! - A logged draft that was abandoned, or was open at a restart, is *lost*. Its keys then have
//!   [lost votes](crate::dynamo::plain_write::lost_vote). Those of the written keys hold back reads too.
//! - A lost draft is offered again until a voter has it. It is withdrawn only once no voter will accept it.
//! - If the third home node has lost its data, a draft [yields](Recovery::Yield) to a rival, unless it was forwarded.
//! - If every voter may have lost it, a forwarded draft is stored without a vote, unless one of its keys has changed.
//! - A copy that contains one of its writes proves that it was accepted. The node then stores all of them.
//! - A refused draft is void only once an fsync has removed it from its note. Until then a restart could offer it again,
//!   so its commands neither run again nor report that nothing was changed.
//!
//! # Format
//! The `Meta` keyspace holds one or more [`LoggedDraft`]s, encoded with postcard, under `draft/` and a unique suffix.

use super::Participant;
use super::comparing::voters;
use crate::coordinator::peers::RETRY_PAUSE;
use crate::coordinator::request::placement::is_local;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::scope::Scope;
use crate::domain::causality::{Context, Dot};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::changes::read_patched_changes;
use crate::domain::object::patch::is_patch;
use crate::domain::object::summary::Summary;
use crate::dynamo::message::transaction::{
    GroupId, LoggedDraft, NewState, Reoffer, Request, Response, SecondOffers, Write, encode,
};
use crate::dynamo::plain_write::lost_vote::{LostVote, Recovery, recovery};
use crate::dynamo::quorum::draft::Vote;
use crate::dynamo::transaction::homes::Nodes;
use crate::membership::view::View;
use crate::replica::gc::in_flight::EpochGuard;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::{Committed, Fsync};
use crate::storage::error::StorageError;
use bytes::Bytes;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

const PREFIX: &[u8] = b"draft/";

/// The longest pause between two offers of a lost draft.
const PAUSE_MAX: Duration = Duration::from_millis(200);

/// A lost draft. Garbage collection and ring changes wait for it.
pub(super) type LostDraft = Arc<(LoggedDraft, EpochGuard)>;

/// The key of a draft's note.
pub fn note_key(draft: &LoggedDraft) -> Bytes {
    let words = [draft.last.0, draft.id.timestamp.0, draft.bases[0].0.token().0].map(u64::to_be_bytes);
    [PREFIX, words.as_flattened()].concat().into()
}

/// The key of the note that a draft shares with others that start together.
pub fn round_note_key(draft: &LoggedDraft) -> Bytes {
    [PREFIX, &draft.last.0.to_be_bytes()].concat().into()
}

/// The vote for which the response to an offer stands.
pub fn vote_in(response: &Response) -> Vote {
    match response {
        Response::Voted(vote) => *vote,
        Response::Differs(_) => Vote::Deferred,
        Response::Declined | Response::Abstained => Vote::Refused,
        _ => Vote::Unknown,
    }
}

/// The dot or increment by which a copy that contains a write can be recognized, and whether it is a dot. The shared
/// actor of a local database's transactions leaves no such mark.
fn mark_of(view: &View, id: GroupId, Write { key, state, .. }: &Write) -> Option<(Dot, bool)> {
    let (mut dots, mut seen) = (Context::new(), Context::new());
    match state {
        _ if is_local(view, key.database()) => return None,
        NewState::Object(object) => {
            let object = Object::<Bytes>::decode(object).ok()?;
            (seen, dots) = (Summary::of(&object, key).seen, object.context);
        }
        NewState::Changes(changes) => {
            for delta in read_patched_changes(changes).ok()?.1 {
                dots.join(&delta.unpatched().context);
                seen.join(&Summary::of(delta.unpatched(), key).seen);
            }
        }
    }
    let newest = |context: &Context| {
        let all = context.entries().iter().map(|&(actor, hlc)| Dot { hlc, actor });
        all.filter(|dot| dot.actor.node == id.executor && dot.hlc > id.timestamp).max()
    };
    newest(&dots).map(|dot| (dot, true)).or_else(|| Some((newest(&seen)?, false)))
}

/// The second offer of a draft. `copies` are this node's, in the order of the draft's bases.
pub fn second_offers(view: &View, draft: &LoggedDraft, copies: impl Iterator<Item = Option<Summary>>) -> SecondOffers {
    let (mut offers, mut reads) = (Vec::new(), Vec::new());
    for ((key, digest), own) in draft.bases.iter().zip(copies) {
        // If repair has changed the copy, a voter can only show that it has the base or the draft.
        let exact = own.filter(|own| own.digest == *digest);
        let (is_exact, base) = (exact.is_some(), exact.unwrap_or(Summary { digest: *digest, ..Summary::default() }));
        let Some(write) = draft.writes.iter().find(|write| write.key == *key).cloned() else {
            reads.push((key.clone(), base));
            continue;
        };
        let (mark, is_dot) = mark_of(view, draft.id, &write).filter(|(mark, _)| !base.seen.covers(mark)).unzip();
        let records = if offers.is_empty() { draft.records.to_vec() } else { Vec::new() };
        let is_traceable = is_exact && is_dot == Some(true);
        offers.push(Reoffer { write, base, mark, is_traceable, records, sync: false });
    }
    SecondOffers { drafter: draft.id.executor, offers, reads, cutoff_ms: draft.cutoff_ms }
}

impl Participant {
    /// Whether this node may log and offer drafts now.
    pub(in crate::coordinator) fn may_log_drafts(&self) -> bool {
        // With an fsync for every commit, the note and the acceptance would have to wait for one another.
        self.replica.is_writable()
            && !self.is_unsure()
            && !self.replica.clock.time.is_unchecked()
            && self.replica.store().fsync() != Fsync::Always
    }

    /// Logs a note by itself, and then reports whether that has succeeded.
    pub(in crate::coordinator) fn log_note(
        &self,
        key: Bytes,
        note: Option<Bytes>,
        done: impl FnOnce(bool) + Send + 'static,
    ) {
        let mut batch = Batch::new();
        self.put_note(&mut batch, key, note);
        self.replica.submit(batch, false, |result| done(result.is_ok()));
    }

    /// Submits a batch that removes refused drafts from their note. The result tells whether they are void in time.
    pub(in crate::coordinator) fn void_drafts(
        &self,
        batch: Batch,
        done: impl FnOnce(Result<Committed, StorageError>) + Send + 'static,
    ) -> impl Future<Output = bool> + Send + 'static {
        let ((report, logged), limit) = (oneshot::channel(), self.peers.request_timeout());
        self.replica.submit(batch, !is_broken(Mutation::RefusedDraftKeepsNote), move |result| {
            let _ = report.send(result.is_ok());
            done(result);
        });
        async move { timeout(limit, logged).await == Ok(Ok(true)) }
    }

    /// Restores the drafts that were open before a restart. Those in an outdated store were decided long ago.
    pub fn restore_drafts(&self, is_outdated: bool) -> Result<(), StorageError> {
        let mut notes = Vec::new();
        self.replica.store().scan_meta(PREFIX, |key, note| {
            notes.push((Bytes::copy_from_slice(key), note.to_vec()));
        })?;
        for (key, note) in notes {
            let (mut rest, mut is_replaced) = (&note[..], false);
            while let Ok((draft, more)) = postcard::take_from_bytes::<LoggedDraft>(rest)
                && !is_outdated
                && !is_broken(Mutation::LoggedDraftsForgotten)
            {
                (rest, is_replaced) = (more, is_replaced || note_key(&draft) == key);
                self.lose_draft(draft, self.replica.in_flight.enter());
            }
            self.forget_notes((!is_replaced).then_some(key).into_iter());
        }
        Ok(())
    }

    /// Takes over a draft that a voter may have accepted, and gives it a note of its own. Its keys must still be open.
    pub(in crate::coordinator) fn lose_draft(&self, mut draft: LoggedDraft, epoch: EpochGuard) {
        let whole = |write: &Write| match &write.state {
            NewState::Object(patch) if is_patch(patch) => {
                Some(Write { state: NewState::Object(self.replica.expand(&write.key, patch)?), ..write.clone() })
            }
            _ => Some(write.clone()),
        };
        // A patch no longer fits a copy that has moved on. Such a draft has one key, so comparing that copy settles it.
        let writes = draft.writes.iter().map(whole).collect::<Option<_>>();
        let is_complete = writes.is_some();
        draft.writes = writes.unwrap_or(draft.writes);
        self.log_note(note_key(&draft), Some(encode(&draft).into()), drop);
        self.lose_votes(&draft, true);
        if !is_complete {
            draft.writes = Arc::default();
        }
        self.lost_drafts.lock().push(Arc::new((draft, epoch)));
        self.has_lost_draft.notify_one();
    }

    /// Keeps the written keys of a draft out of all quorums, because another node may have stored it. While it can still
    /// be accepted, the keys that it has only read must not change either.
    pub(in crate::coordinator) fn lose_votes(&self, draft: &LoggedDraft, is_offered_again: bool) {
        let view = self.peers.view();
        view.nodes.iter().for_each(|node| self.replica.in_flight.miss(node.tag));
        for (key, base) in &draft.bases {
            let holds_reads = draft.writes.iter().any(|write| write.key == *key);
            if !holds_reads && !is_offered_again {
                continue;
            }
            let others = voters(&view, key).into_iter().map(usize::from).filter(|node| *node != view.me);
            let voters = others.map(|node| view.nodes[node].tag).collect();
            let (key, base, timestamp) = (key.clone(), *base, draft.last);
            let vote = LostVote { key, base, timestamp, holds_reads, is_offered_again, voters };
            self.locks.drafts.lose(vote, Default::default());
        }
    }

    /// Whether this node may be the only one left that has an acknowledged write, outside its copies.
    pub fn has_lost_drafts(&self) -> bool {
        !self.lost_drafts.lock().is_empty()
    }

    pub(super) fn is_lost_draft(&self, id: GroupId) -> bool {
        self.lost_drafts.lock().iter().any(|lost| lost.0.id == id)
    }

    /// Finds the outcome of each lost draft. It never returns.
    pub(in crate::coordinator) async fn settle_lost_drafts(self: &Arc<Self>) {
        let mut pause = RETRY_PAUSE;
        loop {
            let lost = self.lost_drafts.lock().clone();
            if lost.is_empty() {
                self.has_lost_draft.notified().await;
                pause = RETRY_PAUSE;
                continue;
            }
            join_all(lost.into_iter().map(|lost| self.settle_lost_draft(lost))).await;
            sleep(pause).await;
            pause = PAUSE_MAX.min(2 * pause);
        }
    }

    async fn settle_lost_draft(self: &Arc<Self>, lost: LostDraft) {
        let (view, draft) = (self.peers.view(), &lost.0);
        let keys = Vec::from_iter(draft.bases.iter().map(|(key, _)| key.clone()));
        let mut offers = second_offers(&view, draft, self.inspect(&keys).await.summaries.into_iter());
        let marked = Vec::from_iter(offers.offers.iter().filter_map(|one| Some((one.write.key.clone(), one.mark?))));
        let arrived = self.keys_with_mark(&marked).await;
        let next = match arrived.is_empty() {
            false => Recovery::Store,
            true if draft.writes.is_empty() => Recovery::Withdraw,
            true => self.offer_again(&view, &mut offers).await,
        };
        let votes = || {
            let all = keys.iter().flat_map(|key| self.locks.drafts.lost_votes_on(key));
            Vec::from_iter(all.filter(|vote| vote.is_offered_again && vote.timestamp == draft.last))
        };
        // Only a written key can show that a voter has not accepted the draft.
        let written = Vec::from_iter(votes().into_iter().filter(|vote| vote.holds_reads));
        let next = match next {
            // Only the origin of a forwarded request can have acknowledged it.
            Recovery::StoreIfUnchanged | Recovery::Yield if draft.records.is_empty() => Recovery::Withdraw,
            Recovery::StoreIfUnchanged | Recovery::WithdrawIfChanged => match self.has_changed(&written).await {
                Some(true) => Recovery::Withdraw,
                Some(false) if next == Recovery::StoreIfUnchanged => {
                    self.send_to_voters(&view, draft).await;
                    Recovery::Store
                }
                _ => Recovery::Wait,
            },
            next => next,
        };
        let is_settled = match next {
            Recovery::Store => {
                let merge = |writes| self.merge_writes(Scope::at(draft.id.executor), writes, false);
                // A patch may no longer fit a copy that already has its result.
                let missing = || draft.writes.iter().filter(|write| !arrived.contains(&write.key)).cloned().collect();
                merge(draft.writes.to_vec()).await == Response::Done
                    || (!arrived.is_empty() && merge(missing()).await == Response::Done)
            }
            Recovery::Discard => true,
            Recovery::Withdraw => self.withdraw_votes(written).await.is_ok(),
            _ => false,
        };
        if !is_settled {
            return;
        }
        if !marked.is_empty() && next != Recovery::Store && self.keys_with_mark(&marked).await.is_empty() {
            self.own_groups.note_aborted(draft.id);
        }
        view.nodes.iter().for_each(|node| self.replica.in_flight.miss(node.tag));
        draft.writes.iter().for_each(|write| self.replica.report_late_copy(&write.key));
        self.forget_notes([note_key(draft)].into_iter());
        votes().iter().for_each(|vote| self.locks.drafts.settle(vote));
        self.lost_drafts.lock().retain(|other| !Arc::ptr_eq(other, &lost));
        self.settled.notify_waiters();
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

    async fn offer_again(self: &Arc<Self>, view: &View, offers: &mut SecondOffers) -> Recovery {
        let mut others: Nodes = voters(view, &offers.offers[0].write.key);
        others.retain(|node| usize::from(*node) != view.me);
        let mut is_insisting = false;
        loop {
            let mut calls = Calls::new(self, view, self.peers.request_timeout()).extended(self.peers.lock_wait_max());
            let asked: Nodes = others.iter().copied().filter(|at| view.node(*at).standing().is_heard()).collect();
            calls.send_to_all(&asked, &Request::OfferAgain(offers.clone()));
            let (mut votes, mut without_data) =
                (Vec::new(), others.iter().filter(|at| view.node(**at).is_dead).count());
            while !votes.iter().any(|vote| matches!(vote, Vote::Accepted | Vote::Superseded))
                && let Some((_, response)) = calls.next().await
            {
                match response {
                    Response::Abstained => without_data += 1,
                    response => votes.push(vote_in(&response)),
                }
            }
            match recovery(&votes, (others.len(), without_data), is_insisting) {
                Recovery::Insist => is_insisting = true,
                next => return next,
            }
            // The origin that has lost its data no longer relies on its fence, and may have seen the keys that were read.
            if !std::mem::take(&mut offers.offers[0].records).is_empty() {
                offers.reads.clear();
            }
        }
    }
}
