//! Runs a batch with a [heavy](crate::replica::Replica::is_heavy) operation as a transaction.
//!
//! A plain operation runs on the task that receives a replica's response, under mutexes that other keys need too. A
//! transaction works on a private draft on another thread, and its commit is applied in slices. Only the commands on
//! its own keys wait for it. Without a majority of home nodes, the batch runs as plain operations after all.

use super::acks::AckLog;
use super::route::Forwarding;
use super::waits::Waits;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::runtime::env::spawn;
use crate::runtime::offload;
use std::pin::{Pin, pin};
use std::sync::Arc;
use tokio::time::Instant;

/// The outcomes, or the operations if they have not run.
type Attempt = Result<(Vec<Outcome>, Waits), Vec<Operation>>;

impl Coordinator {
    /// Whether a batch outside a transaction should [run as one](Coordinator::run_heavy).
    #[inline]
    pub(super) fn is_heavy(&self, operations: &[Operation], caller: Caller<'_>) -> bool {
        !caller.holds_locks
            && operations.iter().any(|operation| self.replica.is_heavy(&operation.key, &operation.kind))
            && operations.iter().all(may_be_isolated)
    }

    /// Runs a batch as a transaction. The future is boxed because it is recursive.
    pub(super) fn run_heavy<'a>(
        self: &'a Arc<Self>,
        mut operations: Vec<Operation>,
        caller: Caller<'a>,
        (forwarding, deadline): (Forwarding, Instant),
    ) -> Pin<Box<dyn Future<Output = Attempt> + Send + 'a>> {
        Box::pin(async move {
            let sequences: Vec<usize> = (0..operations.len()).filter(|at| is_sequence(&operations[*at])).collect();
            if !sequences.is_empty() {
                // A transaction cannot run sequences, so their steps have to be sent again separately.
                operations.retain(|operation| !is_sequence(operation));
                let (mut outcomes, waits) = self.run_placed(operations, caller, forwarding, deadline).await;
                sequences.into_iter().for_each(|at| outcomes.insert(at, Outcome::Raced));
                return Ok((outcomes, waits));
            }
            self.run_on_own_task(operations, caller).await
        })
    }

    /// Runs the transaction on a separate task. The caller's task has to stay free, because it may be reporting
    /// progress to the node that forwarded the batch.
    async fn run_on_own_task(self: &Arc<Self>, operations: Vec<Operation>, caller: Caller<'_>) -> Attempt {
        let (coordinator, read_budget, acks) = (self.clone(), caller.read_budget.cloned(), AckLog::default());
        acks.set_writer(caller.acks.map_or(0, AckLog::writer));
        let count = operations.len();
        let work = async move {
            offload::begin_if(true).await;
            let caller = Caller { acks: Some(&acks), read_budget: read_budget.as_ref(), ..Caller::default() };
            let ran = coordinator.run_isolated(operations, caller).await;
            (ran, acks)
        };
        let Ok((ran, acks)) = spawn(async move { offload::scope(pin!(work)).await }).await else {
            return Ok((vec![Outcome::Failed(Failure::InDoubt); count], Waits::default()));
        };
        caller.acks.inspect(|own| own.include(&acks));
        ran.map(|(outcomes, times)| (outcomes, times.waits))
    }
}

fn is_sequence(operation: &Operation) -> bool {
    matches!(operation.kind, OperationKind::Sequence(_))
}

/// Whether an operation may run in a transaction. Those of backups and `DYN.*` commands may not, because they choose
/// their own quorums and versions.
fn may_be_isolated(operation: &Operation) -> bool {
    match operation.kind.is_read() {
        true => !operation.is_backup_read() && !operation.local.allows_fallbacks,
        false => operation.kind.needs_first_home(),
    }
}
