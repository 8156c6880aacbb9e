//! The messages of [cluster snapshots](crate::dynamo::snapshot), encoded with postcard.

use super::data_plane::{DATA, RequestKind};
use crate::domain::causality::NodeTag;
use crate::domain::key::databases::Databases;
use crate::domain::key::{DATABASES, StorageKey};
use crate::domain::object::digest::Digest;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The random number that identifies a snapshot on all nodes.
pub type SnapshotId = u64;

/// The cluster state that is needed to interpret a snapshot's records. All nodes must have captured the same one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// A hash of the ring's configuration.
    pub ring: u64,
    /// The stored database of each index.
    pub databases: Databases,
    /// The digest of each stored database's flush vector.
    pub flushes: [u64; DATABASES as usize],
}

/// A request about one snapshot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Request {
    /// Holds back new writes, and waits for open commits.
    Pause {
        /// The nodes that pause.
        nodes: Vec<NodeTag>,
        /// How long to wait for open commits.
        drain: Duration,
        /// The time after which writes resume by themselves.
        limit: Duration,
    },
    /// Takes the node's snapshot. The response is [`Response::Holds`].
    Capture,
    /// Ends the pause. The response is [`Response::Done`] only if nothing has interrupted it.
    Resume,
    /// Extends the snapshot's lease. The response is [`Response::Holds`].
    Renew,
    /// Drops the snapshot, and ends its pause.
    Release,
    /// Lists keys. It contains an encoded [`KeysRequest`](super::keys::KeysRequest).
    List(Bytes),
    /// Describes the copies of some keys.
    Inspect(Vec<StorageKey>),
    /// Reads the copies of some keys.
    Read(Vec<StorageKey>),
    /// Like [`Request::Read`], but leaves out large copies, and all that follow once the response is full.
    ReadSmall(Vec<StorageKey>),
    /// Lends the copy of a key, so that it can be read in [pieces](super::pieces).
    Lend(StorageKey),
    /// Like [`Request::Capture`], but succeeds even if a vote stays open.
    CaptureDespiteVotes,
}

impl Request {
    /// Encodes the request as a frame body.
    pub fn body(&self, id: SnapshotId) -> Vec<u8> {
        postcard::to_extend(&(id, self), vec![DATA, RequestKind::Snapshot as u8]).unwrap_or_default()
    }
}

/// Describes one node's copy of a key.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CopyInfo {
    /// The digest of the copy.
    pub digest: Digest,
    /// The approximate memory that reading it takes.
    pub bytes: u64,
    /// Whether it is a collection that should be read in pieces.
    pub is_large: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Response {
    /// The request has succeeded.
    Done,
    /// The request has failed.
    Failed(Obstacle),
    /// The node holds the snapshot.
    Holds(Box<Layout>),
    /// An encoded [`KeysPage`](super::keys::KeysPage).
    Keys(Bytes),
    /// One entry for each key, which is `None` if the copy is damaged.
    Copies(Vec<Option<CopyInfo>>),
    /// The encoded object of each key, or `None` if it cannot be read.
    Objects(Vec<Option<Bytes>>),
    /// An [encoded loan](super::pieces::opened_body).
    Lent(Bytes),
}

/// The reason why a snapshot cannot be taken or read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Obstacle {
    /// A call has failed or timed out.
    #[error("a node did not respond in time; DYN.MEMBERS shows the nodes")]
    Silent,
    /// Some keys have no majority.
    #[error("too many nodes are down; DYN.MEMBERS shows them")]
    NoMajority,
    /// Unused. It keeps the positions of the later variants.
    #[error("a node still runs the previous release; finish the upgrade")]
    Outdated,
    /// Another pause is in progress, or a node holds as many snapshots as it can.
    #[error("too many other backups or exports are running")]
    Busy,
    /// A commit is slow, or is waiting for a recovery.
    #[error("a transaction took too long to commit")]
    OpenCommit,
    /// The pause has expired, or a node that takes no part in it is active.
    #[error("writes could not be paused on all nodes at once; check the network between them")]
    Interrupted,
    /// The nodes have different [layouts](Layout).
    #[error("the ring was changing, or a database was being flushed or swapped")]
    Changing,
    /// A snapshot would keep the node from reclaiming space.
    #[error("a node is short of disk space")]
    DiskSpace,
    /// The store has returned this error.
    #[error("a node could not read its store: {0}")]
    Storage(String),
    /// The node does not hold the snapshot.
    #[error("it has expired, or too many nodes have stopped or run short of disk space")]
    Gone,
}

impl Obstacle {
    /// Whether the obstacle is likely to persist, so that retrying within seconds is pointless.
    pub fn is_lasting(&self) -> bool {
        matches!(self, Obstacle::NoMajority | Obstacle::DiskSpace)
    }
}
