//! Background repair: the tasks that bring replicas back in sync and reclaim space. A *home node* of a key is one of
//! the N nodes that store it.
//!
//! - [`rebuild`]: a node whose store lost fsynced writes, or could not be opened at all, copies the affected slots from
//!   the other home nodes. It serves no reads for them until it has finished, or until an operator accepts the loss.
//! - [`handoff`] delivers the copies that this node accepted for unreachable home nodes, and then deletes them.
//! - [`hint_limits`] bounds the hints for such copies, and finds the copies whose hints were dropped.
//! - [`exchange`] is anti-entropy: home nodes continuously compare their replicas and repair the differences.
//! - [`reconcile`] does so within one large collection.
//! - [`flush_purge`] reclaims the space of flushed databases.
//! - [`backfill`] recounts the records after an unclean shutdown, while the node serves clients.
//! - [`transfer`] copies partitions to this node, or hands them over, when the ring changes.
//! - [`scrub`] reads all data periodically to find bit rot, and [`damage`] drops what is damaged so that it is rebuilt.
//! - [`pauses`] honours an operator's pauses of background work for as long as that is safe.
//! - [`stability`] determines which writes every home node has on disk, and [`reap`] garbage-collects below that point.

mod homes;
pub mod backfill;
pub mod stability;
pub mod reconcile;
pub mod exchange;
pub mod rebuild;
pub mod handoff;
pub mod hint_limits;
pub mod flush_purge;
pub mod reap;
pub mod pauses;
pub mod damage;
pub mod scrub;
pub mod transfer;

use crate::replica::write::edit::COLLECTION_BYTES_MAX;
use std::time::Duration;

/// How much longer an answer may take that brings so many bytes of copies, or says that they are stored. Members are the slowest: 4 MB a second.
const fn time_to_merge(bytes: usize) -> Duration {
    Duration::from_millis((bytes >> 12) as u64)
}

/// How long a page of another home's copies may take. One of them may be the longest collection.
const COPIES_TIMEOUT: Duration = Duration::from_secs(30).saturating_add(time_to_merge(COLLECTION_BYTES_MAX));

/// How often copies are asked for within one [epoch](crate::replica::gc::in_flight), when the GC watermark has risen while they were on their way.
/// An epoch that is held soon stops the watermark. With a new one for each try, a long collection could be too old every time it came.
const ASKED_MAX: usize = 4;
