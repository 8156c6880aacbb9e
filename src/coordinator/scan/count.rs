//! DBSIZE: adds up the key counts that the nodes maintain.
//!
//! # Contract
//! - The count of each partition is requested from R of its home nodes.
//! - If they disagree because a copy is in transit or missing, [`crate::dynamo::scan::key_count`] decides whether to
//!   scan the partition as SCAN would, so that a missing copy hides no key.
//! - A node that is still recounting after an unclean shutdown says so immediately, and another node is asked. If too
//!   few nodes have a count, this node waits for its own recount or scans.

use super::Scan;
use super::range_quorum::{policy, slots, survey};
use crate::coordinator::Coordinator;
use crate::dynamo::message::keys::{Count, read_counts};
use crate::dynamo::message::operation::Failure;
use crate::dynamo::scan::Position;
use crate::dynamo::scan::key_count::{KeyCount, add_up};
use crate::dynamo::scan::range_quorum::RangeRequest;
use crate::dynamo::scan::slot_ranges::{PartitionRange, SlotRanges};
use crate::membership::view::View;
use crate::runtime::env::spawn_blocking;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

impl Coordinator {
    /// Counts the live keys of a database in the slots of `cover`, across the cluster. `r` overrides the database's R.
    pub async fn count(self: &Arc<Self>, database: u8, r: Option<u8>, cover: &SlotRanges) -> Result<u64, Failure> {
        let mut counted = self.count_kept(database, r, cover).await?;
        if counted.is_none() && self.replica.is_backfilling() {
            self.replica.counted().await;
            counted = self.count_kept(database, r, cover).await?;
        }
        match counted {
            Some(total) => Ok(total),
            None => self.count_by_walking(database, r, cover.clone()).await,
        }
    }

    /// Adds up the nodes' key counts. Returns `None` if the quorum was missed and some node has reported that it has no
    /// count.
    async fn count_kept(
        self: &Arc<Self>,
        database: u8,
        r: Option<u8>,
        cover: &SlotRanges,
    ) -> Result<Option<u64>, Failure> {
        // A ring change waits for this epoch, as it does for a scan.
        let _epoch = self.replica.in_flight.enter();
        let view = self.view();
        let unknown = Arc::new(AtomicBool::new(false));
        let partition_ranges: Vec<PartitionRange> = cover.ahead(&Position::token(0), view.ring.partitions()).collect();
        self.check_not_lost(database, &partition_ranges)?;
        let ask = |request: RangeRequest, timeout| {
            let count = Count { database, slots: slots(&request, &partition_ranges) };
            self.clone().count_of(view.clone(), request.node, count, timeout, unknown.clone())
        };
        let deadline = Instant::now() + self.request_timeout();
        let answers = match survey(&view, policy(&view, database, r), &partition_ranges, deadline, ask).await {
            Err(Failure::ReadShort { .. }) if unknown.load(Ordering::Relaxed) => return Ok(None),
            answers => answers?,
        };
        let mut key_counts = vec![KeyCount::default(); partition_ranges.len()];
        for (request, counts) in answers {
            request.partition_ranges.iter().zip(counts).for_each(|(at, count)| key_counts[*at].add(count));
        }
        let sum = add_up(&key_counts);
        let mut total = sum.known;
        for at in sum.to_scan {
            total += self.count_by_walking(database, r, SlotRanges::of([partition_ranges[at].slots])).await?;
        }
        Ok(Some(total))
    }

    async fn count_by_walking(
        self: &Arc<Self>,
        database: u8,
        r: Option<u8>,
        cover: SlotRanges,
    ) -> Result<u64, Failure> {
        let mut scan = Scan::new(self, database, r, cover, 0);
        let mut live = 0;
        while !scan.is_over() {
            live += scan.step(usize::MAX).await?.keys.len() as u64;
        }
        Ok(live)
    }

    /// Fetches a node's key count for each slot range. Returns `None` if the node does not respond or has no count, and
    /// sets `unknown` in the latter case.
    async fn count_of(
        self: Arc<Self>,
        view: Arc<View>,
        node: u16,
        count: Count,
        timeout: Duration,
        unknown: Arc<AtomicBool>,
    ) -> Option<Vec<u64>> {
        let counted = match &view.nodes[usize::from(node)].link {
            None => tokio::time::timeout(timeout, self.count_own(count)).await.ok()?,
            Some(link) => {
                let runs = count.slots.len();
                let answer = link.ask(count.into_body(), timeout).await.ok()?;
                read_counts(&answer, runs).ok().flatten()
            }
        };
        unknown.fetch_or(counted.is_none(), Ordering::Relaxed);
        counted
    }

    /// This node's key count for each slot range; `None` if it has lost copies, has not counted them yet, or cannot
    /// read them.
    pub(in crate::coordinator) async fn count_own(self: &Arc<Self>, count: Count) -> Option<Vec<u64>> {
        if self.replica.is_incomplete_in(1 << count.database, &count.slots)
            || !count.slots.iter().all(|run| self.replica.is_counted(*run))
            || !self.await_proposals().await
        {
            return None;
        }
        let replica = self.replica.clone();
        let counting = spawn_blocking(move || {
            // A count that has to scan the keys sees only committed writes.
            replica.store().commit_barrier()?;
            count.slots.iter().map(|run| replica.count(*run, count.database)).collect()
        });
        match counting.await {
            Ok(Ok(counts)) => Some(counts),
            Ok(Err(error)) => {
                tracing::error!(%error, "could not count keys; asking other nodes instead; check this node's disk");
                None
            }
            Err(_) => None,
        }
    }
}
