//! One operation of a batch: its quorum machine, the messages that it must send, and its outcome.
//!
//! An increment is a read followed by a write. The write is a separate operation that *continues* the read's, so a late
//! response to the read is never mistaken for a response to the write.

mod replicas;

use super::ctx::Ctx;
use super::outbound::Outbound;
use super::placement::policy;
use super::read_op::ReadOp;
use super::remote_writes::RemoteWrites;
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::domain::object::value::Length;
use crate::dynamo::message::operation::{Failure, Operation, Outcome};
use crate::dynamo::plain_write::attempts::{Event, Need};
use crate::dynamo::quorum::{Verdict, put};
use crate::membership::view::View;
use crate::replica::write::Stored;
use crate::storage::commit::unsynced::NotSynced;
use crate::storage::error::StorageError;
use smallvec::SmallVec;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// How an operation left its batch.
pub enum Ended {
    /// The operation finished with this outcome.
    Outcome(Outcome),
    /// The node that it was sent to did not start it. Plan it again without that node.
    NotStarted(Box<Operation>, NodeTag),
    /// Nothing was done, and no node is at fault. The event says what it needs before it is planned again.
    Again(Box<Operation>, Event),
}

/// One operation of a batch.
pub struct Op {
    key: StorageKey,
    pub state: OpState,
    ended: Option<Ended>,
    decided: bool,
    /// Whether the operation has a read repair under way, which its reply has to wait for.
    pub is_repairing: bool,
    /// How many more times its write may get a new timestamp.
    timestamps_left: u8,
    /// How many more catch-ups the operation may wait for.
    catch_ups_left: u8,
    /// Whether the operation starts over after a catch-up, because a replica has refused to send its copy whole.
    starts_over: bool,
    /// The nodes whose next response belongs to [`Op::check_homes`].
    checked_homes: SmallVec<[u16; 4]>,
}

/// The progress of an operation.
#[expect(clippy::large_enum_variant, reason = "boxing it would cost an allocation per write")]
pub enum OpState {
    /// A write coordinated here.
    Put {
        machine: put::Put,
        /// The copy to send. It is dropped once every replica has responded.
        stored: Option<Stored>,
        /// Why this node's own store refused.
        own_error: Option<String>,
    },
    /// A read coordinated here.
    Get(Box<ReadOp>),
    /// A metadata read coordinated here.
    GetMetadata(Box<ReadOp<Length>>),
    /// A read whose write is another operation of the batch.
    Continued(u32),
    /// Waiting for the outcome of a [draft](super::voted).
    Drafting {
        /// W; zero for a read.
        w: u8,
    },
    /// The operation was forwarded to another coordinator, or completed by a draft.
    Forwarded {
        /// The operation, kept in case it has to be planned again.
        operation: Option<Box<Operation>>,
        /// The coordinator.
        node: u16,
        /// Replicas known to have acknowledged: W once it is written; zero for a read.
        w: u8,
    },
    /// The operation ended before anything was sent.
    Over,
}

fn has_written(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Sequence(steps) => steps.iter().any(has_written),
        outcome => matches!(outcome, Outcome::Written(_) | Outcome::Counted(_) | Outcome::Edited(_)),
    }
}

impl From<Box<ReadOp>> for OpState {
    fn from(read_op: Box<ReadOp>) -> OpState {
        OpState::Get(read_op)
    }
}

impl From<Box<ReadOp<Length>>> for OpState {
    fn from(read_op: Box<ReadOp<Length>>) -> OpState {
        OpState::GetMetadata(read_op)
    }
}

impl OpState {
    pub fn away(operation: Operation, node: u16, ctx: &Ctx<'_>) -> OpState {
        let w = if operation.kind.is_read() { 0 } else { policy(ctx.view, &operation).w };
        OpState::Forwarded { operation: Some(Box::new(operation)), node, w }
    }
}

/// The maximum number of new timestamps for one write. Each retry means that a replica had a still higher watermark.
const TIMESTAMPS_MAX: u8 = 4;

/// The maximum number of catch-ups for one operation. After that, whole objects are sent.
const CATCH_UPS_MAX: u8 = 8;

impl Op {
    /// An operation under way.
    pub fn new(key: StorageKey, state: OpState) -> Op {
        Op {
            key,
            state,
            ended: None,
            decided: false,
            is_repairing: false,
            timestamps_left: TIMESTAMPS_MAX,
            catch_ups_left: CATCH_UPS_MAX,
            starts_over: false,
            checked_homes: SmallVec::new(),
        }
    }

    /// A write that has a new timestamp.
    pub fn restamped_copy(key: StorageKey, state: OpState, timestamps_left: u8) -> Op {
        Op { timestamps_left, ..Op::new(key, state) }
    }

    /// An operation that ended before anything was sent.
    pub fn over(key: StorageKey, outcome: Outcome) -> Op {
        Op::ended(key, Ended::Outcome(outcome))
    }

    /// An operation that leaves its batch before anything was sent.
    pub fn ended(key: StorageKey, ended: Ended) -> Op {
        Op { ended: Some(ended), decided: true, ..Op::new(key, OpState::Over) }
    }

    /// An operation that has not started, and is planned again.
    pub fn again(operation: Operation, event: Event) -> Op {
        Op::ended(operation.key.clone(), Ended::Again(Box::new(operation), event))
    }

    /// An operation that has not started, and is planned again unless it is [resumed](Op::take_postponed).
    pub fn postponed(operation: Operation) -> Op {
        Op::again(operation, Event::Postponed(Failure::Busy))
    }

    /// Takes a postponed operation in order to start it.
    pub fn take_postponed(&mut self) -> Option<Operation> {
        match self.ended.take_if(|ended| matches!(ended, Ended::Again(_, Event::Postponed(_))))? {
            Ended::Again(operation, _) => Some(*operation),
            _ => None,
        }
    }

    /// Postpones a forwarded write for which its first home has no memory yet.
    pub fn wait_for_memory(&mut self) {
        let OpState::Forwarded { operation: Some(operation), .. } = std::mem::replace(&mut self.state, OpState::Over)
        else {
            return;
        };
        (self.ended, self.decided) = (Some(Ended::Again(operation, Event::NoMemory)), true);
    }

    /// Whether the operation has been stored here and is waiting for its write quorum.
    pub fn is_writing(&self) -> bool {
        !self.decided && matches!(self.state, OpState::Put { .. })
    }

    /// Whether the operation is a write that has ended without changing its key, with a reply that depends on the key's
    /// state.
    pub fn has_only_read(&self) -> bool {
        let Some(Ended::Outcome(outcome)) = &self.ended else { return false };
        matches!(
            outcome,
            Outcome::Edited(_) | Outcome::Failed(Failure::WrongType | Failure::NotInteger | Failure::Overflow)
        )
    }

    /// Whether the operation has ended with an outcome that shows its key's state, and has stored nothing.
    pub fn shows_state(&self) -> bool {
        matches!(&self.ended, Some(Ended::Outcome(outcome)) if outcome.may_show_state())
    }

    /// Whether the operation has ended without an outcome, and will be planned again.
    pub fn is_planned_again(&self) -> bool {
        !matches!(self.ended, None | Some(Ended::Outcome(_)))
    }

    /// Marks this operation as continued by the one at `at`, and returns its key.
    pub fn continue_at(&mut self, at: u32) -> StorageKey {
        self.state = OpState::Continued(at);
        self.decided = true;
        self.key.clone()
    }

    pub fn key(&self) -> &StorageKey {
        &self.key
    }

    /// Whether the operation has an outcome.
    pub fn is_decided(&self) -> bool {
        self.decided
    }

    /// Whether the number of acknowledgements that WAIT counts is final.
    pub fn is_settled(&self) -> bool {
        match &self.state {
            OpState::Put { machine, .. } => machine.all_answered(),
            OpState::Forwarded { .. }
            | OpState::Get(_)
            | OpState::GetMetadata(_)
            | OpState::Drafting { .. }
            | OpState::Continued(_)
            | OpState::Over => true,
        }
    }

    /// The read and its coordinator, if it was forwarded and is unanswered.
    pub fn forwarded_read(&self) -> Option<(&Operation, u16)> {
        match &self.state {
            OpState::Forwarded { operation: Some(operation), node, .. } if operation.kind.is_read() => {
                Some((operation, *node))
            }
            _ => None,
        }
    }

    /// Whether the operation is a write that another coordinator has not answered yet.
    pub fn awaits_forwarded_write(&self) -> bool {
        matches!(&self.state, OpState::Forwarded { operation: Some(operation), .. } if !operation.kind.is_read())
    }

    /// Whether the operation is a write that was forwarded to its key's first home.
    pub fn is_at_first_home(&self) -> bool {
        matches!(&self.state, OpState::Forwarded { operation: Some(operation), .. } if operation.kind.needs_first_home())
    }

    /// Takes a finished write that another coordinator or a draft has run. The operation no longer counts for WAIT.
    pub fn take_remote_write(&mut self, view: &View, started: Instant) -> Option<RemoteWrites> {
        let OpState::Forwarded { operation: None, node, w: w @ 1.. } = &mut self.state else { return None };
        let (homes, acknowledged) = (view.read_homes(&self.key), std::mem::take(w));
        let (copies, homes) = (homes.len() as u8, homes.iter().map(|home| view.node(*home).tag).collect());
        Some(RemoteWrites { node: view.node(*node).tag, since: started, until: started, homes, copies, acknowledged })
    }

    /// How many replicas other than the coordinator have acknowledged the write; `None` for a read.
    pub fn acknowledged(&self) -> Option<usize> {
        let acknowledged = match &self.state {
            OpState::Put { machine, .. } => machine.copies(),
            OpState::Forwarded { w, .. } if *w > 0 => *w,
            _ => return None,
        };
        Some(usize::from(acknowledged).saturating_sub(1))
    }

    /// How the operation ended.
    pub fn take(&mut self) -> Ended {
        self.ended.take().unwrap_or(Ended::Outcome(Outcome::Failed(Failure::ForwardLost)))
    }

    /// The node that an undecided read is waiting for.
    pub fn awaited(&self) -> Option<u16> {
        match &self.state {
            _ if self.decided => None,
            OpState::Get(read_op) => read_op.machine.awaited(),
            OpState::GetMetadata(read_op) => read_op.machine.awaited(),
            OpState::Forwarded { node, .. } => Some(*node),
            _ => None,
        }
    }

    /// Sends an undecided read to one more home node. Returns how many nodes it asked.
    pub fn hedge(&mut self, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) -> u64 {
        match &mut self.state {
            OpState::Get(read_op) => read_op.hedge(&self.key, at, ctx, outbound),
            OpState::GetMetadata(read_op) => read_op.hedge(&self.key, at, ctx, outbound),
            _ => 0,
        }
    }

    /// Lets a quorum read count this node's copy, or ask another node if the fsync has failed.
    pub fn own_fsync_ended(&mut self, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        match &mut self.state {
            OpState::Get(read_op) if !self.decided => read_op.own_fsync_ended(&self.key, at, ctx, outbound),
            OpState::GetMetadata(read_op) if !self.decided => read_op.own_fsync_ended(&self.key, at, ctx, outbound),
            _ => {}
        }
    }

    /// Takes the outcome from another coordinator, unless a hedged read has made it useless. The other coordinator may
    /// not know of a recent flush, so flushed siblings are dropped here.
    pub fn end(&mut self, mut outcome: Outcome, ctx: &Ctx<'_>) {
        let is_shown = matches!(outcome, Outcome::Got(_) | Outcome::GotMetadata(_));
        let is_taken_over = matches!(self.state, OpState::Get(_) | OpState::GetMetadata(_) | OpState::Over);
        if is_taken_over && (self.decided || !is_shown) {
            return;
        }
        match &mut outcome {
            Outcome::Got(object) => ctx.coordinator.replica.drop_flushed_siblings(self.key.database(), object),
            Outcome::GotMetadata(head) => ctx.coordinator.replica.drop_flushed_siblings(self.key.database(), head),
            _ => {}
        }
        // The other coordinator's clock may be behind this node's.
        let has_expired = |read: &mut Box<Operation>| {
            read.local.deletes_expired
                && match &outcome {
                    Outcome::Got(object) => object.has_expired_value(ctx.now_ms()),
                    Outcome::GotMetadata(head) => head.has_expired_value(ctx.now_ms()),
                    _ => false,
                }
        };
        if let OpState::Forwarded { operation, .. } = &mut self.state
            && let Some(read) = operation.take_if(has_expired)
        {
            (self.ended, self.decided) = (Some(Ended::Again(read, Event::Needs(Need::Transaction))), true);
            return;
        }
        let is_read = match &self.state {
            OpState::Forwarded { operation, .. } => {
                operation.as_ref().is_some_and(|operation| operation.kind.is_read())
            }
            _ => is_taken_over,
        };
        let outcome = ctx.take_in_outcome(outcome, is_read);
        if let OpState::Forwarded { operation, w, .. } = &mut self.state {
            *operation = None;
            // WAIT ignores failed writes.
            if !has_written(&outcome) {
                *w = 0;
            }
        }
        self.conclude(outcome);
    }

    /// Takes the outcome from a draft, or the operation itself if it was declined.
    pub fn drafted(&mut self, result: Ended, ctx: &Ctx<'_>) {
        let OpState::Drafting { w } = std::mem::replace(&mut self.state, OpState::Over) else { return };
        match result {
            Ended::Outcome(outcome) => {
                // WAIT learns about further replicas as it does for a forwarded write.
                if w > 0 && has_written(&outcome) {
                    self.state = OpState::Forwarded { operation: None, node: ctx.view.me as u16, w };
                }
                self.conclude(ctx.take_in_outcome(outcome, w == 0));
            }
            declined => (self.ended, self.decided) = (Some(declined), true),
        }
    }

    /// Records the outcome. A read drops its copies and ignores late responses, because the batch may be kept for WAIT
    /// indefinitely and must not hold memory for large values meanwhile.
    fn conclude(&mut self, outcome: Outcome) {
        if matches!(self.state, OpState::Get(_) | OpState::GetMetadata(_)) {
            self.state = OpState::Over;
        }
        self.ended = Some(Ended::Outcome(outcome));
        self.decided = true;
    }

    /// Handles a forwarded request that has no outcome. A write that may have run is not repeated.
    pub fn unforwarded(&mut self, node: NodeTag, may_have_run: bool) {
        let OpState::Forwarded { operation, w, .. } = &mut self.state else { return };
        let again = *w == 0 || !may_have_run;
        self.ended = Some(match operation.take().filter(|_| again) {
            Some(operation) => Ended::NotStarted(operation, node),
            None => Ended::Outcome(Outcome::Failed(Failure::ForwardLost)),
        });
        self.decided = true;
    }

    /// Stops waiting for the read repair. If that `is_lost`, the read fails, because a later one could miss its result.
    pub fn end_repair(&mut self, is_lost: bool) {
        if std::mem::take(&mut self.is_repairing) && is_lost {
            self.conclude(Outcome::Failed(Failure::ReadShort { answered: 1, needed: 2 }));
        }
    }

    /// Fails the operation, because no more responses will come.
    pub fn give_up(&mut self) {
        let failure = match &self.state {
            OpState::Put { machine, own_error, .. } => put_failure(machine, own_error.as_deref()),
            OpState::Get(read_op) => read_op.failure(),
            OpState::GetMetadata(read_op) => read_op.failure(),
            OpState::Drafting { w: 0 } => Failure::ReadShort { answered: 1, needed: 2 },
            OpState::Drafting { w } => Failure::WriteUnsure { acknowledged: 0, needed: *w },
            OpState::Forwarded { .. } | OpState::Continued(_) | OpState::Over => Failure::ForwardLost,
        };
        self.conclude(Outcome::Failed(failure));
    }

    /// Records the outcome as soon as the quorum machine has a verdict.
    pub fn decide(&mut self, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let outcome = match &mut self.state {
            OpState::Put { machine, stored, own_error } => {
                let outcome = if self.decided { None } else { written(machine, stored.as_mut(), own_error.as_deref()) };
                if matches!(outcome, Some(Outcome::Failed(_))) {
                    ctx.coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
                }
                if machine.all_answered() && (self.decided || outcome.is_some()) {
                    *stored = None;
                }
                outcome
            }
            OpState::Get(read_op) if !self.decided => read_op.conclude(&self.key, ctx, outbound),
            OpState::GetMetadata(read_op) if !self.decided => read_op.conclude(&self.key, ctx, outbound),
            _ => None,
        };
        let Some(outcome) = outcome else { return };
        self.conclude(outcome);
    }
}

/// The failure of a write to a key's only copy.
pub fn lone_failure(error: &StorageError) -> Failure {
    match error.is_in_doubt() {
        true => Failure::WriteUnsure { acknowledged: 0, needed: 1 },
        false => Failure::Storage(error.to_string()),
    }
}

impl From<NotSynced> for Failure {
    fn from(error: NotSynced) -> Failure {
        Failure::Storage(error.to_string())
    }
}

/// How a write ended, if it has.
fn written(machine: &put::Put, stored: Option<&mut Stored>, own_error: Option<&str>) -> Option<Outcome> {
    Some(match (machine.verdict(), stored) {
        (Verdict::Pending, _) => return None,
        (Verdict::Won, Some(stored)) => stored.take_outcome(),
        _ => Outcome::Failed(put_failure(machine, own_error)),
    })
}

/// The failure of a write that missed its quorum.
fn put_failure(machine: &put::Put, own_error: Option<&str>) -> Failure {
    let (acknowledged, needed) = (machine.acknowledged(), machine.needed());
    match own_error {
        Some(error) if acknowledged == 0 && !machine.unsure() => Failure::Storage(error.to_owned()),
        _ => Failure::WriteUnsure { acknowledged, needed },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dynamo::quorum::Candidate;

    #[test]
    fn a_failed_commit_reports_no_change_only_if_that_is_certain() {
        let failure = |error: StorageError| {
            let alone =
                [Candidate { node: 0, home: true, reachable: true, ..Candidate::default() }].into_iter().collect();
            let needs = put::Thresholds { n: 1, w: 1 };
            let wanted = put::Wanted {
                needs,
                other: None,
                sync: false,
                sloppy: true,
                fallbacks_max: u8::MAX,
                has_dead_home: false,
            };
            let (mut machine, _) = put::Put::start(0, alone, wanted).unwrap();
            machine.failed(0, error.is_in_doubt());
            let failure = put_failure(&machine, Some(&error.to_string()));
            assert_eq!(lone_failure(&error), failure, "a local write reports the same failure");
            failure
        };
        let unsure = Failure::WriteUnsure { acknowledged: 0, needed: 1 };
        assert_eq!(failure(StorageError::Write { why: "disk".into() }), unsure);
        assert_eq!(failure(StorageError::Overtaken), unsure);
        assert_eq!(failure(StorageError::Poisoned), Failure::Storage(StorageError::Poisoned.to_string()));
    }
}
