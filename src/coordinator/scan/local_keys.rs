//! Lists and counts this node's keys for the scans of any node, once it has applied the acknowledged transactions.
//! A result is returned only after the writes that it may show are fsynced.

use crate::coordinator::transaction::participant::Participant;
use crate::dynamo::message::keys::{Count, KeysPage, KeysRequest};
use crate::replica::Replica;
use crate::runtime::blocking::ThreadLimit;
use std::sync::Arc;

/// The maximum number of concurrent scans.
pub const LOCAL_SCANS_MAX: usize = 4;

pub struct LocalKeys {
    pub replica: Arc<Replica>,
    pub participant: Arc<Participant>,
    pub scans: ThreadLimit,
}

impl LocalKeys {
    /// Lists a page of this node's keys. Returns `None` if it cannot list them.
    pub async fn list(&self, request: KeysRequest) -> Option<KeysPage> {
        if !self.participant.await_proposals().await {
            return None;
        }
        let replica = self.replica.clone();
        match self.scans.run(move || replica.keys(&request)).await.ok()? {
            Ok(page) => self.replica.store().all_unsynced().synced().await.ok().and(page),
            Err(error) => {
                tracing::error!(%error, "could not list keys; asking other nodes instead; check this node's disk");
                None
            }
        }
    }

    /// This node's key count for each slot range; `None` if it has lost copies, has not counted them yet, or cannot
    /// read them.
    pub async fn count(&self, count: Count) -> Option<Vec<u64>> {
        if self.replica.is_incomplete_in(1 << count.database, &count.slots)
            || !count.slots.iter().all(|run| self.replica.is_counted(*run))
            || !self.participant.await_proposals().await
        {
            return None;
        }
        let replica = self.replica.clone();
        let counting = self.replica.large_work.run(0, move || {
            // A count that has to scan the keys sees only committed writes.
            replica.store().read_barrier();
            let counts = count.slots.iter().map(|run| replica.count(*run, count.database)).collect();
            // The counts show an edit before it has marked its key as unsynced.
            replica.store().wait_for_edits();
            counts
        });
        match counting.await {
            Ok(Ok(counts)) => self.replica.store().all_unsynced().synced().await.ok().map(|()| counts),
            Ok(Err(error)) => {
                tracing::error!(%error, "could not count keys; asking other nodes instead; check this node's disk");
                None
            }
            Err(_) => None,
        }
    }
}
