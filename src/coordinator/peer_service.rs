//! The service that handles requests from other nodes, at the receiving end of the peer links.

mod copies;

use super::draft::gate::Keeper;
use super::ledger::Ticket;
use super::transaction::admission::Access;
use super::transaction::calls::{frame_body, spawn_work};
use super::transaction::participant::second_offers::vote_in;
use super::{Caller, Coordinator, holds, previous_release};
use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::Token;
use crate::dynamo::message::control::{Control, Refusal};
use crate::dynamo::message::data::read_requests;
use crate::dynamo::message::data_plane::{CONTROL, DATA, RequestKind};
use crate::dynamo::message::exchange::ExchangeRequest;
use crate::dynamo::message::failover::{self, take_trailer};
use crate::dynamo::message::keys::{Count, KeysPage, KeysRequest, counts_body};
use crate::dynamo::message::offers::Offers;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::message::pops::Pop;
use crate::dynamo::message::probe::Probe;
use crate::dynamo::message::publish::{Published, Survey, surveyed_body};
use crate::dynamo::message::rebuild::RebuildRequest;
use crate::dynamo::message::reconcile::ReconcileRequest;
use crate::dynamo::message::transaction::{Request, Response, SecondOffers, decode, encode};
use crate::dynamo::message::{data, forward};
use crate::peer::handshake::Hello;
use crate::peer::listener::{Responder, Service};
use crate::repair::exchange::serve;
use crate::repair::{pieces, rebuild, reconcile};
use crate::runtime::env::{boxed, spawn, wall_ms};
use crate::runtime::offload;
use crate::util::codec::Damaged;
use bytes::Bytes;
use copies::{read_without_waiting, replicate, replicate_when_unlocked};
use std::sync::{Arc, OnceLock};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// The receiving end of the peer links. It is created before the coordinator, so that a node can recognise itself among
/// its seeds. Requests that arrive before [`PeerService::open`] are refused or ignored, and their senders retry.
#[derive(Default)]
pub struct PeerService(OnceLock<Arc<Coordinator>>);

impl Service for PeerService {
    fn call(&self, from: NodeId, body: Bytes, answer: Responder) {
        let Some(coordinator) = self.0.get() else { return not_yet(&body, answer) };
        match body.first() {
            Some(&DATA) if body.len() >= 2 => warn_if_unreadable(from, data(coordinator.clone(), from, &body, answer)),
            Some(&CONTROL) => control(coordinator, from, &body, Box::new(|reply| answer.send(reply))),
            // This release does not know the frame. It sends no response, so the caller times out.
            _ => {
                tracing::warn!(%from, "ignored a frame of an unknown kind from a peer; check whether that node runs another release")
            }
        }
    }

    fn tell(&self, from: NodeId, body: Bytes) {
        let Some(coordinator) = self.0.get() else { return };
        let (kind, rest) = match &body[..] {
            [CONTROL, ..] => return control(coordinator, from, &body, Box::new(drop)),
            [DATA, kind, rest @ ..] => (RequestKind::from_byte(*kind), rest),
            _ => return,
        };
        let Coordinator { participant, forwards, deliveries, routing, interests, .. } = &**coordinator;
        match kind {
            Some(RequestKind::Transaction) => {
                decode(rest).into_iter().for_each(|notice| participant.serve(notice, Box::new(drop)))
            }
            Some(RequestKind::EarlyOutcomes) => {
                let early = forward::EarlyOutcomes::read(body.slice(2..));
                warn_if_unreadable(from, early.map(|early| forwards.take_early(from.tag(), early)));
            }
            Some(RequestKind::SecondVote) => {
                decode(rest).into_iter().for_each(|vote| coordinator.voter.second(from.tag(), vote))
            }
            Some(RequestKind::Pop) => decode(rest).into_iter().for_each(|message| deliveries.receive(message)),
            Some(RequestKind::Detour) => {
                decode(rest).into_iter().for_each(|(key, executor)| routing.add_detour(Token(key), executor))
            }
            Some(RequestKind::WakeUp) => decode(rest).into_iter().for_each(|wake_up| interests.take_wake_up(wake_up)),
            Some(RequestKind::Expired) => {
                decode(rest).into_iter().for_each(|events| coordinator.note_published(events))
            }
            Some(RequestKind::Interest) => {
                decode(rest).into_iter().for_each(|report| interests.take_report(from, &report))
            }
            _ => {}
        }
    }

    fn greeted(&self, hello: &Hello) {
        if let Some(coordinator) = self.0.get() {
            coordinator.peers.membership.greeted(hello.node_id);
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
    match Control::decode(body) {
        // This node may be about to load a saved cluster. `NoClusterYet` would let the first seed create a second
        // cluster.
        Ok(Control::Join(_) | Control::TakePlace(_)) => {
            return answer.send(Control::JoinResponse(Err(Refusal::Busy)).encode());
        }
        // A node that has just started delays its clients' commands until it has read another clock.
        Ok(Control::Time) => return answer.send(Control::TimeIs(wall_ms(), None).encode()),
        _ => {}
    }
    let [DATA, kind, ..] = body[..] else { return };
    let (Some(kind), mut rest) = (RequestKind::from_byte(kind), body.slice(2..)) else { return };
    if let Ok((kind, _)) = previous_release::translate(kind, &mut rest) {
        decline(kind, &rest, answer);
    }
}

/// Responds that a request without its trailer has not been started.
fn decline(kind: RequestKind, rest: &Bytes, answer: Responder) {
    let refusals = |count| data::responses_body(&vec![data::Response::Refused(data::Refusal::Rebuilding); count]);
    match kind {
        RequestKind::Replicate
        | RequestKind::Put
        | RequestKind::ReadOnly
        | RequestKind::SharedRead
        | RequestKind::SloppyPut
        | RequestKind::SloppyRead => {
            if let Ok(requests) = read_requests(rest) {
                answer.send(refusals(requests.len()));
            }
        }

        RequestKind::Forward | RequestKind::LeasedRead | RequestKind::SharedForward => {
            if let Ok(operations) = forward::read_request(rest) {
                let refused = vec![Outcome::Failed(Failure::NotHome); operations.len()];
                answer.send(forward::answer_body(&refused));
            }
        }
        // These requests have no response that declines them.
        RequestKind::Exchange | RequestKind::Durable | RequestKind::Publish | RequestKind::Subscriptions => {}
        RequestKind::Pop | RequestKind::Detour | RequestKind::EarlyOutcomes => {}
        _ => answer.send(Vec::new()),
    }
}

fn control(coordinator: &Coordinator, from: NodeId, body: &[u8], answer: crate::membership::Responder) {
    match Control::decode(body) {
        Ok(Control::Report(report)) => coordinator.stability.heard(from, report),
        Ok(Control::Position(position)) => coordinator.stability.heard_position(from, position),
        Ok(Control::RoundProgress(progress)) => coordinator.stability.heard_round_progress(from, progress),
        Ok(Control::Flush(incarnation)) => {
            let stability = coordinator.stability.clone();
            spawn(async move {
                let is_flushed = stability.flush(from, incarnation).await;
                answer(if is_flushed { Control::Same } else { Control::Refused(Refusal::Busy) }.encode());
            });
        }
        Ok(Control::Unable) => coordinator.stability.heard_unable(from),
        Ok(message @ (Control::Registers(_) | Control::SetRegisters(_))) => {
            coordinator.registers.handle(from, message, answer)
        }
        Ok(message) => coordinator.peers.membership.handle(from, message, answer),
        Err(error) => {
            tracing::warn!(%from, %error, "ignored an unreadable control message from a peer; check whether that node runs another release")
        }
    }
}

/// Decodes a request of the data plane, and passes it to the part that serves it.
fn data(node: Arc<Coordinator>, from: NodeId, frame: &Bytes, answer: Responder) -> Result<(), Damaged> {
    use RequestKind as Kind;
    let (kind, mut body) = (Kind::from_byte(frame[1]).ok_or(Damaged::Malformed("kind of request"))?, frame.slice(2..));
    let (kind, in_place) = previous_release::translate(kind, &mut body)?;
    let (kind, ticket, offers) = match kind {
        Kind::TaggedForward => (Kind::Forward, Some(Ticket::take(from.tag(), &mut body)?), Offers::default()),
        Kind::SharedForward => (kind, Some(Ticket::take(from.tag(), &mut body)?), Offers::default()),
        Kind::TaggedExecute => (Kind::Execute, Some(Ticket::take(from.tag(), &mut body)?), Offers::default()),
        Kind::Offers => (kind, None, take_trailer(&mut body)?),
        Kind::Draft | Kind::RecordedDraft | Kind::RenewingDraft | Kind::LoggedDraft => {
            (Kind::Offers, None, previous_release::take_offers(kind, &mut body)?)
        }
        kind => (kind, None, Offers::default()),
    };
    let writes = matches!(kind, Kind::Put | Kind::SloppyPut | Kind::Offers | Kind::Forward | Kind::SharedForward);
    let reads = matches!(
        kind,
        Kind::ReadOnly
            | Kind::SloppyRead
            | Kind::SharedRead
            | Kind::LeasedRead
            | Kind::Count
            | Kind::Keys
            | Kind::SparseKeys
    );
    if (writes || reads || kind == Kind::Execute) && node.may_miss_reset(from.tag()) {
        decline(kind, &body, answer);
        return Ok(());
    }
    let may_write = writes || matches!(kind, Kind::Transaction | Kind::TransactionWithPops);
    if may_write {
        node.write_gate.note_writer(from.tag());
    }
    if may_write || matches!(kind, Kind::Execute | Kind::ReadOnly | Kind::SharedRead | Kind::Replicate) {
        node.replica.throttle.observe_peer();
    }
    match kind {
        Kind::Offers => serve_offers(&node, from.tag(), read_requests(&body)?, offers, answer),
        Kind::Failover => serve_failover(node, from, read(&body)?, answer),
        Kind::Put if in_place.is_some() => replicate(&node, read_requests(&body)?, true, answer),
        Kind::Put | Kind::ReadOnly | Kind::SloppyPut | Kind::SloppyRead => {
            let access = Access { only_reads: reads, may_overtake: matches!(kind, Kind::SloppyPut | Kind::SloppyRead) };
            replicate_when_unlocked(node, from.tag(), read_requests(&body)?, access, answer)
        }
        Kind::Replicate => replicate(&node, read_requests(&body)?, false, answer),
        Kind::Forward => {
            let caller = Caller { in_place, ..Caller::default() };
            run_forwarded(node, forward::read_request(&body)?, caller, ticket, answer)
        }
        Kind::LeasedRead => {
            let caller = Caller { is_leased_read: true, ..Caller::default() };
            run_forwarded(node, forward::read_request(&body)?, caller, None, answer)
        }
        Kind::ReadLease => answer.send(node.participant.read_leases.serve(from.tag(), read(&body)?)),
        Kind::SharedRead => read_without_waiting(&node, from.tag(), read_requests(&body)?, answer),
        Kind::SharedForward => {
            let ticket = ticket.ok_or(Damaged::Malformed("ticket"))?;
            run_shared(node, forward::read_request(&body)?, ticket, answer)
        }
        Kind::Transaction | Kind::TransactionWithPops => serve_transaction(node, from.tag(), (kind, body), answer),
        Kind::Hold => answer.send(encode(&holds::serve(&node.participant, read(&body)?, false))),
        Kind::Execute => node.routing.serve(body, ticket, answer),
        Kind::Probe => answer.send(node.first_homes.probed(from, &Probe::read(&body)?).body()),
        // This runs on the link's task, so that messages keep the order in which they were sent.
        Kind::Publish | Kind::RecordedPublish => {
            let copy = if kind == Kind::Publish { None } else { Some(take_trailer(&mut body)?) };
            answer.send(node.pubsub.publish_here(&Published::read(&body)?, copy).to_le_bytes().to_vec())
        }
        Kind::Audience => node.pubsub.serve(from, read(&body)?, answer),
        Kind::Script => answer.send(node.inquiries.serve_scripts(read(&body)?)),
        Kind::Interest => answer.send(encode(&node.interests.serve_subscribe(from, read(&body)?))),
        Kind::Accesses => answer.send(encode(&node.eviction.own_access_scores(&read::<Vec<u64>>(&body)?))),
        Kind::Reconcile => {
            let request = ReconcileRequest::read(&body)?;
            send_later(answer, async move { reconcile::serve(&node.replica, &node.view(), from, request).await })
        }
        Kind::Pieces => {
            let request = read(&body)?;
            send_later(answer, async move { pieces::serve::serve(&node.replica, &node.view(), from, request).await })
        }
        Kind::Disposal => {
            let request = read(&body)?;
            send_later(answer, async move { node.serve_disposal(request).await })
        }
        Kind::Snapshot => {
            let (id, request) = read(&body)?;
            let serving = node.snapshots.serve(id, request);
            send_later(answer, async { Some(encode(&serving.await)) })
        }
        _ => drop(spawn(async move { warn_if_unreadable(from, serve_slow(&node, from, kind, &body, answer).await) })),
    }
    Ok(())
}

/// Serves a small request that may take a while, and that the link's later frames may overtake.
async fn serve_slow(
    node: &Coordinator,
    from: NodeId,
    kind: RequestKind,
    body: &Bytes,
    answer: Responder,
) -> Result<(), Damaged> {
    let Coordinator { peers, replica, stability, local_keys, .. } = node;
    match kind {
        RequestKind::Count => {
            answer.send(local_keys.count(Count::read(body)?).await.as_deref().map(counts_body).unwrap_or_default())
        }
        RequestKind::Keys | RequestKind::SparseKeys => {
            let request = KeysRequest { is_sparse: kind == RequestKind::SparseKeys, ..KeysRequest::read(body)? };
            // The caller stops waiting after the timeout, so a scan that has not started by then is dropped.
            let page = timeout(peers.request_timeout(), local_keys.list(request)).await;
            answer.send(page.ok().flatten().map(KeysPage::into_body).unwrap_or_default());
        }
        // An undecided draft may hold a write that the other node has acknowledged and then lost.
        RequestKind::Rebuild
            if node.participant.has_lost_drafts() || node.locks.drafts.has(Keeper::Peer(from.tag())) =>
        {
            answer.send(Vec::new())
        }
        RequestKind::Rebuild => {
            let page = rebuild::serve(&peers.membership, replica.clone(), from, RebuildRequest::read(body)?).await;
            // An empty body is not a valid page, so the caller immediately tries another home node.
            answer.send_copies(page.unwrap_or_default()).await;
        }
        RequestKind::Exchange => {
            if let Some(body) = serve::serve(replica.clone(), from, ExchangeRequest::read(body)?).await {
                answer.send(body);
            }
        }
        RequestKind::Durable => {
            if stability.make_durable(from).await {
                answer.send(stability.position_message().unwrap_or_default());
            }
        }
        RequestKind::Misses => {
            answer.send(node.report_misses().await.map(|misses| encode(&misses)).unwrap_or_default())
        }
        RequestKind::Fsync => answer.send(vec![u8::from(stability.fsync_now().await)]),
        RequestKind::Subscriptions => answer.send(surveyed_body(&node.pubsub.survey_here(&Survey::read(body)?))),
        RequestKind::Status => answer.send(node.inquiries.serve_status(read(body)?)),
        _ => return Err(Damaged::Malformed("kind of request")),
    }
    Ok(())
}

fn serve_offers(
    node: &Coordinator,
    from: NodeTag,
    requests: Vec<data::Request>,
    mut offers: Offers,
    answer: Responder,
) {
    if offers.terms.iter().any(|terms| terms.more_keys > 0) {
        node.participant.barriers.commits.note_work_of(from);
    }
    // The elements precede the vote in the log, which makes them as durable as their pop.
    offers.pops.drain(..).for_each(|(pop, elements)| node.deliveries.hold_copy(pop, elements));
    node.voter.serve(from, requests, offers, answer);
}

/// Serves an encoded transaction request, and reports progress to the caller until the response is ready. A small one
/// starts before this returns, and so before the link's next frame.
fn serve_transaction(
    coordinator: Arc<Coordinator>,
    from: NodeTag,
    (kind, body): (RequestKind, Bytes),
    mut responder: Responder,
) {
    let if_large = offload::is_large(0, body.len()).then(|| coordinator.replica.clone());
    let (respond, mut responded) = oneshot::channel::<Response>();
    let start = move || {
        let decoded: Option<(Vec<(Pop, Bytes)>, Request)> = match kind {
            RequestKind::TransactionWithPops => decode(&body),
            _ => decode(&body).map(|request| (Vec::new(), request)),
        };
        let Some((pops, request)) = decoded else {
            return tracing::warn!(
                "ignored an unreadable step of a transaction; check whether a node runs another release"
            );
        };
        drop(body);
        let respond = move |response| drop(respond.send(response));
        if request.advances_command() && coordinator.may_miss_reset(from) {
            return respond(Response::Refused);
        }
        if request.proposed().is_some_and(|(_, writes)| writes.len() > 1) {
            coordinator.participant.barriers.commits.note_work_of(from);
        }
        // The elements precede the vote in the log, which makes them as durable as their pop.
        pops.into_iter().for_each(|(pop, elements)| coordinator.deliveries.hold_copy(pop, elements));
        match request {
            Request::Run(id, step) => spawn_work(async move { respond(coordinator.run_step(id, step).await) }),
            Request::OfferAgain(ref offer) | Request::OfferChecked(_, ref offer) => {
                offer.offers.first().inspect(|first| coordinator.voter.stop_waiting(&first.write.key));
                coordinator.participant.serve(request, Box::new(respond));
            }
            request => coordinator.participant.serve(request, Box::new(respond)),
        }
    };
    match if_large {
        Some(replica) => drop(spawn(async move { replica.large_work.run(0, start).await })),
        None => start(),
    }
    if let Ok(response) = responded.try_recv() {
        return send_response(responder, response);
    }
    if !responded.is_terminated() {
        spawn(async move {
            if let Ok(response) = responder.with_progress(responded).await {
                send_response(responder, response);
            }
        });
    }
}

fn send_response(responder: Responder, response: Response) {
    let is_large = offload::is_large(0, response.bytes());
    offload::run_if(is_large, move || responder.send(frame_body(encode(&response))));
}

fn serve_failover(node: Arc<Coordinator>, from: NodeId, request: failover::Request, answer: Responder) {
    match request {
        failover::Request::Claim(id) => answer.send(encode(&node.forwards.grant_claim(from.tag(), id))),
        failover::Request::Unused(never) => match never {},
        failover::Request::Fence(last) => send_later(answer, async move {
            let report = timeout(node.lock_wait_max(), node.participant.ledger.fence(last)).await.ok()??;
            Some(encode(&report))
        }),
        failover::Request::Reoffer(offer) => {
            serve_failover(node, from, failover::Request::ReofferUntil(offer, u64::MAX), answer)
        }
        failover::Request::ReofferUntil(..) if node.may_miss_reset(from.tag()) => answer.send(Vec::new()),
        failover::Request::ReofferUntil(offer, cutoff_ms) => {
            node.write_gate.note_writer(from.tag());
            let offer = SecondOffers { sender: from.tag(), offers: vec![*offer], reads: Vec::new(), cutoff_ms };
            send_later(answer, async move { Some(encode(&vote_in(&node.participant.vote_again(offer, None).await))) });
        }
    }
}

/// Coordinates operations for another node.
fn run_forwarded(
    coordinator: Arc<Coordinator>,
    mut operations: Vec<Operation>,
    caller: Caller<'static>,
    ticket: Option<Arc<Ticket>>,
    mut answer: Responder,
) {
    // The operations carry contexts that the sender has read, so they count as in flight here from now on.
    let epoch = coordinator.replica.in_flight.enter();
    spawn(async move {
        let _epoch = epoch;
        coordinator.receive(&mut operations);
        let running = std::pin::pin!(coordinator.run_here(operations, Caller { ticket: ticket.as_ref(), ..caller }));
        let outcomes = answer.with_progress(running).await;
        let mut response = forward::answer_body(&outcomes);
        ticket.as_ref().inspect(|ticket| ticket.mark(&mut response));
        answer.send(response);
    });
}

/// Like [`run_forwarded`], for the writes of several connections.
fn run_shared(coordinator: Arc<Coordinator>, operations: Vec<Operation>, ticket: Arc<Ticket>, mut answer: Responder) {
    let epoch = coordinator.replica.in_flight.enter();
    spawn(async move {
        let _epoch = epoch;
        let outcomes = answer.with_progress(std::pin::pin!(coordinator.run_shared_here(operations, &ticket))).await;
        let mut response = forward::answer_body(&outcomes);
        ticket.mark(&mut response);
        answer.send(response);
    });
}

/// Reports progress until a response with copies is ready, and sends it.
fn send_later(mut answer: Responder, response: impl Future<Output = Option<Vec<u8>>> + Send + 'static) {
    let response = boxed(response);
    spawn(async move {
        let body = answer.with_progress(response).await;
        answer.send_copies(body.unwrap_or_default()).await;
    });
}

fn read<T: serde::de::DeserializeOwned>(body: &Bytes) -> Result<T, Damaged> {
    decode(body).ok_or(Damaged::Malformed(std::any::type_name::<T>()))
}

fn warn_if_unreadable(from: NodeId, served: Result<(), Damaged>) {
    if let Err(damage) = served {
        tracing::warn!(%from, %damage, "ignored an unreadable frame from a peer; check whether that node runs another release");
    }
}
