//! Dispatches a batch: runs this node's own reads and writes in order, and builds the frames for the other nodes.

use super::ctx::Ctx;
use super::op::{Op, OpState};
use super::outbound::{Behind, Outbound, Ready, UNPLACED};
use super::read_op::{Purpose, ReadOp, ReadValue, Tentative};
use super::route::{Forwarding, Route, first_home, homes, policy, reaches, readable, route_of, typical_us, wanted};
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::collection::AccessPattern;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::digest::Digest;
use crate::domain::object::record::SLOW_BYTES;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Length;
use crate::domain::policy::Policy;
use crate::dynamo::handoff::ALL_HOMES;
use crate::dynamo::message::data::ONE_OF_SEVERAL;
use crate::dynamo::message::operation::{Basis, Failure, Operation, OperationKind, Outcome};
use crate::dynamo::quorum::{Candidates, TooFew, get, put};
use crate::replica::write::edit::Change;
use crate::replica::write::increment::{Addition, Reading};
use crate::replica::write::{Expiry, NotStored, Stored};
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long reads wait before they ask another home, while nobody knows how soon homes answer.
const HEDGE_DELAY_UNMEASURED: Duration = Duration::from_millis(20);

/// The least time they wait: below it timers are too coarse.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(1);

/// A longer collection is sent to a fallback only for a write that needs one. The fallback has to be given all of it, and gives all of it back; a home that returns
/// needs no more than what it has missed.
const HINTED_BYTES_MAX: usize = 16 * SLOW_BYTES;

/// What the start of a batch gathers.
pub struct Dispatch<'a> {
    /// What it works with.
    pub ctx: Ctx<'a>,
    now_ms: u64,
    /// This node's GC watermark, and what its own copies bear; both from before anything is read.
    gc_watermark: Hlc,
    gc_watermark_sent: Hlc,
    /// Frames for the peers.
    pub outbound: Outbound,
    /// This node's own writes.
    pub batch: Batch,
    /// The places of those in the batch.
    pub own_puts: Vec<u32>,
    /// Whether one of them must be fsynced.
    pub sync: bool,
    /// After which time reads that are not answered yet are also asked of another home; `None` if there is no such read.
    pub hedge_after: Option<Duration>,
    /// A node that is to be asked last.
    slow: Option<u16>,
    /// A write could not be stamped: neither is anything begun behind it, so that all keep their order.
    unleased: bool,
    /// The write that is begun may yet be handed to another coordinator.
    may_leave: bool,
    /// Who was handed a write of a key: all behind it of that key goes there, in order.
    handed_on: HashMap<Token, u16>,
    /// What is read is needed whole, however long it is.
    reads_whole: bool,
}

impl<'a> Dispatch<'a> {
    /// Nothing started yet.
    pub fn new(ctx: Ctx<'a>) -> Dispatch<'a> {
        Dispatch {
            now_ms: ctx.coordinator.now_ms(),
            gc_watermark: ctx.coordinator.replica.gc_watermark(),
            gc_watermark_sent: ctx.coordinator.replica.gc_watermark_sent(),
            ctx,
            outbound: Outbound::default(),
            batch: Batch::new(),
            own_puts: Vec::new(),
            sync: false,
            hedge_after: None,
            slow: None,
            unleased: false,
            may_leave: false,
            handed_on: HashMap::new(),
            reads_whole: false,
        }
    }

    /// Starts one operation.
    pub fn begin(&mut self, at: u32, operation: Operation, forwarding: Forwarding, avoid: &[u16]) -> Op {
        if self.unleased {
            return Op::unleased(operation);
        }
        let asked = forwarding == Forwarding::Once;
        // Only where the client is, because this failure is never sent to another node.
        if asked && let Some(slots) = self.ctx.coordinator.replica.fenced(&operation.key) {
            return Op::over(operation.key, Outcome::Failed(Failure::DataLost { slots }));
        }
        let followed = if asked { self.followed(&operation, avoid) } else { None };
        if followed.is_none()
            && let Some(outcome) = self.ctx.shown_here(&operation)
        {
            self.ctx.coordinator.stats.gets.add(1);
            return Op::over(operation.key, outcome);
        }
        if matches!(operation.kind, OperationKind::Get | OperationKind::GetString | OperationKind::Ask(_))
            && self.ctx.is_over()
        {
            return Op::over(operation.key, Outcome::Deferred);
        }
        let policy = policy(self.ctx.view, &operation);
        let replica = &self.ctx.coordinator.replica;
        let has_failed = avoid.contains(&(self.ctx.view.me as u16));
        let unable = has_failed || replica.is_incomplete(&operation.key) || !replica.takes(&operation.kind);
        let is_read = operation.kind.is_read();
        // A home node may have refused a forwarded read only for lack of memory. Avoiding too many of them would leave the read
        // to fallback nodes, which do not have the key, so they are asked for their copies instead.
        let asks_all_homes = is_read && !avoid.is_empty() && !reaches(self.ctx.view, &operation.key, policy, avoid);
        let (forwarding, avoid) = if asks_all_homes { (Forwarding::Never, &[][..]) } else { (forwarding, avoid) };
        // Any node can count a read: one frame to each home is less than what a second coordinator would send once more.
        let counts = is_read && !unable;
        let (forwarding, own) = match forwarding {
            Forwarding::Once if counts && reaches(self.ctx.view, &operation.key, policy, avoid) => {
                (Forwarding::Never, ONE_OF_SEVERAL)
            }
            _ => (forwarding, Digest::default()),
        };
        let is_long = self.is_long(&operation, policy.n);
        // Where not every read meets every write, this node's clients see theirs only if it makes them itself.
        let is_exclusive = operation.kind.depends_on_state();
        // What takes the place of a collection may be long itself, and does not depend on it.
        let replaces = matches!(&operation.kind, OperationKind::Edit(edit) if edit.work.replaces());
        let to_first = ((is_long && !replaces) || is_exclusive) && asked && policy.quorums_overlap();
        let first = if to_first { first_home(self.ctx.view, &operation.key, policy.n, avoid) } else { None };
        // A first home that may be away is worth waiting for only where it saves sending a long collection.
        let first = first.filter(|first| is_long || self.ctx.view.nodes[usize::from(*first)].is_in_service());
        let first = first.filter(|first| usize::from(*first) != self.ctx.view.me);
        // Where nothing changes there is no order to keep, and a hop is saved.
        if let Some(first) = first.filter(|_| is_long && followed.is_none() && !unable)
            && let Some((outcome, known)) = replica.evaluate_quiet(&operation.key, &operation.kind, self.now_ms)
            && let Route::Here(candidates) =
                route_of(self.ctx.view, &operation.key, policy.n, Forwarding::Never, avoid, false)
        {
            let key = operation.key.clone();
            let purpose = Purpose::Confirm(Box::new(Tentative { operation, outcome, known, first }));
            return self.begin_get::<Bytes>(at, key, purpose, policy, candidates, own);
        }
        let placed = match followed.or(first) {
            Some(node) => Route::At(node),
            None => route_of(self.ctx.view, &operation.key, policy.n, forwarding, avoid, unable),
        };
        let by_index = is_long && self.ctx.is_alone(&operation.key, policy.n);
        if asked && !is_read {
            let (last, token) = (&self.ctx.coordinator.last_coordinators, operation.key.token());
            match placed {
                Route::At(node) => {
                    last.note(token, node, self.now_ms);
                    self.handed_on.insert(token, node);
                }
                Route::Here(_) => last.forget(token, self.now_ms),
            }
        }
        match placed {
            Route::At(node) => {
                self.outbound.hand_on(node, at);
                // Whoever else is asked what a long collection holds has missed what is on its way, and would need all of it.
                if is_read && policy.n > 1 && !is_long {
                    // There and back, and from there to the others.
                    let homes = homes(self.ctx.view, &operation.key, policy.n).filter(|home| *home != node);
                    self.hedge_after = self.hedge_after.max(self.hedge_delay(homes).map(|delay| delay * 2));
                }
                Op::new(operation.key.clone(), OpState::away(operation, node, &self.ctx))
            }
            Route::Here(candidates) => match operation.kind {
                OperationKind::Get => {
                    self.begin_get::<Bytes>(at, operation.key, Purpose::Show, policy, candidates, own)
                }
                OperationKind::GetString => {
                    self.begin_get::<Bytes>(at, operation.key, Purpose::String, policy, candidates, own)
                }
                OperationKind::Ask(request) => {
                    self.begin_get::<Bytes>(at, operation.key, Purpose::Ask(request), policy, candidates, own)
                }
                OperationKind::Probe if self.known(&operation.key, &Purpose::Probe, policy.n).is_some() => {
                    self.begin_get::<Bytes>(at, operation.key, Purpose::Probe, policy, candidates, Digest::default())
                }
                OperationKind::Probe => {
                    self.begin_get::<Length>(at, operation.key, Purpose::Probe, policy, candidates, own)
                }
                OperationKind::GetMetadata => {
                    // Heads are short: whoever is asked sends its own.
                    self.begin_get::<Length>(at, operation.key, Purpose::Show, policy, candidates, Digest::default())
                }
                OperationKind::Edit(_) if by_index => {
                    self.may_leave = false;
                    self.begin_put(at, operation, None, policy, candidates)
                }
                // There is nobody to ask what else is known of it.
                OperationKind::Edit(ref edit)
                    if edit.goes_by_index() && !unable && self.ctx.is_alone(&operation.key, policy.n) =>
                {
                    self.may_leave = false;
                    let reading = Reading::own(self.gc_watermark);
                    self.begin_put(at, operation, Some(reading), policy, candidates)
                }
                OperationKind::Increment(_) | OperationKind::Edit(_) => {
                    self.read_first(at, operation, policy, candidates, own)
                }
                _ => {
                    self.may_leave = forwarding == Forwarding::Once && !has_failed;
                    self.begin_put(at, operation, None, policy, candidates)
                }
            },
        }
    }

    /// Who was handed the last write of a key, if this operation has to go there, too: another write of this batch did, or this is one that
    /// replaces what its coordinator holds, and others may not have that one yet.
    fn followed(&self, operation: &Operation, avoid: &[u16]) -> Option<u16> {
        let token = operation.key.token();
        if !self.handed_on.is_empty()
            && let Some(node) = self.handed_on.get(&token)
        {
            return Some(*node);
        }
        let is_plain = matches!(&operation.kind, OperationKind::Put(put) if matches!(put.basis, Basis::Local));
        let last = &self.ctx.coordinator.last_coordinators;
        let node = last.of(token, self.now_ms).filter(|_| is_plain)?;
        let n = policy(self.ctx.view, operation).n;
        let serves = |home: u16| home == node && self.ctx.view.nodes[usize::from(home)].is_in_service();
        (!avoid.contains(&node) && homes(self.ctx.view, &operation.key, n).any(serves)).then_some(node)
    }

    /// Whether an operation changes members of a long collection, sees some, or needs none, of which this node is a home.
    fn is_long(&self, operation: &Operation, n: u8) -> bool {
        let replica = &self.ctx.coordinator.replica;
        let is_indexed = match &operation.kind {
            OperationKind::Edit(edit) => edit.goes_by_index(),
            OperationKind::GetString | OperationKind::Probe | OperationKind::Increment(_) => true,
            // What is told one after the other is told where the client is.
            OperationKind::Ask(request) => {
                !matches!(request.needs, AccessPattern::All | AccessPattern::Each)
                    && !replica.is_listed(&operation.key, request, self.now_ms)
            }
            _ => false,
        };
        let me = self.ctx.view.me as u16;
        is_indexed
            && replica.has_index(&operation.key)
            && homes(self.ctx.view, &operation.key, n).any(|home| home == me)
    }

    /// Begins a write with a read.
    fn read_first(&mut self, at: u32, operation: Operation, policy: Policy, candidates: Candidates, own: Digest) -> Op {
        let (key, purpose) = (operation.key.clone(), Purpose::Add(Box::new(operation)));
        let op = self.begin_get::<Bytes>(at, key, purpose, policy, candidates, own);
        // Where this node's own copy is enough, its read is done already.
        self.outbound.ready.pop().map_or(op, |ready| self.add(Ready { at, ..ready }))
    }

    /// Whether this node does nothing for what was started, and nobody else is asked to.
    pub fn asks_nobody(&self) -> bool {
        self.own_puts.is_empty() && self.outbound.is_empty()
    }

    /// Goes on with an increment: adds to what was read.
    pub fn add(&mut self, Ready { at, operation, reading }: Ready) -> Op {
        debug_assert!(at != UNPLACED);
        let policy = policy(self.ctx.view, &operation);
        self.may_leave = false;
        match route_of(self.ctx.view, &operation.key, policy.n, Forwarding::Never, &[], false) {
            Route::Here(candidates) => self.begin_put(at, operation, reading, policy, candidates),
            // It was placed here already.
            Route::At(_) => Op::over(operation.key, Outcome::Raced),
        }
    }

    /// Coordinates here a read that another coordinator is slow to answer; `None` if nothing is gained by it.
    pub fn take_over(&mut self, at: u32, op: &Op) -> Option<Op> {
        let (operation, slow) = op.away_read()?;
        if matches!(operation.kind, OperationKind::Ask(_) | OperationKind::Probe)
            || self.ctx.coordinator.replica.has_index(&operation.key)
        {
            // What it is asked about is long: it would have to come here.
            return None;
        }
        let policy = policy(self.ctx.view, operation);
        let Route::Here(candidates) = route_of(
            self.ctx.view,
            &operation.key,
            policy.n,
            Forwarding::Never,
            &[],
            self.ctx.coordinator.replica.is_incomplete(&operation.key),
        ) else {
            return None;
        };
        self.slow = Some(slow);
        let (key, own) = (operation.key.clone(), Digest::default());
        let op = match operation.kind {
            OperationKind::GetMetadata => self.begin_get::<Length>(at, key, Purpose::Show, policy, candidates, own),
            OperationKind::GetString => self.begin_get::<Bytes>(at, key, Purpose::String, policy, candidates, own),
            _ => self.begin_get::<Bytes>(at, key, Purpose::Show, policy, candidates, own),
        };
        Some(op).filter(|op| !op.is_decided())
    }

    /// `own`: what others are told that this node has, while it has no copy.
    fn begin_get<V: ReadValue>(
        &mut self,
        at: u32,
        key: StorageKey,
        purpose: Purpose,
        policy: Policy,
        candidates: Candidates,
        own: Digest,
    ) -> Op {
        self.ctx.coordinator.stats.gets.add(1);
        let mut candidates = readable(self.ctx.view, candidates);
        let me = self.ctx.view.me as u16;
        let is_unread = match purpose {
            Purpose::Add(_) => is_broken(Mutation::RemovesUnread),
            Purpose::Confirm(_) => is_broken(Mutation::QuietCopyUnconfirmed),
            _ => false,
        };
        let wanted = get::Wanted {
            n: policy.n,
            r: if is_unread { 1 } else { policy.r },
            sloppy: policy.sloppy,
            conflict: policy.conflict,
            gc_watermark: if is_broken(Mutation::OldCopiesTaken) { Hlc(0) } else { self.gc_watermark },
        };
        let slowness = |node| if self.slow == Some(node) { u32::MAX } else { typical_us(self.ctx.view, node) };
        // Where not every read meets every write, who wrote through this node best reads where it was written: at the first.
        let written_to = |node| policy.quorums_overlap() && self.is_written_to(node);
        get::quickest_first(&mut candidates, me, slowness, written_to);
        let (machine, mut asks) = match get::Get::start(me, candidates, wanted) {
            Ok(started) => started,
            Err(few) => return self.refused(key, few),
        };
        let known = if V::MAY_COMPARE { self.known(&key, &purpose, policy.n) } else { None };
        let own = match &known {
            Some(known) => known.digest,
            // What is shown has to come here in any case.
            None if policy.r == 1 && matches!(purpose, Purpose::Show | Purpose::String) => Digest::default(),
            None => own,
        };
        let mut read_op = Box::new(ReadOp::<V> {
            machine,
            own,
            gc_watermark: self.gc_watermark,
            purpose,
            is_deferred: false,
            known,
            record: None,
        });
        if asks.first() == Some(&me) {
            asks.remove(0);
            asks.extend(read_op.look_here(&key, &self.ctx));
            if read_op.is_deferred {
                return Op::over(key, Outcome::Deferred);
            }
            read_op.own = read_op.machine.digest_of(me).unwrap_or(own);
        }
        if read_op.machine.can_hedge() {
            self.hedge_after = self.hedge_after.max(self.hedge_delay(read_op.machine.reachable_homes()));
        }
        read_op.ask(&key, asks, at, &self.ctx, &mut self.outbound);
        match read_op.conclude(&key, &self.ctx, &mut self.outbound) {
            Some(outcome) => Op::over(key, outcome),
            None => Op::new(key, V::run(read_op)),
        }
    }

    /// What this node has of a long collection, if that is all that is needed once others were found to know no more.
    fn known(&self, key: &StorageKey, purpose: &Purpose, n: u8) -> Option<Box<Summary>> {
        let is_indexed = match purpose {
            Purpose::Add(operation) => self.is_long(operation, n),
            Purpose::Confirm(tentative) => return Some(Box::new(tentative.known.clone())),
            Purpose::Ask(_) | Purpose::Show | Purpose::String | Purpose::Probe => {
                self.ctx.coordinator.replica.has_index(key)
            }
        };
        let me = self.ctx.view.me as u16;
        let reads_here = is_indexed && !self.reads_whole && homes(self.ctx.view, key, n).any(|home| home == me);
        reads_here.then(|| self.ctx.coordinator.replica.summary_indexed(key, self.now_ms))?.map(Box::new)
    }

    /// Whether a peer gets something from here anyway.
    fn is_written_to(&self, node: u16) -> bool {
        let link = &self.ctx.view.nodes[usize::from(node)].link;
        self.outbound.has_frame(node) || link.as_ref().is_some_and(|link| link.is_gathering())
    }

    /// How long a read waits for those it has asked: about as long as the quickest of its homes takes at most.
    fn hedge_delay(&self, homes: impl Iterator<Item = u16>) -> Option<Duration> {
        if self.ctx.coordinator.hedge_percentile() == 0 {
            return None;
        }
        let tail = |home: u16| self.ctx.view.nodes[usize::from(home)].health.tail();
        let least = homes.filter_map(tail).min();
        Some(least.map_or(HEDGE_DELAY_UNMEASURED, |least| least.max(HEDGE_DELAY_MIN)))
    }

    fn begin_put(
        &mut self,
        at: u32,
        operation: Operation,
        reading: Option<Reading>,
        policy: Policy,
        candidates: Candidates,
    ) -> Op {
        self.ctx.coordinator.stats.puts.add(1);
        let wanted = wanted(self.ctx.view, &operation.key, policy, operation.w);
        let me = self.ctx.view.me as u16;
        let key = operation.key;
        let is_home = candidates.iter().any(|candidate| candidate.node == me && candidate.home);
        if !candidates.iter().any(|candidate| candidate.node == me) {
            // In no ring: what it acknowledged would go with it. Whoever has forwarded it turns to another node.
            return Op::over(key, Outcome::Failed(Failure::NotHome));
        }
        let among_homes = (is_home && self.spares_fallbacks(&key, &operation.kind))
            .then(|| put::Put::start(me, candidates.clone(), put::Wanted { sloppy: false, ..wanted }).ok());
        let (machine, mut sends) =
            match among_homes.flatten().map_or_else(|| put::Put::start(me, candidates, wanted), Ok) {
                Ok(started) => started,
                Err(few) => return self.refused(key, few),
            };
        let own = sends.iter().position(|send| send.to == me).map(|place| sends.remove(place));
        let home = self.kept_for(own, is_home, policy);
        let replica = &self.ctx.coordinator.replica;
        let (conflict, now_ms, may_read) = (policy.conflict, self.now_ms, reading.is_none());
        let stored = match &operation.kind {
            OperationKind::Put(put) => replica.put(&mut self.batch, &key, put, conflict, home, now_ms),
            OperationKind::Expire { at, seen } => {
                let expiry = Expiry { seen, at: *at, reading: reading.as_ref().map(|reading| &reading.object) };
                replica.expire(&mut self.batch, &key, expiry, conflict, home, now_ms)
            }
            OperationKind::Increment(amounts) => match reading {
                Some(reading) => {
                    replica.increment(&mut self.batch, &key, Addition { amounts, reading }, conflict, home, now_ms)
                }
                // Only a long collection is compared and not read.
                None => Err(replica.probe_indexed(&key).map_or(NotStored::Lacks, |_| Failure::WrongType.into())),
            },
            OperationKind::Edit(edit) => match reading {
                Some(reading) => replica.edit(&mut self.batch, &key, Change { edit, reading }, conflict, home, now_ms),
                // Should it need the whole, that is read first after all.
                None => replica.edit_indexed(&mut self.batch, &key, edit, now_ms).unwrap_or(Err(NotStored::Lacks)),
            },
            OperationKind::Get
            | OperationKind::GetString
            | OperationKind::Ask(_)
            | OperationKind::GetMetadata
            | OperationKind::Probe => Err(NotStored::Raced),
        };
        let stored = match stored {
            Ok(stored) => stored,
            Err(NotStored::Lacks) if may_read => {
                // What is to be written on is at other homes: it comes here first.
                let view = self.ctx.view;
                return match route_of(view, &key, policy.n, Forwarding::Never, &[], false) {
                    Route::Here(candidates) => {
                        self.reads_whole = true;
                        let operation = Operation { key, ..operation };
                        let op = self.read_first(at, operation, policy, candidates, Digest::default());
                        self.reads_whole = false;
                        op
                    }
                    Route::At(_) => Op::over(key, Outcome::Raced),
                };
            }
            Err(NotStored::Raced | NotStored::Lacks) => return Op::over(key, Outcome::Raced),
            Err(NotStored::Unchanged(edited)) => return Op::over(key, Outcome::Edited(edited)),
            Err(NotStored::Failed(Failure::ClockSpent)) => {
                self.unleased = true;
                return Op::unleased(Operation { key, ..operation });
            }
            // Its disk has failed since that was looked at, or has spoilt this key: another node has one.
            Err(NotStored::Failed(Failure::Storage(_) | Failure::Damaged)) if self.may_leave => {
                return Op::unplaced(Operation { key, ..operation }, me);
            }
            Err(NotStored::Failed(failure)) => return Op::over(key, Outcome::Failed(failure)),
        };
        let run = self.stored_here(at, own, machine, stored, is_home);
        let op = Op::new(key, run);
        op.send(&sends, at, &self.ctx, &mut self.outbound);
        op
    }

    /// Whether a write changes some members of a collection that is [too long for a hint](HINTED_BYTES_MAX).
    fn spares_fallbacks(&self, key: &StorageKey, kind: &OperationKind) -> bool {
        let OperationKind::Edit(edit) = kind else { return false };
        self.ctx.coordinator.replica.long_bytes(key) > HINTED_BYTES_MAX && !edit.work.deletes() && !edit.work.replaces()
    }

    /// Goes on with a write that a replica took for older than what it has settled.
    pub fn timestamp_again(&mut self, Behind { at, key, machine, written, timestamps_left }: Behind) -> Op {
        let me = self.ctx.view.me as u16;
        let policy = self.ctx.view.policies[usize::from(key.database())];
        let is_home = machine.is_read(me);
        let (acknowledged, needed) = (machine.acknowledged(), machine.needed());
        // What was sent before may be there, and stay.
        let unsure = |key| Op::over(key, Outcome::Failed(Failure::WriteUnsure { acknowledged, needed }));
        let Ok((machine, mut sends)) = machine.again(me) else { return unsure(key) };
        let own = sends.iter().position(|send| send.to == me).map(|place| sends.remove(place));
        let home = self.kept_for(own, is_home, policy);
        let replica = &self.ctx.coordinator.replica;
        let Ok(stored) = replica.restamp(&mut self.batch, &key, written, home, self.now_ms) else { return unsure(key) };
        let run = self.stored_here(at, own, machine, stored, is_home);
        let op = Op::restamped_copy(key, run, timestamps_left);
        op.send(&sends, at, &self.ctx, &mut self.outbound);
        op
    }

    /// For whom this node keeps its copy of a write; `None` if it is a home itself. A coordinator that is no home keeps its copy
    /// until every home has it: its word must not rise before.
    fn kept_for(&self, own: Option<put::Send>, is_home: bool, policy: Policy) -> Option<NodeTag> {
        let only_home = own.and_then(|own| own.home).filter(|_| policy.n == 1).map(|home| self.ctx.tag(home));
        (!is_home).then(|| only_home.unwrap_or(ALL_HOMES))
    }

    /// A write lies in this node's store, and is about to be sent to others.
    fn stored_here(
        &mut self,
        at: u32,
        own: Option<put::Send>,
        machine: put::Put,
        stored: Stored,
        is_home: bool,
    ) -> OpState {
        let gc_watermark = if is_home { self.gc_watermark_sent } else { Hlc(0) };
        let stored = Stored { gc_watermark, object: stored.object.map(|object| self.ctx.sent(object)), ..stored };
        let missing = machine.homes_left_out();
        missing.for_each(|node| self.ctx.coordinator.replica.in_flight.miss(self.ctx.tag(node)));
        self.own_puts.push(at);
        self.sync |= own.is_some_and(|own| own.sync);
        OpState::Put { machine, stored: Some(stored), own_error: None }
    }

    fn refused(&self, key: StorageKey, few: TooFew) -> Op {
        self.ctx.coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
        Op::over(key, Outcome::Failed(Failure::NoReplicas { reachable: few.reachable, needed: few.needed }))
    }
}
