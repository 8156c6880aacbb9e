//! The reports that nodes exchange about their watermarks ([`crate::dynamo::stability`]).
//!
//! A report is sent as [`Control::Report`](super::control::Control::Report) and has no response. To ask a node to fsync
//! everything that it has received, a peer sends [`RequestKind::Durable`](super::data_plane::RequestKind::Durable).
//! That request and its response are both empty; only the arrival of the response matters. The node responds after the
//! fsync, and after the requests that it was running have finished.

use crate::domain::causality::Hlc;
use serde::{Deserialize, Serialize};

/// How far a member is in the round that follows a change of members, lives or policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// Something of older incarnations may still be on its way there.
    Draining,
    /// Nothing of older incarnations is.
    Closed,
    /// It has compared with all homes, and all have fsynced.
    Compared,
}

/// A member's watermark and what it rests on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Which members, lives and policies the stage is about.
    pub tag: u64,
    /// How far it is.
    pub stage: Stage,
    /// Everything it coordinated up to here is on the disks of all homes.
    pub watermark: Hlc,
    /// The highest cluster watermark it has written down.
    pub gc_watermark: Hlc,
}
