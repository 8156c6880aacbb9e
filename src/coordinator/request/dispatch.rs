//! Dispatches a batch: runs this node's own reads and writes in order, and builds the frames for the other nodes.

use super::ctx::Ctx;
use super::direct::switch;
use super::last_coordinators::ShortTag;
use super::locked::ordered_write;
use super::op::{Ended, Op, OpState};
use super::outbound::{Behind, Next, Outbound, Ready, UNPLACED};
use super::placement::{
    Forwarding, candidates, has_full_link, homes, policy, read_quorum, readable, typical_us, wanted,
};
use super::plan::{Commit, KeyFacts, Plan, Readers, Source, is_unconditional_write, plan};
use super::read_op::{Purpose, ReadOp, ReadValue};
use super::route::may_be_isolated;
use crate::replica::write::offer::Offered;
use smallvec::SmallVec;

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::collection::AccessPattern;
use crate::domain::fault_injection::{Mutation, are_writes_direct, is_broken};
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::digest::Digest;
use crate::domain::object::record::inline_collection_bytes_max;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::Length;
use crate::domain::policy::Policy;
use crate::dynamo::handoff::ALL_HOMES;
use crate::dynamo::message::data::ONE_OF_SEVERAL;
use crate::dynamo::message::operation::{Basis, Failure, Operation, OperationKind, Outcome};
use crate::dynamo::plain_write::attempts::Need;
use crate::dynamo::quorum::draft::{Vote, Votes};
use crate::dynamo::quorum::{Candidates, TooFew, get, put};
use crate::replica::write::apply::OtherCopies;
use crate::replica::write::{NotStored, Stored};
use crate::storage::commit::batch::Batch;
use bytes::Bytes;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// How long a read waits before it is hedged, until response times have been measured.
const HEDGE_DELAY_UNMEASURED: Duration = Duration::from_millis(20);

/// The shortest hedge delay. Timers are too coarse for less.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(1);

/// A larger collection goes to a fallback node only if a write needs that node for its quorum. A fallback node receives
/// and returns the whole collection, whereas a returning home node needs only what it has missed.
fn hinted_bytes_max() -> usize {
    16 * inline_collection_bytes_max()
}

/// The local writes and outgoing frames that starting a batch produces.
pub struct Dispatch<'a> {
    /// The batch's context.
    pub ctx: Ctx<'a>,
    now_ms: u64,
    /// This node's GC watermark, and the watermark that is sent with its copies. Both are taken before anything is
    /// read.
    gc_watermark: Hlc,
    gc_watermark_sent: Hlc,
    /// Frames for the peers.
    pub outbound: Outbound,
    /// This node's own writes.
    pub batch: Batch,
    /// The positions of those writes among the batch's operations.
    pub own_puts: Vec<u32>,
    /// Whether any of this node's own writes must be fsynced.
    pub sync: bool,
    /// When to hedge the reads that are still unanswered; `None` if no read can be hedged.
    pub hedge_after: Option<Duration>,
    /// A slow node, which should be contacted last.
    slow: Option<u16>,
    /// Whether a write could not get a timestamp. No later operation starts then, so that all keep their order.
    unleased: bool,
    /// Whether the current write may still be forwarded to another coordinator.
    may_leave: bool,
    /// The node to which each write without a first home was forwarded. Later operations on its key follow it.
    forwarded_to: foldhash::HashMap<Token, u16>,
    /// Whether the current read needs the whole collection, however large it is.
    reads_whole: bool,
    /// Whether the key of the current operation has just been read by a `SET`.
    is_current: bool,
    /// Whether the read of that `SET` reached too few home nodes.
    is_unchecked: bool,
    /// The size of the largest object that was stored.
    pub stored_bytes_max: usize,
    /// The routes that the batch's writes may take.
    pub routes: Routes,
    /// The keys that get no draft, because one of their operations in the batch does not fit one.
    pub undrafted: foldhash::HashSet<Token>,
    /// The keys with a write that runs as a transaction. Later operations on them join it, or wait for it.
    isolated: foldhash::HashSet<Token>,
    /// The keys with a write that was postponed because of an open draft. Later operations on them are postponed too,
    /// to keep their order.
    blocked: foldhash::HashSet<Token>,
}

/// The routes that are open to the writes of a batch. By default, they are stored directly.
#[derive(Clone, Copy, Default)]
pub struct Routes {
    /// Whether they may run on drafts.
    pub may_draft: bool,
    /// Whether they may run as transactions.
    pub may_lock: bool,
    /// Whether they were forwarded, and have to be claimed before they take any other route.
    pub needs_records: bool,
    /// See [`Ctx::is_shared`].
    pub is_shared: bool,
}

/// A draft that this node has stored, but some other home node has not.
pub struct Unreplicated {
    /// The key.
    pub key: StorageKey,
    /// The key's new state.
    pub state: Offered,
    /// The record that the draft has replaced, if the other nodes probably have it and can take a patch.
    pub base: Option<Bytes>,
    /// The quorums of the write.
    pub policy: Policy,
    /// What the other home nodes have done with the draft.
    pub votes: Votes,
    /// Whether the draft is a `SET` whose base no other home node has confirmed.
    pub is_unchecked: bool,
}

/// For each key whose `SET` is still reading, the positions of the later operations on that key. These operations start
/// directly after the `SET` has written, which keeps them in order and lets them share its quorum read.
pub type Followers = foldhash::HashMap<StorageKey, SmallVec<[u32; 2]>>;

impl<'a> Dispatch<'a> {
    /// Creates an empty dispatch.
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
            forwarded_to: Default::default(),
            reads_whole: false,
            is_current: false,
            is_unchecked: false,
            stored_bytes_max: 0,
            routes: Routes::default(),
            undrafted: Default::default(),
            isolated: Default::default(),
            blocked: Default::default(),
        }
    }

    /// Starts one operation.
    pub fn begin(
        &mut self,
        at: u32,
        operation: Operation,
        first_home: Option<u16>,
        forwarding: Forwarding,
        avoid: &[NodeTag],
    ) -> Op {
        if self.unleased {
            return Op::unleased(operation);
        }
        if self.blocked.contains(&operation.key.token()) {
            return Op::postponed(operation);
        }
        if self.isolated.contains(&operation.key.token()) {
            let joins =
                is_unconditional_write(&operation.kind) || (operation.kind.is_read() && may_be_isolated(&operation));
            return if joins { self.isolate(operation) } else { self.block(Op::postponed(operation)) };
        }
        let Ctx { coordinator, view, .. } = self.ctx;
        let (replica, key, is_clients) = (&coordinator.replica, &operation.key, forwarding == Forwarding::Once);
        // This is checked only on the client's node, because this failure is never sent to another node.
        if is_clients && let Some(slots) = replica.lost_slots(key) {
            return Op::over(operation.key, Outcome::Failed(Failure::DataLost { slots }));
        }
        let (policy, has_failed) = (policy(view, &operation), avoid.contains(&view.own().tag));
        let uses_index = self.uses_index(&operation, policy.n);
        // While a paged collection has an open draft, a quorum read would find the other replicas ahead.
        let joins_draft =
            || operation.kind.is_read() && replica.has_index(key) && coordinator.locks.drafts.is_open(key.token());
        let uses_draft = self.routes.may_draft
            && !has_failed
            && !self.undrafted.contains(&key.token())
            && (first_home.is_some() || joins_draft());
        let needs_record = self.routes.needs_records && !operation.kind.is_read();
        // The common routes do not need the facts about the majority, which take locks.
        let may_isolate =
            if first_home.is_none_or(|first| usize::from(first) == view.me) { !uses_draft } else { needs_record };
        let facts = KeyFacts {
            uses_draft,
            needs_record,
            majority: (may_isolate
                && self.routes.may_lock
                && !operation.kind.is_read()
                && replica.takes(&operation.kind)
                && !are_writes_direct())
            .then(|| ordered_write::majority_facts(coordinator, view, &operation, policy)),
            first_home,
            is_current: self.is_current,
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
        if matches!(planned, Plan::Read(_) | Plan::Commit(Commit::Direct(_, Source::Quorum)))
            && coordinator.needs_comparison(view, key, policy, !operation.kind.is_read())
        {
            return self.block(Op::needing(operation, Need::Comparison));
        }
        if is_clients && !operation.kind.is_read() {
            match planned {
                Plan::Forward(node) => {
                    coordinator.last_coordinators.note(key.token(), self.ctx.tag(node), self.now_ms);
                    if first_home.is_none() {
                        self.forwarded_to.insert(key.token(), node);
                    }
                }
                _ => coordinator.last_coordinators.forget(key.token(), self.now_ms),
            }
        }
        self.may_leave = is_clients && !has_failed && matches!(planned, Plan::Commit(Commit::Direct(_, Source::Own)));
        match planned {
            Plan::ReadLocal => unreachable!("a failed local read is not planned again"),
            Plan::Commit(Commit::Voted) => {
                let op =
                    Op::new(key.clone(), OpState::Drafting { w: if operation.kind.is_read() { 0 } else { policy.w } });
                self.outbound.drafts.push((at, operation));
                op
            }
            Plan::Commit(Commit::Locked) => self.isolate(operation),
            Plan::Claim => self.block(Op::needing(operation, Need::Claim)),
            Plan::Commit(Commit::Direct(_, Source::Quorum)) if matches!(operation.kind, OperationKind::Sequence(_)) => {
                Op::over(operation.key, Outcome::Raced)
            }
            Plan::Read(readers) if operation.local.needs_only_length && self.ctx.may_be_large_string(key) => {
                let op = self.begin_get::<Length>(at, operation.key, Purpose::Read(operation.kind), policy, readers);
                self.resume_if_ready(at, op)
            }
            Plan::Read(readers) => self.begin_read(at, operation.key, operation.kind, policy, readers),
            Plan::Commit(Commit::Direct(candidates, Source::Own)) => {
                self.begin_put(at, operation, OtherCopies::Unread, policy, candidates)
            }
            Plan::Commit(Commit::Direct(candidates, Source::Only)) => {
                self.begin_put(at, operation, OtherCopies::None, policy, candidates)
            }
            Plan::Commit(Commit::Direct(candidates, Source::Quorum)) => {
                self.read_first(at, operation, policy, candidates)
            }
            Plan::Forward(node) => {
                // A read of a paged collection is not hedged. Any other node lacks the changes that are in transit, and
                // would need the whole collection.
                let hedges = operation.kind.is_read() && policy.n > 1 && !facts.uses_index;
                if hedges {
                    // Two round trips: to that node, and from there to the others.
                    let homes = homes(view, key, policy.n).filter(|home| *home != node);
                    self.hedge_after = self.hedge_after.max(self.hedge_delay(homes).map(|delay| delay * 2));
                }
                self.outbound.forward(node, at);
                Op::new(key.clone(), OpState::away(operation, node, &self.ctx))
            }
        }
    }

    /// Leaves an operation to a transaction. The scheduler sends the steps of a sequence again, one by one.
    fn isolate(&mut self, operation: Operation) -> Op {
        if matches!(operation.kind, OperationKind::Sequence(_)) {
            return Op::over(operation.key, Outcome::Raced);
        }
        self.ctx.coordinator.stats.transaction_writes.add(1);
        self.isolated.insert(operation.key.token());
        Op::needing(operation, Need::Transaction)
    }

    /// Makes the later operations on a key wait for one that has not started.
    fn block(&mut self, op: Op) -> Op {
        self.blocked.insert(op.key().token());
        op
    }

    /// Starts one of the [`Followers`].
    pub fn follow(&mut self, at: u32, mut operation: Operation) -> Op {
        operation.local.is_unchecked = self.is_unchecked && operation.kind.overwrites();
        self.is_current = true;
        let op = self.begin(at, operation, Some(self.ctx.view.me as u16), Forwarding::Never, &[]);
        self.is_current = false;
        op
    }

    fn begin_read(
        &mut self,
        at: u32,
        key: StorageKey,
        kind: OperationKind,
        policy: Policy,
        mut readers: Readers,
    ) -> Op {
        let (is_probe, purpose) = (matches!(kind, OperationKind::Probe), Purpose::Read(kind));
        let is_metadata = matches!(purpose, Purpose::Read(OperationKind::GetMetadata));
        let compares = is_probe && self.known(&key, &purpose, policy.n).is_some();
        // Metadata is small, so a replica returns it directly instead of asking for the read to be forwarded.
        readers.may_forward &= !is_metadata && !compares;
        match is_metadata || (is_probe && !compares) {
            true => self.begin_get::<Length>(at, key, purpose, policy, readers),
            false => self.begin_get::<Bytes>(at, key, purpose, policy, readers),
        }
    }

    /// The node that this operation must follow. That is the node to which an earlier write of this batch was
    /// forwarded, or, for a write without a context, the node that coordinated the key's last write if other replicas
    /// may not have it yet. Only that node is certain to replace that write, or to add a sibling that is newer.
    fn followed(&self, operation: &Operation, avoid: &[NodeTag]) -> Option<u16> {
        let token = operation.key.token();
        if !self.forwarded_to.is_empty()
            && let Some(node) = self.forwarded_to.get(&token)
        {
            return Some(*node);
        }
        let is_plain =
            matches!(&operation.kind, OperationKind::Put(put) if matches!(put.basis, Basis::Local | Basis::Nothing));
        let last = &self.ctx.coordinator.last_coordinators;
        let tag = last.of(token, self.now_ms).filter(|_| is_plain)?;
        let n = policy(self.ctx.view, operation).n;
        homes(self.ctx.view, &operation.key, n).find(|home| {
            let node = &self.ctx.view.nodes[usize::from(*home)];
            ShortTag::of(node.tag) == tag && node.is_in_service() && !avoid.contains(&node.tag)
        })
    }

    /// Whether this node is a home node of a paged collection, and the operation needs only some of its members.
    fn uses_index(&self, operation: &Operation, n: u8) -> bool {
        let replica = &self.ctx.coordinator.replica;
        if !replica.has_index(&operation.key) {
            return false;
        }
        let is_indexed = match &operation.kind {
            OperationKind::Edit(edit) => edit.uses_index(),
            OperationKind::Put(_) => operation.kind.needs_first_home(),
            OperationKind::GetString | OperationKind::Probe | OperationKind::Increment(_) => true,
            // A streamed reply is produced on the client's node.
            OperationKind::Query(request) => {
                !matches!(request.needs, AccessPattern::All | AccessPattern::Each)
                    && !replica.is_listed(&operation.key, request, self.now_ms)
            }
            _ => false,
        };
        let me = self.ctx.view.me as u16;
        is_indexed && homes(self.ctx.view, &operation.key, n).any(|home| home == me)
    }

    /// Starts the quorum read on which a write depends.
    fn read_first(&mut self, at: u32, operation: Operation, policy: Policy, candidates: Candidates) -> Op {
        self.ctx.coordinator.stats.direct_writes.add(1);
        let kind = &operation.kind;
        let compares_metadata = kind.overwrites() || kind.updates().is_some();
        let needs_values = !compares_metadata || self.reads_whole || self.uses_index(&operation, policy.n);
        let readers = Readers { candidates, allows_fallbacks: kind.merges(), ..Readers::default() };
        let (key, purpose) = (operation.key.clone(), Purpose::Write(Box::new(operation)));

        let op = match needs_values {
            true => self.begin_get::<Bytes>(at, key, purpose, policy, readers),
            false => self.begin_get::<Length>(at, key, purpose, policy, readers),
        };
        self.resume_if_ready(at, op)
    }

    /// Continues an operation whose read has finished at once, because this node's copy was enough.
    fn resume_if_ready(&mut self, at: u32, op: Op) -> Op {
        self.outbound.ready.pop().map_or(op, |ready| self.resume(Ready { at, ..ready }, false))
    }

    /// Like [`Dispatch::read_first`], but reads all values, even those of a paged collection.
    fn read_whole_first(&mut self, at: u32, operation: Operation, policy: Policy) -> Op {
        self.reads_whole = true;
        let candidates = candidates(self.ctx.view, &operation.key, policy.n, &[]);
        let op = self.read_first(at, operation, policy, candidates);
        self.reads_whole = false;
        op
    }

    /// Whether the started operations need neither a commit nor a message.
    pub fn needs_no_io(&self) -> bool {
        self.own_puts.is_empty() && self.outbound.is_empty()
    }

    /// Continues an operation whose read has finished. With `may_leave`, a `SET` that this node cannot store is
    /// forwarded to another node.
    pub fn resume(&mut self, Ready { at, operation, next }: Ready, may_leave: bool) -> Op {
        debug_assert!(at != UNPLACED);
        if self.unleased && !operation.kind.is_read() {
            return Op::unleased(operation);
        }
        let (policy, allows_fallbacks) = (policy(self.ctx.view, &operation), operation.local.allows_fallbacks);
        self.is_unchecked = operation.local.is_unchecked;
        self.may_leave = may_leave && operation.kind.overwrites();
        match next {
            Next::ReadWhole if operation.kind.is_read() => {
                self.read_again(at, operation.key, Purpose::Read(operation.kind), policy, allows_fallbacks)
            }
            Next::Wait => self.block(Op::needing(operation, Need::Contact)),
            Next::ReadWhole => self.read_whole_first(at, operation, policy),
            Next::Confirm(outcome) => {
                self.read_again(at, operation.key, Purpose::Confirm(Box::new(outcome)), policy, true)
            }
            Next::Write { reading, agreed } => {
                let candidates = candidates(self.ctx.view, &operation.key, policy.n, &[]);
                let mut op = self.begin_put(
                    at,
                    operation,
                    reading.map_or(OtherCopies::Unread, OtherCopies::Read),
                    policy,
                    candidates,
                );
                // Even if a command changed nothing, its reply may depend on a write that is still in flight.
                if op.has_only_read()
                    && self.ctx.needs_confirming(op.key(), policy, agreed)
                    && let Ended::Outcome(outcome) = op.take()
                {
                    return self.read_again(at, op.key().clone(), Purpose::Confirm(Box::new(outcome)), policy, true);
                }
                op
            }
        }
    }

    fn read_again(&mut self, at: u32, key: StorageKey, purpose: Purpose, policy: Policy, allows_fallbacks: bool) -> Op {
        let readers = Readers {
            candidates: candidates(self.ctx.view, &key, policy.n, &[]),
            allows_fallbacks,
            ..Readers::default()
        };
        self.begin_get::<Bytes>(at, key, purpose, policy, readers)
    }

    /// Runs a forwarded read here because its coordinator is slow. Returns `None` if that would not help.
    pub fn take_over(&mut self, at: u32, op: &Op) -> Option<Op> {
        let (operation, slow) = op.forwarded_read()?;
        if matches!(operation.kind, OperationKind::Query(_) | OperationKind::Probe)
            || self.ctx.coordinator.replica.has_index(&operation.key)
        {
            // The whole collection would have to be sent here.
            return None;
        }
        let policy = policy(self.ctx.view, operation);
        if self.ctx.coordinator.needs_comparison(self.ctx.view, &operation.key, policy, false) {
            return None;
        }
        let readers = Readers {
            candidates: candidates(self.ctx.view, &operation.key, policy.n, &[]),
            allows_fallbacks: operation.local.allows_fallbacks,
            ..Readers::default()
        };
        self.slow = Some(slow);
        let op = self.begin_read(at, operation.key.clone(), operation.kind.clone(), policy, readers);
        Some(op).filter(|op| !op.is_decided())
    }

    fn begin_get<V: ReadValue>(
        &mut self,
        at: u32,
        key: StorageKey,
        purpose: Purpose,
        policy: Policy,
        readers: Readers,
    ) -> Op
    where
        OpState: From<Box<ReadOp<V>>>,
    {
        let Readers { candidates, allows_fallbacks, takes_packed, may_forward, if_behind } = readers;
        self.ctx.coordinator.stats.gets.add(1);
        let mut candidates = readable(self.ctx.view, candidates);
        let me = self.ctx.view.me as u16;
        let is_unread = match purpose {
            Purpose::Write(ref operation) if operation.kind.overwrites() => is_broken(Mutation::OverwritesUnread),
            Purpose::Write(_) => is_broken(Mutation::RemovesUnread),
            Purpose::Confirm(_) => false,
            Purpose::Read(_) => if_behind.is_some() && is_broken(Mutation::QuietCopyUnconfirmed),
        };

        let wanted = get::Wanted {
            n: policy.n,
            r: if is_unread { 1 } else { read_quorum(self.ctx.view, &candidates, policy) },
            sloppy: policy.sloppy,
            conflict: policy.conflict,
            gc_watermark: if is_broken(Mutation::OldCopiesTaken) { Hlc(0) } else { self.gc_watermark },
        };
        let slowness = |node| if self.slow == Some(node) { u32::MAX } else { typical_us(self.ctx.view, node) };
        // If quorums do not overlap, a client is most likely to see its own writes at the first home node.
        let written_to = |node| policy.quorums_overlap() && self.is_written_to(node);
        get::quickest_first(&mut candidates, me, slowness, written_to);

        let ((machine, mut asks), purpose) = match (get::Get::start(me, candidates, wanted), purpose) {
            (Ok(started), purpose) => (started, purpose),
            (Err(_), Purpose::Write(operation)) if operation.kind.overwrites() => {
                return self.resume(
                    Ready { at, operation: *operation, next: Next::Write { reading: None, agreed: None } },
                    false,
                );
            }
            (Err(few), _) => return self.refused(key, few),
        };
        let known = if V::MAY_COMPARE { self.known(&key, &purpose, policy.n) } else { None };
        let own = match &known {
            Some(known) => known.digest,
            // With R = 1, the value has to be transferred to this node anyway.
            None if may_forward && !(policy.r == 1 && purpose.returns_values()) => ONE_OF_SEVERAL,
            None => Digest::default(),
        };
        let mut read_op = Box::new(ReadOp::<V> {
            machine,
            own,
            gc_watermark: self.gc_watermark,
            started_ms: self.now_ms,
            purpose,
            policy,
            allows_fallbacks,
            takes_packed,
            is_deferred: false,
            known,
            if_behind,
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
            let mut delay = self.hedge_delay(read_op.machine.reachable_homes());
            if read_op.machine.has_only_distant_spares() {
                delay = delay.map(|delay| delay.max(self.ctx.coordinator.peers.round_trip()));
            }
            self.hedge_after = self.hedge_after.max(delay);
        }
        read_op.ask(&key, asks, at, &self.ctx, &mut self.outbound);
        match read_op.conclude(&key, &self.ctx, &mut self.outbound) {
            Some(outcome) => Op::over(key, outcome),
            None => Op::new(key, read_op.into()),
        }
    }

    /// The summary of this node's copy of a paged collection, if the read only has to check that no replica is ahead of
    /// it.
    fn known(&self, key: &StorageKey, purpose: &Purpose, n: u8) -> Option<Box<Summary>> {
        let is_indexed = match purpose {
            Purpose::Write(operation) => self.uses_index(operation, n),
            Purpose::Read(_) | Purpose::Confirm(_) => self.ctx.coordinator.replica.has_index(key),
        };
        let me = self.ctx.view.me as u16;
        let reads_here = is_indexed && !self.reads_whole && homes(self.ctx.view, key, n).any(|home| home == me);
        reads_here.then(|| self.ctx.coordinator.replica.summary_indexed(key, self.now_ms))?.map(Box::new)
    }

    /// Whether a frame is about to be sent to this node anyway.
    fn is_written_to(&self, node: u16) -> bool {
        let link = &self.ctx.view.nodes[usize::from(node)].link;
        self.outbound.has_frame(node) || link.as_ref().is_some_and(|link| link.is_gathering())
    }

    /// How long a read waits before it is hedged: the lowest tail latency among its home nodes.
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
        others: OtherCopies,
        policy: Policy,
        mut candidates: Candidates,
    ) -> Op {
        assert!(!operation.kind.is_read(), "only writes are stored");
        let (coordinator, token) = (self.ctx.coordinator, operation.key.token());
        let writing = coordinator.locks.drafts.try_write(token);
        if (writing.is_none() || self.blocked.contains(&token)) && !is_broken(Mutation::WriteIgnoresDraft) {
            return self.block(Op::postponed(operation));
        }
        self.ctx.coordinator.stats.puts.add(operation.kind.counts_as_write().into());
        let mut wanted = wanted(self.ctx.view, &operation.key, policy, operation.w);
        // Fallback nodes may count only toward the copies beyond a majority.
        wanted.sloppy &= policy.w > policy.n / 2 + 1 || !coordinator.needs_majority(&operation, policy);
        wanted.avoid_full_links(&mut candidates, |node| has_full_link(self.ctx.view, node));
        let me = self.ctx.view.me as u16;
        let key = operation.key.clone();
        let is_home = candidates.iter().any(|candidate| candidate.node == me && candidate.home);
        if !candidates.iter().any(|candidate| candidate.node == me) {
            // This node is in no ring, so a write stored here would be lost when the node leaves. The sender tries
            // another node.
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
        let may_read = matches!(others, OtherCopies::Unread);
        let (replica, now_ms) = (&self.ctx.coordinator.replica, self.ctx.frozen_ms.unwrap_or(self.now_ms));
        let stored = replica.apply(&mut self.batch, &operation, others, (policy.conflict, home), now_ms);
        let stored = match stored {
            Ok(stored) => stored,
            // Only other home nodes have the values that this write builds on, so they are read first.
            Err(NotStored::Lacks) if may_read => return self.read_whole_first(at, operation, policy),
            Err(NotStored::Failed(Failure::ClockSpent)) => {
                self.unleased = true;
                return Op::unleased(operation);
            }
            // This node's disk has just failed, or its copy is damaged. Another home node can take the write.
            Err(NotStored::Failed(Failure::Storage(_) | Failure::Damaged)) if self.may_leave => {
                return Op::ended(key, Ended::NotStarted(Box::new(operation), self.ctx.tag(me)));
            }
            // An update has found that a large value is missing here. A read of the values repairs that.
            Err(NotStored::Failed(Failure::Damaged)) if may_read && operation.kind.updates().is_some() => {
                return self.read_whole_first(at, operation, policy);
            }
            Err(reason) => return Op::over(key, reason.into()),
        };
        let run = self.stored_here((at, &key), own, machine, stored, is_home);
        let mut op = Op::new(key, run);
        if operation.local.is_unchecked && !is_broken(Mutation::LateHomeUnchecked) {
            op.check_homes(&sends, at, &self.ctx, &mut self.outbound);
        }
        op.send(&sends, at, &self.ctx, &mut self.outbound);
        op
    }

    /// Continues a stored draft as an ordinary write. The nodes that accepted the draft count as having acknowledged
    /// the write.
    pub fn replicate(&mut self, at: u32, write: Unreplicated, gc_watermark: Hlc) -> Op {
        let (Unreplicated { key, state, base, policy, votes, is_unchecked }, Ctx { coordinator, view, .. }) =
            (write, self.ctx);
        let (me, acknowledged) = (view.me as u16, 1 + votes.count(Vote::Accepted));
        let spares_fallbacks = acknowledged >= policy.w && coordinator.replica.paged_bytes(&key) > hinted_bytes_max();
        // The node that has refused may hold a version that hides this one, so no fallback node may count in its place.
        let is_contested = is_unchecked && votes.count(Vote::Refused) > 0;
        let wanted = put::Wanted {
            sloppy: policy.sloppy && !spares_fallbacks && !is_contested,
            ..wanted(view, &key, policy, None)
        };
        let mut candidates = candidates(view, &key, policy.n, &[]);
        wanted.avoid_full_links(&mut candidates, |node| has_full_link(view, node));
        let Ok((mut machine, mut sends)) = put::Put::start(me, candidates, wanted) else {
            let homes = homes(view, &key, view.policies[usize::from(key.database())].n);
            homes.for_each(|node| coordinator.replica.note_missed(self.ctx.tag(node), &key));
            return Op::over(key, Outcome::Failed(Failure::WriteUnsure { acknowledged, needed: policy.w }));
        };
        machine.homes_left_out().for_each(|node| coordinator.replica.note_missed(self.ctx.tag(node), &key));
        machine.applied(me, policy.dw > 0);
        for node in votes.nodes().filter(|node| votes.of(*node) == Vote::Accepted) {
            machine.applied(node, policy.dw > 1);
        }
        sends.retain(|send| send.to != me && votes.of(send.to) == Vote::Refused);
        let stored = match state {
            Offered::Metadata(head) => Stored { head: Some(head), gc_watermark, ..Stored::default() },
            Offered::Object(object) => Stored { object: Some(object), base, gc_watermark, ..Stored::default() },
            Offered::Changes(changes) => Stored { changes: Some(changes), gc_watermark, ..Stored::default() },
        };
        // Later drafts may build on this one, so it keeps its timestamps.
        let mut op = Op::restamped_copy(key, OpState::Put { machine, stored: Some(stored), own_error: None }, 0);
        if is_unchecked {
            op.check_homes(&sends, at, &self.ctx, &mut self.outbound);
        }
        op.send(&sends, at, &self.ctx, &mut self.outbound);
        for node in votes.nodes().filter(|node| votes.of(*node) == Vote::Unknown) {
            op.failed(node, true, at, &self.ctx, &mut self.outbound);
        }
        op.decide(&self.ctx, &mut self.outbound);
        op
    }

    /// Whether a write changes some members of a collection that is [too long for a hint](hinted_bytes_max).
    fn spares_fallbacks(&self, key: &StorageKey, kind: &OperationKind) -> bool {
        let OperationKind::Edit(edit) = kind else { return false };
        self.ctx.coordinator.replica.paged_bytes(key) > hinted_bytes_max()
            && !edit.work.deletes()
            && !edit.work.replaces()
    }

    /// Retries a write with a new timestamp, after a replica has refused it as older than its GC watermark.
    pub fn timestamp_again(&mut self, Behind { at, key, machine, written, timestamps_left }: Behind) -> Op {
        let me = self.ctx.view.me as u16;
        let policy = self.ctx.view.policies[usize::from(key.database())];
        let is_home = machine.is_read(me);
        let (acknowledged, needed) = (machine.acknowledged(), machine.needed());
        // The first attempt may have reached some replicas, and stays there.
        let unsure = |key| Op::over(key, Outcome::Failed(Failure::WriteUnsure { acknowledged, needed }));
        let coordinator = self.ctx.coordinator;
        let Some(_writing) = coordinator.locks.drafts.try_write(key.token()) else { return unsure(key) };
        let Ok((machine, mut sends)) = machine.again(me) else { return unsure(key) };
        let own = sends.iter().position(|send| send.to == me).map(|place| sends.remove(place));
        let home = self.kept_for(own, is_home, policy);
        let replica = &self.ctx.coordinator.replica;
        let Ok(stored) = replica.restamp(&mut self.batch, &key, written, home, self.now_ms) else { return unsure(key) };
        let run = self.stored_here((at, &key), own, machine, stored, is_home);
        let op = Op::restamped_copy(key, run, timestamps_left);
        op.send(&sends, at, &self.ctx, &mut self.outbound);
        op
    }

    /// The home node for which this node keeps its copy as a hint; `None` if it is a home node itself. A coordinator
    /// that is not a home node keeps the copy until all home nodes have it, because its watermark must not pass the
    /// write before then.
    fn kept_for(&self, own: Option<put::Send>, is_home: bool, policy: Policy) -> Option<NodeTag> {
        let only_home = own.and_then(|own| own.home).filter(|_| policy.n == 1).map(|home| self.ctx.tag(home));
        (!is_home).then(|| only_home.unwrap_or(ALL_HOMES))
    }

    /// The state of a write that is in this node's store and is about to be sent.
    fn stored_here(
        &mut self,
        (at, key): (u32, &StorageKey),
        own: Option<put::Send>,
        machine: put::Put,
        stored: Stored,
        is_home: bool,
    ) -> OpState {
        let gc_watermark = if is_home { self.gc_watermark_sent } else { Hlc(0) };
        let stored = Stored { gc_watermark, object: stored.object.map(|object| self.ctx.sent(object)), ..stored };
        let missing = machine.homes_left_out();
        missing.for_each(|node| self.ctx.coordinator.replica.note_missed(self.ctx.tag(node), key));
        self.own_puts.push(at);
        self.stored_bytes_max = self.stored_bytes_max.max(stored.bytes);
        self.sync |= own.is_some_and(|own| own.sync);
        OpState::Put { machine, stored: Some(stored), own_error: None }
    }

    fn refused(&self, key: StorageKey, few: TooFew) -> Op {
        self.ctx.coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
        Op::over(key, Outcome::Failed(Failure::NoReplicas { reachable: few.reachable, needed: few.needed }))
    }
}
