//! The state machine of a plain write. It runs on up to four nodes, so it has one part for each role:
//!
//! | Role | Part | Stages |
//! |---|---|---|
//! | Any node that coordinates the write | [`attempts`] | placing, drafting, comparing, claiming, locking, direct, done |
//! | The origin, while another node has the write | [`outstanding`] | forwarded, claimed, fencing |
//! | The first home node | [`draft`] | logging, voting, settling, claiming, storing, collecting, done |
//! | The other home nodes | [`voting`] | none, because each offer is decided at once |
//! | A first home node that has lost a draft | [`lost_vote`] | waiting for the draft's voters |
//!
//! # Invariants
//! - A node with an open draft or a lost vote grants no lock on its key, and accepts no rival draft.
//! - A draft is offered only after it has been logged, and stored only after an acceptance or a claim.
//! - A write runs again only if no node has stored it, and none ever will.
//! - A batch's operations on one key take effect in order, however many rounds and nodes they need.

pub mod attempts;
pub mod outstanding;
pub mod draft;
pub mod voting;
pub mod lost_vote;

use std::ops::{Add, Sub};
use std::time::Duration;

/// A reading of a monotonic clock, which the parts take with their events. Tests and models use a [`Duration`].
pub trait Time: Copy + Ord + Add<Duration, Output = Self> + Sub<Self, Output = Duration> {}

impl<T: Copy + Ord + Add<Duration, Output = T> + Sub<T, Output = Duration>> Time for T {}
