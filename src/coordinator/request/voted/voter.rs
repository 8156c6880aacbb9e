//! Votes on the [drafts](crate::coordinator::request::voted) of a first home, by the
//! [voting rules](crate::dynamo::plain_write::voting).
//!
//! Each draft is a read that names the digest of its base, followed by a write unless it changes nothing. It gets one
//! response. A locked key is refused, because the transaction may be waiting for this draft at the first home.

use crate::coordinator::Coordinator;
use crate::coordinator::transaction::scope::{Scope, lock_token};
use crate::domain::causality::{Dot, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::request::{TRANSACTIONS, replacing_epoch, transaction_epoch};
use crate::domain::object::summary::Summary;
use crate::domain::object::tracked::TRACKED;
use crate::dynamo::lock_table::Owner;
use crate::dynamo::message::data::{Refusal, Request, Response, responses_body};
use crate::dynamo::message::failover::Reoffer;
use crate::dynamo::message::transaction::{self, NewState, Record, Source};
use crate::dynamo::plain_write::voting::{Obstacles, SecondOffer, vote_of};
use crate::dynamo::quorum::draft::{TRACEABLE_VOTERS_MAX, Vote};
use crate::membership::view::View;
use crate::peer::listener::Responder;
use crate::replica::serve::{Serving, Terms};
use crate::runtime::env::spawn;
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload::{self, SLOW_COPY_BYTES};
use crate::storage::commit::paged::deltas::IndexState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The longest wait for a transaction that has voted to release its lock.
const FENCE_WAIT_MAX: Duration = Duration::from_millis(5);

/// The lists that follow the drafts of a frame. Each is empty, or has an entry for each draft.
#[derive(Default, serde::Deserialize)]
pub struct Trailer {
    pub records: Vec<Vec<Record>>,
    /// The Unix millisecond from which a [renewal](crate::replica::write::renewal) is refused.
    pub cutoffs: Vec<Option<u64>>,
}

/// Loads the keys of a frame, and then votes.
pub fn serve(
    coordinator: Arc<Coordinator>,
    from: NodeTag,
    requests: Vec<Request>,
    trailer: Trailer,
    mut responder: Responder,
) {
    let replica = &coordinator.replica;
    let reading = replica.fetch_ahead(keys(&requests));
    let is_cold = |key: &StorageKey| replica.has_index(key) && replica.index_state(key) == IndexState::Cold;
    // A transaction replies just before it unlocks its keys here. Its client's next write waits for the unlock, unless
    // that would delay other writes.
    let is_fenced = coordinator.locks.are_in_use()
        && keys(&requests).count() == 1
        && coordinator.locks.is_fenced(coordinator.tokens(from, keys(&requests)), coordinator.now_ms());
    let is_large = requests.iter().any(|request| {
        matches!(request, Request::Write { object, .. } if request.expanded_bytes().unwrap_or(object.len()) >= SLOW_COPY_BYTES)
    });
    if !is_fenced && !is_large && reading.is_none() && !keys(&requests).any(is_cold) {
        return vote(&coordinator, from, requests, trailer, responder);
    }
    let epoch = replica.in_flight.enter();
    spawn(async move {
        let _epoch = epoch;
        if let Some(reading) = reading {
            let _ = reading.await;
        }
        for key in keys(&requests) {
            if coordinator.replica.has_index(key) {
                responder.with_progress(coordinator.replica.load_index(key)).await;
            }
        }
        if is_fenced {
            let unlocked = coordinator.wait_to_read(from, keys(&requests).cloned().collect());
            drop(timeout(FENCE_WAIT_MAX, unlocked).await);
        }
        offload::run_if(is_large, || vote(&coordinator, from, requests, trailer, responder));
    });
}

/// The key of each draft in a frame.
pub fn keys(requests: &[Request]) -> impl Iterator<Item = &StorageKey> + Send {
    requests.iter().filter_map(|request| if let Request::Read { key, .. } = request { Some(key) } else { None })
}

fn vote(coordinator: &Coordinator, from: NodeTag, mut requests: Vec<Request>, trailer: Trailer, responder: Responder) {
    let Trailer { mut records, cutoffs } = trailer;
    let (view, now_ms, count) = (coordinator.view(), coordinator.now_ms(), requests.len().div_ceil(2));
    let ignores_locks = is_broken(Mutation::DraftIgnoresLock) || is_broken(Mutation::PlainWriteIgnoresLock);
    // Holding the passes prevents transactions from locking these keys until the writes are visible.
    let frame_pass =
        coordinator.locks.try_pass(keys(&requests).filter(|_| !ignores_locks).map(|key| lock_token(&view, from, key)));
    let (mut key_passes, mut voting) = (Vec::new(), Vec::with_capacity(count));
    let (ledger, is_unsure) = (coordinator.participant.ledger.clone(), coordinator.participant.is_unsure());
    let expanded =
        requests.iter().filter_map(Request::expanded_bytes).max().filter(|bytes| *bytes >= BUDGETED_BYTES_MIN);
    let memory = expanded.map(|bytes| coordinator.memory.holder(Lane::Replica).try_overdraw(bytes as u64));
    let terms = Terms { takes_patches: !matches!(memory, Some(None)), ..Terms::of(&view.policies) };
    let mut serving = Serving::new(&coordinator.replica, count, true, terms);
    let mut accept = |serving: &mut Serving<'_>,
                      key: &StorageKey,
                      (base, is_late): (Digest, bool),
                      write: Option<&mut Request>,
                      records: &[Record]| {
        if frame_pass.is_none() {
            key_passes.push(
                coordinator.locks.try_pass(std::iter::once(lock_token(&view, from, key))).ok_or(Refusal::Locked)?,
            );
        }
        let (guard, is_withdrawn) = coordinator.locks.drafts.try_vote(key.token(), |named| named.base == base).unzip();
        Obstacles { is_late, is_taken: guard.is_none(), is_unsure, is_withdrawn: is_withdrawn == Some(true) }
            .check()?;
        voting.push(guard);
        if matches!(write.as_deref(), Some(Request::Write { object, .. }) if coordinator.replica.is_slow_to_merge(key, object))
        {
            return Err(Refusal::Large);
        }
        let admit = || ledger.admit(records, None).is_ok();
        if write.as_deref().is_some_and(|write| serving.try_accept(write, base, now_ms, &admit)) {
            return Ok(());
        }
        if coordinator.replica.digest_as_home(key, now_ms)? != base && !is_broken(Mutation::DraftBaseUnchecked) {
            return Err(Refusal::Ahead);
        }
        match write {
            _ if !admit() => return Err(Refusal::Unwritable),
            Some(write) => serving.run(write),
            None => serving.respond(Response::Same),
        }
        Ok(())
    };
    for (at, draft) in requests.chunk_by_mut(|_, next| !matches!(next, Request::Read { .. })).enumerate() {
        let [Request::Read { key, known }, write @ ..] = draft else { break };
        let is_late = cutoffs.get(at).copied().flatten().is_some_and(|at_ms| at_ms <= now_ms);
        let accepted =
            accept(&mut serving, key, (*known, is_late), write.first_mut(), records.get(at).map_or(&[], Vec::as_slice));
        if let Err(refusal) = accepted {
            serving.respond(Response::Refused(refusal));
            // The ledger has not admitted these records, so this vote must not end them.
            records.get_mut(at).into_iter().for_each(Vec::clear);
        }
    }
    serving.commit(move |votes, _| {
        drop(memory);
        for (records, vote) in records.iter().zip(&votes) {
            let is_known = !matches!(vote, Response::Refused(Refusal::Storage));
            ledger.end_draft(records, is_known.then_some(matches!(vote, Response::Applied { .. })));
        }
        responder.send(responses_body(&votes));
    });
}

/// Votes on a draft that is in doubt. Unlike the first vote, this one queues for the key's lock, and catches up with the
/// draft's base.
pub async fn vote_again(coordinator: &Coordinator, from: NodeTag, offer: Reoffer, cutoff_ms: u64) -> Vote {
    let (Reoffer { write, base, mark, is_traceable, records, sync }, participant) = (offer, &coordinator.participant);
    let (_epoch, time) = (coordinator.replica.in_flight.enter(), coordinator.lock_wait_max() * 3 / 4);
    if participant.is_unsure() || coordinator.replica.is_stalled() {
        return Vote::Refused;
    }
    let lock = coordinator.locks.request(Owner::Transaction, vec![lock_token(&coordinator.glance(), from, &write.key)]);
    if timeout(time, lock.granted()).await.is_err()
        || participant.recover_votes(std::slice::from_ref(&write.key)).await.is_err()
    {
        return Vote::Deferred;
    }
    let Some(Some(own)) = participant.inspect(std::slice::from_ref(&write.key)).await.summaries.pop() else {
        return Vote::Refused;
    };
    if mark.is_some_and(|mark| own.seen.covers(&mark)) {
        let is_logged =
            participant.merge_writes(Scope::at(from), Vec::new(), sync).await == transaction::Response::Done;
        return if is_logged { Vote::Accepted } else { Vote::Unknown };
    }
    let (ordered, deciding) = ordered_parts(&coordinator.view(), (&write.key, from), &own);
    let offer = SecondOffer {
        base: &base,
        ordered: &ordered,
        deciding: &deciding,
        is_traceable,
        collected: write.gc_watermark,
    };
    if let Err(vote) = offer.check() {
        return vote;
    }
    if mark.is_some_and(|mark| mark.hlc <= coordinator.replica.gc_watermark()) || !coordinator.replica.is_writable() {
        return Vote::Refused;
    }
    if matches!(write.state, NewState::Changes(_)) && !own.includes(&base) {
        let source = Source { key: write.key.clone(), node: from, summary: base };
        let absent = coordinator.first_homes.absent_for([&write.key]);
        let caught_up =
            coordinator.first_homes.unless_replaced(&[from], absent, participant.catch_up_with(vec![source])).await;
        if caught_up != Some(transaction::Response::Done) {
            return Vote::Deferred;
        }
    }
    let timestamp = mark.map_or(write.gc_watermark, |mark| mark.hlc);
    let voting = coordinator
        .locks
        .drafts
        .try_vote(write.key.token(), |named| named.drafter == from && named.timestamp >= timestamp);
    let obstacles = Obstacles {
        is_late: cutoff_ms <= coordinator.now_ms(),
        is_taken: voting.is_none(),
        is_unsure: false,
        is_withdrawn: matches!(voting, Some((_, true))),
    };
    if let Err(refusal) = obstacles.check() {
        return vote_of(&Response::Refused(refusal));
    }
    if participant.ledger.admit(&records, None).is_err() {
        return Vote::Refused;
    }
    let is_stored = participant.merge_writes(Scope::at(from), vec![write], sync).await == transaction::Response::Done;
    participant.ledger.end_draft(&records, is_stored.then_some(true));
    if is_stored { Vote::Accepted } else { Vote::Unknown }
}

/// The part of a copy that a draft of the node `from` must have seen, and the part that can have superseded that draft.
/// The writes of other regions are concurrent with the draft, and merge with it.
fn ordered_parts(view: &View, (key, from): (&StorageKey, NodeTag), copy: &Summary) -> (Summary, Summary) {
    let policy = view.policies[usize::from(key.database())];
    if !view.is_regional(policy) {
        return (copy.clone(), copy.clone());
    }
    let region = |node: NodeTag| view.index_of_tag(node).map(|at| &view.nodes[at].region);
    let [global, own] =
        [None, Scope::at(from).writing_region(view, key)].map(|region| replacing_epoch(transaction_epoch(key, region)));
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
