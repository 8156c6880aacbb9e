//! Drives the [identity rules](crate::dynamo::gossip::identity) for all connections of a node, and keeps what the other
//! nodes have concluded about this one.

use crate::domain::causality::NodeId;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::gossip::identity::{Dismissal, Lineage, Objection, Positions, Witness};
use crate::dynamo::message::control::Position;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::{FileError, absent_if_damaged};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use tokio::time::Instant;

/// The file that stores the other nodes' [`Positions`], in postcard.
const WITNESSED_FILE: &str = "witnessed";

pub struct SharedWitness {
    machine: Mutex<Witness>,
    began: Instant,
    saved: Mutex<Positions>,
    dismissal: Mutex<Option<Dismissal>>,
    /// Whether this node refuses all others, because it is still checking whether it is a copy.
    pub is_checking_itself: AtomicBool,
    /// Whether a process with this node's id has connected, which is how a node recognizes its own address.
    pub has_met_own_id: AtomicBool,
}

impl Default for SharedWitness {
    fn default() -> SharedWitness {
        let (machine, saved, dismissal, is_checking_itself, has_met_own_id) = Default::default();
        SharedWitness { machine, began: Instant::now(), saved, dismissal, is_checking_itself, has_met_own_id }
    }
}

impl SharedWitness {
    /// Reads the saved positions.
    pub fn load(data_dir: &DataDir) -> Result<SharedWitness, FileError> {
        let saved = absent_if_damaged(data_dir.read_checksummed(WITNESSED_FILE))?;
        let positions = saved.and_then(|saved| postcard::from_bytes(&saved).ok()).unwrap_or_default();
        Ok(SharedWitness { machine: Mutex::new(Witness::new(positions)), ..SharedWitness::default() })
    }

    /// Saves the positions if they have changed. Blocks for several fsyncs.
    pub fn save(&self, data_dir: &DataDir) -> Result<(), FileError> {
        let mut saved = self.saved.lock();
        let positions = self.machine.lock().positions().clone();
        if positions != *saved {
            data_dir.write_checksummed(WITNESSED_FILE, &postcard::to_allocvec(&positions).unwrap_or_default())?;
            *saved = positions;
        }
        Ok(())
    }

    /// Records a node's report.
    pub fn heard(&self, node: NodeId, position: Position) {
        if !is_broken(Mutation::OldDiskTrusted) {
            self.machine.lock().heard(node, position, self.began.elapsed());
        }
    }

    /// Checks a node that this one has dialed.
    pub(super) fn check(&self, node: NodeId, lineage: &Lineage) -> Result<(), Objection> {
        self.machine.lock().check(node, lineage)
    }

    /// Checks a node that connects from `place`.
    pub(super) fn admit(
        &self,
        node: NodeId,
        lineage: &Lineage,
        place: String,
        is_connected: bool,
    ) -> Result<(), Objection> {
        let is_connected = is_connected && !is_broken(Mutation::CloneAdmitted);
        self.machine.lock().admit(node, lineage, place, is_connected, self.began.elapsed())
    }

    pub(super) fn forget(&self, removed: &BTreeSet<NodeId>) {
        self.machine.lock().forget(removed);
    }

    /// Records a reason why this node must stop serving.
    pub fn dismiss(&self, dismissal: Dismissal) {
        let mut known = self.dismissal.lock();
        *known = Some(dismissal).max(*known);
    }

    /// Why this node must stop serving, if it must.
    pub fn dismissal(&self) -> Option<Dismissal> {
        *self.dismissal.lock()
    }
}
