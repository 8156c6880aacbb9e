//! Runs operations in a [`Workspace`], for this node's transactions or for an executor that is not a home node of their
//! keys.

use super::scope::Scope;
use crate::coordinator::Coordinator;
use crate::coordinator::request::ctx::Ctx;
use crate::coordinator::request::placement::policy;
use crate::coordinator::request::read_budget::{ReadBudget, set_allowances};
use crate::domain::collection::AccessPattern;
use crate::dynamo::message::forward;
use crate::dynamo::message::operation::{Edit, Failure, Operation, OperationKind, Outcome};
use crate::dynamo::message::transaction::{GroupId, Response, Step};
use crate::membership::view::View;
use crate::replica::write::workspace::Workspace;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload;
use std::sync::Arc;

/// How many times the operations of one round wait for a new clock lease.
const LEASES_MAX: usize = 4;

impl Coordinator {
    /// Runs operations on keys of which this node is a home node, and whose locks the caller holds.
    pub(super) async fn run_on_drafts(
        self: &Arc<Self>,
        workspace: &mut Workspace,
        operations: &[Operation],
        read_budget: Option<&Arc<ReadBudget>>,
        now_ms: u64,
    ) -> Vec<Outcome> {
        offload::begin_if(offload::is_large(
            operations.len(),
            operations.iter().map(|operation| self.bytes_visited(operation)).sum(),
        ))
        .await;
        let mut outcomes = Vec::with_capacity(operations.len());
        for lease in 1..=LEASES_MAX {
            self.replica.clock.leased().await;
            let view = self.glance();
            let ctx = Ctx { coordinator: self, view: &view, read_budget, is_shared: false, frozen_ms: Some(now_ms) };
            for operation in &operations[outcomes.len()..] {
                let scope = workspace.executor().map(|node| Scope::of_node(node, workspace.is_within_region));
                let region = scope.and_then(|scope| scope.writing_region(&view, &operation.key));
                if region.is_some() {
                    workspace.pin(&self.replica, &operation.key, policy(&view, operation).conflict);
                }
                let outcome = if let Some(failure) = self.delete_expired(&view, workspace, operation, now_ms) {
                    Outcome::Failed(failure)
                } else if operation.kind.is_read() {
                    self.stats.gets.add(1);
                    read(&ctx, workspace, operation, now_ms)
                } else if workspace.size().memory as u64 > self.memory.request_bytes_max() {
                    Outcome::Failed(Failure::TransactionTooLarge)
                } else {
                    self.stats.puts.add(operation.kind.counts_as_write().into());
                    workspace.write(&self.replica, operation, (policy(&view, operation), region), now_ms)
                };
                if matches!(outcome, Outcome::Failed(Failure::ClockSpent)) && lease < LEASES_MAX {
                    break;
                }
                outcomes.push(outcome);
            }
            if outcomes.len() == operations.len() {
                break;
            }
        }
        outcomes
    }

    /// Deletes what has expired in an operation's key, so that no node with a slower clock can renew it or return it after
    /// the operation has found it absent. Returns the failure of that write, if there is one.
    fn delete_expired(
        &self,
        view: &View,
        workspace: &mut Workspace,
        operation: &Operation,
        now_ms: u64,
    ) -> Option<Failure> {
        let key = &operation.key;
        if operation.kind.overwrites() || !self.deletes_expired(view, key.database()) {
            return None;
        }
        let removal =
            Operation::new(key.clone(), Edit::kind(workspace.removal_of_expired(&self.replica, key, now_ms)?));
        match workspace.write(&self.replica, &removal, (policy(view, operation), None), now_ms) {
            Outcome::Failed(failure) => Some(failure),
            _ => None,
        }
    }

    /// The size of the data that an operation is known to process.
    fn bytes_visited(&self, Operation { key, kind, .. }: &Operation) -> usize {
        match kind {
            OperationKind::Get => self.replica.paged_bytes(key),
            OperationKind::Query(request) if matches!(request.needs, AccessPattern::All | AccessPattern::Each) => {
                self.replica.paged_bytes(key)
            }
            kind => kind.written_bytes(),
        }
    }

    /// Serves one step of another executor.
    pub(in crate::coordinator) async fn run_step(self: &Arc<Self>, id: GroupId, step: Step) -> Response {
        let Some(drafts) = self.participant.hosted_drafts(id, step.member) else { return Response::Refused };
        let hosted = &mut *drafts.lock().await;
        let Some(workspace) = hosted.workspace.as_mut().filter(|_| step.number == hosted.next_step) else {
            return Response::Refused;
        };
        hosted.next_step += 1;
        if step.member != hosted.member {
            workspace.end_transaction(!step.discarded.contains(&hosted.member));
            hosted.member = step.member;
        }
        let Some(operations) = step.operations else {
            offload::begin_if(offload::is_large(0, workspace.size().encoded)).await;
            let writes = hosted.workspace.take().and_then(|workspace| workspace.into_writes(&self.replica));
            let Some(mut writes) = writes else { return Response::Refused };
            self.participant.make_patches(id, &mut writes);
            return Response::Writes(writes);
        };
        let Ok(mut operations) = forward::read_request(&operations) else { return Response::Refused };
        let requests = operations.iter_mut().flat_map(|operation| operation.kind.requests());
        requests.for_each(|request| self.replica.find_access_pattern(request));
        self.load_indexes(&operations).await;
        let read_budget = ReadBudget::new(self.memory.holder(Lane::Forwarded));
        set_allowances(&mut operations, &read_budget);
        let outcomes = self.run_on_drafts(workspace, &operations, Some(&read_budget), step.now_ms).await;
        let bytes = workspace.size().memory;
        hosted._memory = offload::is_large(0, bytes).then(|| self.memory.holder(Lane::Forwarded).take(bytes as u64));
        Response::Outcomes(forward::answer_body(&outcomes).into())
    }
}

/// Whether an operation has to wait until its client has memory for what it reads.
pub(super) fn is_deferred(kind: &OperationKind, read_budget: Option<&Arc<ReadBudget>>) -> bool {
    kind.is_read()
        && !matches!(kind, OperationKind::GetMetadata | OperationKind::Probe)
        && read_budget.is_some_and(|read_budget| read_budget.is_over())
}

/// Answers a read from the workspace if that has changed the key, and otherwise from the store.
fn read(ctx: &Ctx<'_>, workspace: &mut Workspace, operation: &Operation, now_ms: u64) -> Outcome {
    let Operation { key, kind, .. } = operation;
    let replica = &ctx.coordinator.replica;
    if is_deferred(kind, ctx.read_budget) {
        return Outcome::Deferred;
    }
    let bytes_max = ctx.read_budget.map_or(u64::MAX, |read_budget| read_budget.holder.request_bytes_max());
    match workspace.read(replica, (key, kind), bytes_max, now_ms) {
        Some(Outcome::Got(object)) => ctx.keep(object).map_or(Outcome::Deferred, Outcome::Got),
        Some(Outcome::Edited(edited)) if ctx.is_over() && edited.result.replies().iter().any(Result::is_err) => {
            Outcome::Deferred
        }
        Some(outcome) => outcome,
        None => ctx.read_local(operation).unwrap_or_else(|| {
            // Unlike the first attempt, this one reports the damage.
            replica.read(key).map_or(Outcome::Failed(Failure::Damaged), |_| Outcome::Raced)
        }),
    }
}
