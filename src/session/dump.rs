//! The state of a client that reads the RDB record of a large collection in pieces.

use crate::domain::collection::Kind;
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::{Mutex, mpsc};

/// Some consecutive bytes of a record. A key that does not exist has one empty piece.
#[derive(Debug)]
pub struct RecordPiece {
    /// The digest of the whole key.
    pub digest: Digest,
    /// The type of the key, if it is a collection.
    pub kind: Option<Kind>,
    pub bytes: Bytes,
    /// Whether the record ends here.
    pub is_last: bool,
}

/// The pieces of a record. If the channel closes before the last piece, the read has failed.
pub type RecordPieces = mpsc::Receiver<RecordPiece>;

/// A read in progress. Dropping it releases the snapshots.
#[derive(Debug)]
pub struct Dump {
    pub key: StorageKey,
    /// The number of pieces that the client has asked for.
    pub cursor: i64,
    /// The remaining pieces, once the read has started.
    pub pieces: Arc<Mutex<Option<RecordPieces>>>,
}
