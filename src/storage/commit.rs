//! The commit path: takes a changed record and acknowledges it once it is stored.
//!
//! A caller submits a [`batch`] of changes to the [`store`], which adds it to the `queue`. The `committer` decides
//! whether the commit thread or an inline task takes the queued batches, and `group_commit` passes them to the engine
//! as one write and holds back the outcomes that need an fsync. Until then, readers find the changes in
//! `pending_writes`. A reader that must not show a change before its fsync
//! waits through [`unsynced`]. The `io_worker` performs the slow disk operations.
//!
//! # Waits
//! - A submitter waits for as long as the disk takes. If the committer dies, running and queued batches fail and later
//!   ones are refused, so a failed store blocks no writer. If the inline committer dies, the commit thread takes over
//!   and refuses writes.
//! - A panic in the I/O worker ends its task but not its thread, and one during an fsync counts as a failed fsync. A
//!   caller that requests an fsync sets its own deadline.
//! - Startup waits 100 ms for the count of hints, which then continues in the background.
//! - Reopening waits 5 s for the readers of the old store. If they have not finished by then, that store stays open and
//!   the reopen is retried later.

pub mod settings;
mod pending_writes;
pub mod unsynced;
mod queue;
mod stall;
pub mod paged;
mod reservations;
pub mod exemptions;
mod shared;
mod hint_count;
mod io_worker;
pub mod recovery;
mod group_commit;
mod committer;
pub mod batch;
pub mod store;
mod object_scan;
mod snapshot;
mod verify;
