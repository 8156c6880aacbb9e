//! The origin's side of the [ledger](crate::dynamo::ledger): numbers the forwarded requests, and finds out what has
//! become of them if their target fails.
//!
//! # Contract
//! - A forward ends exactly once. Its target's response counts until then, so a false suspicion causes no error.
//! - A forward whose call has failed ends once its fate is certain or cannot be found, and at the latest after the
//!   longest wait for a lock.

use super::first_homes::FirstHomes;
use super::ledger::SharedLedger;
use super::peers::Peers;
use crate::domain::causality::NodeTag;
use crate::dynamo::ledger::{Absent, conclude};
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::failover::{Fate, IN_DOUBT, Report, Request, put_trailer};
use crate::dynamo::message::forward::EarlyOutcomes;
use crate::dynamo::message::transaction::{RequestId, decode};
use crate::membership::view::Node;
use crate::peer::handshake::Level;
use crate::peer::link::{CallError, Link};
use crate::runtime::env::{catch_panic, random_u64, spawn};
use crate::util::codec::body::Body;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

/// The pause before the nodes are asked again about a request whose fate is open.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The number of settled pops that are remembered for each target.
const SETTLED_POPS_MAX: usize = 4096;

/// What a forward may change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Effects {
    /// It only reads, so it can always be repeated.
    None,
    /// Its writes are recorded if it is sent as this kind of request.
    Recorded(RequestKind),
    /// Its writes leave no record.
    Unrecorded,
}

/// How a forward has ended.
pub enum Forwarded {
    /// The target has responded.
    Answered(Bytes),
    /// The fate of each request, and the nodes that have a record of any of them.
    Lost(Vec<Fate>, Vec<NodeTag>),
}

/// The forwards for which this node is waiting.
pub struct Forwards {
    peers: Peers,
    first_homes: Arc<FirstHomes>,
    ledger: Arc<SharedLedger>,
    streams: Mutex<BTreeMap<NodeTag, Stream>>,
}

/// The forwards to one target.
#[derive(Default)]
struct Stream {
    id: u64,
    next: u64,
    /// The requests below this number may be fenced, so they can no longer be claimed.
    fenced_below: u64,
    /// The forwards by the number of their first request.
    waiting: BTreeMap<u64, Waiting>,
    is_being_resolved: bool,
    /// The latest blocking pops whose elements the target must not put back.
    settled_pops: VecDeque<u64>,
}

struct Waiting {
    count: u64,
    effects: Effects,
    sent: Instant,
    absent: Absent,
    /// When the call failed, or returned a response that was in doubt.
    failed: Option<Instant>,
    /// That response. It counts unless the other nodes know better.
    doubtful_response: Option<Bytes>,
    /// Weak, because the callback refers to the coordinator. The call owns it, and then a task if the call has failed.
    done: Weak<Done>,
    early: Option<OnEarlyOutcomes>,
    /// Ends that task when it is dropped.
    _keeper: Option<oneshot::Sender<()>>,
}

/// Receives the outcomes that a target sends ahead of its response. It must not keep the coordinator alive.
pub(super) type OnEarlyOutcomes = Arc<dyn Fn(EarlyOutcomes) + Send + Sync>;

type OnEnd = Box<dyn FnOnce(Forwarded) + Send>;

type Done = Mutex<Option<OnEnd>>;

/// The nodes' responses to a fence, each with the time since which it is complete.
type Reports = Vec<(NodeTag, Option<(Instant, Report)>)>;

impl Waiting {
    fn end(self, fate: Fate) {
        self.finish(Forwarded::Lost(vec![fate; self.count as usize], Vec::new()));
    }

    fn finish(&self, result: Forwarded) {
        if let Some(done) = self.done.upgrade().and_then(|done| done.lock().take()) {
            done(result);
        }
    }

    /// The fates of the requests from `first` on, and the nodes that have records of them.
    fn fates(&self, first: u64, target: NodeTag, reports: &Reports) -> (Vec<Fate>, Vec<NodeTag>) {
        let (mut fates, mut holders) = (Vec::new(), Vec::new());
        for number in first..first + self.count {
            let (mut of_target, mut of_others) = (None, Vec::new());
            for (node, report) in reports {
                let fate = report.as_ref().filter(|(since, _)| *since <= self.sent).map(|(_, Report { fates, .. })| {
                    fates.binary_search_by_key(&number, |entry| entry.0).map_or(&Fate::NotRun, |at| &fates[at].1)
                });
                if matches!(fate, Some(Fate::Ran(_))) && !holders.contains(node) {
                    holders.push(*node);
                }
                if *node == target {
                    let has_given_up = self.doubtful_response.is_some() && !fate.is_some_and(Fate::is_certain);
                    of_target = if has_given_up { Some(&Fate::Unknown) } else { fate };
                } else if !self.absent.contains(node) {
                    of_others.push(fate);
                }
            }
            fates.push(conclude(of_target, &of_others));
        }
        (fates, holders)
    }
}

impl Forwards {
    pub(super) fn new(peers: Peers, first_homes: Arc<FirstHomes>, ledger: Arc<SharedLedger>) -> Arc<Forwards> {
        Arc::new(Forwards { peers, first_homes, ledger, streams: Mutex::default() })
    }

    /// Sends a frame with `count` requests, and returns the ID of the first. `done` must not block.
    pub(super) fn send(
        self: &Arc<Self>,
        link: &Link,
        request: (Body, usize, Effects),
        absent: Absent,
        time: Duration,
        done: OnEnd,
    ) -> RequestId {
        self.send_with(link, request, absent, time, (None, done))
    }

    /// Like [`Forwards::send`], for a frame whose requests may end one by one.
    pub(super) fn send_with(
        self: &Arc<Self>,
        link: &Link,
        (mut body, count, effects): (Body, usize, Effects),
        mut absent: Absent,
        time: Duration,
        (early, done): (Option<OnEarlyOutcomes>, OnEnd),
    ) -> RequestId {
        if !absent.is_empty() && !self.peers.membership.all_support(Level::V6) {
            absent.clear();
        }
        let (target, sent, count) = (link.peer().tag(), Instant::now(), count as u64);
        let done = Arc::new(Mutex::new(Some(done)));
        let id = {
            let mut streams = self.streams.lock();
            let stream = streams.entry(target).or_insert_with(|| Stream { id: random_u64(), ..Stream::default() });
            let number = stream.next;
            stream.next += count;
            let floor = stream.waiting.first_key_value().map_or(number, |(first, _)| *first);
            stream.waiting.insert(
                number,
                Waiting {
                    count,
                    effects,
                    sent,
                    absent: absent.clone(),
                    failed: None,
                    doubtful_response: None,
                    done: Arc::downgrade(&done),
                    early,
                    _keeper: None,
                },
            );
            RequestId { stream: stream.id, number, floor }
        };
        match effects {
            Effects::Recorded(kind) if absent.is_empty() => put_trailer(&mut body, kind, &id),
            Effects::Recorded(kind) => put_trailer(&mut body, kind, &(id, absent)),
            Effects::None | Effects::Unrecorded => {}
        }
        let forwards = Arc::downgrade(self);
        let responded = move |result| {
            if let Some(forwards) = forwards.upgrade() {
                forwards.responded(target, id.number, result, done);
            }
        };
        link.call_from(sent, body, time, Box::new(responded));
        id
    }

    fn responded(self: &Arc<Self>, target: NodeTag, number: u64, result: Result<Bytes, CallError>, done: Arc<Done>) {
        let mut streams = self.streams.lock();
        let Some(stream) = streams.get_mut(&target) else { return };
        let Some(waiting) = stream.waiting.remove(&number) else { return };
        if result == Err(CallError::Late)
            && let Some(node) = self.peers.glance().nodes.iter().find(|node| node.tag == target)
        {
            node.health.late();
            node.health.heard(waiting.sent.elapsed());
        }
        let doubtful_response =
            result.as_ref().ok().filter(|body| body.first() == Some(&IN_DOUBT)).map(|body| body.slice(1..));
        let is_open = doubtful_response.is_some() || matches!(result, Err(CallError::Late | CallError::Lost));
        if is_open && matches!(waiting.effects, Effects::Recorded(_)) {
            let (keeper, ended) = oneshot::channel();
            spawn(async move { drop((ended.await, done)) });
            stream.waiting.insert(
                number,
                Waiting { failed: Some(Instant::now()), doubtful_response, _keeper: Some(keeper), ..waiting },
            );
            return self.start_resolving(target, stream);
        }
        drop(streams);
        match result {
            // A node that is still starting sends an empty response.
            Ok(body) if !body.is_empty() => waiting.finish(Forwarded::Answered(doubtful_response.unwrap_or(body))),
            Err(CallError::Late | CallError::Lost) if waiting.effects != Effects::None => waiting.end(Fate::Unknown),
            _ => waiting.end(Fate::NotRun),
        }
    }

    /// Passes on the outcomes that a target has sent ahead of its response, unless the forward has ended.
    pub(super) fn take_early(&self, target: NodeTag, outcomes: EarlyOutcomes) {
        let streams = self.streams.lock();
        let stream = streams.get(&target).filter(|stream| stream.id == outcomes.id.stream);
        let early = stream.and_then(|stream| stream.waiting.get(&outcomes.id.number)?.early.clone());
        drop(streams);
        if let Some(early) = early {
            early(outcomes);
        }
    }

    /// Whether a target may write without a record. If so, the forward is never repeated.
    pub(super) fn grant_claim(&self, target: NodeTag, id: RequestId) -> bool {
        let mut streams = self.streams.lock();
        let Some(stream) = streams.get_mut(&target).filter(|stream| stream.id == id.stream) else { return false };
        let Some(waiting) = stream.waiting.get_mut(&id.number) else { return false };
        if waiting.failed.is_none() && id.number >= stream.fenced_below {
            waiting.effects = Effects::Unrecorded;
        }
        waiting.effects == Effects::Unrecorded
    }

    /// Records that this node has received the elements of a forwarded pop, or knows that it has taken none.
    pub fn settle_pop(&self, target: NodeTag, id: RequestId) {
        if let Some(stream) = self.streams.lock().get_mut(&target) {
            stream.settled_pops.truncate(SETTLED_POPS_MAX - 1);
            stream.settled_pops.push_front(id.number);
        }
    }

    /// Whether a pop is [settled](Forwards::settle_pop), or `None` if it may be about to be.
    pub(super) fn is_pop_settled(&self, target: NodeTag, id: RequestId) -> Option<bool> {
        let streams = self.streams.lock();
        let Some(stream) = streams.get(&target).filter(|stream| stream.id == id.stream) else { return Some(false) };
        (!stream.waiting.contains_key(&id.number) && !stream.is_being_resolved)
            .then(|| stream.settled_pops.contains(&id.number))
    }

    /// Takes over from targets that fall silent, without waiting for their calls to time out. It never returns.
    pub(super) async fn watch(self: &Arc<Self>) {
        loop {
            let changed = self.first_homes.changed.notified();
            for (target, stream) in &mut *self.streams.lock() {
                if stream
                    .waiting
                    .values()
                    .next_back()
                    .is_some_and(|last| self.first_homes.is_replaceable(*target, &last.absent))
                {
                    self.start_resolving(*target, stream);
                }
            }
            changed.await;
        }
    }

    fn start_resolving(self: &Arc<Self>, target: NodeTag, stream: &mut Stream) {
        if !std::mem::replace(&mut stream.is_being_resolved, true) {
            let forwards = self.clone();
            spawn(async move {
                while catch_panic(forwards.resolve(target)).await.unwrap_or(true) {
                    sleep(POLL_INTERVAL).await;
                }
            });
        }
    }

    /// Makes one attempt to end the forwards to a target that has failed. Returns false if there were none.
    async fn resolve(&self, target: NodeTag) -> bool {
        let Some((last, oldest)) = self.choose_fence(target) else { return false };
        let reports = match oldest {
            Some(oldest) => self.fence(target, last, oldest).await,
            None => Reports::new(),
        };
        let mut ended = Vec::new();
        if let Some(stream) = self.streams.lock().get_mut(&target) {
            for number in stream.waiting.range(..=last.number).map(|(number, _)| *number).collect::<Vec<_>>() {
                let waiting = &stream.waiting[&number];
                let (fates, holders) = match waiting.effects {
                    Effects::None => (vec![Fate::NotRun; waiting.count as usize], Vec::new()),
                    Effects::Recorded(_) => waiting.fates(number, target, &reports),
                    Effects::Unrecorded => continue,
                };
                let is_certain = fates.iter().all(Fate::is_certain);
                let is_final = match waiting.failed {
                    Some(failed) => !fates.contains(&Fate::Pending) || failed.elapsed() >= self.peers.lock_wait_max(),
                    None => is_certain,
                };
                if is_final {
                    // Once the entry is gone, a late response would drop the callback.
                    let done = waiting.done.upgrade();
                    let response = waiting.doubtful_response.clone().filter(|_| !is_certain);
                    let result = response.map_or(Forwarded::Lost(fates, holders), Forwarded::Answered);
                    ended.extend(stream.waiting.remove(&number).map(|waiting| (waiting, result, done)));
                }
            }
        }
        ended.into_iter().for_each(|(waiting, result, _done)| waiting.finish(result));
        true
    }

    /// The last request to resolve, and when the oldest recorded write up to it was sent.
    fn choose_fence(&self, target: NodeTag) -> Option<(RequestId, Option<Instant>)> {
        let mut streams = self.streams.lock();
        let stream = streams.get_mut(&target)?;
        let is_due = |one: &Waiting| {
            one.failed.is_some()
                || (one.effects != Effects::Unrecorded && self.first_homes.is_replaceable(target, &one.absent))
        };
        let end = stream.waiting.iter().rfind(|(_, waiting)| is_due(waiting)).map(|(first, last)| first + last.count);
        stream.is_being_resolved = end.is_some();
        let (end, floor) = (end?, *stream.waiting.keys().next()?);
        stream.fenced_below = stream.fenced_below.max(end);
        let writes = stream.waiting.range(..end).filter(|(_, waiting)| matches!(waiting.effects, Effects::Recorded(_)));
        Some((RequestId { stream: stream.id, number: end - 1, floor }, writes.map(|(_, waiting)| waiting.sent).min()))
    }

    /// Fences a stream at all nodes. Returns once the target knows all fates since `oldest`, or all other nodes that are
    /// not lost have responded.
    async fn fence(&self, target: NodeTag, last: RequestId, oldest: Instant) -> Reports {
        let (view, time) = (self.peers.view(), self.peers.request_timeout());
        let (mut reports, mut calls) = (Reports::new(), FuturesUnordered::new());
        for node in view.nodes.iter().filter(|node| !node.is_dead) {
            let at = reports.len();
            reports.push((node.tag, None));
            calls.push(async move {
                let report = match &node.link {
                    Some(_) if !node.standing().is_heard() => None,
                    Some(link) => link.ask(Request::Fence(last).body(), time).await.ok().and_then(|body| decode(&body)),
                    None => timeout(time, self.ledger.fence(last)).await.ok().flatten(),
                };
                (at, report)
            });
        }
        // A target that still responds may know what a lost node would have reported.
        let needs_target = view.index_of_tag(target).is_some_and(|at| view.nodes[at].standing().is_working());
        let is_awaited =
            |node: &&Node| node.tag != target && !node.is_dead && (needs_target || !node.standing().is_lost());
        let mut missing: Vec<NodeTag> = view.nodes.iter().filter(is_awaited).map(|node| node.tag).collect();
        while !missing.is_empty()
            && let Some((at, report)) = calls.next().await
        {
            let Some((report, since)) = report
                .and_then(|report: Report| Instant::now().checked_sub(report.complete_for).map(|at| (report, at)))
            else {
                continue;
            };
            let is_certain = since <= oldest && report.fates.iter().all(|(_, fate)| fate.is_certain());
            reports[at].1 = Some((since, report));
            missing.retain(|node| *node != reports[at].0);
            if reports[at].0 == target && is_certain {
                break;
            }
        }
        reports
    }
}
