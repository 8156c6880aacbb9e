//! Sends this node's copy of one key to another node.

use super::borrow::{Failed, SILENCE_MAX};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::dynamo::message::pieces::{Offer, PiecesRequest};
use crate::dynamo::message::reconcile::TAKEN;
use crate::peer::link::Link;
use crate::repair::{reconcile, time_to_merge};
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use std::sync::Arc;

/// Returns once the other node has stored everything that this node held when the call started.
pub async fn send(replica: &Arc<Replica>, link: &Link, key: &StorageKey, offer: Offer) -> Result<(), Failed> {
    let (reader, read) = (replica.clone(), key.clone());
    if spawn_blocking(move || reader.moves_in_pieces(&read)).await? {
        let response = link.ask(PiecesRequest::Offer(key.clone(), offer).body(), SILENCE_MAX).await?;
        return if response == TAKEN { Ok(()) } else { Err(Failed::Remote) };
    }
    let (sync, home, gc_watermark) = match offer {
        Offer::CatchUp(None) if reconcile::push(link, key).await? => return Ok(()),
        Offer::CatchUp(home) => (false, home, replica.gc_watermark_sent()),
        Offer::HandOver => (true, None, Hlc(0)),
    };
    let (reader, read, mut requests) = (replica.clone(), key.clone(), Requests::default());
    let object = spawn_blocking(move || reader.object_now(&read)).await?.ok_or(Refusal::Damaged)?;
    requests.write(key, &object, sync, home, gc_watermark);
    let body = link.ask(requests.into_body(), SILENCE_MAX + time_to_merge(object.len())).await?;
    match read_responses(&body, 1)?[..] {
        [Response::Applied { durable }] if durable || !sync => Ok(()),
        _ => Err(Failed::Remote),
    }
}
