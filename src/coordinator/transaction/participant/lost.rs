//! What a node remembers about its [lost drafts](super::lost_drafts).

use crate::domain::causality::NodeTag;
use crate::dynamo::message::transaction::LoggedDraft;
use crate::replica::gc::in_flight::EpochGuard;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::{Notify, watch};

/// The home nodes that have certainly got no offer of a draft.
pub type Unasked = SmallVec<[NodeTag; 2]>;

/// The token of a draft's first written key, its last timestamp, and its drafter. A round's note has its number instead.
pub(super) type Name = [u64; 3];

/// The lost drafts of one node.
#[derive(Default)]
pub(super) struct LostDrafts {
    pub drafts: Mutex<BTreeMap<Name, Arc<LostDraft>>>,
    pub added: Notify,
}

pub(super) struct LostDraft {
    pub draft: LoggedDraft,
    /// Whether the note has the writes. Otherwise the draft cannot be offered, and this node has not acknowledged it.
    pub is_complete: bool,
    pub unasked: Mutex<Unasked>,
    /// Set once another node that holds the draft has offered it.
    pub is_chosen: watch::Sender<bool>,
    /// Garbage collection and ring changes wait for it.
    pub _epoch: EpochGuard,
}
