//! Drives [cluster snapshots](crate::dynamo::snapshot), from which backups and exports read.
//!
//! # Contract
//! - A snapshot keeps the ring, the database mapping and the flushes that applied when it was taken. Keys still expire
//!   by the current time.
//! - Any node can read a snapshot, even one that holds no part of it.
//! - A node drops its part when it restarts, when it runs short of disk space, or when no reader has renewed the lease.
//!   Reads continue while enough of each key's home nodes have theirs for the reader's [`Coverage`].

mod serve;
mod calls;
mod create;
mod read;

use super::peers::Peers;
use super::transaction::participant::Participant;
use super::write_gate::WriteGate;
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::snapshot::{Layout, SnapshotId};
use crate::dynamo::scan::merge::Found;
use crate::dynamo::snapshot::Coverage;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use foldhash::HashMap;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

/// The number of reads of snapshots that a node runs at a time.
const READS_MAX: usize = 4;

/// The most snapshots that a node holds. Each can keep the contents of the memtables in memory.
const SNAPSHOTS_MAX: usize = 4;

/// How often readers renew a snapshot's lease, and how often its holders check it.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// A snapshot whose lease has not been renewed for this long may be dropped so that a new one fits.
const ABANDONED_AFTER: Duration = Duration::from_secs(3);

/// A reader's handle on a cluster snapshot. The lease is renewed while the handle exists and is used.
pub struct Snapshot {
    pub id: SnapshotId,
    /// The cluster state when the snapshot was taken.
    pub layout: Layout,
    /// The ring and the policies when the snapshot was taken.
    pub view: Arc<View>,
    coverage: Coverage,
    snapshots: Arc<Snapshots>,
    used_at: Mutex<Instant>,
    /// The last two pages that this reader has listed, each in key order.
    listed: Mutex<[Vec<(StorageKey, Found)>; 2]>,
}

impl Snapshot {
    /// Remembers a page of a scan, whose keys are usually read next.
    pub(super) fn note_listed(&self, page: &[(StorageKey, Found)]) {
        let mut listed = self.listed.lock();
        listed.swap(0, 1);
        listed[0] = page.to_vec();
    }

    /// The digest of a recently listed key whose copies all agree.
    fn agreed_digest(&self, key: &StorageKey) -> Option<Digest> {
        self.listed.lock().iter().find_map(|page| {
            match page[page.binary_search_by(|(other, _)| other.cmp(key)).ok()?].1 {
                Found::Live(digest) => Some(digest),
                Found::Unsure => None,
            }
        })
    }

    /// Records that the snapshot's reader is still active.
    pub fn note_use(&self) {
        *self.used_at.lock() = Instant::now();
    }
}

/// This node's part of a cluster snapshot.
#[derive(Clone)]
struct LocalSnapshot {
    pub replica: Arc<Replica>,
    pub layout: Box<Layout>,
    pub view: Arc<View>,
    pub renewed_at: Instant,
    /// Set once the first read has detached the replica from the live store.
    pub detached: Arc<OnceCell<()>>,
}

/// The snapshots that this node holds.
pub struct Snapshots {
    peers: Peers,
    replica: Arc<Replica>,
    write_gate: Arc<WriteGate>,
    /// Its open votes delay a capture.
    participant: Arc<Participant>,
    held: Mutex<HashMap<SnapshotId, LocalSnapshot>>,
    /// Limits concurrent reads. It is separate from the limit for `SCAN`, so that a backup does not delay clients.
    reads: Semaphore,
}

impl Snapshots {
    pub(super) fn new(peers: Peers, replica: Arc<Replica>, participant: Arc<Participant>) -> Arc<Snapshots> {
        let (write_gate, held, reads) = (participant.write_gate.clone(), Mutex::default(), Semaphore::new(READS_MAX));
        Arc::new(Snapshots { peers, replica, write_gate, participant, held, reads })
    }

    pub fn count(&self) -> usize {
        self.held.lock().len()
    }

    /// Returns whether another snapshot fits, after dropping the abandoned ones if necessary.
    fn make_room(&self) -> bool {
        if self.count() >= SNAPSHOTS_MAX {
            self.release_if(|_, local| local.renewed_at.elapsed() >= ABANDONED_AFTER);
        }
        self.count() < SNAPSHOTS_MAX
    }

    fn get(&self, id: SnapshotId) -> Option<LocalSnapshot> {
        self.held.lock().get(&id).cloned()
    }

    fn renew(&self, id: SnapshotId) -> Option<Box<Layout>> {
        self.held.lock().get_mut(&id).map(|local| {
            local.renewed_at = Instant::now();
            local.layout.clone()
        })
    }

    fn release_here(&self, id: SnapshotId) {
        self.release_if(|other, _| *other == id);
    }

    /// Drops all snapshots, and logs the reason if there were any.
    fn release_all(&self, reason: &str) {
        if self.count() > 0 {
            tracing::warn!(
                "released this node's snapshots because {reason}; a running backup may be degraded, and an export may fail"
            );
            self.release_if(|_, _| true);
        }
    }

    fn release_if(&self, condition: impl FnMut(&SnapshotId, &mut LocalSnapshot) -> bool) {
        let released: Vec<_> = self.held.lock().extract_if(condition).collect();
        // Freeing the records of several memtables would stall the serving thread.
        spawn_blocking(move || drop(released));
    }
}

/// The digest of a database's flush vector, in a snapshot or now.
pub fn flush_digest(replica: &Replica, snapshot: Option<&Snapshot>, database: u8) -> u64 {
    snapshot.map_or_else(|| replica.flush_digest(database), |snapshot| snapshot.layout.flushes[usize::from(database)])
}
