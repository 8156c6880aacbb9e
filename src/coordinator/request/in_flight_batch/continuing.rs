//! Continues the operations of a batch after a quorum read, a catch-up or a refused timestamp.

use super::InFlightBatch;
use crate::coordinator::request::catch_up::{CaughtUp, Waiting};
use crate::coordinator::request::dispatch::Dispatch;
use crate::coordinator::request::op::Op;
use crate::coordinator::request::outbound::{Behind, Next, Ready};
use crate::coordinator::request::waits::Cause;
use crate::coordinator::transaction::admission::Access;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::runtime::env::spawn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::{Instant, timeout_at};

impl InFlightBatch {
    /// Runs a catch-up, and continues the waiting operation when it ends or at the deadline.
    pub(super) fn catch_up(self: &Arc<Self>, waiting: Waiting) {
        let (in_flight, epoch) = (self.clone(), self.epoch.upgrade());
        spawn(async move {
            let _epoch = epoch;
            let (coordinator, time) = (&in_flight.coordinator, in_flight.coordinator.request_timeout());
            let mut catching_up =
                pin!(coordinator.catch_ups.run(&coordinator.replica, time, &in_flight.view, &waiting));
            let in_time = timeout_at(in_flight.deadline(), &mut catching_up).await.ok();
            let caught_up = in_time.unwrap_or(CaughtUp::Failed);
            let cause = Cause::Peer(in_flight.ctx().tag(waiting.node), None);
            in_flight.event(&[waiting.at], cause, |op, ctx, outbound, at| {
                op.caught_up(&waiting, caught_up, at, ctx, outbound);
            });
            if in_time.is_none() {
                // Later requests will need this catch-up too.
                catching_up.await;
            }
        });
    }

    /// Gives writes new timestamps once the clock lease allows it.
    pub(super) fn timestamp_again(self: &Arc<Self>, behind: Vec<Behind>) {
        let (in_flight, epoch) = (self.clone(), self.epoch.upgrade());
        spawn(async move {
            let _epoch = epoch;
            in_flight.coordinator.replica.clock.leased().await;
            in_flight.coordinator.stats.restamped_copy.fetch_add(behind.len() as u64, Ordering::Relaxed);
            in_flight.resume(Vec::new(), behind, None);
        });
    }

    /// Continues the operations whose reads have finished, after waiting for any transaction that has locked their keys
    /// during those reads.
    pub(super) fn resume_when_unlocked(self: &Arc<Self>, ready: Vec<Ready>) {
        if ready.is_empty() {
            return;
        }
        let is_exempt = self.in_place.is_some() || is_broken(Mutation::PlainWriteIgnoresLock);
        let needs_pass = |ready: &&Ready| !is_exempt && !matches!(ready.next, Next::Confirm(_));
        let keys = || ready.iter().filter(needs_pass).map(|ready| &ready.operation.key);
        if let Some(_pass) = self.coordinator.locks.try_pass(keys().map(StorageKey::token)) {
            return self.resume(ready, Vec::new(), None);
        }
        let (in_flight, epoch, keys) = (self.clone(), self.epoch.upgrade(), keys().cloned().collect());
        spawn(async move {
            let me = in_flight.coordinator.glance().own().tag;
            let access = Access { only_reads: false, may_overtake: in_flight.may_overtake };
            let (_epoch, pass) = (epoch, in_flight.coordinator.wait_for_pass(me, keys, access).await);
            in_flight.resume(ready, Vec::new(), pass.as_ref().err());
        });
    }

    /// Continues the `ready` operations, whose reads have finished. If `failure` is given, they fail with it instead.
    /// Also retries the writes in `behind` with new timestamps.
    fn resume(self: &Arc<Self>, ready: Vec<Ready>, behind: Vec<Behind>, failure: Option<&Failure>) {
        let turn = self.generation.and_then(|generation| self.coordinator.first_homes.resume(generation));
        let is_first_home = turn.is_some() || self.generation.is_none();
        // Deltas must reach the replicas in order, because a replica that misses one cannot apply the next.
        let may_send_delta = |ready: &Ready| {
            !ready.operation.kind.overwrites() && !matches!(ready.next, Next::Write { reading: Some(_), .. })
        };
        let in_order = ready.iter().any(may_send_delta).then(|| self.coordinator.edits_in_order.lock());
        let mut dispatch = Dispatch::new(self.ctx());
        let count = ready.len();
        let mut begun: Vec<(u32, Op)> = Vec::with_capacity(count);
        for ready in ready {
            if begun.len() == 1 {
                dispatch.outbound.reserve(count);
            }
            let (at, overwrites) = (ready.at, ready.operation.kind.overwrites());
            let is_unchecked = ready.operation.local.is_unchecked;
            let op = match failure {
                Some(failure) => Op::over(ready.operation.key, Outcome::Failed(failure.clone())),
                None if is_first_home || ready.operation.kind.is_read() => dispatch.resume(ready, self.may_leave),
                None => Op::postponed(ready.operation),
            };
            let followers = if overwrites && failure.is_none() && !op.is_planned_again() {
                self.take_followers(op.key())
            } else {
                Vec::new()
            };
            begun.push((at, op));
            begun.extend(
                followers.into_iter().map(|(at, operation)| (at, dispatch.follow(at, operation, is_unchecked))),
            );
        }
        begun.extend(behind.into_iter().map(|behind| (behind.at, dispatch.timestamp_again(behind))));
        let Dispatch { outbound, stored, hedge_after, .. } = dispatch;
        let waiter = {
            let mut state = self.state.lock();
            for (at, op) in begun {
                state.undecided = state.undecided.saturating_sub(usize::from(op.is_decided()));
                state.ops[at as usize] = op;
            }
            state.turn = turn.or(state.turn.take());
            state.settle()
        };
        if let Some(waiter) = waiter {
            let _ = waiter.send(());
        }
        if let Some(delay) = hedge_after {
            self.coordinator.hedge_timer.schedule(self, delay);
        }
        self.extend_deadline(Instant::now(), stored.bytes_max);
        self.send(outbound);
        drop(in_order);
        if !stored.positions.is_empty() {
            self.commit(stored.batch, stored.sync, stored.positions);
        }
    }

    /// Takes the [`Followers`] of a key, which count as undecided from now on.
    fn take_followers(&self, key: &StorageKey) -> Vec<(u32, Operation)> {
        let mut state = self.state.lock();
        if state.followers.is_empty() {
            return Vec::new();
        }
        let positions = state.followers.remove(key).unwrap_or_default().into_iter();
        let followers: Vec<_> =
            positions.filter_map(|at| Some((at, state.ops[at as usize].take_postponed()?))).collect();
        state.undecided += followers.len();
        followers
    }
}
