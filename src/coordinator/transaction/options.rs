//! What a caller has to say about a transaction before it begins.

use super::mode::TransactionKind;
use crate::domain::key::StorageKey;
use crate::dynamo::transaction::queue::Sharing;
use crate::runtime::memory_budget::Holder;
use std::sync::Arc;
use tokio::time::Instant;

/// The keys and options with which a transaction begins.
pub struct TransactionOptions {
    /// The keys that the commands declare.
    pub keys: Vec<StorageKey>,
    /// The kind of commands that the transaction runs.
    pub kind: TransactionKind,
    /// The connection's R and W. With `None`, the database's value applies.
    pub quorums: (Option<u8>, Option<u8>),
    /// Whether the transaction may write, and so needs W home nodes if that is more than a majority.
    pub writes: bool,
    /// Whether it is known to write a stream, which in a local database needs the first region.
    pub writes_stream: bool,
    /// Whether the caller runs the transaction again if it aborts. It may then be committed as a draft.
    pub may_repeat: bool,
    /// Which other transactions may join the same group.
    pub sharing: Sharing,
    /// When the first attempt started. In a cluster, this lets a restarted transaction keep its place in the queue.
    pub first_attempt: Option<Instant>,
    /// The client's memory account.
    pub holder: Arc<Holder>,
}
