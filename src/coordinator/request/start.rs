//! Starts each operation of a batch as its [plan](super::plan) says, and continues it after its quorum read.

use super::ctx::Ctx;
use super::dispatch::Dispatch;
use super::locked::ordered_write;
use super::op::{Ended, Op, OpState};
use super::outbound::{Next, Ready, UNPLACED};
use super::placement::{Forwarding, candidates, may_regain_majority, policy};
use super::plan::{Commit, KeyFacts, Plan, Readers, Source, is_unconditional_write, may_be_isolated, plan};
use super::read_op::Purpose;
use super::switch;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::are_writes_direct;
use crate::domain::object::value::Length;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::plain_write::attempts::{Event, Need};
use crate::replica::write::apply::OtherCopies;

impl Dispatch<'_> {
    /// Starts one operation.
    pub fn begin(
        &mut self,
        at: u32,
        mut operation: Operation,
        first_home: Option<u16>,
        forwarding: Forwarding,
        avoid: &[NodeTag],
    ) -> Op {
        // This must not outlast the attempt.
        let is_current = std::mem::take(&mut operation.local.is_current);
        if self.order.unleased {
            return Op::again(operation, Event::Unleased);
        }
        if self.order.blocked.contains(&operation.key.token()) {
            return Op::postponed(operation);
        }
        if self.order.isolated.contains(&operation.key.token()) {
            let joins =
                is_unconditional_write(&operation.kind) || (operation.kind.is_read() && may_be_isolated(&operation));
            return if joins { self.isolate(operation) } else { self.block(Op::postponed(operation)) };
        }
        let Ctx { coordinator, view, .. } = self.ctx;
        operation.local.deletes_expired = operation.kind.is_read()
            && !self.routes.keeps_expired
            && may_be_isolated(&operation)
            && coordinator.deletes_expired(view, operation.key.database())
            && policy(view, &operation).uses_majorities();
        let (replica, key, is_clients) = (&coordinator.replica, &operation.key, forwarding == Forwarding::Once);
        // This is checked only on the client's node, because this failure is never sent to another node.
        if is_clients && let Some(slots) = replica.lost_slots(key) {
            return Op::over(operation.key, Outcome::Failed(Failure::DataLost { slots }));
        }
        let (policy, has_failed) = (coordinator.policy_for(view, &operation), avoid.contains(&view.own().tag));
        let uses_index = self.uses_index(&operation, policy.n);
        // While a paged collection has an open draft, a quorum read would find the other replicas ahead.
        let joins_draft =
            || operation.kind.is_read() && replica.has_index(key) && coordinator.locks.drafts.is_drafting(key.token());
        let uses_draft = self.routes.may_draft
            && !has_failed
            && !self.order.undrafted.contains(&key.token())
            && (first_home.is_some() || joins_draft());
        let needs_record = self.routes.needs_records && !operation.kind.is_read();
        let runs_here = first_home.is_none_or(|first| usize::from(first) == view.me);
        // The common routes need not know whether the key has its majority.
        let may_isolate = if runs_here { !uses_draft } else { needs_record };
        let facts = KeyFacts {
            uses_draft,
            needs_record,
            may_lock: may_isolate
                && self.routes.may_lock
                && !operation.kind.is_read()
                && replica.takes(&operation.kind)
                && !are_writes_direct()
                && (coordinator.needs_majority(view, &operation, policy) || ordered_write::can_lock(&self.ctx, key)),
            needs_homes: !policy.sloppy,
            first_home,
            is_current,
            followed: if is_clients && first_home.is_none() { self.followed(&operation, avoid) } else { None },
            uses_index,
            is_quiet: uses_index && operation.kind.is_read() && replica.is_quiet(key, self.now_ms),
            is_unable: has_failed || replica.is_incomplete(key) || !replica.takes(&operation.kind),
            local_read_failed: !switch::is_open(),
        };
        let mut planned = plan(&operation, facts, view, forwarding, avoid);
        if planned == Plan::ReadLocal {
            if let Some(outcome) = self.ctx.read_local(&operation) {
                coordinator.stats.gets.add(1);
                return Op::over(operation.key, outcome);
            }
            planned = plan(&operation, KeyFacts { local_read_failed: true, ..facts }, view, forwarding, avoid);
        }
        if matches!(operation.kind, OperationKind::Get | OperationKind::GetString | OperationKind::Query(_))
            && self.ctx.is_over()
        {
            return Op::over(operation.key, Outcome::Deferred);
        }
        if matches!(planned, Plan::Read(_) | Plan::Commit(Commit::Direct(_, Source::Quorum))) {
            if coordinator.needs_comparison(view, key, policy, !operation.kind.is_read()) {
                return self.block(Op::again(operation, Event::Needs(Need::Comparison)));
            }
            if !policy.sloppy && policy.uses_majorities() && may_regain_majority(view, key, policy.n) {
                return self.block(Op::again(operation, Event::Needs(Need::Contact)));
            }
        }
        if is_clients && !operation.kind.is_read() {
            self.note_coordinator(key.token(), &planned, first_home.is_some());
        }
        match planned {
            Plan::ReadLocal => unreachable!("a failed local read is not planned again"),
            Plan::Commit(Commit::Voted) => {
                let op =
                    Op::new(key.clone(), OpState::Drafting { w: if operation.kind.is_read() { 0 } else { policy.w } });
                self.outbound.drafts.push((at, operation));
                op
            }
            Plan::Commit(Commit::Locked) => self.isolate(operation),
            Plan::Claim => self.block(Op::again(operation, Event::Needs(Need::Claim))),
            Plan::Commit(Commit::Direct(_, Source::Quorum)) if matches!(operation.kind, OperationKind::Sequence(_)) => {
                Op::over(operation.key, Outcome::Raced)
            }
            Plan::Read(readers) if operation.local.needs_only_length && self.ctx.may_be_large_string(key) => {
                let op = self.begin_get::<Length>(at, operation.key, Purpose::Read(operation.kind), policy, readers);
                self.resume_if_ready(at, op)
            }
            Plan::Read(readers) => self.begin_read(at, operation.key, operation.kind, policy, readers),
            Plan::Commit(Commit::Direct(candidates, Source::Own)) => {
                self.begin_put(at, operation, OtherCopies::Unread, policy, candidates, is_clients && !has_failed)
            }
            Plan::Commit(Commit::Direct(candidates, Source::Only)) => {
                self.begin_put(at, operation, OtherCopies::None, policy, candidates, false)
            }
            Plan::Commit(Commit::Direct(candidates, Source::Quorum)) => {
                self.read_first(at, operation, policy, Readers { candidates, ..Readers::default() })
            }
            Plan::Forward(node) => self.forward(at, operation, (node, policy), facts.uses_index),
        }
    }

    /// Starts one of the [followers](super::dispatch::Followers) of a `SET`, whose read may have reached too few home nodes.
    pub fn follow(&mut self, at: u32, mut operation: Operation, is_unchecked: bool) -> Op {
        (operation.local.is_current, operation.local.is_unchecked) =
            (true, is_unchecked && operation.kind.overwrites());
        self.begin(at, operation, Some(self.ctx.view.me as u16), Forwarding::Never, &[])
    }

    /// Continues an operation whose read has finished at once, because this node's copy was enough.
    pub(super) fn resume_if_ready(&mut self, at: u32, op: Op) -> Op {
        self.outbound.ready.pop().map_or(op, |ready| self.resume(Ready { at, ..ready }, false))
    }

    /// Continues an operation whose read has finished. With `may_leave`, a `SET` that this node cannot store is
    /// forwarded to another node.
    pub fn resume(&mut self, Ready { at, operation, next }: Ready, may_leave: bool) -> Op {
        debug_assert!(at != UNPLACED);
        if self.order.unleased && !operation.kind.is_read() {
            return Op::again(operation, Event::Unleased);
        }
        let (policy, local) = (self.ctx.coordinator.policy_for(self.ctx.view, &operation), operation.local);
        let may_leave = may_leave && operation.kind.overwrites();
        match next {
            Next::ReadWhole if operation.kind.is_read() => {
                self.read_again(at, operation.key, Purpose::Read(operation.kind), policy, local)
            }
            Next::DeleteExpired => self.isolate(operation),
            Next::ReadWhole => self.read_whole_first(at, operation, policy),
            Next::Answer(others, started_ms) => {
                match self.ctx.read_compared(&operation.key, &operation.kind, others, started_ms) {
                    outcome @ (Outcome::Deferred | Outcome::Failed(_)) => Op::over(operation.key, outcome),
                    outcome => self.read_again(at, operation.key, Purpose::Confirm(Box::new(outcome)), policy, local),
                }
            }
            Next::Confirm(outcome) => {
                self.read_again(at, operation.key, Purpose::Confirm(Box::new(outcome)), policy, local)
            }
            Next::Write { reading, agreed } => {
                let candidates = candidates(self.ctx.view, &operation.key, policy, &[]);
                let others = reading.map_or(OtherCopies::Unread, OtherCopies::Read);
                let mut op = self.begin_put(at, operation, others, policy, candidates, may_leave);
                // Even if a command changed nothing, its reply may depend on a write that is still in flight.
                let store = self.ctx.coordinator.replica.store();
                if op.has_only_read()
                    && (self.ctx.needs_confirming(op.key(), policy, agreed)
                        || store.unsynced(op.key().as_bytes()).is_some())
                    && let Ended::Outcome(outcome) = op.take()
                {
                    return self.read_again(at, op.key().clone(), Purpose::Confirm(Box::new(outcome)), policy, local);
                }
                op
            }
        }
    }
}
