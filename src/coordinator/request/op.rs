//! One operation of a batch: its quorum machine, the messages that it must send, and its outcome.
//!
//! An increment is a read followed by a write. The write is a separate operation that *continues* the read's, so a late
//! response to the read is never mistaken for a response to the write.

use super::catch_up::{CaughtUp, Lagging, Waiting};
use super::ctx::Ctx;
use super::evidence::Evidence;
use super::outbound::{Behind, Outbound, UNPLACED};
use super::read_op::{Purpose, ReadOp};
use super::route::{first_reachable_home, policy};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::value::Length;
use crate::dynamo::message::data::{Refusal, Response};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::quorum::{Verdict, put};
use crate::peer::link::CallError;
use crate::replica::write::Stored;
use crate::storage::commit::store::Committed;
use crate::storage::error::StorageError;
use std::sync::atomic::Ordering;

/// How an operation left its batch.
pub enum Ended {
    /// With this outcome.
    Outcome(Outcome),
    /// The coordinator it was sent to never got it: place it anew, avoiding that node.
    Unplaced(Box<Operation>, u16),
    /// This node's clock has to be stored further ahead first; nothing was done.
    Unleased(Box<Operation>),
}

/// One operation of a batch.
pub struct Op {
    key: StorageKey,
    /// What counts for it.
    pub state: OpState,
    ended: Option<Ended>,
    decided: bool,
    /// How often its write may still be stamped anew.
    timestamps_left: u8,
    /// How often others may still catch up for it.
    catch_ups_left: u8,
}

/// What counts for an operation.
pub enum OpState {
    /// A write coordinated here.
    Put {
        /// Its quorum.
        machine: put::Put,
        /// What is sent; none once every copy is answered for.
        stored: Option<Stored>,
        /// Why this node's own store refused.
        own_error: Option<String>,
    },
    /// A read coordinated here.
    Get(Box<ReadOp>),
    /// The same, of heads.
    GetMetadata(Box<ReadOp<Length>>),
    /// A read whose write is another operation of the batch.
    Continued(u32),
    /// At another coordinator.
    Forwarded {
        /// Kept to be placed anew.
        operation: Option<Box<Operation>>,
        /// Which one.
        node: u16,
        /// Replicas known to have acknowledged: W once it is written; zero for a read.
        w: u8,
        /// By what its replicas can be asked for the write.
        written: Option<Evidence>,
    },
    /// Ended before it started.
    Over,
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
    /// That of an operation which is handed to a node.
    pub fn away(operation: Operation, node: u16, ctx: &Ctx<'_>) -> OpState {
        let w = if operation.kind.is_read() { 0 } else { policy(ctx.view, &operation).w };
        OpState::Forwarded { operation: Some(Box::new(operation)), node, w, written: None }
    }
}

/// How often a write is stamped anew at most: each time it is told of a replica that has settled more than the last.
const TIMESTAMPS_MAX: u8 = 4;

/// How often others catch up for one write, or this node for one read. Then whole objects are sent.
const CATCH_UPS_MAX: u8 = 8;

impl Op {
    /// An operation under way.
    pub fn new(key: StorageKey, state: OpState) -> Op {
        Op { key, state, ended: None, decided: false, timestamps_left: TIMESTAMPS_MAX, catch_ups_left: CATCH_UPS_MAX }
    }

    /// A write that was stamped anew.
    pub fn restamped_copy(key: StorageKey, state: OpState, timestamps_left: u8) -> Op {
        Op { timestamps_left, ..Op::new(key, state) }
    }

    /// An operation that ended before anything was sent.
    pub fn over(key: StorageKey, outcome: Outcome) -> Op {
        Op { ended: Some(Ended::Outcome(outcome)), decided: true, ..Op::new(key, OpState::Over) }
    }

    /// A write for which this node's clock is not stored far enough ahead.
    pub fn unleased(operation: Operation) -> Op {
        let key = operation.key.clone();
        Op { ended: Some(Ended::Unleased(Box::new(operation))), decided: true, ..Op::new(key, OpState::Over) }
    }

    /// A write that was not begun at `node`, and is to be at another.
    pub fn unplaced(operation: Operation, node: u16) -> Op {
        let key = operation.key.clone();
        let ended = Some(Ended::Unplaced(Box::new(operation), node));
        Op { ended, decided: true, ..Op::new(key, OpState::Over) }
    }

    /// An operation that is kept for something under way.
    pub fn kept(key: StorageKey) -> Op {
        Op::new(key, OpState::Over)
    }

    /// From now on the operation at `at` stands for this one, which is decided. Gives the key.
    pub fn continue_at(&mut self, at: u32) -> StorageKey {
        self.state = OpState::Continued(at);
        self.decided = true;
        self.key.clone()
    }

    /// The place of the operation that stands for this one.
    pub fn continued_at(&self) -> Option<u32> {
        match self.state {
            OpState::Continued(at) => Some(at),
            _ => None,
        }
    }

    /// Its key.
    pub fn key(&self) -> &StorageKey {
        &self.key
    }

    /// Whether it is won or lost.
    pub fn is_decided(&self) -> bool {
        self.decided
    }

    /// Whether WAIT could not count more than it does now.
    pub fn is_settled(&self) -> bool {
        match &self.state {
            OpState::Put { machine, .. } => machine.all_answered(),
            OpState::Forwarded { written, .. } => written.is_none(),
            OpState::Get(_) | OpState::GetMetadata(_) | OpState::Continued(_) | OpState::Over => true,
        }
    }

    /// A read that another coordinator has not answered yet, and which one.
    pub fn away_read(&self) -> Option<(&Operation, u16)> {
        match &self.state {
            OpState::Forwarded { operation: Some(operation), node, .. } if operation.kind.is_read() => {
                Some((operation, *node))
            }
            _ => None,
        }
    }

    /// Whether it is a write that another coordinator has not answered yet.
    pub fn is_writing_away(&self) -> bool {
        matches!(&self.state, OpState::Forwarded { operation: Some(operation), .. } if !operation.kind.is_read())
    }

    /// Whether it is a write that was forwarded because it depends on the state of its key.
    pub fn is_at_first_home(&self) -> bool {
        matches!(&self.state, OpState::Forwarded { operation: Some(operation), .. } if operation.kind.depends_on_state())
    }

    /// A write that another coordinator ran, to ask its replicas about.
    pub fn away_write(&self) -> Option<(StorageKey, Evidence)> {
        match &self.state {
            OpState::Forwarded { written: Some(evidence), .. } => Some((self.key.clone(), evidence.clone())),
            _ => None,
        }
    }

    /// So many of `homes` replicas hold the write that another coordinator ran.
    pub fn confirmed(&mut self, holders: u8, homes: u8) {
        if let OpState::Forwarded { w, written, .. } = &mut self.state {
            *w = (*w).max(holders);
            if holders >= homes {
                *written = None;
            }
        }
    }

    /// How many replicas beside the coordinator acknowledged the write; none for a read.
    pub fn acknowledged(&self) -> Option<usize> {
        let acknowledged = match &self.state {
            OpState::Put { machine, .. } => machine.acknowledged(),
            OpState::Forwarded { w, .. } if *w > 0 => *w,
            _ => return None,
        };
        Some(usize::from(acknowledged).saturating_sub(1))
    }

    /// How it ended.
    pub fn take(&mut self) -> Ended {
        self.ended.take().unwrap_or(Ended::Outcome(Outcome::Failed(Failure::ForwardLost)))
    }

    /// Who is awaited, if this is a read that is not decided yet.
    pub fn awaited(&self) -> Option<u16> {
        match &self.state {
            _ if self.decided => None,
            OpState::Get(read_op) => read_op.machine.awaited(),
            OpState::GetMetadata(read_op) => read_op.machine.awaited(),
            OpState::Forwarded { node, .. } => Some(*node),
            _ => None,
        }
    }

    /// Asks one more home if this is a read that is not decided yet. Gives how many it asked.
    pub fn hedge(&mut self, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) -> u64 {
        match &mut self.state {
            OpState::Get(read_op) => read_op.hedge(&self.key, at, ctx, outbound),
            OpState::GetMetadata(read_op) => read_op.hedge(&self.key, at, ctx, outbound),
            _ => 0,
        }
    }

    /// Adds writes to the frames.
    pub fn send(&self, sends: &[put::Send], at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        self.send_copies(sends, false, at, ctx, outbound);
    }

    /// `again`: they could make nothing of a head, or of changes.
    fn send_copies(&self, sends: &[put::Send], again: bool, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let OpState::Put { machine, stored: Some(stored), .. } = &self.state else { return };
        let mut whole = stored.object.clone();
        for send in sends {
            let home = send.home.map(|home| ctx.tag(home));
            if home.is_some() {
                ctx.coordinator.stats.hints_placed.fetch_add(1, Ordering::Relaxed);
            }
            let frame = outbound.frame(send.to);
            match (&stored.head, &stored.changes) {
                (Some(head), _) if !again => {
                    frame.requests.write_head(&self.key, head, send.sync, home, stored.gc_watermark);
                }
                (_, Some(changes)) if !again => {
                    frame.requests.write_changes(&self.key, changes, send.sync, home, stored.gc_watermark);
                }
                _ => {
                    // One that cannot be read is refused as malformed: nobody has got it.
                    let read = || ctx.sent(ctx.coordinator.replica.object_now(&self.key).unwrap_or_default());
                    frame.requests.write(
                        &self.key,
                        whole.get_or_insert_with(read),
                        send.sync,
                        home,
                        stored.gc_watermark,
                    );
                }
            }
            frame.ops.push(at);
            frame.hurry |= machine.has_spare();
        }
    }

    /// This node's own store has committed the write, or not.
    pub fn committed(
        &mut self,
        me: u16,
        result: &Result<Committed, StorageError>,
        at: u32,
        ctx: &Ctx<'_>,
        outbound: &mut Outbound,
    ) {
        let OpState::Put { machine, own_error, .. } = &mut self.state else { return };
        let sends = match result {
            Ok(committed) => machine.applied(me, committed.durable),
            Err(error) => {
                *own_error = Some(error.to_string());
                // Whoever has it must give it back.
                ctx.view.nodes.iter().for_each(|node| ctx.coordinator.replica.in_flight.miss(node.tag));
                own_failed(machine, me, error)
            }
        };
        self.send(&sends, at, ctx, outbound);
    }

    /// A replica has answered.
    pub fn answered(&mut self, node: u16, answer: Response, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        if let OpState::Get(read_op) = &mut self.state
            && !matches!(answer, Response::Same)
        {
            read_op.decode_own(&self.key, ctx);
        }
        match (&mut self.state, answer) {
            (OpState::Put { machine, .. }, Response::Applied { durable }) => {
                let sends = machine.applied(node, durable);
                self.send(&sends, at, ctx, outbound);
            }
            (OpState::Put { machine, stored, .. }, Response::Refused(Refusal::Lacks)) => {
                let again = machine.send_again(node);
                let sends_changes = stored.as_ref().is_some_and(|stored| stored.changes.is_some());
                match again {
                    Some(send) if sends_changes && self.catch_ups_left > 0 => {
                        let lagging = Lagging::Other(send.home.map(|home| ctx.tag(home)));
                        let waited = CATCH_UPS_MAX - self.catch_ups_left;
                        outbound.catch_ups.push(Waiting { at, node, key: self.key.clone(), lagging, waited });
                        self.catch_ups_left -= 1;
                    }
                    _ => self.send_copies(again.as_slice(), true, at, ctx, outbound),
                }
            }
            (OpState::Get(read_op), Response::Object(_) | Response::Refused(Refusal::Ahead | Refusal::Long))
                if matches!(read_op.purpose, Purpose::Confirm(_)) && !self.decided =>
            {
                self.hand_on(node, at, ctx, outbound);
            }
            (OpState::Get(_), Response::Refused(Refusal::Ahead)) if !self.decided => match self.catch_ups_left {
                0 => outbound.read_whole(node, &self.key, at),
                _ => {
                    let (lagging, waited) = (Lagging::Own, CATCH_UPS_MAX - self.catch_ups_left);
                    outbound.catch_ups.push(Waiting { at, node, key: self.key.clone(), lagging, waited });
                    self.catch_ups_left -= 1;
                }
            },
            (OpState::Get(read_op), Response::Same) => read_op.machine.answered(&self.key, node, read_op.own, None),
            (OpState::GetMetadata(read_op), Response::Same) => {
                read_op.machine.answered(&self.key, node, read_op.own, None)
            }
            (OpState::GetMetadata(read_op), Response::Metadata(mut head)) => {
                ctx.coordinator.replica.drop_flushed_siblings(self.key.database(), &mut head);
                read_op.machine.answered(&self.key, node, read_op.own, Some(*head));
            }
            (OpState::Get(read_op), Response::Object(mut object)) => {
                // It may not have heard of a flush yet.
                ctx.coordinator.replica.drop_flushed_siblings(self.key.database(), &mut object);
                let object = ctx.take_in(object);
                if !self.decided && read_op.purpose.only_reads() && ctx.exceeds_limit() {
                    return self.conclude(Outcome::Deferred);
                }
                read_op.machine.answered(&self.key, node, read_op.own, Some(object));
            }
            (OpState::Get(read_op), Response::Refused(Refusal::Damaged)) => {
                read_op.failed(&self.key, (node, true), at, ctx, outbound);
            }
            (OpState::GetMetadata(read_op), Response::Refused(Refusal::Damaged)) => {
                read_op.failed(&self.key, (node, true), at, ctx, outbound);
            }
            (OpState::Get(_), Response::Refused(Refusal::Long)) if !self.decided && !ctx.expects_long() => {
                self.conclude(Outcome::Deferred);
            }
            (OpState::Get(_) | OpState::GetMetadata(_), Response::Refused(Refusal::Long)) if !self.decided => {
                self.hand_on(node, at, ctx, outbound);
            }
            (OpState::Put { .. }, Response::Behind(settled)) => self.fell_behind(node, settled, at, ctx, outbound),
            // Its store failed: the copy may be there after a restart.
            (OpState::Put { .. }, Response::Refused(Refusal::Storage)) => self.failed(node, true, at, ctx, outbound),
            // The replica may have stopped reading because of what it has sent already.
            (OpState::Get(read_op), Response::Refused(_))
                if !self.decided && read_op.purpose.only_reads() && ctx.is_over() =>
            {
                self.conclude(Outcome::Deferred);
            }
            (OpState::Get(read_op), Response::Refused(_)) => read_op.refused(&self.key, node, at, ctx, outbound),
            (OpState::GetMetadata(read_op), Response::Refused(_)) => {
                read_op.refused(&self.key, node, at, ctx, outbound)
            }
            _ => self.failed(node, false, at, ctx, outbound),
        }
    }

    /// Has a home coordinate a read of what `refuser` finds too long to send, or knows more of. Of a collection the first home is never behind.
    fn hand_on(&mut self, refuser: u16, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let (purpose, r) = match &mut self.state {
            OpState::Get(read_op) => (read_op.purpose.take(), read_op.machine.needed()),
            OpState::GetMetadata(read_op) => (Purpose::Read(OperationKind::Probe), read_op.machine.needed()),
            _ => return,
        };
        let n = ctx.view.policies[usize::from(self.key.database())].n;
        let first = first_reachable_home(ctx.view, &self.key, n, &[])
            .filter(|first| usize::from(*first) != ctx.view.me && ctx.view.nodes[usize::from(*first)].is_in_service());
        let (kind, node) = match purpose {
            Purpose::Confirm(tentative) => (tentative.kind, tentative.first),
            Purpose::Read(kind @ (OperationKind::Ask(_) | OperationKind::Probe)) => (kind, first.unwrap_or(refuser)),
            Purpose::Read(kind) => (kind, refuser),
            Purpose::Write(_) => (OperationKind::Get, refuser),
        };
        self.state = OpState::away(
            Operation { key: self.key.clone(), kind, r: Some(r), w: None, is_for_write: false },
            node,
            ctx,
        );
        outbound.hand_on(node, at);
    }

    /// A home and this node were to know the same of a long collection.
    pub fn caught_up(
        &mut self,
        waiting: &Waiting,
        caught_up: CaughtUp,
        at: u32,
        ctx: &Ctx<'_>,
        outbound: &mut Outbound,
    ) {
        match &mut self.state {
            OpState::Get(read_op) => {
                read_op.caught_up(&self.key, (waiting.node, caught_up), at, ctx, outbound);
            }
            OpState::Put { .. } if caught_up == CaughtUp::Failed => self.failed(waiting.node, true, at, ctx, outbound),
            OpState::Put { machine, .. } => {
                let again = machine.send_again(waiting.node);
                self.send_copies(again.as_slice(), false, at, ctx, outbound);
            }
            _ => {}
        }
    }

    /// A replica has settled everything up to `settled`, this write's stamp included: this node's clock was behind. From now on
    /// it is not, and the write is stamped anew; unless it has been decided without that one.
    fn fell_behind(&mut self, node: u16, settled: Hlc, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        ctx.coordinator.replica.pass(settled);
        match std::mem::replace(&mut self.state, OpState::Over) {
            OpState::Put { machine, stored: Some(written), .. } if !self.decided && self.timestamps_left > 0 => {
                let timestamps_left = self.timestamps_left - 1;
                outbound.behind.push(Behind { at: UNPLACED, key: self.key.clone(), machine, written, timestamps_left });
            }
            state => {
                self.state = state;
                self.failed(node, false, at, ctx, outbound);
            }
        }
    }

    /// A replica has refused, or will not answer. `sent`: it may have got the request all the same.
    pub fn failed(&mut self, node: u16, sent: bool, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        match &mut self.state {
            OpState::Put { machine, .. } => {
                if machine.is_home(node) {
                    ctx.coordinator.replica.in_flight.miss(ctx.tag(node));
                }
                let mut sends = machine.failed(node, sent);
                if !self.decided && machine.verdict() == Verdict::Lost {
                    sends.extend(machine.reach_again(|home| ctx.view.nodes[usize::from(home)].is_reachable()));
                }
                self.send(&sends, at, ctx, outbound);
            }
            OpState::Get(read_op) => read_op.failed(&self.key, (node, false), at, ctx, outbound),
            OpState::GetMetadata(read_op) => read_op.failed(&self.key, (node, false), at, ctx, outbound),
            OpState::Forwarded { .. } | OpState::Continued(_) | OpState::Over => {}
        }
    }

    /// The other coordinator has answered. It may be too late, or of no use, when others were asked meanwhile; and that
    /// one may not have heard of a flush yet.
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
        let is_read = match &self.state {
            OpState::Forwarded { operation, .. } => {
                operation.as_ref().is_some_and(|operation| operation.kind.is_read())
            }
            _ => is_taken_over,
        };
        let outcome = ctx.take_in_outcome(outcome, is_read);
        if let OpState::Forwarded { operation, written, w, .. } = &mut self.state {
            *written = Evidence::of(operation.take().as_deref(), &outcome, ctx.coordinator.now_ms());
            // What failed is not waited for.
            if written.is_none() {
                *w = 0;
            }
        }
        self.conclude(outcome);
    }

    /// Records the outcome. A read drops its copies and ignores late answers: the batch may be remembered for WAIT indefinitely, and must not hold
    /// memory for large values meanwhile.
    fn conclude(&mut self, outcome: Outcome) {
        if matches!(self.state, OpState::Get(_) | OpState::GetMetadata(_)) {
            self.state = OpState::Over;
        }
        self.ended = Some(Ended::Outcome(outcome));
        self.decided = true;
    }

    /// The other coordinator did not answer. A write it may have got is not repeated.
    pub fn unforwarded(&mut self, node: u16, error: &CallError) {
        let OpState::Forwarded { operation, w, .. } = &mut self.state else { return };
        let again = *w == 0 || matches!(error, CallError::NotSent);
        self.ended = Some(match operation.take().filter(|_| again) {
            Some(operation) => Ended::Unplaced(operation, node),
            None => Ended::Outcome(Outcome::Failed(Failure::ForwardLost)),
        });
        self.decided = true;
    }

    /// Nobody will answer any more.
    pub fn give_up(&mut self) {
        let failure = match &self.state {
            OpState::Put { machine, own_error, .. } => put_failure(machine, own_error.as_deref()),
            OpState::Get(read_op) => {
                Failure::ReadShort { answered: read_op.machine.answers(), needed: read_op.machine.needed() }
            }
            OpState::GetMetadata(read_op) => {
                Failure::ReadShort { answered: read_op.machine.answers(), needed: read_op.machine.needed() }
            }
            OpState::Forwarded { .. } | OpState::Continued(_) | OpState::Over => Failure::ForwardLost,
        };
        self.conclude(Outcome::Failed(failure));
    }

    /// Draws the outcome as soon as the machine has a verdict.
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
            OpState::Get(_)
            | OpState::GetMetadata(_)
            | OpState::Forwarded { .. }
            | OpState::Continued(_)
            | OpState::Over => None,
        };
        let Some(outcome) = outcome else { return };
        self.conclude(outcome);
    }
}

/// This node's own store failed.
fn own_failed(machine: &mut put::Put, me: u16, error: &StorageError) -> put::Sends {
    machine.failed(me, error.is_in_doubt())
}

/// What is known of a write that only this node was to keep, whose store failed.
pub fn lone_failure(error: &StorageError) -> Failure {
    match error.is_in_doubt() {
        true => Failure::WriteUnsure { acknowledged: 0, needed: 1 },
        false => Failure::Storage(error.to_string()),
    }
}

/// How a write ended, if it has.
fn written(machine: &put::Put, stored: Option<&mut Stored>, own_error: Option<&str>) -> Option<Outcome> {
    Some(match (machine.verdict(), stored) {
        (Verdict::Pending, _) => return None,
        (Verdict::Won, Some(stored)) => match (stored.counted.take(), stored.edited.take()) {
            (Some(counted), _) => Outcome::Counted(counted),
            (None, Some(edited)) => Outcome::Edited(edited),
            (None, None) => Outcome::Written(std::mem::take(&mut stored.context)),
        },
        _ => Outcome::Failed(put_failure(machine, own_error)),
    })
}

/// What is known of a write that missed its quorum.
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
    fn only_a_store_that_surely_wrote_nothing_says_that_nothing_was_changed() {
        let failure = |error: StorageError| {
            let alone = [Candidate { node: 0, home: true, other_home: false, reachable: true }].into_iter().collect();
            let wanted = put::Wanted { needs: put::Thresholds { n: 1, w: 1, dw: 0 }, other: None, sloppy: true };
            let (mut machine, _) = put::Put::start(0, alone, wanted).unwrap();
            own_failed(&mut machine, 0, &error);
            let failure = put_failure(&machine, Some(&error.to_string()));
            assert_eq!(lone_failure(&error), failure, "the short way says the same");
            failure
        };
        let unsure = Failure::WriteUnsure { acknowledged: 0, needed: 1 };
        assert_eq!(failure(StorageError::Write { why: "disk".into() }), unsure);
        assert_eq!(failure(StorageError::Overtaken), unsure);
        assert_eq!(failure(StorageError::Poisoned), Failure::Storage(StorageError::Poisoned.to_string()));
    }
}
