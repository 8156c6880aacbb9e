//! The commit path: takes a changed record and acknowledges it once it is stored.
//!
//! A caller submits a [`batch`] of changes to the [`store`], which adds it to the `queue`. The `committer` decides
//! whether the commit thread or the `inline_committer` takes the queued batches, and `group_commit` passes them to the
//! engine as one write. Until then, readers find the changes in `pending_writes` and `pending_meta`. The `io_worker`
//! performs the slow disk operations.

pub mod settings;
mod pending_writes;
mod pending_meta;
mod parts;
mod queue;
mod outcomes;
mod stall;
pub mod paged;
mod shared;
mod hint_count;
mod io_worker;
pub mod recovery;
mod group_commit;
mod committer;
mod inline_committer;
pub mod batch;
pub mod store;
mod object_scan;
mod snapshot;
mod verify;
