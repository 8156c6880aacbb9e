//! The request path: takes a batch of operations from routing to its outcomes.
//!
//! `run` chooses a batch's `route`, makes its `reservation`, and takes it through its `rounds`. A batch in flight
//! (`in_flight_batch`) holds an [`op`] with a quorum machine for each operation. `dispatch` starts each operation as
//! [`plan`] decides, `fast_path` serves those that need no quorum, and [`combine`] merges the writes of several
//! connections to one key. `hedge_timer` and `overdue` handle the operations that take too long. Most writes run in one
//! round trip, through [`drafting`], and most others as an `ordered_write`. Single commands of different
//! connections take their first round in a `shared_batch`.

pub mod acks;
pub(super) mod catch_up;
pub mod combine;
pub mod drafting;
mod fast_path;
pub mod fast_path_switch;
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
pub mod chunked_write;
pub mod waits;
mod heavy;
mod ordered_write;
mod uncertain_time;
mod validated_read;
