//! Repair: background work that makes copies whole again.
//!
//! [`rebuild`]: a node whose store lost writes it had fsynced, or could not be opened at all, copies the affected
//! slots from the other home nodes, and answers no reads for them until it has, or until an operator accepts the loss.
//!
//! [`handoff`] gives the copies this node took in for absent homes to those homes, and lets go of them.
//!
//! [`hint_limits`] keeps the hints of such copies within bounds, and finds the copies again whose hint had to go.
//!
//! [`exchange`] is what goes on all the time besides: two homes find out where they differ, and make that equal.
//!
//! [`reconcile`] does that within a long collection.
//!
//! [`flush_purge`] frees what was flushed.
//!
//! [`backfill`] counts the records after an unclean stop, while the node serves.
//!
//! [`transfer`] copies partitions to this node, or hands them over, when the ring changes.
//!
//! [`scrub`] reads all data periodically to find bit rot, and [`damage`] drops what is damaged so that it is rebuilt.
//!
//! [`pauses`] heeds what an operator paused, as long as that is safe.
//!
//! [`stability`] finds out what every home has for good, and [`reap`] forgets what that covers.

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
