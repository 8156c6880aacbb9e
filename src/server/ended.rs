//! The reasons why a client connection ends.

use crate::resp::request_parser::ProtocolError;
use std::io;

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ended {
    #[error("the client closed it")]
    Closed,
    #[error("the client broke the protocol ({0})")]
    Broken(ProtocolError),
    #[error("possible SECURITY ATTACK detected: it sends a web browser's request")]
    Browser,
    #[error("it was quiet for longer than timeout")]
    Idle,
    #[error("CLIENT KILL or QUIT")]
    Asked,
    #[error("it did not read what others sent it")]
    Overdue,
    #[error("it held memory that others waited for, and hardly sent or read anything")]
    InTheWay,
    #[error("a page of the collection that it was being sent could not be read; see to this node's disk")]
    Unreadable,
    #[error("the node stops")]
    Stopping,
    #[error("{0}")]
    Failed(#[from] io::Error),
}
