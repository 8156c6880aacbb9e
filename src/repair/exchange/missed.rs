//! Sends other home nodes the [keys that they have missed](crate::replica::missed_keys).

use super::compare::{ask_sums, walks_for};
use super::peer::{Broken, Direction, Peer, Urgency};
use super::repair_keys::repair_keys;
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::domain::object::record::Record;
use crate::dynamo::merkle::exchange::{REPAIR_BYTES_MAX, REPAIR_KEYS_MAX};
use crate::dynamo::message::exchange::Caller;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::replica::Replica;
use crate::runtime::env::{Instant, spawn_blocking};
use crate::runtime::throttle::task::Task;
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Sends each responding node as many keys as it has missed so far.
pub(super) async fn send_all(membership: &Membership, replica: &Arc<Replica>) {
    for (tag, count) in replica.missed_keys.counts() {
        let view = membership.view();
        let Some((peer, link)) = view.index_of_tag(tag).and_then(|at| Some((at, view.nodes[at].link.as_ref()?))) else {
            while replica.missed_keys.pop(tag).is_some() {}
            continue;
        };
        let node = &view.nodes[peer];
        if !node.responds() || node.health.is_stalled() || node.is_leaving() {
            continue;
        }
        if let Err(error) = send(membership, replica, (&view, peer, link), count).await {
            tracing::debug!(id = %node.id, %error, "could not send the keys that a node has missed; will retry");
        }
        replica.repair_lock.release(view.own().id);
        // This releases the peer's repair lock. If the request fails, the lock times out.
        let _ = ask_sums(link, replica, 0, Caller::Looks, &[]).await;
    }
}

async fn send(
    membership: &Membership,
    replica: &Arc<Replica>,
    (view, peer, link): (&View, usize, &Link),
    mut left: usize,
) -> Result<(), Broken> {
    let policy = |key: &StorageKey| view.policies[usize::from(key.database())];
    let is_shared = |key: &StorageKey| {
        let homes = view.ring.homes(view.ring.partitions().of(key.token()), policy(key).n.into());
        homes.contains(&(view.me as u16)) && homes.contains(&(peer as u16))
    };
    while left > 0 {
        let begun = Instant::now();
        // The locks keep other nodes from searching the trees for the same keys.
        if replica.is_rebuilding()
            || membership.view().epoch != view.epoch
            || !replica.repair_lock.acquire(view.own().id, begun)
        {
            return Err(Broken::Moot);
        }
        ask_sums(link, replica, 0, Caller::Repairs, &[]).await?;
        let (reader, tag, count) = (replica.clone(), view.nodes[peer].tag, walks_for(link));
        let (mut batches, bytes) = spawn_blocking(move || take_batches(&reader, tag, count)).await?;
        left = left.saturating_sub(batches.iter().map(Vec::len).sum::<usize>().max(1));
        let mut repairs = Vec::new();
        for keys in &mut batches {
            keys.retain(is_shared);
            keys.sort_by_key(StorageKey::database);
            repairs.push(async {
                for same in keys.chunk_by(|one, other| one.database() == other.database()) {
                    let (database, conflict) = (same[0].database(), policy(&same[0]).conflict);
                    let peer = Peer {
                        link,
                        replica,
                        database,
                        conflict,
                        direction: Direction::Both,
                        urgency: Urgency::Missed,
                    };
                    replica.stats.keys_repaired.fetch_add(repair_keys(&peer, same.to_vec()).await?, Relaxed);
                }
                Ok(())
            });
        }
        // A repair must not be cancelled between merging copies and storing them.
        join_all(repairs).await.into_iter().collect::<Result<(), Broken>>()?;
        replica.throttle.take_time(Task::Exchange, bytes, begun.elapsed()).await;
    }
    Ok(())
}

/// Takes the keys for up to `count` concurrent requests, which hide the round trips of a long link. Large values leave
/// room for fewer. Also returns the size of the local copies.
fn take_batches(replica: &Replica, node: NodeTag, count: usize) -> (Vec<Vec<StorageKey>>, u64) {
    let (mut batches, mut all_bytes) = (Vec::new(), 0);
    while batches.len() < count && all_bytes < count as u64 * REPAIR_BYTES_MAX {
        let (keys, bytes) = take_batch(replica, node);
        if keys.is_empty() {
            break;
        }
        batches.push(keys);
        all_bytes += bytes;
    }
    (batches, all_bytes)
}

/// Takes the keys for one request, and returns them with the size of their local copies. Reads the disk.
fn take_batch(replica: &Replica, node: NodeTag) -> (Vec<StorageKey>, u64) {
    let (mut keys, mut bytes) = (Vec::new(), 0);
    while keys.len() < REPAIR_KEYS_MAX
        && bytes < REPAIR_BYTES_MAX
        && let Some(key) = replica.missed_keys.pop(node)
    {
        let record = replica.store().get_without_deltas(key.as_bytes()).ok().flatten().unwrap_or_default();
        let blob_bytes = Record::decode(&record).map_or(0, |record| record.blob_bytes());
        bytes += (key.as_bytes().len() + record.len() + blob_bytes + replica.paged_bytes(&key)) as u64;
        keys.push(key);
    }
    (keys, bytes)
}
