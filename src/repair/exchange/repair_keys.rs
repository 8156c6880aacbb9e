//! Repairs a few keys on two home nodes: rereads them, merges the other node's copies into the local ones, and sends
//! back whatever the other node still lacks.

use super::peer::{ARRIVAL, Broken, Direction, Peer};
use crate::domain::causality::Hlc;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::domain::object::summary::Summary;
use crate::domain::policy::Conflict;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::repair::{ASKED_MAX, reconcile};
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::paged::deltas::IndexState;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::oneshot;

/// A key that still differed when it was looked at again.
struct Differing {
    key: StorageKey,
    /// What the other holds; `None`: a damaged record, which what we hold replaces.
    theirs: Option<Object>,
    /// This node's GC watermark before the other was asked: what a complete home answers after that is no older.
    gc_watermark: Hlc,
}

/// What is to be given to the other, and how many keys changed here.
struct Merged {
    batch: Batch,
    changed: u64,
    /// Key, object's bytes, and whether the key changed here, too.
    give: Vec<(StorageKey, Bytes, bool)>,
    /// What those bear.
    gc_watermark: Hlc,
}

/// Makes the keys equal; how many changed, here or there. Both have stored them when this ends well.
pub(super) async fn repair_keys(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Result<u64, Broken> {
    let _epoch = peer.replica.in_flight.enter();
    let replica = peer.replica.clone();
    let is_short = move |key: &StorageKey| replica.index_state(key) == IndexState::None;
    let (mut whole, long): (Vec<_>, Vec<_>) = spawn_blocking(move || keys.into_iter().partition(is_short)).await?;
    let mut repaired = 0;
    for key in if peer.is_wanted { long } else { at_rest(peer, long).await } {
        match repair_long(peer, &key).await? {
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

/// Whether a long collection has changed, here or there; `None` if it has to travel whole.
async fn repair_long(peer: &Peer<'_>, key: &StorageKey) -> Result<Option<bool>, Broken> {
    Ok(match reconcile::pull(peer.replica, peer.link, key).await? {
        Some(pulled) if pulled.is_same || peer.direction == Direction::Take => Some(pulled.is_changed),
        Some(_) => reconcile::push(peer.link, key).await?.then_some(true),
        None => None,
    })
}

async fn repair_whole(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Result<u64, Broken> {
    if keys.is_empty() {
        return Ok(0);
    }
    let differing = look_again(peer, keys).await?;
    if differing.is_empty() {
        return Ok(0);
    }
    peer.replica.writable().await;
    let (replica, conflict) = (peer.replica.clone(), peer.conflict);
    let merged = spawn_blocking(move || merge(&replica, differing, conflict)).await??;
    let (told, hear) = oneshot::channel();
    peer.replica.submit(merged.batch, false, move |result| drop(told.send(result)));
    hear.await.map_err(|_| crate::storage::error::StorageError::Stopped)??;
    if peer.direction == Direction::Take {
        return Ok(merged.changed);
    }
    Ok(merged.changed + give(peer, merged.give, merged.gc_watermark, false).await?)
}

/// Gives the other what is held of these keys here, which is durable there when this ends well; how many keys that were. This node
/// is no home of them: its copies may be older than something forgotten there, and bear no watermark.
pub(super) async fn give_keys(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Result<u64, Broken> {
    let _epoch = peer.replica.in_flight.enter();
    let replica = peer.replica.clone();
    let held = move |key: StorageKey| {
        let object = replica.read(&key).ok().filter(|object| !object.is_empty())?;
        let mut bytes = Vec::with_capacity(object.encoded_bytes());
        object.encode(&mut bytes);
        Some((key, Bytes::from(bytes), false))
    };
    let held = spawn_blocking(move || keys.into_iter().filter_map(held).collect::<Vec<_>>()).await?;
    give(peer, held, Hlc(0), true).await
}

/// Leaves out long collections that are being changed. Whoever takes in a change of one has all that its writer had, or asks for it; to compare them
/// here would look at every member each time.
async fn at_rest(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Vec<StorageKey> {
    for key in &keys {
        peer.replica.load_index(key).await;
    }
    let summary = |key: &StorageKey| peer.replica.summary_indexed(key, peer.replica.clock.now_ms());
    let before: Vec<_> = keys.iter().map(summary).collect();
    if before.iter().any(Option::is_some) {
        tokio::time::sleep(ARRIVAL).await;
    }
    let rests =
        |(key, before): (StorageKey, Option<Summary>)| (before.is_none() || summary(&key) == before).then_some(key);
    keys.into_iter().zip(before).filter_map(rests).collect()
}

/// Those of the keys that differ now.
async fn look_again(peer: &Peer<'_>, keys: Vec<StorageKey>) -> Result<Vec<Differing>, Broken> {
    let replica = peer.replica.clone();
    let gc_watermark = replica.gc_watermark().max(Hlc(1));
    let known = spawn_blocking(move || {
        let known = |key: StorageKey| {
            // A damaged record is as good as none: whatever the other holds replaces it.
            let digest = own_digest(&replica, &key).map_or(Digest(0), |(digest, _)| digest);
            (key, digest)
        };
        keys.into_iter().map(known).collect::<Vec<_>>()
    });
    let known = known.await?;
    let mut requests = Requests::default();
    known.iter().for_each(|(key, digest)| requests.read(key, *digest));
    let (answers, count) = (peer.ask_for_copies(requests.into_body()).await?, known.len());
    let answers = spawn_blocking(move || read_responses(&answers, count)).await??;
    let mut differing = Vec::new();
    for ((key, _), answer) in known.into_iter().zip(answers) {
        match answer {
            Response::Same => {}
            Response::Object(theirs) => differing.push(Differing { key, theirs: Some(theirs), gc_watermark }),
            Response::Refused(Refusal::Damaged) => differing.push(Differing { key, theirs: None, gc_watermark }),
            Response::Refused(_) | Response::Applied { .. } | Response::Behind(_) | Response::Metadata(_) => {
                return Err(Broken::Refused);
            }
        }
    }
    Ok(differing)
}

/// The digest of this node's copy, and whether the copy is empty; `None` if it is damaged. A large collection is not read for this.
fn own_digest(replica: &Replica, key: &StorageKey) -> Option<(Digest, bool)> {
    let indexed = replica.summary_indexed(key, replica.clock.now_ms()).map(|summary| (summary.digest, false));
    indexed.or_else(|| replica.peek(key).ok().map(|copy| (copy.digest(key), copy.is_empty())))
}

/// Takes in what the other holds.
fn merge(replica: &Arc<Replica>, differing: Vec<Differing>, conflict: Conflict) -> Result<Merged, Broken> {
    let mut merged =
        Merged { batch: Batch::new(), changed: 0, give: Vec::new(), gc_watermark: replica.gc_watermark_sent() };
    for Differing { key, theirs, gc_watermark } in differing {
        let before = own_digest(replica, &key);
        let digest = theirs.as_ref().map(|theirs| theirs.digest(&key));
        if let Some(theirs) = theirs.filter(|theirs| !theirs.is_empty()) {
            replica.merge(&mut merged.batch, &key, theirs, gc_watermark, conflict, None).map_err(|refusal| {
                match refusal {
                    // The GC watermark has risen meanwhile: look again.
                    Refusal::Old => Broken::Moot,
                    _ => Broken::Refused,
                }
            })?;
        }
        // Damaged here and absent there: nothing to be done between these two.
        let Some((after, is_empty)) = own_digest(replica, &key) else { continue };
        let changed = before.is_none_or(|(before, _)| before != after);
        merged.changed += u64::from(changed);
        if digest != Some(after)
            && !is_empty
            && let Some(object) = replica.object_now(&key)
        {
            merged.give.push((key, object, changed));
        }
    }
    Ok(merged)
}

/// Gives the other what it lacks; how many keys that were, not counting those that changed here, too.
/// `sync`: they are to be on its disk.
async fn give(
    peer: &Peer<'_>,
    give: Vec<(StorageKey, Bytes, bool)>,
    gc_watermark: Hlc,
    sync: bool,
) -> Result<u64, Broken> {
    if give.is_empty() {
        return Ok(0);
    }
    let mut requests = Requests::default();
    give.iter().for_each(|(key, object, _)| requests.write(key, object, sync, None, gc_watermark));
    let answers = read_responses(&peer.ask(requests.into_body()).await?, give.len())?;
    if !answers.iter().all(|answer| matches!(answer, Response::Applied { durable } if *durable || !sync)) {
        return Err(Broken::Refused);
    }
    Ok(give.iter().filter(|(_, _, changed)| !changed).count() as u64)
}
