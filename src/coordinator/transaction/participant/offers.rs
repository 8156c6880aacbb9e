//! Votes on the draft of a transaction, and on the second offer of any draft, by the
//! [voting rules](crate::dynamo::plain_write::voting).
//!
//! # Contract
//! - A node accepts a draft only if all its keys are unlocked and equal their bases, including those that it only reads.
//! - It stores all the writes in one record of its log, and no read sees only some of them.
//! - It keeps nothing else: no lock, no vote and no note.

use super::{Participant, QUEUE_WAIT};
use crate::coordinator::transaction::locks::Lock;
use crate::coordinator::transaction::scope::{Scope, lock_token};
use crate::domain::causality::{Dot, Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::flush::FlushVector;
use crate::domain::object::gc::GcBounds;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::object::request::{TRANSACTIONS, replacing_epoch, transaction_epoch};
use crate::domain::object::summary::Summary;
use crate::domain::object::tracked::TRACKED;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::transaction::size_of_writes;
use crate::dynamo::message::transaction::{LoggedDraft, NewState, Record, Response, SecondOffers, Source, Write};
use crate::dynamo::plain_write::voting::{Obstacles, SecondOffer, Verdict, check_all};
use crate::dynamo::quorum::draft::{TRACEABLE_VOTERS_MAX, Vote};
use crate::membership::view::View;
use crate::storage::commit::batch::Batch;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// How long a second offer waits for its locks before it suspects a deadlock.
const STUCK_WAIT: Duration = Duration::from_millis(250);

impl Participant {
    /// Serves [`Request::Offer`](crate::dynamo::message::transaction::Request::Offer).
    pub(super) async fn vote_on(self: &Arc<Self>, draft: &LoggedDraft) -> Response {
        let (replica, from, _epoch) = (&self.replica, draft.id.executor, self.replica.in_flight.enter());
        let keys = Vec::from_iter(draft.bases.iter().map(|(key, _)| key.clone()));
        // A group that has not voted yet may be waiting for this draft at its node.
        let lock = if self.would_queue(&keys) { None } else { self.lock_to_vote(from, &keys).await };
        let Some(lock) = lock else { return Response::Voted(Vote::Deferred) };
        if let Some(reading) = replica.fetch_ahead(keys.iter()) {
            let _ = reading.await;
        }
        let gc_watermark = draft.writes.iter().map(|write| write.gc_watermark).fold(replica.gc_watermark(), Hlc::max);
        for (at, (key, base)) in (0..).zip(&draft.bases) {
            if replica.has_index(key) {
                replica.load_index(key).await;
            }
            if !self.has_base(key, *base, gc_watermark) && !is_broken(Mutation::ProposalBaseUnchecked) {
                return Response::Differs(at);
            }
        }
        let whole = |write: &Write| if write.is_patch() { replica.expand_write(write) } else { Some(write.clone()) };
        let Some(writes) = draft.writes.iter().map(whole).collect() else { return Response::Voted(Vote::Deferred) };
        if draft.id.timestamp <= replica.gc_watermark() {
            return Response::Voted(Vote::Refused);
        }
        let (timestamp, cutoff_ms) = (draft.last, draft.cutoff_ms);
        let offer = Acceptance { from, keys: &keys, timestamp, cutoff_ms, sync: false, is_second: false };
        Response::Voted(self.accept_writes(offer, (writes, &draft.records), lock).await)
    }

    /// Whether this node's copy has a digest, or will have it after garbage collection. The draft's node may have
    /// collected its own copy a moment earlier.
    fn has_base(&self, key: &StorageKey, base: Digest, gc_watermark: Hlc) -> bool {
        let (drift_ms_max, never) = (self.replica.clock.drift_ms_max(), Hlc(0));
        let bounds = GcBounds { gc_watermark, drift_ms_max, is_member: &|_| false, ids_from: never, settled: never };
        let collected = || {
            let mut copy = self.replica.peek_as_home(key).ok()?.into_metadata();
            copy.collect_garbage(&bounds);
            Some(copy.digest(key))
        };
        self.replica.digest_as_home(key, 0) == Ok(base) || (!self.replica.has_index(key) && collected() == Some(base))
    }

    fn request_lock(&self, from: NodeTag, keys: &[StorageKey]) -> Lock {
        let tokens = Vec::from_iter(keys.iter().map(|key| lock_token(&self.peers.glance(), from, key)));
        self.locks.request(Owner::Transaction, tokens)
    }

    async fn lock_to_vote(&self, from: NodeTag, keys: &[StorageKey]) -> Option<Lock> {
        let lock = self.request_lock(from, keys);
        timeout(QUEUE_WAIT, lock.granted()).await.ok()?;
        Some(lock)
    }

    /// This node's copies of these keys, unless one of them is incomplete or damaged.
    async fn own_copies(&self, keys: &[StorageKey]) -> Option<Vec<Summary>> {
        self.inspect(keys).await.summaries.into_iter().collect()
    }

    /// Votes on a draft that is in doubt. Unlike the first vote, this one queues for the keys' locks, and catches up with
    /// the draft's bases. A node that may have lost an earlier acceptance responds [`Response::Abstained`].
    pub(in crate::coordinator) async fn vote_again(self: &Arc<Self>, offer: SecondOffers) -> Response {
        let SecondOffers { drafter: from, offers, reads, cutoff_ms } = offer;
        let (_epoch, patience) = (self.replica.in_flight.enter(), self.peers.lock_wait_max() * 3 / 4);
        let written = offers.iter().map(|offer| (&offer.write.key, &offer.base));
        let (keys, bases): (Vec<_>, Vec<_>) =
            written.chain(reads.iter().map(|(key, base)| (key, base))).map(|(key, base)| (key.clone(), base)).unzip();
        let Some(first) = offers.first() else { return Response::Abstained };
        if self.is_unsure() {
            return self.abstain_from(&first.records);
        }
        if self.replica.is_stalled() {
            return Response::Voted(Vote::Refused);
        }
        let has_mark = |own: &[Summary], at: usize| {
            offers.get(at).and_then(|one| one.mark).is_some_and(|mark| own[at].seen.covers(&mark))
        };
        let judge = |own: &[Summary]| {
            let view = self.peers.view();
            let parts = Vec::from_iter(keys.iter().zip(own).map(|(key, own)| ordered_parts(&view, (key, from), own)));
            check_all(parts.iter().enumerate().map(|(at, (ordered, deciding))| SecondOffer {
                base: bases[at],
                ordered,
                deciding,
                is_written: at < offers.len(),
                is_traceable: offers.get(at).is_none_or(|offer| offer.is_traceable),
                has_mark: has_mark(own, at),
                collected: first.write.gc_watermark,
            }))
        };
        let lock = self.request_lock(from, &keys);
        if timeout(STUCK_WAIT, lock.granted()).await.is_err() {
            // The group that holds the lock may be waiting for this draft at its node. A refusal needs no lock, and is
            // final unless that group could still supersede the draft.
            if offers.iter().all(|offer| !offer.is_traceable)
                && self.own_copies(&keys).await.is_some_and(|own| judge(&own) == Verdict::Reject(Vote::Refused))
            {
                return Response::Voted(Vote::Refused);
            }
            if timeout(patience.saturating_sub(STUCK_WAIT), lock.granted()).await.is_err() {
                return Response::Voted(Vote::Deferred);
            }
        }
        // A lost vote rules out only an acceptance. The other verdicts rest on writes that the copies already have.
        let has_lost_vote = self.recover_votes(&keys).await.is_err();
        let Some(own) = self.own_copies(&keys).await else { return self.abstain_from(&first.records) };
        let missing = offers.iter().enumerate().filter(|(at, _)| !has_mark(&own, *at));
        let writes = Vec::from_iter(missing.map(|(_, offer)| offer.write.clone()));
        match judge(&own) {
            Verdict::Reject(vote) => return Response::Voted(vote),
            Verdict::Complete => {
                lock.fence(0);
                let is_logged = self.merge_writes(Scope::at(from), writes, first.sync).await == Response::Done;
                return Response::Voted(if is_logged { Vote::Accepted } else { Vote::Unknown });
            }
            Verdict::Accept if has_lost_vote => return Response::Voted(Vote::Deferred),
            Verdict::Accept => {}
        }
        let oldest = offers.iter().filter_map(|offer| offer.mark).map(|mark| mark.hlc).min();
        // A draft from before a flush may have been computed from a value that is gone, and would bring it back.
        let flushes = self.replica.flush_vectors();
        let flushed = keys.iter().filter_map(|key| flushes.get(&key.database())).map(FlushVector::highest);
        if oldest.is_some_and(|oldest| oldest <= flushed.fold(self.replica.gc_watermark(), Hlc::max))
            || !self.replica.is_writable()
        {
            return Response::Voted(Vote::Refused);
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
        let offer = Acceptance { from, keys: &keys, timestamp, cutoff_ms, sync: first.sync, is_second: true };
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
        Acceptance { from, keys, timestamp, cutoff_ms, sync, is_second }: Acceptance<'_>,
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
            is_late: cutoff_ms <= replica.clock.now_ms(),
            is_taken: voting.is_none(),
            is_unsure: false,
            is_withdrawn: voting.iter().flatten().any(|(_, is_named)| *is_named),
        };
        if let Some(vote) = obstacles.objection(is_second) {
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
        let conflict = |write: &Write| view.policy_of(&write.key).conflict;
        let merge = |batch: &mut Batch| {
            writes.iter().all(|write| replica.merge_committed(batch, write, conflict(write)).is_ok())
        };
        match writes {
            _ if size_of_writes(writes) > inline_collection_bytes_max() || writes.iter().any(is_slow) => false,
            [_] => merge(batch),
            _ => replica.store().atomically(batch, merge),
        }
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
    is_second: bool,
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
