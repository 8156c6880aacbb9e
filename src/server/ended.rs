//! The reasons why a client connection ends.

use crate::resp::request::ProtocolError;
use std::io;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("the client closed it")]
    Closed,
    #[error("the client violated the protocol ({0})")]
    Broken(ProtocolError),
    #[error("possible SECURITY ATTACK detected: it sent a web browser's request")]
    Browser,
    #[error("it was idle for longer than timeout")]
    Idle,
    #[error("CLIENT KILL or QUIT")]
    Asked,
    #[error("it did not read the messages that were pushed to it")]
    Overdue,
    #[error("it held memory that other clients were waiting for, and sent or read almost nothing")]
    InTheWay,
    #[error("could not read a page of the collection that was being sent to it; check this node's disk")]
    Unreadable,
    #[error("the node is stopping")]
    Stopping,
    #[error("the node cannot reach a quorum")]
    CutOff,
    #[error("{0}")]
    Failed(#[from] io::Error),
}
