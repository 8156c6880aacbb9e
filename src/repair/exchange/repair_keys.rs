//! Repairs a few keys on two home nodes: rereads them, merges the other node's copies into the local ones, and sends
//! back whatever the other node still lacks.

use super::peer::{ARRIVAL, Broken, Direction, Peer, Urgency};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::policy::Conflict;
use crate::dynamo::merkle::patience::Subject;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::dynamo::message::pieces::Offer;
use crate::repair::pieces::fetch::Fetch;
use crate::repair::pieces::send::send;
use crate::repair::{ASKED_MAX, reconcile};
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::deltas::IndexState;
use bytes::Bytes;
use std::sync::Arc;

/// A key that still differed when it was reread.
struct Differing {
    key: StorageKey,
    /// The peer's copy, or `None` if its record is damaged and the local copy should replace it.
    theirs: Option<Object>,
    /// This node's GC watermark before it sent the request. If the peer is a complete home node, its copy reflects
    /// every write up to this watermark.
    gc_watermark: Hlc,
}

/// A local copy that the peer needs.
enum Outgoing {
    /// The encoded object.
    Whole(Bytes),
    InPieces,
}

impl Outgoing {
    /// Returns `None` if the key is missing or damaged.
    fn read(replica: &Replica, key: &StorageKey) -> Option<Outgoing> {
        if replica.moves_in_pieces(key) {
            return Some(Outgoing::InPieces);
        }
        let _memory = replica.large_work.charge(replica.decoded_bytes(key));
        let object = replica.read(key).ok().filter(|object| !object.is_empty())?;
        Some(Outgoing::Whole(object.to_bytes()))
    }
}

/// The result of a merge: the copies to send to the peer, and how many keys changed locally.
struct Merged {
    batch: Batch,
    changed: u64,
    /// For each copy to send: its key, its contents, and whether the key also changed locally.
    give: Vec<(StorageKey, Outgoing, bool)>,
    /// The GC watermark to send with those copies.
    gc_watermark: Hlc,
}

/// Makes the keys equal on both nodes, and returns how many changed on either. On success, both have stored them.
pub(super) async fn repair_keys(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Result<u64, Broken> {
    let _epoch = peer.replica.in_flight.enter();
    let replica = peer.replica.clone();
    let is_short = move |key: &StorageKey| replica.index_state(key) == IndexState::None;
    let (mut whole, long): (Vec<_>, Vec<_>) = spawn_blocking(move || keys.into_iter().partition(is_short)).await?;
    let mut repaired = 0;
    for key in worth_comparing(peer, long).await {
        match repair_large(peer, &key).await? {
            Some(is_changed) => repaired += u64::from(is_changed),
            None => whole.push(key),
        }
    }
    for _ in 1..ASKED_MAX {
        match repair_whole(peer, whole.clone()).await {
            Err(Broken::Moot) => {}
            ended => return Ok(repaired + ended?),
        }
    }
    Ok(repaired + repair_whole(peer, whole).await?)
}

/// Reconciles a large collection. Returns whether it changed on either node, or `None` if it must be sent in full.
async fn repair_large(peer: &Peer<'_>, key: &StorageKey) -> Result<Option<bool>, Broken> {
    Ok(match reconcile::pull(peer.replica, peer.link, key).await? {
        Some(pulled) if pulled.is_same || peer.direction == Direction::Take => Some(pulled.is_changed),
        Some(_) => send(peer.replica, peer.link, key, Offer::CatchUp(None)).await.map(|()| Some(true))?,
        None => None,
    })
}

async fn repair_whole(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Result<u64, Broken> {
    if keys.is_empty() {
        return Ok(0);
    }
    let (differing, large) = reread(peer, keys).await?;
    let mut repaired = repair_differing(peer, differing).await?;
    for key in &large {
        let fetch = Fetch::new(peer.replica, peer.link, key, peer.conflict);
        let pulled = Fetch { moved: Some(&peer.replica.stats.exchange_bytes), ..fetch }.in_pieces().await?;
        let gives = !pulled.is_same && peer.direction != Direction::Take;
        if gives {
            send(peer.replica, peer.link, key, Offer::CatchUp(None)).await?;
        }
        repaired += u64::from(pulled.is_changed || gives);
    }
    Ok(repaired)
}

async fn repair_differing(peer: &Peer<'_>, differing: Vec<Differing>) -> Result<u64, Broken> {
    if differing.is_empty() {
        return Ok(0);
    }
    peer.replica.writable().await;
    let (replica, conflict) = (peer.replica.clone(), peer.conflict);
    let bytes = differing.iter().map(|one| replica.decoded_bytes(&one.key)).max().unwrap_or(0);
    let merged = peer.replica.large_work.run(bytes, move || merge(&replica, differing, conflict)).await??;
    peer.replica.commit(merged.batch, false).await?;
    if peer.direction == Direction::Take {
        return Ok(merged.changed);
    }
    Ok(merged.changed + give(peer, merged.give, merged.gc_watermark, false).await?)
}

/// Sends the local copies of these keys to the peer, which stores them durably. Returns how many were sent. This node
/// is not a home node of the keys, so its copies may predate a tombstone that the peer has garbage-collected. They
/// therefore carry no watermark.
pub(super) async fn give_keys(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Result<u64, Broken> {
    let _epoch = peer.replica.in_flight.enter();
    let replica = peer.replica.clone();
    let held = move |key: StorageKey| Outgoing::read(&replica, &key).map(|copy| (key, copy, false));
    let held = spawn_blocking(move || keys.into_iter().filter_map(held).collect::<Vec<_>>()).await?;
    give(peer, held, Hlc(0), true).await
}

/// Selects large collections by the [urgency](Urgency), because each comparison visits every member.
async fn worth_comparing(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Vec<StorageKey> {
    if matches!(peer.urgency, Urgency::Wanted) {
        return keys;
    }
    for key in &keys {
        peer.replica.load_index(key).await;
    }
    let digest = |key: &StorageKey| Some(peer.replica.summary_indexed(key, peer.replica.clock.now_ms())?.digest);
    let before: Vec<_> = keys.iter().map(digest).collect();
    if matches!(peer.urgency, Urgency::Missed) && before.iter().any(Option::is_some) {
        tokio::time::sleep(ARRIVAL).await;
    }
    let is_quiet = |key: &StorageKey, before: Digest| {
        digest(key) == Some(before) && peer.has_lasted(Subject::Collection(key.clone()), before.0)
    };
    let quiet = keys.into_iter().zip(before).filter(|(key, before)| before.is_none_or(|before| is_quiet(key, before)));
    quiet.map(|(key, _)| key).collect()
}

/// Rereads the keys on both nodes, and returns those that still differ. Those that the peer would send in pieces are
/// returned separately.
async fn reread(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Result<(Vec<Differing>, Vec<StorageKey>), Broken> {
    let replica = peer.replica.clone();
    let gc_watermark = replica.gc_watermark().max(Hlc(1));
    let known = spawn_blocking(move || {
        let known = |key: StorageKey| {
            // Treat a damaged record as missing, so that the peer's copy replaces it.
            let digest = own_digest(&replica, &key).map_or(Digest(0), |(digest, _)| digest);
            (key, digest)
        };
        keys.into_iter().map(known).collect::<Vec<_>>()
    });
    let known = known.await?;
    let mut requests = Requests::default();
    known.iter().for_each(|(key, digest)| requests.read_small(key, *digest));
    let (answers, count) = (peer.ask_for_copies(requests.into_body()).await?, known.len());
    let answers = spawn_blocking(move || read_responses(&answers, count)).await??;
    let (mut differing, mut large) = (Vec::new(), Vec::new());
    for ((key, _), answer) in known.into_iter().zip(answers) {
        match answer {
            Response::Same => {}
            Response::Refused(Refusal::Large) => large.push(key),
            Response::Object(theirs) => differing.push(Differing { key, theirs: Some(theirs), gc_watermark }),
            Response::Refused(Refusal::Damaged) => differing.push(Differing { key, theirs: None, gc_watermark }),
            Response::Refused(_) | Response::Applied { .. } | Response::Behind(_) | Response::Metadata(_) => {
                return Err(Broken::Refused);
            }
        }
    }
    Ok((differing, large))
}

/// Returns the digest of this node's copy and whether the copy is empty, or `None` if the copy is damaged. Does not
/// read the members of a large collection.
fn own_digest(replica: &Replica, key: &StorageKey) -> Option<(Digest, bool)> {
    replica.describe(key).ok().map(|(summary, past)| (summary.digest, past.is_empty()))
}

/// Merges the peer's copies into the local ones.
fn merge(replica: &Arc<Replica>, differing: Vec<Differing>, conflict: Conflict) -> Result<Merged, Broken> {
    let mut merged =
        Merged { batch: Batch::new(), changed: 0, give: Vec::new(), gc_watermark: replica.gc_watermark_sent() };
    for Differing { key, theirs, gc_watermark } in differing {
        let before = own_digest(replica, &key);
        let digest = theirs.as_ref().map(|theirs| theirs.digest(&key));
        if let Some(theirs) = theirs.filter(|theirs| !theirs.is_empty()) {
            replica.merge(&mut merged.batch, &key, theirs, gc_watermark, conflict, None).map_err(|refusal| {
                match refusal {
                    // The GC watermark has risen since the request, so the keys must be reread.
                    Refusal::Old => Broken::Moot,
                    Refusal::Unwritable => Broken::Unwritable,
                    _ => Broken::Refused,
                }
            })?;
        }
        // The key is damaged here and missing on the peer, so this exchange cannot repair it.
        let Some((after, is_empty)) = own_digest(replica, &key) else { continue };
        let changed = before.is_none_or(|(before, _)| before != after);
        merged.changed += u64::from(changed);
        if digest != Some(after)
            && !is_empty
            && let Some(object) = Outgoing::read(replica, &key)
        {
            merged.give.push((key, object, changed));
        }
    }
    Ok(merged)
}

/// Sends the peer the copies that it lacks, and has it fsync them if `sync` is set. Returns how many keys were sent,
/// excluding those that also changed locally.
async fn give(
    peer: &Peer<'_>,
    give: Vec<(StorageKey, Outgoing, bool)>,
    gc_watermark: Hlc,
    sync: bool,
) -> Result<u64, Broken> {
    let mut whole = Vec::new();
    let offer = if sync { Offer::HandOver } else { Offer::CatchUp(None) };
    for (key, copy, _) in &give {
        match copy {
            Outgoing::Whole(object) => whole.push((key, object)),
            Outgoing::InPieces => send(peer.replica, peer.link, key, offer).await?,
        }
    }
    // The peer checks only as many old copies as it has time for. Those that it drops still differ afterwards, so a new
    // comparison would get no further. The others are therefore sent again for as long as the peer takes some.
    while let count @ 1.. = whole.len() {
        let mut requests = Requests::default();
        whole.iter().for_each(|(key, object)| requests.write(key, object, sync, None, gc_watermark));
        let answers = read_responses(&peer.ask(requests.into_body()).await?, count)?;
        if answers.contains(&Response::Refused(Refusal::Unwritable)) {
            return Err(Broken::Unwritable);
        }
        let mut answers = answers.into_iter();
        whole.retain(|_| !matches!(answers.next(), Some(Response::Applied { durable }) if durable || !sync));
        if whole.len() == count {
            return Err(Broken::Refused);
        }
    }
    Ok(give.iter().filter(|(_, _, changed)| !changed).count() as u64)
}
