//! The state that the operations of a batch share while they [start](super::start).

use super::ctx::Ctx;
use super::op::Op;
use super::outbound::Outbound;
use smallvec::SmallVec;

use crate::domain::causality::Hlc;
use crate::domain::key::{StorageKey, Token};
use crate::dynamo::message::operation::{Failure, Outcome};
use crate::dynamo::quorum::TooFew;
use crate::storage::commit::batch::Batch;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The local writes and outgoing frames that starting a batch produces.
pub struct Dispatch<'a> {
    pub ctx: Ctx<'a>,
    pub now_ms: u64,
    /// This node's GC watermark, and the watermark that is sent with its copies. Both are taken before anything is
    /// read.
    pub gc_watermark: Hlc,
    pub gc_watermark_sent: Hlc,
    /// Frames for the peers.
    pub outbound: Outbound,
    /// When to hedge the reads that are still unanswered; `None` if no read can be hedged.
    pub hedge_after: Option<Duration>,
    pub stored: OwnWrites,
    pub routes: Routes,
    pub order: KeyOrder,
}

/// The direct writes that this node has made, and has to commit.
#[derive(Default)]
pub struct OwnWrites {
    pub batch: Batch,
    /// Their positions among the batch's operations.
    pub positions: Vec<u32>,
    /// Whether any of them must be fsynced.
    pub sync: bool,
    /// The size of the largest object.
    pub bytes_max: usize,
}

/// What keeps the operations on each key in order.
#[derive(Default)]
pub struct KeyOrder {
    /// Whether a write could not get a timestamp. No later operation starts then.
    pub unleased: bool,
    /// The node to which each write without a first home was forwarded. Later operations on its key follow it.
    pub forwarded_to: foldhash::HashMap<Token, u16>,
    /// The keys that get no draft, because one of their operations in the batch does not fit one.
    pub undrafted: foldhash::HashSet<Token>,
    /// The keys with a write that runs as a transaction. Later operations on them join it, or wait for it.
    pub isolated: foldhash::HashSet<Token>,
    /// The keys with a write that was postponed because of an open draft. Later operations on them are postponed too.
    pub blocked: foldhash::HashSet<Token>,
}

/// The routes that are open to the writes of a batch. By default, they are stored directly.
#[derive(Clone, Copy, Default)]
pub struct Routes {
    /// Whether they may run on drafts.
    pub may_draft: bool,
    /// Whether they may run as transactions.
    pub may_lock: bool,
    /// Whether the batch's reads leave expired values alone, because no client sees their results.
    pub keeps_expired: bool,
    /// Whether they were forwarded, and have to be claimed before they take any other route.
    pub needs_records: bool,
    /// See [`Ctx::is_shared`].
    pub is_shared: bool,
}

/// For each key whose `SET` is still reading, the positions of the later operations on that key. These operations start
/// directly after the `SET` has written, which keeps them in order and lets them share its quorum read.
pub type Followers = foldhash::HashMap<StorageKey, SmallVec<[u32; 2]>>;

impl<'a> Dispatch<'a> {
    pub fn new(ctx: Ctx<'a>) -> Dispatch<'a> {
        Dispatch {
            now_ms: ctx.coordinator.now_ms(),
            gc_watermark: ctx.coordinator.replica.gc_watermark(),
            gc_watermark_sent: ctx.coordinator.replica.gc_watermark_sent(),
            ctx,
            outbound: Outbound::default(),
            hedge_after: None,
            stored: OwnWrites::default(),
            routes: Routes::default(),
            order: KeyOrder::default(),
        }
    }

    /// Makes the later operations on a key wait for one that has not started.
    pub(super) fn block(&mut self, op: Op) -> Op {
        self.order.blocked.insert(op.key().token());
        op
    }

    /// Whether the started operations need neither a commit nor a message.
    pub fn needs_no_io(&self) -> bool {
        self.stored.positions.is_empty() && self.outbound.is_empty()
    }

    pub(super) fn refused(&self, key: StorageKey, few: TooFew) -> Op {
        self.ctx.coordinator.stats.quorums_missed.fetch_add(1, Ordering::Relaxed);
        Op::over(key, Outcome::Failed(Failure::NoReplicas { reachable: few.reachable, needed: few.needed }))
    }
}
