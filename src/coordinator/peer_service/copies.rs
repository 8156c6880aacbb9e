//! Serves the reads and writes of this node's copies that other nodes send.

use crate::coordinator::Coordinator;
use crate::coordinator::peers::Peers;
use crate::coordinator::request::placement;
use crate::coordinator::transaction::admission::Access;
use crate::coordinator::transaction::locks::Pass;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::data;
use crate::dynamo::message::data::{Refusal, Response};
use crate::membership::view::View;
use crate::peer::listener::Responder;
use crate::repair::pieces::fetch::from_all_homes;
use crate::replica::Replica;
use crate::replica::serve::{OldCopy, Terms};
use crate::runtime::env::{boxed, spawn};
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload::SLOW_COPY_BYTES;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::deltas::IndexState;
use futures_util::stream::{self, StreamExt};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::{Instant, timeout_at};

/// How many old copies of a frame are checked at once. Each check waits for the other home nodes and for the disk.
const STALE_CHECKS_MAX: usize = 16;

/// Serves a coordinator's frame once no transaction holds a key that it reads. Every read quorum overlaps the majority
/// that a transaction has locked, so this also stops a first home that was down when the locks were taken.
pub fn replicate_when_unlocked(
    coordinator: Arc<Coordinator>,
    from: NodeTag,
    requests: Vec<data::Request>,
    access: Access,
    mut answer: Responder,
) {
    let keys =
        Vec::from_iter(uncompared(&coordinator, &requests, !access.only_reads).map(|at| requests[at].key().clone()));
    if keys.is_empty() {
        return wait_for_locks(coordinator, from, requests, access, answer);
    }
    let epoch = coordinator.replica.in_flight.enter();
    spawn(async move {
        let _epoch = epoch;
        answer.with_progress(coordinator.participant.compare(&keys)).await;
        wait_for_locks(coordinator, from, requests, access, answer);
    });
}

/// The positions of the reads for which this node's copy does not count yet.
fn uncompared(coordinator: &Coordinator, requests: &[data::Request], writes: bool) -> impl Iterator<Item = usize> {
    (0..if coordinator.participant.has_doubts() { requests.len() } else { 0 }).filter(move |at| {
        let (view, key) = (coordinator.glance(), requests[*at].key());
        let policy = placement::among_voters(&view, view.policy_of(key));
        waits(&&requests[*at]) && coordinator.needs_comparison(&view, key, policy, writes)
    })
}

fn wait_for_locks(
    coordinator: Arc<Coordinator>,
    from: NodeTag,
    requests: Vec<data::Request>,
    access: Access,
    mut answer: Responder,
) {
    let keys = || requests.iter().filter(waits).map(data::Request::key);
    if let Some(_pass) = coordinator.try_pass(coordinator.tokens(from, keys()), || access.only_reads) {
        return replicate(&coordinator, requests, true, answer);
    }
    let (epoch, keys) = (coordinator.replica.in_flight.enter(), keys().cloned().collect());
    spawn(async move {
        let _epoch = epoch;
        match answer.with_progress(coordinator.wait_for_pass(from, keys, access)).await {
            Ok(_pass) => replicate(&coordinator, requests, true, answer),
            // Only the locked keys fail. The frame may also carry writes of other keys.
            Err(_) => replicate_admitted(&coordinator, requests, answer, |request| {
                try_pass(&coordinator, from, request, access.only_reads)
            }),
        }
    });
}

/// Serves the reads of several connections. Those that would delay the others are refused, and come again alone.
pub fn read_without_waiting(
    coordinator: &Arc<Coordinator>,
    from: NodeTag,
    requests: Vec<data::Request>,
    answer: Responder,
) {
    let is_shared = requests.len() > 1;
    let is_slow = |request: &data::Request| {
        coordinator.replica.is_slow(request)
            || (is_shared && coordinator.replica.store().unsynced(request.key().as_bytes()).is_some())
            || uncompared(coordinator, std::slice::from_ref(request), false).next().is_some()
    };
    let keys = coordinator.tokens(from, requests.iter().filter(waits).map(data::Request::key));
    match coordinator.try_pass(keys, || true) {
        Some(_pass) if !requests.iter().any(is_slow) => replicate(coordinator, requests, true, answer),
        _ => replicate_admitted(coordinator, requests, answer, |request| {
            try_pass(coordinator, from, request, true).filter(|_| !is_slow(request))
        }),
    }
}

/// Whether a request has to wait for a transaction that holds its key.
fn waits(request: &&data::Request) -> bool {
    matches!(request, data::Request::Read { .. } | data::Request::Compare { .. })
        && !is_broken(Mutation::PlainReadIgnoresLock)
        && !is_broken(Mutation::PlainWriteIgnoresLock)
}

fn try_pass<'a>(
    coordinator: &'a Coordinator,
    from: NodeTag,
    request: &data::Request,
    only_reads: bool,
) -> Option<Pass<'a>> {
    coordinator.try_pass(coordinator.tokens(from, waits(&request).then(|| request.key()).into_iter()), || only_reads)
}

/// Serves the requests that get a pass, and refuses the others as locked.
fn replicate_admitted<'a>(
    coordinator: &Arc<Coordinator>,
    requests: Vec<data::Request>,
    answer: Responder,
    admit: impl Fn(&data::Request) -> Option<Pass<'a>>,
) {
    let (mut passes, mut locked, mut unlocked) = (Vec::new(), Vec::new(), Vec::new());
    for (at, request) in requests.into_iter().enumerate() {
        match admit(&request) {
            Some(pass) => {
                passes.push(pass);
                unlocked.push(request);
            }
            None => locked.push(at),
        }
    }
    replicate_except(coordinator, unlocked, locked, true, answer);
}

pub fn replicate(coordinator: &Arc<Coordinator>, requests: Vec<data::Request>, are_puts: bool, answer: Responder) {
    replicate_except(coordinator, requests, Vec::new(), are_puts, answer);
}

/// Serves a frame whose requests for locked keys have been removed. The response has a refusal at each of the `locked`
/// positions.
fn replicate_except(
    coordinator: &Arc<Coordinator>,
    requests: Vec<data::Request>,
    locked: Vec<usize>,
    are_puts: bool,
    mut answer: Responder,
) {
    let replica = &coordinator.replica;
    let reading = replica.fetch_ahead(requests.iter().map(data::Request::key));
    let is_slow = requests.iter().any(|request| replica.is_slow(request));
    let is_offloaded = is_slow
        || requests
            .iter()
            .any(|request| matches!(request, data::Request::Write { object, .. } if object.len() >= SLOW_COPY_BYTES));
    if !is_offloaded
        && reading.is_none()
        && indexed_keys(&requests).all(|key| replica.index_state(key) != IndexState::Cold)
    {
        return serve(coordinator, requests, locked, are_puts, move |body| answer.send(body));
    }
    let (epoch, coordinator) = (replica.in_flight.enter(), coordinator.clone());
    spawn(async move {
        let _epoch = epoch;
        let work = async {
            if let Some(reading) = reading {
                let _ = reading.await;
            }
            for key in indexed_keys(&requests) {
                coordinator.replica.load_index(key).await;
            }
            let (respond, responded) = tokio::sync::oneshot::channel();
            let replica = coordinator.replica.clone();
            let slow = requests.iter().filter(|request| is_slow && replica.is_slow(request));
            let whole_bytes = slow.map(|request| replica.whole_bytes(request)).sum();
            let serving = move || serve(&coordinator, requests, locked, are_puts, move |body| drop(respond.send(body)));
            if is_offloaded {
                drop(replica.large_work.run(whole_bytes, serving).await)
            } else {
                serving()
            }
            responded.await
        };
        // A node that is only waiting for its disk should count as late, so that another one replaces it.
        match if is_slow { answer.with_progress(work).await } else { work.await } {
            Ok(body) if is_slow => answer.send_copies(body).await,
            Ok(body) => answer.send(body),
            // After a panic, the call times out.
            Err(_) => {}
        }
    });
}

fn indexed_keys(requests: &[data::Request]) -> impl Iterator<Item = &StorageKey> + Send {
    requests.iter().filter_map(|request| match request {
        data::Request::Compare { key, .. } | data::Request::WriteChanges { key, .. } => Some(key),
        _ => None,
    })
}

fn serve(
    coordinator: &Arc<Coordinator>,
    requests: Vec<data::Request>,
    locked: Vec<usize>,
    are_puts: bool,
    respond: impl FnOnce(Vec<u8>) + Send + 'static,
) {
    let view = coordinator.view();
    // Other nodes may learn of the switch to the new ring first. If this node refused their reads, fallback nodes
    // without the data would count in its place.
    let copies = view.phase.is_copying() && !coordinator.peers.membership.is_complete(&view);
    let copies = copies && !is_broken(Mutation::ReadWhileCopying);
    let is_copying = |key: &StorageKey| placement::is_other_home(&view, key);
    let expanded: usize = requests.iter().filter_map(data::Request::expanded_bytes).sum();
    let memory =
        (expanded >= BUDGETED_BYTES_MIN).then(|| coordinator.memory.holder(Lane::Replica).try_take(expanded as u64));
    let terms = Terms {
        takes_patches: !matches!(memory, Some(None)),
        policies: &view.policies,
        takes_hints: view.is_in_ring(view.me),
        is_copying: copies.then_some(&is_copying),
        read_bytes_max: coordinator.memory.request_bytes_max(),
    };
    // Repair needs every copy, however old it may be.
    let withheld = Vec::from_iter(uncompared(coordinator, if are_puts { &requests } else { &[] }, false));
    let respond = move |mut answers: Vec<data::Response>| {
        withheld.into_iter().for_each(|at| answers[at] = data::Response::Refused(data::Refusal::Uncompared));
        locked.into_iter().for_each(|at| answers.insert(at, data::Response::Refused(data::Refusal::Locked)));
        respond(data::responses_body(&answers));
    };
    let served = coordinator.clone();
    let runtime = tokio::runtime::Handle::current();
    coordinator.replica.serve(requests, are_puts, terms, move |mut answers, old| {
        drop(memory);
        if old.is_empty() {
            return respond(answers);
        }
        let epoch = served.replica.in_flight.enter();
        runtime.spawn(boxed(async move {
            let _epoch = epoch;
            check_stale_copies(&served.peers, &served.replica, &mut answers, old).await;
            respond(answers);
        }));
    });
}

/// The resurrection check. An incoming copy may be older than something that this node has garbage-collected. The check
/// decides whether the copy is stale, or whether this home node has lost it.
///
/// # Contract
/// - The copies of the other home nodes are merged first. They are requested after this node's GC watermark has been
///   read, so they are no older than it.
/// - A sibling is ignored only if *every* other home node has responded and none has it. If one cannot be asked, the
///   whole copy is refused ([`Refusal::Old`]) and nothing of it is stored; the sender keeps it and retries.
/// - A copy from hinted handoff or anti-entropy is acknowledged even if part of it was ignored, because it has nothing
///   more to contribute. A put whose newest version was ignored is refused, because it would count towards W without
///   having been stored.
/// - The sender waits for at most the request timeout, so the check of a frame has the same limit.
///
/// It stores each result in `answers`. Copies that are not checked by the deadline stay refused.
async fn check_stale_copies(peers: &Peers, replica: &Arc<Replica>, answers: &mut [Response], copies: Vec<OldCopy>) {
    let deadline = Instant::now() + peers.request_timeout();
    let check = |copy: OldCopy| async move { (copy.at, check_stale_copy(replica, &peers.view(), copy).await) };
    let mut checks = stream::iter(copies).map(check).buffer_unordered(STALE_CHECKS_MAX);
    while let Ok(Some((at, checked))) = timeout_at(deadline, checks.next()).await {
        answers[at] = checked.map_or_else(Response::Refused, |durable| Response::Applied { durable });
    }
}

async fn check_stale_copy(replica: &Arc<Replica>, view: &View, copy: OldCopy) -> Result<bool, Refusal> {
    let OldCopy { key, mut object, sync, is_put, .. } = copy;
    let conflict = view.policy_of(&key).conflict;
    from_all_homes(replica, view, &key).await.map_err(|_| Refusal::Old)?;
    let (mut batch, (_, held)) = (Batch::new(), replica.describe(&key)?);
    let written = object.newest();
    let forgotten = object.drop_forgotten(replica.gc_watermark(), &held);
    if is_put && object.newest() < written {
        return Err(Refusal::Old);
    }
    replica.stats.resurrections_refused.fetch_add(forgotten as u64, Ordering::Relaxed);
    replica.merge(&mut batch, &key, object, replica.gc_watermark().max(Hlc(1)), conflict, None)?;
    replica.commit(batch, sync).await.map(|committed| committed.durable).map_err(|_| Refusal::Storage)
}
