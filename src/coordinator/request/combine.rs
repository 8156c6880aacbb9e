//! Request combining: writes of different connections to one busy key share a quorum round.
//!
//! While a small increment or edit of a key is in flight from this node, later ones gather in a group. The group runs
//! as one operation, with one read, one stored record and one frame per replica, as a pipeline of one connection does.
//!
//! # Contract
//! - A write to a key that is not busy starts at once.
//! - A group starts when any round of its key ends, and after [`GATHERING_MAX`] at the latest.
//! - The members of a group succeed or fail together, apart from the errors of individual commands.

use super::waits::Times;
use crate::coordinator::caller::CallerState;
use crate::coordinator::{Caller, Coordinator};
use crate::domain::key::StorageKey;
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome, Work};
use crate::runtime::env::spawn;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// The longest wait for an earlier round, which may be stuck at a node that has stopped.
const GATHERING_MAX: Duration = Duration::from_millis(5);

/// The maximum number of connections in a group.
const MEMBERS_MAX: usize = 128;

/// On a single node, this many writes to a key run by themselves, because a small group costs more than it saves.
const LOCAL_ROUNDS_MAX: usize = 3;

/// Larger edits run by themselves, under their connection's memory budget.
const EDIT_BYTES_MAX: usize = 1024;

type Ran = (Outcome, Times, Arc<CallerState>);

/// The keys that have combinable writes in flight.
#[derive(Default)]
pub struct BusyKeys(Mutex<HashMap<StorageKey, BusyKey>>);

#[derive(Default)]
struct BusyKey {
    /// The rounds in flight, including the group. The entry is removed when this reaches zero.
    rounds: usize,
    group: Option<CombinedWrite>,
    /// Dropped to start the group.
    start: Option<oneshot::Sender<()>>,
}

struct CombinedWrite {
    operation: Operation,
    /// Each connection's part of the operation.
    members: Vec<(Range<usize>, oneshot::Sender<Ran>)>,
}

/// Counts a round until it is dropped.
pub(super) struct Round<'a> {
    keys: &'a BusyKeys,
    key: StorageKey,
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        let mut keys = self.keys.0.lock();
        let Some(busy) = keys.get_mut(&self.key) else { return };
        (busy.rounds, busy.start) = (busy.rounds - 1, None);
        if busy.rounds == 0 {
            keys.remove(&self.key);
        }
    }
}

/// A connection's place in a group.
pub(super) struct Member(oneshot::Receiver<Ran>);

impl Member {
    /// Waits for this connection's part of the outcome.
    pub(super) async fn ran(self, state: &CallerState) -> (Vec<Outcome>, Times) {
        let begun = Instant::now();
        let lost = || (Outcome::Failed(Failure::ForwardLost), Times::at(Instant::now()), Arc::default());
        let (outcome, times, of_group) = self.0.await.unwrap_or_else(|_| lost());
        state.acks.include(&of_group.acks);
        (vec![outcome], Times { begun, ..times })
    }
}

/// Whether a batch of this one operation gains from being combined with others.
pub(super) fn is_combinable(coordinator: &Coordinator, operation: &Operation) -> bool {
    let is_small = match &operation.kind {
        OperationKind::Edit(edit) => {
            let may_share = match &edit.work {
                Work::Update(requests) => requests.iter().all(|one| one.needs_value && !one.returns_value),
                work => matches!(work, Work::Run(_)),
            };
            may_share && edit.seen.is_none() && edit.bytes() <= EDIT_BYTES_MAX
        }
        kind => matches!(kind, OperationKind::Increment(_)),
    };
    // On a single node, a separate round is cheaper than joining a group, except for a paged collection or a long
    // string.
    let is_long =
        || operation.kind.updates().is_some() && coordinator.replica.store().expects_edit(operation.key.as_bytes());
    is_small && (!coordinator.is_single_node() || coordinator.replica.has_index(&operation.key) || is_long())
}

impl BusyKeys {
    /// Adds a [combinable](is_combinable) operation to its key's group. If it has to run by itself,
    /// returns it together with its round.
    #[expect(clippy::result_large_err, reason = "boxing it would cost an allocation per write")]
    pub(super) fn join(
        &self,
        coordinator: &Arc<Coordinator>,
        mut operation: Operation,
    ) -> Result<Member, (Operation, Round<'_>)> {
        let mut keys = self.0.lock();
        let busy = keys.entry(operation.key.clone()).or_default();
        if let Some(group) = busy.group.as_mut().filter(|group| group.members.len() < MEMBERS_MAX)
            && let Some(part) = group.operation.absorb(&mut operation)
        {
            let (member, ran) = oneshot::channel();
            group.members.push((part, member));
            return Ok(Member(ran));
        }
        busy.rounds += 1;
        let is_quiet = busy.rounds == 1 || (busy.rounds <= LOCAL_ROUNDS_MAX && coordinator.is_single_node());
        if is_quiet || busy.group.is_some() {
            let round = Round { keys: self, key: operation.key.clone() };
            return Err((operation, round));
        }
        let ((member, ran), (start, started)) = (oneshot::channel(), oneshot::channel());
        // Run the group in its own task, so that it does not depend on any one connection staying open.
        spawn(run_combined(coordinator.clone(), operation.key.clone(), started));
        busy.group = Some(CombinedWrite { members: vec![(0..operation.kind.parts(), member)], operation });
        busy.start = Some(start);
        Ok(Member(ran))
    }
}

async fn run_combined(coordinator: Arc<Coordinator>, key: StorageKey, started: oneshot::Receiver<()>) {
    let round = Round { keys: &coordinator.busy_keys, key };
    let _ = timeout(GATHERING_MAX, started).await;
    let group = coordinator.busy_keys.0.lock().get_mut(&round.key).and_then(|busy| busy.group.take());
    let Some(CombinedWrite { operation, members }) = group else { return };
    let (state, read_budget) = (Arc::new(CallerState::default()), coordinator.read_budget());
    let caller = Caller { state: Some(&state), read_budget: Some(&read_budget), ..Caller::default() };
    let mut retry = operation.kind.updates().is_some().then(|| operation.clone());
    let (mut outcomes, mut times) = coordinator.run_part(vec![operation], caller).await;
    // An update of a large string may have to wait for memory, and no member can widen the group's budget.
    while matches!(outcomes[..], [Outcome::Deferred])
        && let Some(operation) = retry.take()
    {
        retry = read_budget.widen(false).await.then(|| operation.clone());
        (outcomes, times) = coordinator.run_part(vec![operation], caller).await;
    }
    drop(round);
    times.waits = times.waits.and(state.waits.take());
    let mut outcome = outcomes.pop().unwrap_or(Outcome::Failed(Failure::ForwardLost));
    for (part, member) in members {
        // The connection may have closed, but what it wrote remains in effect.
        let _ = member.send((outcome.take_part(part), times, state.clone()));
    }
}
