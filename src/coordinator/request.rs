//! The request path: takes a batch of operations from the client to its outcomes.
//!
//! `run` makes a batch's `reservation`, and takes it through its `rounds`. A batch in flight (`in_flight_batch`) holds
//! an [`op`] with a quorum machine for each operation. [`plan`] decides whether that will `start` as a `read`, as a
//! `forward`, or as one of three commits: [`direct`], [`voted`] or [`locked`].
//!
//! Single commands of different connections take their first round in a `shared_batch`, and [`combine`] merges their writes
//! to one key. `hedge_timer` and `overdue` handle the operations that take too long. A `leased` read needs no round.
//!
//! A module imports only those that are listed before it.

pub mod switch;
pub mod waits;
pub(super) mod placement;
pub mod read_budget;
pub(super) mod large_write_limiter;
pub(super) mod catch_up;
pub(super) mod remote_writes;
pub mod oversized;
mod reservation;
pub mod combine;

pub mod plan;
pub(super) mod ctx;
mod outbound;
mod read_op;
pub(super) mod op;
mod dispatch;

mod read;
pub(super) mod forward;
pub mod locked;
pub mod direct;
mod start;
pub(super) mod in_flight_batch;
pub mod voted;

pub mod acks;
pub mod hedge_timer;
pub(super) mod overdue;
mod rounds;
pub(super) mod shared_batch;
mod leased;
mod uncertain_time;
mod run;
