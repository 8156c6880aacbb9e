//! Votes on the [drafts](crate::coordinator::request::voted) of a first home, by the
//! [voting rules](crate::dynamo::plain_write::voting).
//!
//! Each draft is a read that names the digest of its base, followed by a write unless it changes nothing. It gets one
//! response. A locked key is refused, because the transaction may be waiting for this draft at the first home.

use crate::coordinator::Coordinator;
use crate::coordinator::transaction::admission::Access;
use crate::coordinator::transaction::scope::lock_token;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::data::{Refusal, Request, Response, responses_body};
use crate::dynamo::message::transaction::Record;
use crate::dynamo::plain_write::voting::Obstacles;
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
    /// Whether the first home has [logged](crate::coordinator::transaction::participant::logged_drafts) the draft, so
    /// that a voter may reply to its own clients.
    #[serde(skip)]
    pub are_logged: Vec<bool>,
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
            let unlocked = coordinator.wait_for_pass(from, keys(&requests).cloned().collect(), Access::READS);
            drop(timeout(FENCE_WAIT_MAX, unlocked).await);
        }
        offload::run_if(is_large, || vote(&coordinator, from, requests, trailer, responder));
    });
}

/// The key of each draft in a frame.
pub fn keys(requests: &[Request]) -> impl Iterator<Item = &StorageKey> + Clone + Send {
    requests.iter().filter_map(|request| if let Request::Read { key, .. } = request { Some(key) } else { None })
}

fn vote(coordinator: &Coordinator, from: NodeTag, mut requests: Vec<Request>, trailer: Trailer, responder: Responder) {
    let Trailer { mut records, cutoffs, are_logged } = trailer;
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
            None => serving.confirm(key),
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
    let forwards = coordinator.forwards.clone();
    serving.commit(move |votes, _| {
        drop(memory);
        for (records, vote) in records.iter().zip(&votes) {
            let is_known = !matches!(vote, Response::Refused(Refusal::Storage));
            ledger.end_draft(records, is_known.then_some(matches!(vote, Response::Applied { .. })));
        }
        responder.send(responses_body(&votes));
        let is_accepted = |at: &usize| are_logged[*at] && matches!(votes.get(*at), Some(Response::Applied { .. }));
        forwards.take_records(
            from,
            (0..are_logged.len()).filter(is_accepted).flat_map(|at| records.get(at)).flatten(),
            None,
        );
    });
}
