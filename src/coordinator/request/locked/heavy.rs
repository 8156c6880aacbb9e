//! Runs the operations on a key with a [heavy](crate::replica::Replica::is_heavy) one as a transaction.
//!
//! A plain operation runs on the task that receives a replica's response, under mutexes that other keys need too. A
//! transaction works on a private draft on another thread, and its commit is applied in slices. Only the commands on
//! its own keys wait for it. In a best-effort database, they run as plain operations after all if they lack a majority.

use crate::coordinator::caller::CallerState;
use crate::coordinator::request::waits::Waits;
use crate::coordinator::transaction::mode::TransactionKind;
use crate::coordinator::{Caller, Coordinator};
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::transaction::queue::Sharing;
use crate::runtime::env::spawn;
use crate::runtime::offload;
use std::pin::pin;
use std::sync::Arc;

/// The outcomes, or the operations if they have not run.
type Attempt = Result<(Vec<Outcome>, Waits), Vec<Operation>>;

/// Runs the transaction on a separate task. The caller's task has to stay free, because it may be reporting
/// progress to the node that forwarded the batch.
pub async fn run(coordinator: &Arc<Coordinator>, operations: Vec<Operation>, caller: Caller<'_>) -> Attempt {
    let (coordinator, read_budget, state) = (coordinator.clone(), caller.read_budget.cloned(), CallerState::default());
    state.set_writer(caller.writer());
    let (count, ticket) = (operations.len(), caller.ticket.cloned());
    let work = async move {
        offload::begin_if(true).await;
        let caller = Caller {
            state: Some(&state),
            read_budget: read_budget.as_ref(),
            ticket: ticket.as_ref(),
            ..Caller::default()
        };
        let kind = (TransactionKind::PlainWrites, Sharing::SameKeys);
        let ran = coordinator.run_isolated_as(kind, &operations, caller).await.ok_or(operations);
        (ran, state)
    };
    let Ok((ran, state)) = spawn(async move { offload::scope(pin!(work)).await }).await else {
        return Ok((vec![Outcome::Failed(Failure::InDoubt); count], Waits::default()));
    };
    caller.acks().inspect(|own| own.include(&state.acks));
    ran.map(|(outcomes, times)| (outcomes, times.waits))
}
