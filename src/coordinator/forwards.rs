//! The origin's side of the [ledger](crate::dynamo::ledger): sends the forwarded requests, and asks the other nodes
//! about them if their target fails. [`Outstanding`] decides how each one ends.
//!
//! # Contract
//! - A forward ends exactly once. Its target's response counts until then, so a false suspicion causes no error.
//! - A forward whose call has failed ends once its fate is certain or cannot be found, and at the latest after the
//!   longest wait for a lock.

use super::first_homes::FirstHomes;
use super::ledger::SharedLedger;
use super::peers::Peers;
use crate::domain::causality::NodeTag;
use crate::dynamo::ledger::Absent;
use crate::dynamo::message::failover::{IN_DOUBT, Report, Request, put_trailer};
use crate::dynamo::message::forward::EarlyOutcomes;
use crate::dynamo::message::transaction::{Record, RequestId, decode};
use crate::dynamo::plain_write::outstanding::{Call, Outstanding, Reports};
use crate::dynamo::transaction::receipt::Receipt;
use crate::membership::view::Node;
use crate::peer::link::{CallError, Link};
use crate::runtime::env::{catch_panic, random_u64, spawn};
use crate::util::codec::body::Body;
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

pub use crate::dynamo::plain_write::outstanding::{Effects, Forwarded};

/// The pause before the nodes are asked again about a request whose fate is open.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The forwards for which this node is waiting.
pub struct Forwards {
    peers: Peers,
    first_homes: Arc<FirstHomes>,
    ledger: Arc<SharedLedger>,
    targets: Mutex<BTreeMap<NodeTag, Target>>,
}

struct Target {
    forwards: Outstanding<Instant, Waiter>,
    is_being_resolved: bool,
}

struct Waiter {
    /// Weak, because the callback refers to the coordinator. The call owns it, and then a task if the call has failed.
    done: Weak<Done>,
    early: Option<OnEarlyOutcomes>,
    /// Ends that task when it is dropped.
    keeper: Option<oneshot::Sender<()>>,
}

/// What is known about some requests of a forward before it has ended.
pub(super) enum Early {
    /// The target has sent these outcomes ahead of its response.
    Outcomes(EarlyOutcomes),
    /// This node has accepted a logged draft with these replies, each after the position of its request.
    Accepted { replies: Vec<(usize, Bytes)>, receipt: Option<Receipt> },
}

/// It must not keep the coordinator alive.
pub(super) type OnEarlyOutcomes = Arc<dyn Fn(Early) + Send + Sync>;
type OnEnd = Box<dyn FnOnce(Forwarded) + Send>;

type Done = Mutex<Option<OnEnd>>;

fn finish(done: &Done, result: Forwarded) {
    let done = done.lock().take();
    if let Some(done) = done {
        done(result);
    }
}

impl Forwards {
    pub(super) fn new(peers: Peers, first_homes: Arc<FirstHomes>, ledger: Arc<SharedLedger>) -> Arc<Forwards> {
        Arc::new(Forwards { peers, first_homes, ledger, targets: Mutex::default() })
    }

    /// Sends a frame with `count` requests, and returns the ID of the first. `done` must not block.
    pub(super) fn send(
        self: &Arc<Self>,
        link: &Link,
        (mut body, count, effects): (Body, usize, Effects),
        absent: Absent,
        time: Duration,
        (early, done): (Option<OnEarlyOutcomes>, OnEnd),
    ) -> RequestId {
        let (target, sent, count) = (link.peer().tag(), Instant::now(), count as u64);
        let done = Arc::new(Mutex::new(Some(done)));
        let waiter = Waiter { done: Arc::downgrade(&done), early, keeper: None };
        let new = || Target { forwards: Outstanding::new(random_u64()), is_being_resolved: false };
        let id = self.targets.lock().entry(target).or_insert_with(new).forwards.send(
            (count, effects),
            absent.clone(),
            waiter,
            sent,
        );
        match effects {
            Effects::Recorded(kind) if absent.is_empty() => put_trailer(&mut body, kind, &id),
            Effects::Recorded(kind) => put_trailer(&mut body, kind, &(id, absent)),
            Effects::None | Effects::Unrecorded => {}
        }
        let forwards = Arc::downgrade(self);
        let responded = move |result| {
            if let Some(forwards) = forwards.upgrade() {
                forwards.responded(target, (id, sent), result, done);
            }
        };
        link.call_from(sent, body, time, Box::new(responded));
        id
    }

    fn responded(
        self: &Arc<Self>,
        tag: NodeTag,
        (id, sent): (RequestId, Instant),
        result: Result<Bytes, CallError>,
        done: Arc<Done>,
    ) {
        let mut targets = self.targets.lock();
        let Some(target) = targets.get_mut(&tag) else { return };
        if result == Err(CallError::Late)
            && target.forwards.waiter(id).is_some()
            && let Some(node) = self.peers.glance().nodes.iter().find(|node| node.tag == tag)
        {
            node.health.late();
            node.health.heard(sent.elapsed());
        }
        let call = match result {
            Ok(body) if body.first() == Some(&IN_DOUBT) => Call::InDoubt(body.slice(1..)),
            // A node that is still starting sends an empty response.
            Ok(body) if !body.is_empty() => Call::Answered(body),
            Err(CallError::Late | CallError::Lost) => Call::Unanswered,
            _ => Call::NotStarted,
        };
        if let Some((_waiter, result)) = target.forwards.call_ended(id, call, Instant::now) {
            drop(targets);
            finish(&done, result);
        } else if let Some(waiter) = target.forwards.waiter(id) {
            let (keeper, ended) = oneshot::channel();
            waiter.keeper = Some(keeper);
            spawn(async move { drop((ended.await, done)) });
            self.start_resolving(tag, target);
        }
    }

    /// Passes on the outcomes that a target has sent ahead of its response, unless the forward has ended.
    pub(super) fn take_early(&self, tag: NodeTag, outcomes: EarlyOutcomes) {
        let early =
            self.targets.lock().get_mut(&tag).and_then(|target| target.forwards.waiter(outcomes.id)?.early.clone());
        if let Some(early) = early {
            early(Early::Outcomes(outcomes));
        }
    }

    /// Passes on the replies to this node's own requests, among the records of logged drafts that it has accepted. Two
    /// nodes have logged those writes, so their clients need not wait for the target.
    pub(super) fn take_records<'a>(
        &self,
        tag: NodeTag,
        records: impl Iterator<Item = &'a Record>,
        receipt: Option<&Receipt>,
    ) {
        let (mut records, mut found) = (records.peekable(), Vec::<(OnEarlyOutcomes, Vec<_>)>::new());
        if records.peek().is_some()
            && let Some(target) = self.targets.lock().get(&tag)
        {
            for Record { id, reply } in records {
                let Some(((Waiter { early: Some(early), .. }, at), reply)) =
                    target.forwards.waiter_of_request(*id).zip(reply.clone())
                else {
                    continue;
                };
                match found.last_mut() {
                    Some((last, replies)) if Arc::ptr_eq(last, early) => replies.push((at as usize, reply)),
                    _ => found.push((early.clone(), vec![(at as usize, reply)])),
                }
            }
        }
        found.into_iter().for_each(|(early, replies)| early(Early::Accepted { replies, receipt: receipt.cloned() }));
    }

    /// See [`Outstanding::grant_claim`].
    pub(super) fn grant_claim(&self, tag: NodeTag, id: RequestId) -> bool {
        self.targets.lock().get_mut(&tag).is_some_and(|target| target.forwards.grant_claim(id))
    }

    /// Takes over from targets that fall silent, without waiting for their calls to time out. It never returns.
    pub(super) async fn watch(self: &Arc<Self>) {
        loop {
            let changed = self.first_homes.changed.notified();
            for (tag, target) in &mut *self.targets.lock() {
                if target.forwards.latest_absent().is_some_and(|absent| self.first_homes.is_replaceable(*tag, absent)) {
                    self.start_resolving(*tag, target);
                }
            }
            changed.await;
        }
    }

    fn start_resolving(self: &Arc<Self>, tag: NodeTag, target: &mut Target) {
        if !std::mem::replace(&mut target.is_being_resolved, true) {
            let forwards = self.clone();
            spawn(async move {
                while catch_panic(forwards.resolve(tag)).await.unwrap_or(true) {
                    sleep(POLL_INTERVAL).await;
                }
            });
        }
    }

    /// Makes one attempt to end the forwards to a target that has failed. Returns false if there were none.
    async fn resolve(&self, tag: NodeTag) -> bool {
        let chosen = self.targets.lock().get_mut(&tag).and_then(|target| {
            let chosen = target.forwards.choose_fence(|absent| self.first_homes.is_replaceable(tag, absent));
            target.is_being_resolved = chosen.is_some();
            chosen
        });
        let Some((last, oldest)) = chosen else { return false };
        let reports = match oldest {
            Some(oldest) => self.fence(tag, last, oldest).await,
            None => Reports::new(),
        };
        let mut ended = Vec::new();
        if let Some(target) = self.targets.lock().get_mut(&tag) {
            let resolved = target.forwards.resolve((tag, last), &reports, (Instant::now(), self.peers.lock_wait_max()));
            // Once the lock is released, a late response would drop the callback.
            ended.extend(resolved.into_iter().filter_map(|(waiter, result)| Some((waiter.done.upgrade()?, result))));
        }
        ended.into_iter().for_each(|(done, result)| finish(&done, result));
        true
    }

    /// Fences a stream at all nodes. Returns once the target knows all fates since `oldest`, or all other nodes that are
    /// not lost have responded.
    async fn fence(&self, target: NodeTag, last: RequestId, oldest: Instant) -> Reports<Instant> {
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
        let needs_target = view.node_of_tag(target).is_some_and(|node| node.standing().is_working());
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
