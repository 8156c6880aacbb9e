//! The request path: takes a batch of operations from routing to its outcomes.
//!
//! `run` chooses a batch's `route`, makes its `reservation`, and takes it through its `rounds`. A batch in flight
//! (`in_flight_batch`) holds an [`op`] with a quorum machine for each operation, and `dispatch` starts each as [`plan`]
//! decides. A write takes one of three commits: [`direct`], [`voted`] or [`locked`].
//!
//! Single commands of different connections take their first round in a `shared_batch`, and [`combine`] merges their writes
//! to one key. `hedge_timer` and `overdue` handle the operations that take too long.

pub mod acks;
pub(super) mod catch_up;
pub mod combine;
pub mod plan;
mod read_op;
pub(super) mod overdue;
pub mod hedge_timer;
pub(super) mod placement;
mod route;
mod remote_writes;
mod reservation;
mod rounds;
pub(super) mod shared_batch;
pub mod read_budget;
pub(super) mod in_flight_batch;
pub(super) mod ctx;
pub(super) mod evidence;
mod outbound;
pub(super) mod op;
mod dispatch;
pub(super) mod last_coordinators;
mod run;
pub(super) mod large_write_limiter;
pub mod oversized;
pub mod waits;
mod uncertain_time;

pub mod direct;
pub mod voted;
pub mod locked;
