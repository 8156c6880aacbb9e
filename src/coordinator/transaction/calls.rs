//! Sends the requests of transactions to several nodes at once, this node included, and collects their responses.

use super::participant::Participant;
use crate::coordinator::previous_release;
use crate::coordinator::request::placement::has_full_link;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::transaction::{Request, Response, decode, encode};
use crate::dynamo::standing::Standing;
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use crate::peer::link::CallError;
use crate::runtime::env::{boxed, poll_once, spawn};
use crate::runtime::offload;
use crate::util::codec::body::Body;
use bytes::Bytes;
use smallvec::SmallVec;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::{Instant, timeout_at};

/// Receives the response to a request.
pub type Respond = Box<dyn FnOnce(Response) + Send>;

/// The body of a frame with a request or response. A large one is sent in chunks, and does not delay other frames.
/// Small ones overtake large values, but keep their order among themselves.
pub fn frame_body(encoded: Vec<u8>) -> Body {
    if !offload::is_large(0, encoded.len()) {
        return Body::from(encoded).unordered();
    }
    let mut body = Body::default();
    body.put(&encoded.into());
    body.overtakable()
}

/// Starts work that may turn out to be large. It runs on the caller's task until it has to wait, which keeps the
/// requests of one link in order, and often saves a task.
pub fn spawn_work(work: impl Future<Output = ()> + Send + 'static) {
    let mut work = boxed(async move { offload::scope(pin!(work)).await });
    if poll_once(&mut work).is_none() {
        spawn(work);
    }
}

/// A response that may still be encoded. Decoding it on the link's task would delay the responses behind it.
enum Arrived {
    Decoded(Response),
    Encoded(Bytes),
}

/// One round of requests. A request that fails or is late counts as [`Response::Refused`].
pub struct Calls<'a> {
    participant: &'a Arc<Participant>,
    view: &'a View,
    /// When the round ends.
    pub deadline: Instant,
    /// How long another node may be silent.
    silence_max: Duration,
    /// The nodes that have not responded yet. The channel holds at most one response from each.
    pub pending: SmallVec<[u16; 8]>,
    sender: UnboundedSender<(u16, Arrived)>,
    receiver: UnboundedReceiver<(u16, Arrived)>,
}

impl<'a> Calls<'a> {
    /// Starts a round that lasts at most this long.
    pub fn new(participant: &'a Arc<Participant>, view: &'a View, time: Duration) -> Calls<'a> {
        let ((sender, receiver), deadline) = (unbounded_channel(), Instant::now() + time);
        Calls { participant, view, deadline, silence_max: time, pending: SmallVec::new(), sender, receiver }
    }

    /// Lets the round last longer while the nodes report progress, by at most `time` or [`PROGRESS_MAX`].
    pub fn extended(self, time: Duration) -> Calls<'a> {
        Calls { deadline: self.deadline + time.min(PROGRESS_MAX), ..self }
    }

    /// Sends a request to a node that has none pending.
    pub fn send(&mut self, to: u16, request: Request) {
        match usize::from(to) == self.view.me {
            true => self.send_here(request),
            false => self.send_to_all(&[to], &request),
        }
    }

    /// Sends one request to several nodes, and encodes it only once.
    pub fn send_to_all(&mut self, nodes: &[u16], request: &Request) {
        let (view, mut encoded) = (self.view, None::<Body>);
        let pops = match (request, request.proposed()) {
            (&Request::OfferChecked(group, _), _) | (_, Some((group, _))) => self.participant.pops(&|id| id == group),
            // This offer does not name its group.
            (Request::OfferAgain(offer), _) => self.participant.pops(&|id| id.executor == offer.sender),
            _ => Vec::new(),
        };
        for &to in nodes {
            if usize::from(to) == view.me {
                self.send_here(request.clone());
                continue;
            }
            let (node, respond) = (view.node(to), self.expect(to));
            match node.link.as_ref().filter(|_| node.is_reachable()) {
                Some(link) => {
                    let body = if !pops.is_empty()
                        && previous_release::is_upgraded(link)
                        && pops.iter().any(|(pop, _)| pop.other_acceptors().any(|other| other == node.tag))
                    {
                        frame_body(encode(&(DATA, RequestKind::TransactionWithPops as u8, &pops, request)))
                    } else {
                        let body = encoded.take().unwrap_or_else(|| frame_body(request.body()));
                        encoded = (nodes.last() != Some(&to)).then(|| body.clone());
                        body
                    };
                    let done =
                        move |body: Result<Bytes, CallError>| respond(Arrived::Encoded(body.unwrap_or_default()));
                    link.call(body, self.silence_max, Box::new(done));
                }
                None => respond(Arrived::Decoded(Response::Refused)),
            }
        }
    }

    fn send_here(&mut self, request: Request) {
        let respond = self.expect(self.view.me as u16);
        self.participant.serve(request, Box::new(move |response| respond(Arrived::Decoded(response))));
    }

    /// Marks a node as pending, and returns the function that delivers its response.
    fn expect(&mut self, from: u16) -> impl FnOnce(Arrived) + Send + use<> {
        let sender = self.sender.clone();
        self.pending.push(from);
        // The round may be over by then.
        move |response| drop(sender.send((from, response)))
    }

    /// The next response. Returns `None` if none is pending, or none arrives before `until`.
    pub async fn next_before(&mut self, until: Instant) -> Option<(u16, Response)> {
        if self.pending.is_empty() {
            return None;
        }
        let (from, response) = timeout_at(until.min(self.deadline), self.receiver.recv()).await.ok()??;
        self.pending.retain(|node| *node != from);
        let response = match response {
            Arrived::Decoded(response) => response,
            Arrived::Encoded(body) => {
                offload::begin_if(offload::is_large(0, body.len())).await;
                decode(&body).unwrap_or(Response::Refused)
            }
        };
        Some((from, response))
    }

    pub async fn next(&mut self) -> Option<(u16, Response)> {
        self.next_before(self.deadline).await
    }

    /// Shortens a round that has enough responses. It no longer waits for nodes that are suspected to be down, or
    /// that are behind a congested link.
    pub fn wait_only_for_stragglers(&mut self, extra: Duration) {
        let is_backlogged =
            |node: u16| self.view.node(node).standing() == Standing::Lagging || has_full_link(self.view, node);
        self.pending.retain(|node| !self.view.node(*node).health.is_suspected() && !is_backlogged(*node));
        self.deadline = self.deadline.min(Instant::now() + self.participant.peers.straggler_wait() + extra);
    }
}

impl Participant {
    /// Sends one request and waits for its response.
    pub async fn call(self: &Arc<Self>, view: &View, to: u16, request: Request, time: Duration) -> Response {
        let mut calls = Calls::new(self, view, time);
        calls.send(to, request);
        calls.next().await.map_or(Response::Refused, |(_, response)| response)
    }

    /// Sends a request that has no response to some nodes.
    pub(super) fn send_one_way(self: &Arc<Self>, view: &View, nodes: impl Iterator<Item = u16>, request: &Request) {
        for to in nodes.map(usize::from) {
            match &view.nodes[to].link {
                Some(link) => link.tell(frame_body(request.body())),
                None if to == view.me => self.serve(request.clone(), Box::new(drop)),
                None => {}
            }
        }
    }
}
