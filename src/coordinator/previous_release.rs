//! Translates between this release and the nodes of release 0.8, during a rolling upgrade.
//!
//! The next release deletes this file, and the compiler then finds each use. No other part of the coordinator asks for a
//! peer's protocol level, which `compat-tests/checks/layers.rs` checks.
//!
//! # Contract
//! - Requests that only release 0.8 sends are [translated](translate) into current ones.
//! - A node gets a new message only while it [runs this release](is_upgraded). None of those messages leaves anything on
//!   disk that release 0.8 cannot read, so the node can still go back.
//! - A change that all nodes have to interpret alike waits until the upgrade [is confirmed](is_confirmed).

use crate::domain::object::watch_version::WatchVersion;
use crate::dynamo::message::data_plane::RequestKind;
use crate::dynamo::message::failover::{put_trailer, take_trailer};
use crate::dynamo::message::offers::{Offers, Terms};
use crate::dynamo::message::pops::{Message, Pop};
use crate::dynamo::message::transaction::Record;
use crate::membership::Membership;
use crate::peer::handshake::Level;
use crate::peer::link::Link;
use crate::util::codec::Damaged;
use crate::util::codec::body::Body;
use bytes::Bytes;
use std::sync::Arc;

/// Whether a peer understands the messages of this release. Any other takes no part in holds, is not paused with the
/// other nodes, and is not told of missed messages.
#[inline]
pub fn is_upgraded(link: &Link) -> bool {
    link.supports(Level::V9)
}

/// Whether no node of release 0.8 can be part of the cluster again.
#[inline]
pub fn is_confirmed(membership: &Membership) -> bool {
    membership.all_support(Level::V9)
}

/// A transaction of release 0.8 that writes in place. It holds the locks of its keys, so its operations must neither
/// wait for those locks nor take them.
#[derive(Clone, Copy)]
pub struct InPlace {
    /// When it began, if it says so. No key may expire between its commands.
    pub began_ms: Option<u64>,
}

impl InPlace {
    /// Marks a request that forwards the transaction's operations once more.
    pub fn mark_forward(self, body: &mut Body) {
        match self.began_ms {
            Some(began_ms) => put_trailer(body, RequestKind::ForwardLockedAt, &began_ms),
            None => body.end()[1] = RequestKind::ForwardLocked as u8,
        }
    }
}

/// Returns the current kind of a request, and its transaction if that writes in place. This removes any trailer of
/// release 0.8 from the body.
#[inline]
pub fn translate(kind: RequestKind, body: &mut Bytes) -> Result<(RequestKind, Option<InPlace>), Damaged> {
    Ok(match kind {
        RequestKind::ForwardLockedAt => (RequestKind::Forward, Some(InPlace { began_ms: Some(take_trailer(body)?) })),
        RequestKind::ForwardLocked => (RequestKind::Forward, Some(InPlace { began_ms: None })),
        RequestKind::PutLocked => (RequestKind::Put, Some(InPlace { began_ms: None })),
        kind => (kind, None),
    })
}

/// Removes the trailer from a frame of offers in one of release 0.8's kinds, which has only plain writes and the drafter's vote.
pub fn take_offers(kind: RequestKind, body: &mut Bytes) -> Result<Offers, Damaged> {
    let (records, cutoffs, are_logged): (Vec<Arc<[Record]>>, Vec<Option<u64>>, _) = match kind {
        RequestKind::RecordedDraft => (take_trailer(body)?, Vec::new(), Vec::<bool>::new()),
        RequestKind::RenewingDraft => take_trailer(body).map(|(records, cutoffs)| (records, cutoffs, Vec::new()))?,
        RequestKind::LoggedDraft => take_trailer(body)?,
        _ => Default::default(),
    };
    let terms = |(at, records)| {
        let (cutoff_ms, may_acknowledge) = (cutoffs.get(at).copied().flatten(), are_logged.get(at) == Some(&true));
        Terms { more_keys: 0, cutoff_ms, records, may_acknowledge }
    };
    Ok(Offers { terms: records.into_iter().enumerate().map(terms).collect(), ..Offers::default() })
}

/// Appends the trailer to a frame of offers. Release 0.8 gets neither early offers nor those of transactions, because both
/// wait until the upgrade is confirmed.
#[inline]
pub fn put_offers(body: &mut Body, offers: &Offers, link: Option<&Link>) {
    if offers.early_round.is_some() || offers.is_transaction || link.is_some_and(is_upgraded) {
        return put_trailer(body, RequestKind::Offers, offers);
    }
    let terms = offers.terms.iter().map(|terms| (&terms.records, terms.cutoff_ms, terms.may_acknowledge));
    put_trailer(body, RequestKind::LoggedDraft, &terms.collect::<(Vec<_>, Vec<_>, Vec<_>)>());
}

/// The kind under which a peer gets a request for its replica. Release 0.8 has no kinds for the requests that overtake an
/// undecided transaction, because it lets all of them do so.
#[inline]
pub fn replica_request(kind: RequestKind, link: &Link, in_place: Option<InPlace>) -> RequestKind {
    match kind {
        _ if in_place.is_some() => RequestKind::PutLocked,
        RequestKind::SloppyRead if !is_upgraded(link) => RequestKind::ReadOnly,
        RequestKind::SloppyPut if !is_upgraded(link) => RequestKind::Put,
        kind => kind,
    }
}

/// Sends the elements of a pop ahead to the acceptors of release 0.8, which cannot take them with the proposal. Returns
/// whether there are any. They may miss the message, so the executor then has to fsync the elements.
pub fn send_elements_ahead(
    acceptors: impl Iterator<Item = Arc<Link>>,
    (pop, elements): (&Pop, &Bytes),
    send: impl Fn(&Link, Message),
) -> bool {
    let old = Vec::from_iter(acceptors.filter(|link| link.is_up() && !is_upgraded(link)));
    old.iter().for_each(|link| send(link, Message::Hold(pop.clone(), elements.clone())));
    !old.is_empty()
}

/// The version that `WATCH` records. An executor of release 0.8 would always find a narrowed one changed.
pub fn watched_version(membership: &Membership, version: WatchVersion) -> WatchVersion {
    if is_confirmed(membership) { version.narrowed() } else { version }
}
