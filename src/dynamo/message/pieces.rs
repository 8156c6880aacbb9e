//! The messages with which a node reads another node's collection in [pieces](crate::domain::object::indexed::pieces).
//!
//! ```text
//! request    0 (data), 26 (pieces), a `PiecesRequest` (postcard)
//! response   empty if the request failed; otherwise
//!              to Open    flag complete, then flag 0 and an object, or flag 1, the loan (u64) and a `Head`
//!              to Read    a `Piece`
//!              to Offer   u8 1
//! ```

use super::data_plane::{DATA, RequestKind};
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::indexed::pieces::Head;
use crate::util::codec::{Damaged, Reader, put_flag, put_u64};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A step of a transfer.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum PiecesRequest {
    /// Asks for a loan of a large collection, or for the whole object of any other key.
    Open {
        key: StorageKey,
        /// Whether even a large collection is wanted whole.
        is_whole: bool,
    },
    /// Asks for one piece of a loan.
    Read {
        loan: u64,
        /// The prefix of the wanted names.
        prefix: Bytes,
        /// The number of those names to skip.
        offset: u64,
        /// Whether the piece counts against the lender's budget for transfers.
        is_throttled: bool,
    },
    /// Ends a loan.
    Close(u64),
    /// Asks the receiver to fetch and store the requester's copy of a key.
    Offer(StorageKey, Offer),
}

/// How an offered copy is to be stored.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Offer {
    /// The copy comes from a complete home node. With `None`, the receiver is also a complete home node. With `Some`,
    /// it stores the copy as a fallback for that node.
    CatchUp(Option<NodeTag>),
    /// The copy may predate garbage collection. It must be fsynced, because the requester will delete its own.
    HandOver,
}

impl PiecesRequest {
    pub fn body(&self) -> Vec<u8> {
        postcard::to_extend(self, vec![DATA, RequestKind::Pieces as u8]).unwrap_or_default()
    }
}

/// A copy that a node has opened for reading. `P` gives access to the pieces.
#[derive(Clone, Debug, PartialEq)]
pub enum Lent<P> {
    /// The object, which is empty if the node does not have the key.
    Whole(Object),
    /// A large collection.
    InPieces(Box<Head>, P),
}

impl<P> Lent<P> {
    /// Changes how the pieces are accessed.
    pub fn map<Q>(self, convert: impl FnOnce(P) -> Q) -> Lent<Q> {
        match self {
            Lent::Whole(object) => Lent::Whole(object),
            Lent::InPieces(head, pieces) => Lent::InPieces(head, convert(pieces)),
        }
    }
}

/// Encodes the response to [`PiecesRequest::Open`]. `is_complete` is false while the lender rebuilds the key.
pub fn opened_body(lent: &Lent<u64>, is_complete: bool) -> Vec<u8> {
    let mut out = Vec::new();
    put_flag(&mut out, is_complete);
    put_flag(&mut out, matches!(lent, Lent::InPieces(..)));
    match lent {
        Lent::Whole(object) => object.encode_piece(&mut out),
        Lent::InPieces(head, loan) => {
            put_u64(&mut out, *loan);
            head.encode(&mut out);
        }
    }
    out
}

/// Decodes the output of [`opened_body`].
pub fn read_opened(body: &Bytes) -> Result<(Lent<u64>, bool), Damaged> {
    let mut reader = Reader::over(body);
    let is_complete = reader.flag()?;
    let lent = match reader.flag()?.then(|| reader.u64()).transpose()? {
        Some(loan) => Lent::InPieces(Box::new(Head::read(&mut reader)?), loan),
        None => Lent::Whole(Object::decode(&reader.shared()?)?),
    };
    reader.finish().map(|()| (lent, is_complete))
}
