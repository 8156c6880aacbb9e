//! Drives the [voted commit](crate::dynamo::draft), for plain writes and transactions alike.
//!
//! An [author](proposal::Author) runs its commands on private copies, and turns the result into a [proposal]. A [round] logs
//! some proposals, offers them to the [voter] of each other home node, and stores those that are chosen. The [gate] keeps
//! other work away from their keys meanwhile. A draft whose outcome a node does not learn is
//! [settled](super::transaction::participant::lost_drafts) like a transaction that its executor has left behind.

pub mod gate;
pub(super) mod log_queue;
pub(super) mod proposal;
pub(super) mod round;
pub(super) mod voter;
