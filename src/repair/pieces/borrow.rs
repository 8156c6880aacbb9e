//! Opens a copy of a key on this node or another, and reads its pieces.

use crate::domain::key::StorageKey;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::pieces::Piece;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::pieces::{Lent, PiecesRequest, read_opened};
use crate::peer::link::{CallError, Link};
use crate::repair::COPIES_TIMEOUT;
use crate::replica::Replica;
use crate::replica::write::piecewise::NotMerged;
use crate::runtime::env::spawn_blocking;
use crate::util::codec::Damaged;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;

/// How long the other node may stay silent. It reports progress while it works on a request.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(10);

/// Why a transfer has failed. The receiver's copy is either unchanged or fully merged with the sender's.
#[derive(Debug, thiserror::Error)]
pub enum Failed {
    /// The link failed.
    #[error("the other node did not respond: {0}")]
    Link(#[from] CallError),
    /// The other node is rebuilding, its disk has failed, or the collection was replaced during the transfer.
    #[error("the other node could not read or store its copy")]
    Remote,
    /// This node could not read or merge the copy.
    #[error("this node could not read or store its copy: {0:?}")]
    Local(NotMerged),
    /// The client of a backup or an export has gone.
    #[error("the client has stopped reading")]
    Abandoned,
    /// The runtime is shutting down.
    #[error("this node is stopping")]
    Stopping(#[from] tokio::task::JoinError),
}

impl Failed {
    /// Whether the copy was refused because it may predate garbage collection.
    pub fn is_old(&self) -> bool {
        matches!(self, Failed::Local(NotMerged::Refused(Refusal::Old)))
    }
}

impl From<NotMerged> for Failed {
    fn from(why: NotMerged) -> Failed {
        Failed::Local(why)
    }
}

impl From<Refusal> for Failed {
    fn from(refusal: Refusal) -> Failed {
        Failed::Local(NotMerged::Refused(refusal))
    }
}

impl From<Damaged> for Failed {
    fn from(_: Damaged) -> Failed {
        Failed::Remote
    }
}

/// Opens a replica's copy. Also returns whether the replica is complete for this key.
pub async fn open_here(
    replica: &Arc<Replica>,
    key: &StorageKey,
    is_whole: bool,
) -> Result<(Lent<Arc<Indexed>>, bool), Failed> {
    let (large_work, whole_bytes) = (&replica.large_work, if is_whole { replica.decoded_bytes(key) } else { 0 });
    let (replica, key) = (replica.clone(), key.clone());
    let opening = large_work.run(whole_bytes, move || {
        let was_complete = !replica.is_incomplete(&key);
        let lent = match replica.lend(&key).filter(|_| !is_whole) {
            Some(snapshot) => Lent::InPieces(Box::new(snapshot.head(&key)), Arc::new(snapshot)),
            None => Lent::Whole(replica.read(&key)?),
        };
        Ok((lent, was_complete && !replica.is_incomplete(&key)))
    });
    opening.await?
}

/// Like [`open_here`], but opens the copy on another node.
pub async fn open_at<'a>(link: &'a Link, key: &StorageKey, is_whole: bool) -> Result<(Lent<Loan<'a>>, bool), Failed> {
    let body = link.ask(PiecesRequest::Open { key: key.clone(), is_whole }.body(), COPIES_TIMEOUT).await?;
    let (lent, is_complete) = spawn_blocking(move || read_opened(&body)).await??;
    Ok((lent.map(|id| Loan::Remote(link, id)), is_complete))
}

/// A snapshot of a collection. Dropping it ends the loan.
pub enum Loan<'a> {
    /// The snapshot is on this node.
    Local(Arc<Indexed>),
    /// Another node holds the snapshot, under this loan ID.
    Remote(&'a Link, u64),
}

impl Loan<'_> {
    /// Reads a [piece](Indexed::piece). Also returns the number of bytes that crossed the network.
    pub async fn read(&self, prefix: &Bytes, offset: u64, is_throttled: bool) -> Result<(Piece, u64), Failed> {
        let prefix = prefix.clone();
        match self {
            Loan::Local(snapshot) => {
                let snapshot = snapshot.clone();
                Ok((spawn_blocking(move || snapshot.piece(&prefix, offset)).await?.ok_or(NotMerged::Raced)?, 0))
            }
            Loan::Remote(link, loan) => {
                // One member may be as large as a whole collection.
                let body = link
                    .ask_bulk(PiecesRequest::Read { loan: *loan, prefix, offset, is_throttled }.body(), COPIES_TIMEOUT)
                    .await?;
                Ok((Piece::decode(&body)?, body.len() as u64))
            }
        }
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        if let Loan::Remote(link, loan) = self {
            link.call(PiecesRequest::Close(*loan).body(), SILENCE_MAX, Box::new(drop));
        }
    }
}
