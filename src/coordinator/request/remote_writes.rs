//! Writes whose later acknowledgements do not reach their batch, because they were forwarded or ran on a draft. WAIT
//! has to ask the home nodes about them, and looks for [`Evidence`] of each write in their copies.

use crate::coordinator::Coordinator;
use crate::domain::causality::{Context, NodeTag};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::counter::Entry;
use crate::domain::object::request_ids::SOLE_WRITE;
use crate::dynamo::message::operation::Outcome;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};

/// The data that shows whether a replica has a write.
#[derive(Clone, Debug)]
pub struct Evidence {
    /// The context of the write's coordinator, including the write itself.
    pub context: Context,
    /// The counter entry, if the write was an increment.
    pub entry: Option<Entry>,
}

impl Evidence {
    /// Derives the evidence from a write's outcome.
    pub fn of(outcome: &Outcome) -> Option<Evidence> {
        let (context, entry) = match outcome {
            Outcome::Written(context) => (context.filtered(|actor, _| *actor != SOLE_WRITE), None),
            Outcome::Counted(counted) => (counted.context.clone(), Some(counted.entry)),
            Outcome::Edited(edited) => (edited.context.clone(), edited.entry),
            Outcome::Sequence(steps) => {
                return steps.iter().filter_map(Evidence::of).reduce(|mut all, step| {
                    all.context.join(&step.context);
                    Evidence { entry: step.entry.or(all.entry), ..all }
                });
            }
            _ => return None,
        };
        Some(Evidence { context, entry })
    }

    /// Whether this copy contains the write.
    pub fn is_in(&self, object: &Object) -> bool {
        object.context.descends(&self.context) && self.entry.is_none_or(|entry| object.has_entry(&entry))
    }
}

/// One acknowledged write.
pub struct RemoteWrite {
    key: StorageKey,
    evidence: Evidence,
    /// The number of replicas that are known to have it.
    holders: AtomicU8,
    is_everywhere: AtomicBool,
    /// The fingerprint of a ring in which enough home nodes were found to have it, so no fallback node was counted.
    confirmed_in: OnceLock<u64>,
}

impl RemoteWrite {
    /// A write that `w` replicas have acknowledged.
    pub fn new(key: StorageKey, evidence: Evidence, w: u8) -> RemoteWrite {
        RemoteWrite { key, evidence, holders: w.into(), is_everywhere: false.into(), confirmed_in: OnceLock::new() }
    }
}

/// One connection's writes of one batch.
pub struct RemoteWrites {
    pub coordinator: Arc<Coordinator>,
    pub writes: SmallVec<[RemoteWrite; 1]>,
}

impl RemoteWrites {
    /// The lowest number of replicas, besides the first, that have one of the writes.
    pub fn acknowledged(&self) -> Option<usize> {
        self.writes.iter().map(|write| usize::from(write.holders.load(Relaxed)).saturating_sub(1)).min()
    }

    /// Whether that number is final.
    pub fn is_settled(&self) -> bool {
        self.writes.iter().all(|write| write.is_everywhere.load(Relaxed))
    }

    /// Adds the nodes among which all counted replicas are. Returns false if those are unknown.
    pub fn add_homes(&self, nodes: &mut BTreeSet<NodeTag>) -> bool {
        let view = self.coordinator.glance();
        self.writes.iter().all(|RemoteWrite { key, confirmed_in, .. }| {
            nodes.extend(view.read_homes(key).iter().map(|home| view.node(*home).tag));
            confirmed_in.get() == Some(&view.ring_fingerprint)
        })
    }

    /// Checks which home nodes have received the writes by now.
    pub async fn confirm(&self) {
        for write in &self.writes {
            if !write.is_everywhere.load(Relaxed) {
                let ring = self.coordinator.glance().ring_fingerprint;
                let (holders, homes) = self.coordinator.holders(&write.key, &write.evidence).await;
                if write.holders.fetch_max(holders, Relaxed) <= holders {
                    write.confirmed_in.get_or_init(|| ring);
                }
                write.is_everywhere.store(holders >= homes, Relaxed);
            }
        }
    }
}
