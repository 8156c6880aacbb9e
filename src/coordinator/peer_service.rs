//! The service that handles requests from other nodes, at the receiving end of the peer links.

mod drafts;
mod stale_copy;

use super::Coordinator;
use super::request::route;
use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::domain::ring_config::Phase;
use crate::dynamo::message::control::{Control, Refusal};
use crate::dynamo::message::data::{self, read_requests};
use crate::dynamo::message::data_plane::{CONTROL, DATA, RequestKind};
use crate::dynamo::message::exchange::ExchangeRequest;
use crate::dynamo::message::forward;
use crate::dynamo::message::keys::{Count, KeysPage, KeysRequest, counts_body};
use crate::dynamo::message::operation::Operation;
use crate::dynamo::message::operation::{Failure, Outcome};
use crate::dynamo::message::probe::Probe;
use crate::dynamo::message::publish::{Published, Survey, surveyed_body};
use crate::dynamo::message::rebuild::RebuildRequest;
use crate::dynamo::message::reconcile::ReconcileRequest;
use crate::dynamo::message::transaction;
use crate::peer::handshake::Hello;
use crate::peer::listener::{Responder, Service};
use crate::repair::exchange::serve;
use crate::repair::pieces;
use crate::repair::{rebuild, reconcile};
use crate::replica::serve::Terms;
use crate::runtime::env::{boxed, spawn, spawn_blocking};
use crate::runtime::memory_budget::BUDGETED_BYTES_MIN;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload::SLOW_COPY_BYTES;
use crate::storage::commit::paged::deltas::IndexState;
use crate::util::codec::Damaged;
use bytes::Bytes;
use std::sync::{Arc, OnceLock};

/// The receiving end of the peer links. It is created before the coordinator, so that a node can recognise itself among
/// its seeds. Requests that arrive before [`PeerService::open`] are refused or ignored, and their senders retry.
#[derive(Default)]
pub struct PeerService(OnceLock<Arc<Coordinator>>);

impl Service for PeerService {
    fn call(&self, from: NodeId, body: Bytes, answer: Responder) {
        let Some(coordinator) = self.0.get() else { return not_yet(&body, answer) };
        match body.first() {
            Some(&DATA) if body.len() >= 2 => data(coordinator.clone(), from, body, answer),
            Some(&CONTROL) => control(coordinator, from, &body, Box::new(|reply| answer.send(reply))),
            // This release does not know the frame. It sends no response, so the caller times out.
            _ => {
                tracing::warn!(%from, "ignored a frame of an unknown kind from a peer; check whether that node runs another release")
            }
        }
    }

    fn tell(&self, from: NodeId, body: Bytes) {
        let Some(coordinator) = self.0.get() else { return };
        match &body[..] {
            [CONTROL, ..] => control(coordinator, from, &body, Box::new(drop)),
            [DATA, kind, rest @ ..] if *kind == RequestKind::Transaction as u8 => {
                transaction::decode(rest)
                    .into_iter()
                    .for_each(|notice| coordinator.serve_transaction(notice, Box::new(drop)));
            }
            [DATA, kind, name @ ..] if *kind == RequestKind::DeliveryLogged as u8 => coordinator.confirm_handover(name),
            [DATA, kind, rest @ ..] if *kind == RequestKind::Detour as u8 => {
                if let Some((key, executor)) = transaction::decode(rest) {
                    coordinator.routing.add_detour(Token(key), executor);
                }
            }
            [DATA, kind, rest @ ..] if *kind == RequestKind::Interest as u8 => {
                transaction::decode(rest).into_iter().for_each(|report| coordinator.take_report(from, &report));
            }
            _ => {}
        }
    }

    fn greeted(&self, hello: &Hello) {
        if let Some(coordinator) = self.0.get() {
            coordinator.membership.greeted(hello.node_id);
        }
    }
}

impl PeerService {
    /// Starts serving the requests of peers. A second call changes nothing.
    pub fn open(&self, coordinator: Arc<Coordinator>) {
        // This fails only on a second call.
        let _ = self.0.set(coordinator);
    }
}

/// Refuses a request that arrives before the coordinator exists, so that the sender need not wait for a timeout. No
/// copy is read or stored. A forwarded request is reported as not started, so the sender can try another node.
fn not_yet(body: &Bytes, answer: Responder) {
    if let Ok(Control::Join(_) | Control::TakePlace(_)) = Control::decode(body) {
        // This node may be about to load a saved cluster. `NoClusterYet` would let the first seed create a second
        // cluster.
        return answer.send(Control::JoinResponse(Err(Refusal::Busy)).encode());
    }
    let (Some(&DATA), Some(question)) = (body.first(), body.get(1)) else { return };
    let rest = body.slice(2..);
    match RequestKind::from_byte(*question) {
        Some(RequestKind::Replicate | RequestKind::Put | RequestKind::PutLocked | RequestKind::ReadOnly) => {
            if let Ok(requests) = read_requests(&rest) {
                let mut reply = Vec::new();
                requests.iter().for_each(|_| data::Response::Refused(data::Refusal::Rebuilding).encode(&mut reply));
                answer.send(reply);
            }
        }
        Some(RequestKind::Draft) => {
            let count = read_requests(&rest).map_or(0, |requests| drafts::keys(&requests).count());
            answer.send(data::responses_body(&vec![data::Response::Refused(data::Refusal::Rebuilding); count]));
        }
        Some(RequestKind::Forward | RequestKind::ForwardLocked) => {
            if let Ok(operations) = forward::read_request(&rest) {
                let refused = vec![Outcome::Failed(Failure::NotHome); operations.len()];
                answer.send(forward::answer_body(&refused));
            }
        }
        Some(RequestKind::Execute) => answer.send(Vec::new()),
        // There is nothing to count, list, compare or copy yet.
        Some(RequestKind::Probe | RequestKind::Transaction | RequestKind::Script | RequestKind::Interest) => {
            answer.send(Vec::new())
        }
        Some(RequestKind::Fsync | RequestKind::Status | RequestKind::Accesses | RequestKind::Snapshot) => {
            answer.send(Vec::new())
        }
        Some(
            RequestKind::Count
            | RequestKind::Keys
            | RequestKind::Pieces
            | RequestKind::Reconcile
            | RequestKind::Rebuild,
        ) => answer.send(Vec::new()),
        _ => {}
    }
}

fn control(coordinator: &Coordinator, from: NodeId, body: &[u8], answer: crate::membership::Responder) {
    match Control::decode(body) {
        Ok(Control::Report(report)) => coordinator.stability.heard(from, report),
        Ok(message @ (Control::Registers(_) | Control::SetRegisters(_))) => {
            coordinator.registers.handle(from, message, answer)
        }
        Ok(message) => coordinator.membership.handle(from, message, answer),
        Err(error) => {
            tracing::warn!(%from, %error, "ignored an unreadable control message from a peer; check whether that node runs another release")
        }
    }
}

/// Serves a coordinator's frame once no transaction holds a key that it reads. Every read quorum overlaps the majority
/// that a transaction has locked, so this also stops a first home that was down when the locks were taken.
fn replicate_when_unlocked(
    coordinator: Arc<Coordinator>,
    requests: Vec<data::Request>,
    only_reads: bool,
    mut answer: Responder,
) {
    let waits = |request: &&data::Request| {
        matches!(request, data::Request::Read { .. } | data::Request::Compare { .. })
            && !is_broken(Mutation::PlainReadIgnoresLock)
            && !is_broken(Mutation::PlainWriteIgnoresLock)
    };
    let keys = || requests.iter().filter(waits).map(data::Request::key);
    if let Some(_pass) = coordinator.try_pass(keys().map(StorageKey::token), || only_reads) {
        return replicate(&coordinator, requests, true, answer);
    }
    let (epoch, keys) = (coordinator.replica.in_flight.enter(), keys().cloned().collect());
    spawn(async move {
        let _epoch = epoch;
        let admitted = async {
            if only_reads { coordinator.wait_to_read(keys).await } else { coordinator.wait_for_pass(keys).await }
        };
        match answer.with_progress(admitted).await {
            Ok(_pass) => replicate(&coordinator, requests, true, answer),
            // Only the locked keys fail. The frame may also carry writes of other keys.
            Err(_) => {
                let (mut passes, mut locked, mut unlocked) = (Vec::new(), Vec::new(), Vec::new());
                for (at, request) in requests.into_iter().enumerate() {
                    let key = waits(&&request).then(|| request.key().token());
                    match coordinator.try_pass(key.into_iter(), || only_reads) {
                        Some(pass) => {
                            passes.push(pass);
                            unlocked.push(request);
                        }
                        None => locked.push(at),
                    }
                }
                replicate_except(&coordinator, unlocked, locked, true, answer);
            }
        }
    });
}

/// Coordinates operations for another node.
async fn run_forwarded(
    coordinator: Arc<Coordinator>,
    operations: Vec<Operation>,
    holds_locks: bool,
    mut answer: Responder,
) {
    let outcomes = answer.with_progress(std::pin::pin!(coordinator.run_here(operations, holds_locks))).await;
    answer.send(forward::answer_body(&outcomes));
}

fn replicate(coordinator: &Arc<Coordinator>, requests: Vec<data::Request>, are_puts: bool, answer: Responder) {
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
            let serving = move || serve(&coordinator, requests, locked, are_puts, move |body| drop(respond.send(body)));
            if is_offloaded {
                drop(spawn_blocking(serving).await)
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

/// The keys of the requests that are served by an index.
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
    let copies = view.phase == Phase::Transfer && !coordinator.membership.is_complete(&view);
    let copies = copies && !is_broken(Mutation::ReadWhileCopying);
    let is_copying = |key: &StorageKey| route::is_other_home(&view, key);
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
    let respond = move |mut answers: Vec<data::Response>| {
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
            stale_copy::check_stale_copies(served, &mut answers, old).await;
            respond(answers);
        }));
    });
}

fn data(coordinator: Arc<Coordinator>, from: NodeId, body: Bytes, answer: Responder) {
    let rest = body.slice(2..);
    let question = RequestKind::from_byte(body[1]);
    if matches!(
        question,
        Some(
            RequestKind::Put
                | RequestKind::Draft
                | RequestKind::PutLocked
                | RequestKind::Forward
                | RequestKind::ForwardLocked
                | RequestKind::Transaction
        )
    ) {
        coordinator.write_gate.note_writer(from.tag());
    }
    let read = match question {
        Some(RequestKind::Draft) => read_requests(&rest).map(|requests| drafts::serve(coordinator, requests, answer)),
        Some(kind @ (RequestKind::Put | RequestKind::ReadOnly)) => read_requests(&rest)
            .map(|requests| replicate_when_unlocked(coordinator, requests, kind == RequestKind::ReadOnly, answer)),
        Some(kind @ (RequestKind::Replicate | RequestKind::PutLocked)) => read_requests(&rest)
            .map(|requests| replicate(&coordinator, requests, kind == RequestKind::PutLocked, answer)),
        Some(kind @ (RequestKind::Forward | RequestKind::ForwardLocked)) => {
            forward::read_request(&rest).map(|operations| {
                // The operations carry contexts that the sender has read, so they count as in flight here from now on.
                let epoch = coordinator.replica.in_flight.enter();
                spawn(async move {
                    let _epoch = epoch;
                    run_forwarded(coordinator, operations, kind == RequestKind::ForwardLocked, answer).await;
                });
            })
        }
        Some(RequestKind::Probe) => {
            Probe::read(&rest).map(|probe| answer.send(coordinator.first_homes.probed(from, &probe).body()))
        }
        Some(RequestKind::Count) => Count::read(&rest).map(|count| {
            spawn(async move {
                let counts = coordinator.count_own(count).await;
                answer.send(counts.as_deref().map(counts_body).unwrap_or_default());
            });
        }),
        Some(RequestKind::Keys) => KeysRequest::read(&rest).map(|request| {
            spawn(async move {
                // The caller stops waiting after the timeout, so a scan that has not started by then is dropped.
                let page =
                    tokio::time::timeout(coordinator.request_timeout(), coordinator.list_own_keys(request)).await;
                answer.send(page.ok().flatten().map(KeysPage::into_body).unwrap_or_default());
            });
        }),
        Some(RequestKind::Rebuild) => RebuildRequest::read(&rest).map(|request| {
            spawn(async move {
                let page = rebuild::serve(&coordinator.membership, coordinator.replica.clone(), from, request).await;
                // An empty body is not a valid page, so the caller immediately tries another home node.
                answer.send_copies(page.unwrap_or_default()).await;
            });
        }),
        Some(RequestKind::Exchange) => ExchangeRequest::read(&rest).map(|request| {
            spawn(async move {
                if let Some(body) = serve::serve(coordinator.replica.clone(), from, request).await {
                    answer.send(body);
                }
            });
        }),
        Some(RequestKind::Reconcile) => ReconcileRequest::read(&rest).map(|request| {
            spawn(async move {
                let (view, mut answer) = (coordinator.view(), answer);
                let body = answer.with_progress(reconcile::serve(&coordinator.replica, &view, from, request)).await;
                answer.send_copies(body.unwrap_or_default()).await;
            });
        }),
        Some(RequestKind::Pieces) => {
            transaction::decode(&rest).ok_or(Damaged::Malformed("request for pieces")).map(|request| {
                spawn(async move {
                    let (view, mut answer) = (coordinator.view(), answer);
                    let body = answer
                        .with_progress(Box::pin(pieces::serve::serve(&coordinator.replica, &view, from, request)))
                        .await;
                    answer.send_copies(body.unwrap_or_default()).await;
                });
            })
        }
        Some(RequestKind::Durable) => {
            spawn(async move {
                if coordinator.stability.make_durable(from).await {
                    answer.send(Vec::new());
                }
            });
            Ok(())
        }
        Some(RequestKind::Fsync) => {
            spawn(async move { answer.send(vec![u8::from(coordinator.stability.fsync_now().await)]) });
            Ok(())
        }
        Some(RequestKind::Publish) => Published::read(&rest).map(|published| {
            // This runs on the link's task, so that messages keep the order in which they were sent.
            answer.send(coordinator.publish_here(&published).to_le_bytes().to_vec());
        }),
        Some(RequestKind::Subscriptions) => Survey::read(&rest).map(|survey| {
            spawn(async move { answer.send(surveyed_body(&coordinator.survey_here(&survey))) });
        }),
        Some(RequestKind::Transaction) => return coordinator.serve_transaction_call(rest, answer),
        Some(RequestKind::Snapshot) => {
            let request = transaction::decode(&rest).ok_or(Damaged::Malformed("request about a snapshot"));
            request.map(|(id, request)| {
                let (serving, mut answer) = (coordinator.serve_snapshot(id, request), answer);
                spawn(async move {
                    let body = transaction::encode(&answer.with_progress(serving).await);
                    answer.send_copies(body).await;
                });
            })
        }
        Some(RequestKind::Script) => {
            let request = transaction::decode(&rest).ok_or(Damaged::Malformed("request about scripts"));
            request
                .map(|request| answer.send(coordinator.scripts.get().map(|serve| serve(request)).unwrap_or_default()))
        }
        Some(RequestKind::Interest) => {
            let request = transaction::decode(&rest).ok_or(Damaged::Malformed("subscription to changes"));
            request.map(|request| answer.send(transaction::encode(&coordinator.serve_subscribe(from, request))))
        }
        Some(RequestKind::Accesses) => {
            let hashes = transaction::decode::<Vec<u64>>(&rest).ok_or(Damaged::Malformed("request for access scores"));
            hashes.map(|hashes| answer.send(transaction::encode(&coordinator.own_access_scores(&hashes))))
        }
        Some(RequestKind::Status) => {
            let request = transaction::decode(&rest).ok_or(Damaged::Malformed("request for the status"));
            request.map(|request| drop(spawn(async move { answer.send(coordinator.serve_status(request)) })))
        }
        Some(RequestKind::Execute) => return coordinator.serve_forwarded_transaction(rest, answer),
        Some(RequestKind::DeliveryLogged | RequestKind::Detour) | None => Err(Damaged::Malformed("question")),
    };
    if let Err(damage) = read {
        tracing::warn!(%from, %damage, "ignored an unreadable frame from a peer; check whether that node runs another release");
    }
}
