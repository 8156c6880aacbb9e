//! The exchange between an operation and its replicas: sends copies of a write, and handles each response.

use super::{CATCH_UPS_MAX, Ended, Op, OpState};
use crate::coordinator::request::catch_up::{CaughtUp, Lagging, RETRY_DELAYS, Waiting};
use crate::coordinator::request::ctx::Ctx;
use crate::coordinator::request::outbound::{Behind, Outbound, UNPLACED};
use crate::coordinator::request::placement::{among_voters, first_responsive_home, is_home};
use crate::coordinator::request::read_op::Purpose;
use crate::domain::causality::Hlc;
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::dynamo::message::data::{Refusal, Response};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind, Outcome};
use crate::dynamo::plain_write::attempts::Event;
use crate::dynamo::quorum::{Verdict, put};
use crate::storage::commit::store::Committed;
use crate::storage::error::StorageError;
use std::cell::LazyCell;
use std::sync::atomic::Ordering;

impl Op {
    /// Adds writes to the frames.
    pub fn send(&self, sends: &[put::Send], at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        self.send_copies(sends, false, at, ctx, outbound);
    }

    /// Asks the home nodes, just before they receive a `SET`, whether they hold a version that the `SET` does not
    /// replace. A node that was too late for the read may still acknowledge the write, and its version could then hide
    /// the new value.
    pub fn check_homes(&mut self, sends: &[put::Send], at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let Ok(written) = ctx.coordinator.replica.summary_as_home(&self.key) else { return };
        for send in sends.iter().filter(|send| send.home.is_none()) {
            let frame = outbound.frame(send.to);
            frame.requests.compare(&self.key, &written, false);
            frame.ops.push(at);
            self.checked_homes.push(send.to);
        }
    }

    /// Adds writes to the frames. `again` means that the replicas could not apply metadata, a delta or a patch, and
    /// need the whole object.
    fn send_copies(&self, sends: &[put::Send], again: bool, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let OpState::Put { machine, stored: Some(stored), .. } = &self.state else { return };
        let replica = &ctx.coordinator.replica;
        let edit = stored.base.as_ref().zip(stored.object.as_ref());
        let patch = LazyCell::new(|| edit.and_then(|(base, object)| replica.patch(&self.key, base, object)));
        let successor = edit.filter(|_| again).and_then(|(_, object)| replica.successor_of(&self.key, object));
        let mut whole = successor.map(|object| ctx.sent(object)).or_else(|| stored.object.clone());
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
                    let may_have_base = edit.is_some() && !again && home.is_none();
                    let patch = if may_have_base { Option::as_ref(&*patch) } else { None };
                    // If the object cannot be read, the replica refuses the empty copy as malformed.
                    let read = || ctx.sent(replica.object_now(&self.key).unwrap_or_default());
                    let object = match patch {
                        Some(patch) => patch,
                        None => &*whole.get_or_insert_with(read),
                    };
                    frame.requests.write(&self.key, object, send.sync, home, stored.gc_watermark);
                }
            }
            frame.ops.push(at);
            frame.hurry |= machine.has_spare();
        }
    }

    /// Handles the result of the local commit.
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
                // This node has to get the write back from any replica that stored it.
                ctx.view.nodes.iter().for_each(|node| ctx.coordinator.replica.in_flight.miss(node.tag));
                machine.failed(me, error.is_in_doubt())
            }
        };
        self.send(&sends, at, ctx, outbound);
    }

    /// Handles a replica's response.
    pub fn answered(&mut self, node: u16, answer: Response, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        if let Some(position) = self.checked_homes.iter().position(|home| *home == node) {
            self.checked_homes.swap_remove(position);
            if !self.decided && answer == Response::Refused(Refusal::Ahead) {
                self.give_up();
            }
        } else if matches!(self.state, OpState::Put { .. }) {
            self.write_answered(node, answer, at, ctx, outbound);
        } else {
            self.read_answered(node, answer, at, ctx, outbound);
        }
    }

    fn write_answered(&mut self, node: u16, answer: Response, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let OpState::Put { machine, stored, .. } = &mut self.state else { return };
        match answer {
            Response::Applied { durable } => {
                let sends = machine.applied(node, durable);
                self.send(&sends, at, ctx, outbound);
            }
            Response::Refused(Refusal::Lacks) => {
                let again = machine.send_again(node);
                let sends_changes = stored.as_ref().is_some_and(|stored| stored.changes.is_some());
                match again {
                    Some(send) if sends_changes && self.catch_ups_left > 0 => {
                        self.catch_up(node, Lagging::Other(send.home.map(|home| ctx.tag(home))), at, outbound);
                    }
                    // Only a catch-up can transfer a collection of this size.
                    Some(_) if sends_changes && ctx.coordinator.replica.paged_bytes(&self.key) > whole_bytes_max() => {
                        self.failed(node, false, at, ctx, outbound)
                    }
                    _ => self.send_copies(again.as_slice(), true, at, ctx, outbound),
                }
            }
            Response::Behind(settled) => self.fell_behind(node, settled, at, ctx, outbound),
            // The replica's store has failed, but may have the copy after a restart.
            Response::Refused(Refusal::Storage) => self.failed(node, true, at, ctx, outbound),
            _ => self.failed(node, false, at, ctx, outbound),
        }
    }

    /// Waits for the lagging one of this node and `node` to catch up with the other.
    fn catch_up(&mut self, node: u16, lagging: Lagging, at: u32, outbound: &mut Outbound) {
        let waited = CATCH_UPS_MAX - self.catch_ups_left;
        outbound.catch_ups.push(Waiting { at, node, key: self.key.clone(), lagging, waited });
        self.catch_ups_left -= 1;
    }

    fn read_answered(&mut self, node: u16, answer: Response, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        match &mut self.state {
            _ if matches!(answer, Response::Same) => {}
            OpState::Get(read_op) => read_op.decode_own(&self.key, ctx),
            OpState::GetMetadata(read_op) => read_op.decode_own(&self.key, ctx),
            _ => {}
        }
        // A replica may be ahead only because it has accepted a draft of this node, so a catch-up would be wasted.
        if let (OpState::Get(read_op), Response::Refused(Refusal::Ahead)) = (&mut self.state, &answer)
            && ctx.coordinator.locks.drafts.is_open(self.key.token())
        {
            if matches!(read_op.purpose, Purpose::Confirm(_)) {
                return read_op.machine.answered(&self.key, node, read_op.own, None);
            }
            if let Some(operation) = read_op.take_operation(&self.key) {
                *self = Op::postponed(*operation);
                return;
            }
        }
        if matches!(answer, Response::Refused(Refusal::Ahead | Refusal::Large))
            && self.hand_over(node, at, ctx, outbound)
        {
            return;
        }
        match (&mut self.state, answer) {
            (OpState::Get(_) | OpState::GetMetadata(_), Response::Refused(Refusal::Locked)) => {
                self.conclude(Outcome::Failed(Failure::Busy))
            }
            (OpState::Get(read_op), Response::Object(_) | Response::Refused(Refusal::Ahead))
                if read_op.if_behind.is_some() && !self.decided =>
            {
                self.forward(node, at, ctx, outbound);
            }
            (OpState::Get(_), Response::Refused(Refusal::Ahead)) if !self.decided => match self.catch_ups_left {
                0 => outbound.read_whole(node, &self.key, at),
                _ => self.catch_up(node, Lagging::Own, at, outbound),
            },
            (OpState::Get(_), Response::Refused(Refusal::Lacks)) if !self.decided && self.catch_ups_left > 0 => {
                self.catch_up(node, Lagging::Other(None), at, outbound);
            }
            (OpState::Get(read_op), Response::Refused(Refusal::Lacks)) => {
                read_op.stays_behind(&self.key, node, at, ctx, outbound)
            }
            (OpState::Get(_) | OpState::GetMetadata(_), Response::Refused(Refusal::Large))
                if !self.decided && is_home(ctx.view, &self.key, ctx.view.policy_of(&self.key).n) =>
            {
                let (lagging, waited) = (Lagging::Own, RETRY_DELAYS.len() as u8);
                outbound.catch_ups.push(Waiting { at, node, key: self.key.clone(), lagging, waited });
                self.starts_over = true;
            }
            (OpState::Get(read_op), Response::Same) => read_op.machine.answered(&self.key, node, read_op.own, None),
            (OpState::GetMetadata(read_op), Response::Same) => {
                read_op.machine.answered(&self.key, node, read_op.own, None)
            }
            (OpState::GetMetadata(read_op), Response::Metadata(mut head)) => {
                ctx.coordinator.replica.drop_flushed_siblings(self.key.database(), &mut head);
                read_op.machine.answered(&self.key, node, read_op.own, Some(*head));
            }
            (OpState::Get(read_op), Response::Object(mut object)) => {
                // The replica may not know of a recent flush.
                ctx.coordinator.replica.drop_flushed_siblings(self.key.database(), &mut object);
                let object = ctx.take_in(object);
                if !self.decided && read_op.purpose.only_reads() && ctx.exceeds_limit() {
                    return self.conclude(Outcome::Deferred);
                }
                read_op.machine.answered(&self.key, node, read_op.own, Some(object));
            }
            (OpState::Get(_), Response::Refused(Refusal::Long)) if !self.decided && !ctx.expects_long() => {
                self.conclude(Outcome::Deferred);
            }
            (OpState::Get(_) | OpState::GetMetadata(_), Response::Refused(Refusal::Long)) if !self.decided => {
                self.forward(node, at, ctx, outbound);
            }
            // The replica may have refused only because its response was already too large.
            (OpState::Get(read_op), Response::Refused(refusal))
                if refusal != Refusal::Damaged && !self.decided && read_op.purpose.only_reads() && ctx.is_over() =>
            {
                self.conclude(Outcome::Deferred);
            }
            (OpState::Get(read_op), Response::Refused(refusal)) => {
                read_op.failed(&self.key, (node, Some(refusal)), at, ctx, outbound);
            }
            (OpState::GetMetadata(read_op), Response::Refused(refusal)) => {
                read_op.failed(&self.key, (node, Some(refusal)), at, ctx, outbound);
            }
            _ => self.failed(node, false, at, ctx, outbound),
        }
    }

    /// Gives a read to another coordinator if this node is behind the node `ahead`, and cannot store what it lacks.
    /// Returns false if the read stays here.
    fn hand_over(&mut self, ahead: u16, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) -> bool {
        let (coordinator, peer) = (ctx.coordinator, ctx.view.node(ahead).id);
        if self.decided || coordinator.replica.is_writable() {
            return false;
        }
        // A peer that is full too may still find a majority with its own copy, which a merge in memory cannot.
        let needs_majority = matches!(&self.state, OpState::Get(read_op) if read_op.is_monotonic(&self.key, ctx));
        if !needs_majority && !coordinator.membership().has_sound_disk(peer) {
            return false;
        }
        let operation = match &mut self.state {
            OpState::Get(read_op) => read_op.take_read(&self.key),
            OpState::GetMetadata(read_op) => read_op.take_read(&self.key),
            _ => None,
        };
        let Some(operation) = operation else { return false };
        if ctx.is_forwarded() {
            // The origin chooses the next node, so that a read cannot travel in a circle.
            self.conclude(Outcome::Failed(Failure::NotHome));
        } else {
            self.state = OpState::away(*operation, ahead, ctx);
            outbound.forward(ahead, at);
        }
        true
    }

    /// Forwards a read because `refuser` has a large value or a newer copy. A read of a collection goes to the first
    /// home, which is never behind.
    fn forward(&mut self, refuser: u16, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        let (purpose, r, if_behind, avoided, local) = match &mut self.state {
            OpState::Get(read_op) => (
                read_op.purpose.take(),
                read_op.machine.needed(),
                read_op.if_behind,
                read_op.avoided(ctx),
                read_op.options(),
            ),
            OpState::GetMetadata(read_op) => {
                (read_op.purpose.take(), read_op.machine.needed(), None, read_op.avoided(ctx), read_op.options())
            }
            _ => return,
        };
        let n = among_voters(ctx.view, ctx.view.policy_of(&self.key)).n;
        let first = first_responsive_home(ctx.view, &self.key, n, &avoided)
            .filter(|first| usize::from(*first) != ctx.view.me && ctx.view.node(*first).is_in_service());
        let (kind, node) = match purpose {
            Purpose::Read(kind @ (OperationKind::Query(_) | OperationKind::Probe)) => (kind, if_behind.or(first)),
            Purpose::Read(kind) => (kind, if_behind),
            Purpose::Write(_) | Purpose::Confirm(_) => (OperationKind::Get, None),
        };
        let operation = Operation { key: self.key.clone(), kind, r: Some(r), w: None, local };
        let node = node.unwrap_or(refuser);
        self.state = OpState::away(operation, node, ctx);
        outbound.forward(node, at);
    }

    /// Continues after a catch-up between this node and another home node.
    pub fn caught_up(
        &mut self,
        waiting: &Waiting,
        caught_up: CaughtUp,
        at: u32,
        ctx: &Ctx<'_>,
        outbound: &mut Outbound,
    ) {
        if let (OpState::Get(read_op), Lagging::Other(_)) = (&mut self.state, waiting.lagging) {
            return match caught_up {
                CaughtUp::Fully => read_op.machine.answered(&self.key, waiting.node, read_op.own, None),
                CaughtUp::Perhaps => read_op.ask(&self.key, [waiting.node].into_iter().collect(), at, ctx, outbound),
                CaughtUp::Failed => read_op.stays_behind(&self.key, waiting.node, at, ctx, outbound),
            };
        }
        if caught_up == CaughtUp::Failed && self.hand_over(waiting.node, at, ctx, outbound) {
            return;
        }
        if self.starts_over {
            let operation = match &mut self.state {
                OpState::Get(read_op) if !self.decided => read_op.take_operation(&self.key),
                OpState::GetMetadata(read_op) if !self.decided => read_op.take_operation(&self.key),
                _ => None,
            };
            match operation {
                Some(operation) => {
                    *self =
                        Op::ended(self.key.clone(), Ended::Again(operation, Event::Postponed(Failure::ValueUnknown)))
                }
                None => self.failed(waiting.node, false, at, ctx, outbound),
            }
            return;
        }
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

    /// Handles a replica whose watermark, `settled`, is above this write's timestamp, because this node's clock was
    /// behind. Advances the clock, and gives the write a new timestamp unless it is already decided.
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

    /// Handles a refusal or a missing response. `sent` means that the replica may have applied the request anyway.
    pub fn failed(&mut self, node: u16, sent: bool, at: u32, ctx: &Ctx<'_>, outbound: &mut Outbound) {
        match &mut self.state {
            OpState::Put { machine, .. } => {
                if machine.is_home(node) {
                    ctx.coordinator.replica.note_missed(ctx.tag(node), &self.key);
                }
                let mut sends = machine.failed(node, sent);
                if !self.decided && machine.verdict() == Verdict::Lost {
                    sends.extend(machine.reach_again(|home| ctx.view.node(home).is_reachable()));
                }
                self.send(&sends, at, ctx, outbound);
            }
            OpState::Get(read_op) => read_op.failed(&self.key, (node, None), at, ctx, outbound),
            OpState::GetMetadata(read_op) => read_op.failed(&self.key, (node, None), at, ctx, outbound),
            OpState::Drafting { .. } | OpState::Forwarded { .. } | OpState::Continued(_) | OpState::Over => {}
        }
    }
}
