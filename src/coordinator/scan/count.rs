//! DBSIZE: adds up the key counts that the nodes maintain.
//!
//! # Contract
//! - The count of each partition is requested from R of its home nodes.
//! - If they disagree because a copy is in transit or missing, [`crate::dynamo::scan::key_count`] decides whether to
//!   ask again, or to scan the partition as SCAN would.
//! - A node that is still recounting after an unclean shutdown says so immediately, and another node is asked. If too
//!   few nodes have a count, this node waits for its own recount or scans.
//! - A node has to read the slots in which keys have expired, including their tombstones. If that exceeds the request
//!   timeout, the partitions are counted a few at a time.

use super::{Scan, slots};
use crate::domain::key::Slots;
use crate::dynamo::message::keys::{Count, read_counts};
use crate::dynamo::message::operation::Failure;
use crate::dynamo::scan::Position;
use crate::dynamo::scan::key_count::{KeyCount, Sum};
use crate::dynamo::scan::range_quorum::RangeRequest;
use crate::dynamo::scan::slot_ranges::{PartitionRange, SlotRanges};
use crate::membership::view::View;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::timeout;

/// The number of partitions in each request, once a request for all of them has timed out.
const PARTITIONS_PER_PIECE: usize = 8;

impl Scan {
    /// Counts the live keys in the scan's slots, across the cluster.
    pub async fn count(&self) -> Result<u64, Failure> {
        if self.snapshot.is_some() || self.is_flushed() {
            return self.count_by_walking(self.cover.clone()).await;
        }
        let written = BTreeSet::from_iter(self.own_keys().await.iter().map(|key| key.token().slot()));
        if written.is_empty() {
            return self.count_stored().await;
        }
        // The nodes' counts do not show the writes of the scan's transaction, so the slots of those are scanned.
        let slots =
            self.cover.runs().iter().flat_map(|run| run.first..=run.last).map(|slot| Slots { first: slot, last: slot });
        let (own, others): (Vec<_>, Vec<_>) = slots.partition(|slots| written.contains(&slots.first));
        Ok(self.count_by_walking(SlotRanges::of(own)).await?
            + self.over(SlotRanges::of(others), 0).count_stored().await?)
    }

    async fn count_stored(&self) -> Result<u64, Failure> {
        match self.count_at_once().await {
            Err(Failure::ReadShort { .. }) => self.count_in_pieces().await,
            counted => counted,
        }
    }

    async fn count_in_pieces(&self) -> Result<u64, Failure> {
        let partitions = self.coordinator.view().ring.partitions();
        let slots: Vec<_> = self.cover.ahead(&Position::token(0), partitions).map(|range| range.slots).collect();
        let mut total = 0;
        for piece in slots.chunks(PARTITIONS_PER_PIECE) {
            let scan = self.over(SlotRanges::of(piece.iter().copied()), 0);
            total += scan.count_at_once().await?;
        }
        Ok(total)
    }

    async fn count_at_once(&self) -> Result<u64, Failure> {
        let mut counted = self.count_kept().await?;
        if counted.is_none() && self.coordinator.replica.is_backfilling() {
            self.coordinator.replica.counted().await;
            counted = self.count_kept().await?;
        }
        match counted {
            Some(total) => Ok(total),
            None => self.count_by_walking(self.cover.clone()).await,
        }
    }

    /// Adds up the nodes' key counts. Returns `None` if the quorum was missed and some node has reported that it has no
    /// count.
    async fn count_kept(&self) -> Result<Option<u64>, Failure> {
        // A ring change waits for this epoch, as it does for a scan.
        let _epoch = self.coordinator.replica.in_flight.enter();
        let view = self.coordinator.view();
        let ranges: Vec<PartitionRange> = self.cover.ahead(&Position::token(0), view.ring.partitions()).collect();
        self.check_not_lost(&ranges)?;
        let (mut sum, mut asked) = (Sum::of_ranges(ranges.len()), ranges.clone());
        while !asked.is_empty() {
            let Some(key_counts) = self.ask_for_counts(&view, &asked).await? else { return Ok(None) };
            sum.add(&key_counts);
            asked = sum.to_ask().into_iter().map(|at| ranges[at]).collect();
        }
        let mut total = sum.known;
        for at in sum.to_scan {
            total += self.count_by_walking(SlotRanges::of([ranges[at].slots])).await?;
        }
        Ok(Some(total))
    }

    async fn ask_for_counts(
        &self,
        view: &View,
        partition_ranges: &[PartitionRange],
    ) -> Result<Option<Vec<KeyCount>>, Failure> {
        let unknown = Arc::new(AtomicBool::new(false));
        let ask = |request: RangeRequest, limit| {
            let count = Count { database: self.database, slots: slots(&request, partition_ranges) };
            let (coordinator, unknown, runs) = (self.coordinator.clone(), unknown.clone(), count.slots.len());
            let link = view.node(request.node).link.clone();
            async move {
                let counted = match link {
                    Some(link) => read_counts(&link.ask(count.into_body(), limit).await.ok()?, runs).ok().flatten(),
                    None => timeout(limit, coordinator.local_keys.count(count)).await.ok()?,
                };
                unknown.fetch_or(counted.is_none(), Ordering::Relaxed);
                counted
            }
        };
        let answers = match self.survey(view, partition_ranges, ask).await {
            Err(Failure::ReadShort { .. }) if unknown.load(Ordering::Relaxed) => return Ok(None),
            answers => answers?,
        };
        let mut key_counts = vec![KeyCount::default(); partition_ranges.len()];
        for (request, counts) in answers {
            request.partition_ranges.iter().zip(counts).for_each(|(at, count)| key_counts[*at].add(count));
        }
        Ok(Some(key_counts))
    }

    async fn count_by_walking(&self, cover: SlotRanges) -> Result<u64, Failure> {
        let mut scan = self.over(cover, 0);
        let mut live = 0;
        while !scan.is_over() {
            live += scan.step(usize::MAX).await?.keys.len() as u64;
        }
        Ok(live)
    }
}
