//! Committing: from a changed record to an answer that it is kept. The store, its queue, and who commits.
//!
//! A [`batch`] of changes is submitted through the [`store`] to its `queue`. The `committer` decides who takes what has gathered there, the commit
//! thread or the `inline_committer`, and hands it to the engine as one write (`group_commit`). Until then readers find it in `pending_writes` and
//! `pending_meta`. What the disk needs long for is the `io_worker`'s.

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
mod verify;
