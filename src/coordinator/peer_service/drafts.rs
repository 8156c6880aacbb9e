//! Votes on the [drafts](crate::coordinator::request::drafting) of a first home.
//!
//! Each draft is a read that names the digest of its base, followed by a write unless it changes nothing. It gets one
//! response. A locked key is refused, because the transaction may be waiting for this draft at the first home.

use crate::coordinator::Coordinator;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::data::{Refusal, Request, Response, responses_body};
use crate::peer::listener::Responder;
use crate::replica::serve::Terms;
use crate::runtime::env::spawn;
use crate::storage::commit::paged::deltas::IndexState;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;

/// The longest wait for a transaction that has voted to release its lock.
const FENCE_WAIT_MAX: Duration = Duration::from_millis(5);

/// Loads the keys of a frame, and then votes.
pub(super) fn serve(coordinator: Arc<Coordinator>, requests: Vec<Request>, mut responder: Responder) {
    let replica = &coordinator.replica;
    let reading = replica.fetch_ahead(keys(&requests));
    let is_cold = |key: &StorageKey| replica.has_index(key) && replica.index_state(key) == IndexState::Cold;
    // A transaction replies just before it unlocks its keys here. Its client's next write waits for the unlock, unless
    // that would delay other writes.
    let is_fenced = coordinator.locks.are_in_use()
        && keys(&requests).count() == 1
        && coordinator.locks.is_fenced(keys(&requests).map(StorageKey::token), coordinator.now_ms());
    if !is_fenced && reading.is_none() && !keys(&requests).any(is_cold) {
        return vote(&coordinator, requests, responder);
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
            let unlocked = coordinator.wait_to_read(keys(&requests).cloned().collect());
            drop(timeout(FENCE_WAIT_MAX, unlocked).await);
        }
        vote(&coordinator, requests, responder);
    });
}

/// The key of each draft in a frame.
pub(super) fn keys(requests: &[Request]) -> impl Iterator<Item = &StorageKey> + Send {
    requests.iter().filter_map(|request| if let Request::Read { key, .. } = request { Some(key) } else { None })
}

fn vote(coordinator: &Coordinator, requests: Vec<Request>, responder: Responder) {
    let (view, now_ms, count) = (coordinator.view(), coordinator.now_ms(), requests.len().div_ceil(2));
    let ignores_locks = is_broken(Mutation::DraftIgnoresLock) || is_broken(Mutation::PlainWriteIgnoresLock);
    // Holding the passes prevents transactions from locking these keys until the writes are visible.
    let frame_pass = coordinator.locks.try_pass(keys(&requests).filter(|_| !ignores_locks).map(StorageKey::token));
    let mut key_passes = Vec::new();
    let mut check = |key: &StorageKey, base: Digest, write: Option<&Request>| {
        if frame_pass.is_none() {
            key_passes.push(coordinator.locks.try_pass(std::iter::once(key.token())).ok_or(Refusal::Locked)?);
        }
        if coordinator.participant.is_unsure() {
            return Err(Refusal::Rebuilding);
        }
        if write.is_some_and(|write| coordinator.replica.is_slow(write)) {
            return Err(Refusal::Large);
        }
        let is_current =
            coordinator.replica.digest_as_home(key, now_ms)? == base || is_broken(Mutation::DraftBaseUnchecked);
        if is_current { Ok(()) } else { Err(Refusal::Ahead) }
    };
    // `None` stands for the response to the next of the writes.
    let (mut votes, mut writes) = (Vec::with_capacity(count), Vec::with_capacity(count));
    let mut requests = requests.into_iter().peekable();
    while let Some(Request::Read { key, known }) = requests.next() {
        let write = requests.next_if(|request| !matches!(request, Request::Read { .. }));
        votes.push(match (check(&key, known, write.as_ref()), write) {
            (Err(refusal), _) => Some(Response::Refused(refusal)),
            (Ok(()), None) => Some(Response::Same),
            (Ok(()), Some(write)) => {
                writes.push(write);
                None
            }
        });
    }
    coordinator.replica.serve(writes, true, Terms::of(&view.policies), move |stored, _| {
        let mut stored = stored.into_iter();
        let votes: Vec<_> = votes.into_iter().filter_map(|vote| vote.or_else(|| stored.next())).collect();
        responder.send(responses_body(&votes));
    });
}
