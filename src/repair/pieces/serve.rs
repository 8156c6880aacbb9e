//! Serves another node's requests: either to borrow a collection from this node, or to have this node fetch one.

use super::borrow::{Failed, open_here};
use super::fetch::{Fetch, Trust, from_all_homes};
use crate::domain::causality::NodeId;
use crate::domain::object::indexed::pieces::whole_bytes_max;
use crate::dynamo::message::data::Refusal;
use crate::dynamo::message::pieces::{Offer, PiecesRequest, opened_body};
use crate::dynamo::message::reconcile::TAKEN;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use crate::runtime::throttle::task::Task;
use std::sync::Arc;

/// While a node is down, clients may wait for a transfer to another region. Each piece costs a round trip, so they are then
/// this many times as large.
const DISTANT_PIECE_FACTOR: usize = 8;

/// Returns the response, or `None` if the request has failed.
pub async fn serve(replica: &Arc<Replica>, view: &View, from: NodeId, request: PiecesRequest) -> Option<Vec<u8>> {
    match request {
        PiecesRequest::Open { key, is_whole } => {
            let (lent, is_complete) = open_here(replica, &key, is_whole).await.ok()?;
            let lent = lent.map(|snapshot| replica.loans.begin(snapshot));
            spawn_blocking(move || opened_body(&lent, is_complete)).await.ok()
        }
        PiecesRequest::Read { loan, prefix, offset, is_throttled } => {
            let snapshot = replica.loans.get(loan)?;
            let is_urgent = !is_throttled
                && view.node_of(&from).is_some_and(|node| node.is_distant)
                && view.nodes.iter().any(|node| !node.is_reachable());
            let bytes_max = whole_bytes_max() * if is_urgent { DISTANT_PIECE_FACTOR } else { 1 };
            let body = spawn_blocking(move || Some(snapshot.piece_within(&prefix, offset, bytes_max)?.encode()))
                .await
                .ok()??;
            if is_throttled {
                replica.throttle.take(Task::Transfer, body.len() as u64).await;
            }
            Some(body)
        }
        PiecesRequest::Close(loan) => {
            replica.loans.end(loan);
            Some(Vec::new())
        }
        PiecesRequest::Offer(key, offer) => {
            let link = view.node_of(&from)?.link.as_ref()?;
            let fetch = Fetch::new(replica, link, &key, view.policy_of(&key).conflict);
            let accepted = accept(fetch, view, offer).await;
            accepted
                .inspect_err(|error| tracing::debug!(%from, %error, "could not fetch an offered collection"))
                .ok()?;
            Some(TAKEN.to_vec())
        }
    }
}

async fn accept(fetch: Fetch<'_>, view: &View, offer: Offer) -> Result<(), Failed> {
    match offer {
        // This node has left the ring, so a hinted copy would be lost when the node is removed.
        Offer::CatchUp(Some(_)) if !view.is_in_ring(view.me) => Err(Refusal::Unwritable.into()),
        Offer::CatchUp(home) => Fetch { home, ..fetch }.large().await.map(drop),
        Offer::HandOver => {
            let mut fetched = Fetch { trust: Trust::Unchecked, ..fetch }.in_pieces().await;
            if fetched.as_ref().is_err_and(Failed::is_old) {
                from_all_homes(fetch.replica, view, fetch.key).await?;
                fetched = Fetch { trust: Trust::Stale, ..fetch }.in_pieces().await;
            }
            fetched?;
            fetch.sync().await
        }
    }
}
