//! Sends a [segment](super::segment) to its [executor](crate::coordinator::transaction::routing), and collects the
//! replies. The segment's commands then pass through this batch without running, so that the statistics, the slow log
//! and `CLIENT REPLY` treat them like any others.
//!
//! # Contract
//! - A segment that may have had an effect never runs again. If its response is lost, its replies come from the
//!   [ledger](crate::dynamo::ledger). If that cannot tell, its writes return `NOQUORUM`.
//! - A segment that has certainly had no effect runs on this node instead.
//! - A blocking pop whose outcome stays unknown keeps waiting, because its elements are put back.
//! - A transaction that the failure of another node has aborted runs again, so that its client sees no error. The batch
//!   has consumed its session's queue and watches by then, so further attempts run in a [proxy].

use super::message::{self, Header, Ran, Repeatable, Shape, Verdict};
use super::segment::Segment;
use super::{Presence, RequestBatch, blocking, proxy};
use crate::command::table::{self, Found, flag};
use crate::command::{failure, script};
use crate::coordinator::forwards::{Effects, Forwarded};
use crate::coordinator::request::read_budget::ReadBudget;
use crate::coordinator::request::waits::Waits;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::policy::Policy;
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::failover::Fate;
use crate::dynamo::message::operation::Failure;
use crate::peer::frame::PROGRESS_MAX;
use crate::peer::link::Link;
use crate::resp::encode::Protocol;
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::session::transaction::Watched;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

impl<P: Presence + Sync> RequestBatch<'_, P> {
    /// Whether transactions may run outside the connection's session. A subscriber's own messages and the output
    /// of `MONITOR` have to stay in order with the replies.
    pub(super) fn may_copy_session(&self) -> bool {
        !self.session.is_listening() && !self.server.clients.is_watched() && !self.server.is_loading()
    }

    /// Whether transactions may run on other nodes.
    pub(super) fn may_delegate(&self) -> bool {
        !self.server.coordinator.is_single_node() && self.may_copy_session()
    }

    /// Runs the segment that `find` makes of the requests from a command on. Returns false if this batch has to run the
    /// command itself.
    pub(super) async fn delegate(&mut self, next: usize, find: impl Fn(&mut Self, usize) -> Option<Segment>) -> bool {
        let (server, first) = (self.server, self.order[next]);
        let coordinator = &server.coordinator;
        self.session.scope.databases = coordinator.databases();
        let policy = coordinator.session_policy(self.session.stored(), (self.session.scope.r, self.session.scope.w));
        // Without overlapping quorums, a client sees its own writes only if they all run on its node.
        while policy.quorums_overlap()
            && let Some(segment) = find(self, first)
        {
            // Only this node can track the reads, and invalidate the client's own writes before their replies.
            let executor = match segment.is_portable() && self.session.tracking.is_none() {
                true => coordinator.routing.choose_executor(&segment.keys, self.session.stored(), policy.w).await,
                false => None,
            };
            if executor.is_none() && segment.shape != Shape::Mixed {
                self.keep_for_retry(&segment);
                break;
            }
            self.read_clock();
            self.show(self.pending[first].found);
            let is_runnable = segment.totals.scripts == 0 || self.can_delegate_scripts(&segment).await;
            let scripts_started = (segment.totals.scripts > 0).then(Instant::now);
            let mut verdict = match executor {
                Some(executor) if is_runnable => self.forward(&executor, &segment, policy).await,
                _ => Verdict::Declined,
            };
            self.lost_run = scripts_started
                .filter(|_| matches!(verdict, Verdict::Declined))
                .and_then(|started| server.scripts.inherit_run(&self.session.caller, started));
            // A draft that is declined gets a second attempt, with locks.
            for _ in 0..2 {
                if matches!(verdict, Verdict::Declined) && segment.shape == Shape::Mixed {
                    verdict = if is_runnable {
                        Box::pin(self.run_here(self.copy_of(&segment))).await
                    } else {
                        Verdict::Split
                    };
                }
            }
            self.now_ms = coordinator.now_ms();
            match verdict {
                Verdict::Declined => {
                    if segment.shape == Shape::Mixed {
                        self.mixes_from = segment.positions.end;
                    }
                    self.keep_for_retry(&segment);
                    break;
                }
                Verdict::Split => {
                    self.mixes_from = self.mixes_from.max(segment.positions.end);
                    if segment.shape == Shape::Scripts {
                        self.shares_scripts_from = segment.positions.end;
                    }
                    continue;
                }
                Verdict::Refused(line) => {
                    self.isolation.end = next + segment.positions.len();
                    for pending in &mut self.pending[segment.positions] {
                        pending.refusal = Some(Box::new(Reply::error(line.as_str())));
                    }
                }
                Verdict::InDoubt(line) => {
                    self.ready_replies = self.errors(&segment, &Reply::Error(line), &Failure::InDoubt).into();
                }
                Verdict::Ran(Ran { replies, lookups: (hits, misses), .. }) => {
                    self.lookups.hits += hits;
                    self.lookups.misses += misses;
                    self.ready_replies = replies.into();
                }
            }
            return true;
        }
        false
    }

    /// Checks the scripts, and caches them here so that `EVALSHA` still finds them after their executor has restarted.
    async fn can_delegate_scripts(&self, segment: &Segment) -> bool {
        for Request { arguments } in self.requests_of(segment) {
            if let Found::Command(entry) = table::find(arguments)
                && entry.command.runs_script()
                && !script::is_runnable(self.server, self.session, entry, arguments).await
            {
                return false;
            }
        }
        // An executor reports progress only for a limited time, and a script may have to start again.
        Duration::from_millis(self.server.config.load().script_timeout_ms) <= PROGRESS_MAX / 2
    }

    async fn forward(&mut self, executor: &Link, segment: &Segment, policy: Policy) -> Verdict {
        let coordinator = &self.server.coordinator;
        let (shape, delivery) = match segment.shape {
            Shape::Attempt { has_blocked }
                if self.pending[segment.positions.start].found.is_some_and(blocking::is_pop) =>
            {
                let delivery = coordinator.deliveries.begin(Some(executor.peer().tag()));
                (Shape::Pop { has_blocked, id: delivery.id }, Some(delivery))
            }
            shape => (shape, None),
        };
        let effects = match segment.totals.writes > 0 {
            // A record shows only that the writes are on a majority.
            _ if policy.n < 3 || policy.w > policy.n / 2 + 1 => Effects::Unrecorded,
            true => Effects::Recorded(RequestKind::TaggedExecute),
            false => Effects::None,
        };
        self.session.caller.flush_messages(&coordinator.pubsub, executor.peer()).await;
        let since = Instant::now();
        let (id, forwarded, receipt) = coordinator
            .routing
            .forward(executor, self.encode(segment, shape), effects, (&segment.keys, self.session.stored()))
            .await;
        self.session.caller.waits.add(Waits::for_peers(since, Some(executor.peer().tag())));
        let recorded = matches!(forwarded, Forwarded::Lost(..)).then_some(id);
        let mut verdict = match forwarded {
            Forwarded::Answered(body) => message::decode_response(&body),
            Forwarded::Lost(..) if is_broken(Mutation::RepeatsLostForward) => Some(Verdict::Declined),
            Forwarded::Lost(fates, _) => match &fates[..] {
                [Fate::NotRun] => Some(Verdict::Declined),
                [Fate::Ran(record)] => {
                    match receipt {
                        Some(receipt) => self.session.caller.acks.note_receipt(receipt),
                        None => self.session.caller.acks.note_ended(usize::from(policy.n / 2)),
                    }
                    message::decode_record(record, segment.shape).map(Verdict::Ran)
                }
                _ => None,
            },
        };
        match (delivery, &mut verdict) {
            (Some(mut delivery), Some(Verdict::Ran(ran))) if ran.popped.is_some() => {
                delivery.popped = ran.popped.take().map(|popped| *popped);
                self.delivery = Some(delivery);
            }
            (None, _) | (_, None | Some(Verdict::InDoubt(_))) => {}
            (Some(delivery), _) => delivery.settle(),
        }
        let mut ran = match verdict {
            Some(Verdict::Ran(ran)) => ran,
            Some(verdict) => return verdict,
            _ if segment.totals.writes == 0 => return Verdict::Declined,
            _ => {
                let failed = if matches!(shape, Shape::Pop { .. }) { Failure::Aborted } else { Failure::ForwardLost };
                let replies = self.errors(segment, &failure::reply(failed.clone()), &failed);
                return Verdict::Ran(Ran { replies, ..Ran::default() });
            }
        };
        self.session.caller.publish_relayed(&coordinator.pubsub, &ran.relayed.messages, recorded);
        self.session.caller.acks.note_relayed(std::mem::take(&mut ran.relayed));
        Verdict::Ran(ran)
    }

    fn encode(&self, segment: &Segment, shape: Shape) -> Vec<u8> {
        let (session, requests, has_scripts) = (&*self.session, self.requests_of(segment), segment.totals.scripts > 0);
        let user = Some(&*session.user).filter(|user| has_scripts && !user.is_unlimited());
        let header = Header {
            shape,
            keys: segment.keys.to_vec(),
            databases: session.scope.databases,
            database: session.scope.database,
            quorums: (session.scope.r, session.scope.w),
            is_resp3: session.protocol == Protocol::Resp3,
            no_touch: session.client.no_touch.load(Relaxed),
            user: user.map(|user| user.name.clone()),
            fingerprint: has_scripts.then(|| message::fingerprint(self.server, user, requests.iter().copied())),
            watched: self.watched_by(segment),
        };
        message::encode_request(&header, &requests)
    }

    fn watched_by(&self, segment: &Segment) -> Vec<Watched> {
        if segment.totals.has_exec { self.session.watches.to_vec() } else { Vec::new() }
    }

    /// The replies of a segment that has failed as a whole. Its reads have changed nothing, so they report only the cause.
    fn errors(&self, segment: &Segment, error: &Reply, cause: &Failure) -> Vec<Reply> {
        let (mut replies, mut is_queueing) = (Vec::new(), false);
        for pending in &self.pending[segment.positions.clone()] {
            is_queueing = (is_queueing || pending.opens_queue()) && !pending.runs_queue();
            if !is_queueing && !segment.postpones(pending) {
                replies.push(if pending.is(flag::READONLY) {
                    failure::reply_to_read(cause.clone())
                } else {
                    error.clone()
                });
            }
        }
        replies
    }

    fn copy_of(&self, segment: &Segment) -> Repeatable {
        let requests = self.requests_of(segment).into_iter().cloned().collect();
        Repeatable { shape: segment.shape, requests, watched: self.watched_by(segment) }
    }

    /// Prepares for an abort of the segment that this batch is about to run. Scripts and blocking commands make their own
    /// attempts.
    fn keep_for_retry(&mut self, segment: &Segment) {
        self.repeatable = match segment.shape {
            Shape::Commands => Some(Repeatable::COMMANDS),
            Shape::Exec => Some(self.copy_of(segment)),
            _ => None,
        };
    }

    /// Commits the open transaction, if there is one, and repeats it if it aborts.
    pub(super) async fn commit_or_retry(&mut self) {
        let repeatable = self.repeatable.take().zip(self.isolation.positions());
        if repeatable.is_some() {
            self.isolation.failure = None;
        }
        self.isolation.commit(&mut self.pending).await;
        if let Some((repeatable, positions)) = repeatable.filter(|_| self.isolation.failure == Some(Failure::Aborted)) {
            Box::pin(self.retry(repeatable, positions)).await;
        }
    }

    async fn retry(&mut self, mut repeatable: Repeatable, positions: Range<usize>) {
        if repeatable.requests.is_empty() {
            repeatable.requests = self.requests[positions.clone()].to_vec();
        }
        let deadline = Instant::now() + self.server.coordinator.lock_wait_max();
        let replies = loop {
            match self.run_here(repeatable.clone()).await {
                Verdict::Declined if Instant::now() < deadline => {}
                Verdict::Ran(Ran { mut replies, .. }) if repeatable.shape == Shape::Exec && replies[0] == Reply::Ok => {
                    break vec![Reply::Array(replies.split_off(1))];
                }
                Verdict::Ran(ran) => break ran.replies,
                Verdict::InDoubt(line) => break vec![Reply::Error(line); positions.len()],
                _ => return,
            }
        };
        self.pending[positions].iter_mut().zip(replies).for_each(|(pending, reply)| pending.reply = Some(reply));
    }

    /// Runs a transaction in a copy of the session.
    async fn run_here(&self, Repeatable { shape, requests, watched }: Repeatable) -> Verdict {
        let mut session = self.session.for_script();
        (session.is_script, session.read_budget) = (false, ReadBudget::new(self.session.read_budget.holder.clone()));
        session.watches.replace(watched);
        proxy::run(self.server, &mut session, shape, requests).await
    }
}
