//! The messages with which one node makes the others hold some of their work back, encoded with postcard.

use super::data_plane::{DATA, RequestKind};
use super::transaction::encode;
use crate::domain::causality::NodeTag;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The work that has to wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Held {
    /// All commands that use keys. A node grants one such hold at a time.
    Commands,
    /// The commits of several keys.
    Commits,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub id: u64,
    pub held: Held,
    pub step: Step,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Begins a hold in which these nodes take part, for this long.
    Begin(Vec<NodeTag>, Duration),
    /// Continues it on new terms.
    Renew(Vec<NodeTag>, Duration),
    /// Ends it, and names the nodes that know the flushes and swaps with this digest.
    End(Vec<NodeTag>, u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Response {
    /// None of the work is running. After [`Step::End`], none has run since.
    Quiet,
    /// Some work that started before the hold is still running.
    Draining,
    /// The hold could not begin, or has not lasted.
    Refused,
}

impl Request {
    /// Encodes the request as the body of a frame.
    pub fn body(&self) -> Vec<u8> {
        encode(&(DATA, RequestKind::Hold as u8, self))
    }
}
