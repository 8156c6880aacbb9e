//! Forwards operations to another coordinator, and takes their outcomes from its response or from the
//! [ledger](crate::dynamo::ledger).

use super::InFlightBatch;
use crate::coordinator::forwards::{Early, Effects, Forwarded, OnEarlyOutcomes};
use crate::coordinator::request::op::{Op, OpState};
use crate::coordinator::request::placement::{policy, reaches, unrelated_outages};
use crate::coordinator::request::waits::Cause;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::failover::Fate;
use crate::dynamo::message::forward::{self};
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::runtime::env::spawn;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

fn forwarded(op: &Op) -> Option<&Operation> {
    if let OpState::Forwarded { operation, .. } = &op.state { operation.as_deref() } else { None }
}

impl InFlightBatch {
    /// Forwards the operations at some positions.
    pub(super) fn forward(self: &Arc<Self>, node: u16, ops: Vec<u32>) {
        let is_shared = self.is_shared && ops.len() > 1;
        // A forwarded read may be large. During an outage, each write names the nodes that its own key can do without.
        if is_shared && (self.only_reads || !unrelated_outages(&self.view, []).is_empty()) {
            return ops.into_iter().for_each(|at| self.forward(node, vec![at]));
        }
        self.coordinator.stats.forwarded.fetch_add(ops.len() as u64, Ordering::Relaxed);
        let (mut body, effects, absent) = {
            let state = self.state.lock();
            let operations = || ops.iter().filter_map(|at| forwarded(&state.ops[*at as usize]));
            let is_recorded = |operation: &Operation| {
                let policy = policy(&self.view, operation);
                operation.kind.needs_first_home()
                    && policy.uses_majorities()
                    && policy.tolerates_a_failure()
                    && self.in_place.is_none()
            };
            let effects = if operations().any(is_recorded) {
                Effects::Recorded(if is_shared { RequestKind::SharedForward } else { RequestKind::TaggedForward })
            } else if operations().all(|one| one.kind.is_read() && policy(&self.view, one).tolerates_a_failure()) {
                Effects::None
            } else {
                Effects::Unrecorded
            };
            let keys = operations().map(|Operation { key, .. }| (key.token(), key.database()));
            (forward::shared_request_body(operations()), effects, unrelated_outages(&self.view, keys))
        };
        if !self.may_leave && !self.only_reads {
            self.coordinator.replica.in_flight.lose_track();
        }
        let link = &self.view.node(node).link;
        if let Some(transaction) = self.in_place {
            transaction.mark_forward(&mut body);
        }
        let (in_flight, epoch, count) = (self.clone(), self.epoch.upgrade(), ops.len());
        let early = matches!(effects, Effects::Recorded(_)).then(|| self.on_early_outcomes(node, ops.clone()));
        let done = move |result| match result {
            Forwarded::Answered(body) => {
                in_flight.view.node(node).health.answered();
                in_flight.take_outcomes(node, &ops, forward::read_answer(&body, count).unwrap_or_default());
            }
            Forwarded::Lost(fates, holders) => {
                // The writes of different connections must not fail together.
                let together = if is_shared { 1 } else { count };
                for (ops, fates) in ops.chunks(together).zip(fates.chunks(together)) {
                    let (in_flight, epoch, holders) = (in_flight.clone(), epoch.clone(), holders.clone());
                    let (ops, fates) = (ops.to_vec(), fates.to_vec());
                    spawn(async move {
                        let (_epoch, outcomes) = (epoch, in_flight.recover_outcomes(&ops, fates, &holders).await);
                        in_flight.take_outcomes(node, &ops, outcomes);
                    });
                }
            }
        };
        let time = self.deadline().saturating_duration_since(Instant::now());
        match link {
            Some(link) => {
                _ = self.coordinator.forwards.send(link, (body, count, effects), absent, time, (early, Box::new(done)))
            }
            None => done(Forwarded::Lost(vec![Fate::NotRun; count], Vec::new())),
        }
    }

    fn on_early_outcomes(self: &Arc<Self>, node: u16, ops: Vec<u32>) -> OnEarlyOutcomes {
        let in_flight = Arc::downgrade(self);
        Arc::new(move |early| {
            let (positions, outcomes): (Vec<usize>, Vec<Outcome>) = match early {
                Early::Outcomes(early) => (early.positions.into_iter().map(|at| at as usize).collect(), early.outcomes),
                Early::Accepted { replies, .. } => {
                    let outcome = |(at, reply)| Some((at, forward::read_answer(&reply, 1).ok()?.pop()?));
                    replies.into_iter().filter_map(outcome).unzip()
                }
            };
            let ops: Option<Vec<u32>> = positions.iter().map(|at| ops.get(*at).copied()).collect();
            if let (Some(in_flight), Some(ops)) = (in_flight.upgrade(), ops) {
                in_flight.take_outcomes(node, &ops, outcomes);
            }
        })
    }

    /// The outcomes of a forward that got no response. A write that has run may be on only one node, so it is first
    /// brought to its quorum.
    async fn recover_outcomes(&self, ops: &[u32], fates: Vec<Fate>, holders: &[NodeTag]) -> Vec<Outcome> {
        let (mut keys, mut w, mut sync) = (Vec::new(), 0, false);
        for (at, fate) in ops.iter().zip(&fates) {
            if let (Some(operation), Fate::Ran(_)) = (forwarded(&self.state.lock().ops[*at as usize]), fate) {
                let policy = policy(&self.view, operation);
                (w, sync) = (w.max(policy.w), sync || policy.dw > 0);
                keys.push(operation.key.clone());
            }
        }
        let is_stored =
            keys.is_empty() || self.coordinator.participant.spread(&self.view, &keys, holders, (w, sync)).await;
        let outcome = |fate| match fate {
            Fate::NotRun => Some(Outcome::Failed(Failure::NotHome)),
            Fate::Ran(reply) if is_stored => forward::read_answer(&reply, 1).ok()?.pop(),
            _ => None,
        };
        fates.into_iter().map(|fate| outcome(fate).unwrap_or(Outcome::Failed(Failure::ForwardLost))).collect()
    }

    fn take_outcomes(self: &Arc<Self>, node: u16, ops: &[u32], outcomes: Vec<Outcome>) {
        let (tag, mut outcomes) = (self.ctx().tag(node), outcomes.into_iter());
        self.event(ops, Cause::Peer(tag, None), |op, ctx, _, _| match outcomes.next() {
            _ if op.is_decided() => {}
            None | Some(Outcome::Failed(Failure::ForwardLost)) => op.unforwarded(tag, true),
            Some(Outcome::Failed(failure)) if self.tries_elsewhere(op, tag, &failure) => op.unforwarded(tag, false),
            Some(Outcome::Failed(Failure::Deferred)) => op.wait_for_memory(),
            Some(outcome) => op.end(outcome, ctx),
        });
    }

    /// Whether a forwarded operation is planned again without the node at which it has failed.
    fn tries_elsewhere(&self, op: &Op, node: NodeTag, failure: &Failure) -> bool {
        match (failure, op.forwarded_read()) {
            (Failure::NotHome | Failure::ClockSpent | Failure::Storage(_), _) => true,
            // A node that has just started may not have its links yet.
            (Failure::NoReplicas { .. }, Some(_)) => true,
            // That node's own links may be at fault.
            (Failure::ReadShort { .. }, Some((read, _))) => {
                reaches(&self.view, &read.key, policy(&self.view, read), &[node])
            }
            // Nothing was applied, and the next home node may do better than the first.
            _ => failure.may_try_elsewhere() && op.is_at_first_home(),
        }
    }
}
