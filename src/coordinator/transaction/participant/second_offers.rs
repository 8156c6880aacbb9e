//! Builds the second offers of [drafts](crate::dynamo::draft), and votes on them by the
//! [voting rules](crate::dynamo::draft::voting).
//!
//! # Contract
//! - A second offer comes with a durable vote, so a node that accepts it stores it at once, in one record of its log.
//! - The offer of a voter is [checked](SecondOffer::is_checked), unless this node *distrusts* the drafter.
//! - A node that has lost power may have forgotten its own drafts. Before it accepts a rival, it therefore logs that those
//!   are distrusted, and so does the rival's node. One of the two sees any later offer of a forgotten draft. The rival's node
//!   also confirms that it has not stored one already.
//!
//! # Format
//! The `Meta` keyspace holds a node's tag and the timestamp up to which its drafts are distrusted, encoded with postcard,
//! under `distrusted/` and that tag.

use super::Participant;
use crate::coordinator::previous_release;
use crate::coordinator::request::placement::{is_local, voter_count};
use crate::coordinator::transaction::calls::{Calls, Respond};
use crate::coordinator::transaction::locks::Lock;
use crate::coordinator::transaction::scope::{Scope, lock_token};
use crate::domain::causality::{Actor, Context, Dot, Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::changes::read_patched_changes;
use crate::domain::object::flush::FlushVector;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::object::request::{TRANSACTIONS, replacing_epoch, transaction_epoch};
use crate::domain::object::summary::Summary;
use crate::domain::object::tracked::TRACKED;
use crate::dynamo::draft::votes::{TRACEABLE_VOTERS_MAX, Vote};
use crate::dynamo::draft::voting::{Obstacles, SecondOffer, Verdict, check_all};
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::transaction::{
    GroupId, LoggedDraft, NewState, Record, Reoffer, Request, Response, SecondOffers, Source, Write, decode, encode,
    size_of_writes,
};
use crate::membership::view::View;
use crate::storage::commit::batch::Batch;
use crate::storage::error::StorageError;
use crate::util::codec::Reader;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a second offer waits for its locks before it suspects a deadlock.
const STUCK_WAIT: Duration = Duration::from_millis(250);

const DISTRUSTED_PREFIX: &[u8] = b"distrusted/";

/// The vote for which the response to an offer stands.
pub fn vote_in(response: &Response) -> Vote {
    match response {
        Response::Voted(vote) => *vote,

        Response::Declined | Response::Abstained => Vote::Refused,
        _ => Vote::Unknown,
    }
}

/// The dot or increment by which a copy that contains a write can be recognized, and whether it is a dot. The shared
/// actor of a local database's transactions leaves no such mark.
fn mark_of(view: &View, id: GroupId, Write { key, state, .. }: &Write) -> Option<(Dot, bool)> {
    let (mut dots, mut seen) = (Context::new(), Context::new());
    match state {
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
    let (mark, is_dot) = newest(&dots).map(|dot| (dot, true)).or_else(|| Some((newest(&seen)?, false)))?;
    let is_shared_later = |(actor, hlc): &(Actor, Hlc)| actor.node == TRANSACTIONS && *hlc > mark.hlc;
    (!is_local(view, key.database()) || !seen.entries().iter().any(is_shared_later)).then_some((mark, is_dot))
}

/// The writes that a draft has seen, according to its own state.
fn seen_by(Write { key, state, .. }: &Write) -> Option<Summary> {
    match state {
        NewState::Object(object) => Some(Summary::of(&Object::<Bytes>::decode(object).ok()?, key)),
        NewState::Changes(changes) => Summary::read(&mut Reader::new(changes)).ok(),
    }
}

/// The second offer of a draft. `copies` are this node's, in the order of the draft's bases.
pub fn second_offers(view: &View, draft: &LoggedDraft, copies: impl Iterator<Item = Option<Summary>>) -> SecondOffers {
    let (mut offers, mut reads, is_own) = (Vec::new(), Vec::new(), draft.id.executor == view.own().tag);
    for ((key, digest), own) in draft.bases.iter().zip(copies) {
        let exact = own.filter(|own| own.digest == *digest);
        // If repair has changed the copy, a voter can only show that it has the base or the draft.
        let unknown = || Summary { digest: *digest, ..Summary::default() };
        let Some(write) = draft.writes.iter().find(|write| write.key == *key).cloned() else {
            reads.push((key.clone(), exact.unwrap_or_else(unknown)));
            continue;
        };
        let is_new = |(mark, _): &(Dot, bool)| exact.as_ref().is_none_or(|base| !base.seen.covers(mark));
        let ((mark, is_dot), policy) = (mark_of(view, draft.id, &write).filter(is_new).unzip(), view.policy_of(key));
        let is_traceable =
            exact.is_some() && is_dot == Some(true) && voter_count(view, key.database()) <= TRACEABLE_VOTERS_MAX;
        // The writes of other regions change the copy at any time, and do not conflict with the draft. Neither do any with
        // a draft that a voter has checked.
        let base =
            exact.or_else(|| seen_by(&write).filter(|_| !is_own || view.is_regional(policy))).unwrap_or_else(unknown);
        // The origins find the records of a voter's offer at that voter, even if they have fenced them elsewhere.
        let records = if offers.is_empty() && is_own { draft.records.to_vec() } else { Vec::new() };
        offers.push(Reoffer { write, base, mark, is_traceable, records, sync: policy.dw > 0 });
    }
    SecondOffers { sender: view.own().tag, offers, reads, cutoff_ms: draft.cutoff_ms }
}

/// Distrusting the drafts that a node may have forgotten.
impl Participant {
    pub(super) fn restore_distrust(&self) -> Result<(), StorageError> {
        let mut outdated = Vec::new();
        let mut distrusted = self.distrusted.try_write().expect("no peer is served yet");
        self.replica.store().scan_meta(DISTRUSTED_PREFIX, |key, note| match decode::<(NodeTag, Hlc)>(note) {
            Some((node, until)) if until > self.replica.gc_watermark() => _ = distrusted.insert(node, until),
            _ => outdated.push(Bytes::copy_from_slice(key)),
        })?;
        self.forget_notes(outdated.into_iter());
        Ok(())
    }

    /// Serves [`Request::Distrust`], once the offers that this node is accepting on trust are stored.
    pub(super) async fn distrust(&self, node: NodeTag, until: Hlc, respond: Respond) {
        let mut distrusted = self.distrusted.write().await;
        let until = *distrusted.entry(node).and_modify(|known| *known = until.max(*known)).or_insert(until);
        self.log(
            [DISTRUSTED_PREFIX, &node.0.to_be_bytes()].concat().into(),
            encode(&(node, until)),
            true,
            Response::Done,
            respond,
        );
    }

    /// Makes this node and the sender of an offer distrust the drafts from before this node's power failure. Returns whether
    /// the sender still has the offer's bases then, or `None` if a step has failed.
    async fn announce_power_failure(
        self: &Arc<Self>,
        sender: NodeTag,
        keys: &[StorageKey],
        bases: &[&Summary],
    ) -> Option<bool> {
        let (view, clock, time) = (self.peers.view(), &self.replica.clock, self.peers.request_timeout());
        let (sender, now) = (view.index_of_tag(sender)? as u16, clock.timestamp(clock.trusted_ms(), Hlc(0)).ok()?);
        let mut calls = Calls::new(self, &view, time);
        calls.send_to_all(&[view.me as u16, sender], &Request::Distrust(view.own().tag, now));
        (calls.next().await?.1 == Response::Done && calls.next().await?.1 == Response::Done).then_some(())?;
        let Response::Copies(copies) = self.call(&view, sender, Request::Inspect(keys.to_vec()), time).await else {
            return None;
        };
        let digests = copies.summaries.into_iter().map(|copy| Some(copy?.digest)).collect::<Option<Vec<_>>>()?;
        Some(digests.into_iter().eq(bases.iter().map(|base| base.digest)))
    }
}

/// Voting.
impl Participant {
    fn request_lock(&self, from: NodeTag, keys: &[StorageKey]) -> Lock {
        let tokens = Vec::from_iter(keys.iter().map(|key| lock_token(&self.peers.glance(), from, key)));
        self.locks.request(Owner::Transaction, tokens)
    }

    /// This node's copies of these keys, unless one of them is incomplete or damaged.
    async fn own_copies(&self, keys: &[StorageKey]) -> Option<Vec<Summary>> {
        self.inspect(keys).await.summaries.into_iter().collect()
    }

    /// Votes on a draft that is in doubt. Unlike the first vote, this one queues for the keys' locks, and catches up with
    /// the draft's bases. A node that may have lost an earlier acceptance responds [`Response::Abstained`]. `of_voter` is the
    /// draft's ID if the sender is not its drafter.
    pub(in crate::coordinator) async fn vote_again(
        self: &Arc<Self>,
        offer: SecondOffers,
        of_voter: Option<GroupId>,
    ) -> Response {
        let (_epoch, patience) = (self.replica.in_flight.enter(), self.peers.lock_wait_max() * 3 / 4);
        let is_held = self.second_lost_draft(of_voter.map_or(offer.sender, |id| id.executor), &offer);
        let SecondOffers { sender: from, offers, reads, cutoff_ms } = offer;
        let written = offers.iter().map(|offer| (&offer.write.key, &offer.base));
        let (keys, bases): (Vec<_>, Vec<_>) =
            written.chain(reads.iter().map(|(key, base)| (key, base))).map(|(key, base)| (key.clone(), base)).unzip();
        let Some(first) = offers.first() else { return Response::Abstained };
        // Release 0.8 cannot be told to distrust this node.
        if !is_held
            && self.is_unsure()
            && (self.may_lack_writes() || !previous_release::is_confirmed(&self.peers.membership))
        {
            return self.abstain_from(&first.records);
        }
        // A voter must not give up its draft because of a passing state.
        let unable = Response::Voted(if of_voter.is_some() { Vote::Deferred } else { Vote::Refused });
        if self.replica.is_stalled() {
            return unable;
        }

        let has_mark = |own: &[Summary], at: usize| {
            offers.get(at).and_then(|one| one.mark).is_some_and(|mark| own[at].seen.covers(&mark))
        };
        // This needs no lock, for which a transaction may be queued that waits for the sender.
        if is_held
            || self
                .own_copies(&keys[..offers.len()])
                .await
                .is_some_and(|own| (0..own.len()).all(|at| has_mark(&own, at)))
        {
            let is_logged = self.commit(Batch::new(), first.sync).await == Response::Done;
            return Response::Voted(if is_logged { Vote::Accepted } else { Vote::Unknown });
        }
        let judge = |own: &[Summary], is_checked: bool| {
            let view = self.peers.view();
            let parts = Vec::from_iter(keys.iter().zip(own).map(|(key, own)| ordered_parts(&view, (key, from), own)));
            check_all(parts.iter().enumerate().map(|(at, (ordered, deciding))| SecondOffer {
                base: bases[at],
                ordered,
                deciding,
                is_written: at < offers.len(),
                is_traceable: offers.get(at).is_none_or(|offer| offer.is_traceable),
                has_mark: has_mark(own, at),
                is_checked,
                collected: first.write.gc_watermark,
            }))
        };
        let lock = self.request_lock(from, &keys);
        if timeout(STUCK_WAIT, lock.granted()).await.is_err() {
            // The group that holds the lock may be waiting for this draft at its node. A refusal needs no lock, and is
            // final unless that group could still supersede the draft.
            if offers.iter().all(|offer| !offer.is_traceable)
                && self
                    .own_copies(&keys)
                    .await
                    .is_some_and(|own| judge(&own, of_voter.is_some()) == Verdict::Reject(Vote::Refused))
            {
                return Response::Voted(Vote::Refused);
            }
            if timeout(patience.saturating_sub(STUCK_WAIT), lock.granted()).await.is_err() {
                return Response::Voted(Vote::Deferred);
            }
        }
        // A lost vote rules out only an acceptance. The other verdicts rest on writes that the copies already have.
        let has_lost_vote = keys.iter().any(|key| !self.locks.drafts.lost_votes_on(key).is_empty());
        let Some(own) = self.own_copies(&keys).await else { return self.abstain_from(&first.records) };
        let missing = offers.iter().enumerate().filter(|(at, _)| !has_mark(&own, *at));
        let writes = Vec::from_iter(missing.map(|(_, offer)| offer.write.clone()));
        let is_trusted = |distrusted: &BTreeMap<NodeTag, Hlc>| {
            of_voter.is_some_and(|id| distrusted.get(&id.executor).is_none_or(|until| id.timestamp > *until))
        };
        // The trust lasts until the draft is stored.
        let trust = Some(self.distrusted.read().await).filter(|distrusted| is_trusted(distrusted));
        let is_checked = trust.is_some();
        match judge(&own, is_checked) {
            Verdict::Reject(vote) => return Response::Voted(vote),
            Verdict::Complete => {
                lock.fence(0);
                let is_logged = self.merge_writes(Scope::at(from), writes, first.sync).await == Response::Done;
                return Response::Voted(if is_logged { Vote::Accepted } else { Vote::Unknown });
            }
            Verdict::Accept => {}
        }
        if has_lost_vote && !is_checked {
            return Response::Voted(Vote::Deferred);
        }
        if self.is_unsure() && !is_checked && !is_broken(Mutation::ForgottenDraftsStayTrusted) {
            match self.announce_power_failure(from, &keys, &bases).await {
                Some(true) => {}
                Some(false) => return unable,
                None => return Response::Voted(Vote::Deferred),
            }
        }
        let oldest = offers.iter().filter_map(|offer| offer.mark).map(|mark| mark.hlc).min();
        // A draft from before a flush may have been computed from a value that is gone, and would bring it back.
        let flushes = self.replica.flush_vectors();
        let flushed = keys
            .iter()
            .filter_map(|key| flushes.get(&key.database()))
            .filter(|_| !is_checked)
            .map(FlushVector::highest);
        if oldest.is_some_and(|oldest| oldest <= flushed.fold(self.replica.gc_watermark(), Hlc::max)) {
            return Response::Voted(Vote::Refused);
        }
        if !self.replica.is_writable() {
            return unable;
        }
        // Changes need their base. A key that was only read needs it too, or a later read could miss what the draft saw.
        let needs_base = |at: &usize| {
            !matches!(offers.get(*at), Some(offer) if matches!(offer.write.state, NewState::Object(_)))
                && !own[*at].includes(bases[*at])
        };
        let source = |at: usize| Source { key: keys[at].clone(), node: from, summary: bases[at].clone() };
        let sources = Vec::from_iter((0..keys.len()).filter(needs_base).map(source));
        if !sources.is_empty() {
            let absent = self.first_homes.absent_for(&keys);
            if self.first_homes.unless_replaced(&[from], absent, self.catch_up_with(sources)).await
                != Some(Response::Done)
            {
                return Response::Voted(Vote::Deferred);
            }
        }
        let timestamp = oldest.unwrap_or(first.write.gc_watermark);
        let offer = Acceptance { from, keys: &keys, timestamp, cutoff_ms, sync: first.sync, is_checked };
        Response::Voted(self.accept_writes(offer, (writes, &first.records), lock).await)
    }

    /// An abstention makes the draft's node insist, which is wrong if an origin may have reported its request as failed.
    fn abstain_from(&self, records: &[Record]) -> Response {
        let abstains = self.ledger.abstain(records) || is_broken(Mutation::FencedVoterAbstains);
        if abstains { Response::Abstained } else { Response::Voted(Vote::Refused) }
    }

    /// Stores the writes of a draft whose bases this node has, unless something else stands in its way.
    async fn accept_writes(
        self: &Arc<Self>,
        Acceptance { from, keys, timestamp, cutoff_ms, sync, is_checked }: Acceptance<'_>,
        (writes, records): (Vec<Write>, &[Record]),
        lock: Lock,
    ) -> Vote {
        let (replica, mut tokens) = (&self.replica, Vec::from_iter(keys.iter().map(StorageKey::token)));
        tokens.sort_unstable();
        tokens.dedup();
        let try_vote =
            |token| self.locks.drafts.try_vote(token, |named| named.drafter == from && named.timestamp >= timestamp);
        let voting: Option<Vec<_>> = tokens.into_iter().map(try_vote).collect();
        // The order matters: a read that finds a key expired must either come before this check, or wait.
        lock.fence(0);
        let obstacles = Obstacles {
            is_late: cutoff_ms <= replica.clock.now_ms() && !is_checked,
            is_taken: voting.is_none(),
            is_unsure: false,
            is_withdrawn: voting.iter().flatten().any(|(_, is_named)| *is_named) && !is_checked,
        };
        if let Some(vote) = obstacles.objection(true) {
            return vote;
        }
        if writes.is_empty() {
            return Vote::Accepted;
        }
        if self.ledger.admit(records, None).is_err() {
            return Vote::Refused;
        }
        let mut batch = Batch::new();
        let is_stored = if self.merge_at_once(&mut batch, &writes) {
            // The next draft may have arrived already, and must not find the keys locked.
            drop((voting, lock));
            self.commit(batch, sync).await == Response::Done
        } else {
            replica.submit(batch, false, drop);
            self.merge_writes(Scope::at(from), writes, sync).await == Response::Done
        };
        self.ledger.end_draft(records, is_stored.then_some(true));
        if is_stored { Vote::Accepted } else { Vote::Unknown }
    }

    /// Returns false if some writes are left, because they need a thread or a catch-up.
    fn merge_at_once(&self, batch: &mut Batch, writes: &[Write]) -> bool {
        let (replica, view) = (&self.replica, self.peers.glance());
        let is_slow = |Write { key, state, .. }: &Write| match state {
            NewState::Object(object) => replica.is_slow_to_merge(key, object),
            NewState::Changes(_) => false,
        };
        size_of_writes(writes) <= inline_collection_bytes_max()
            && !writes.iter().any(is_slow)
            && replica.merge_draft(batch, writes, &view.policies)
    }
}

/// The terms on which a draft is accepted.
struct Acceptance<'a> {
    from: NodeTag,
    keys: &'a [StorageKey],
    /// A withdrawal with this or a later timestamp names the draft.
    timestamp: Hlc,
    cutoff_ms: u64,
    sync: bool,
    /// See [`SecondOffer::is_checked`].
    is_checked: bool,
}

/// The part of a copy that a draft of the node `from` must have seen, and the part that can have superseded that draft.
/// The writes of other regions are concurrent with the draft, and merge with it.
fn ordered_parts(view: &View, (key, from): (&StorageKey, NodeTag), copy: &Summary) -> (Summary, Summary) {
    let policy = view.policy_of(key);
    if !view.is_regional(policy) {
        return (copy.clone(), copy.clone());
    }
    let region = |node: NodeTag| view.node_of_tag(node).map(|node| &node.region);
    let [global, own] = [None, Scope::of_node(from, true).writing_region(view, key)]
        .map(|region| replacing_epoch(transaction_epoch(key, region)));
    let (mut ordered, mut deciding) = (Summary { digest: copy.digest, ..Summary::default() }, Summary::default());
    for &(actor, hlc) in copy.seen.entries() {
        // This maps both actors of the same transactions to one epoch.
        let epoch = replacing_epoch(actor.actor_epoch);
        let is_ordered = match actor.node {
            TRANSACTIONS => [global, own].contains(&epoch),
            // The writer's own actor has the same timestamp.
            TRACKED => false,
            node => region(node).is_none_or(|writer| Some(writer) == region(from)),
        };
        if is_ordered {
            ordered.seen.add(Dot { hlc, actor });
        }
        if is_ordered && (epoch != global || policy.n <= TRACEABLE_VOTERS_MAX) {
            deciding.seen.add(Dot { hlc, actor });
        }
    }
    (ordered, deciding)
}
