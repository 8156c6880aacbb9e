//! Serves the anti-entropy requests of another node that is comparing its replicas with this node's.

use crate::domain::causality::NodeId;
use crate::dynamo::message::exchange::{Asked, Caller, ExchangeRequest, Standing, Sums, listing_body};
use crate::replica::Replica;
use crate::runtime::env::{Instant, spawn_blocking};
use std::sync::Arc;

/// Returns the body of the response, or `None` if the disk could not be read. In that case the request times out.
pub async fn serve(replica: Arc<Replica>, from: NodeId, request: ExchangeRequest) -> Option<Vec<u8>> {
    let database = request.database;
    let standing = standing(&replica, from, request.asker);
    match request.asked {
        Asked::Sums(runs) => {
            // Until the purge ends, the database's tree counts flushed records.
            let is_purging = standing == Standing::Open && !runs.is_empty() && replica.is_purging_in(database);
            let is_deferred = request.asker == Caller::Looks
                && !runs.is_empty()
                && standing == Standing::Open
                && replica.missed_keys.defers(from.tag(), Instant::now());
            let standing = if is_purging || is_deferred { Standing::Busy } else { standing };
            let sums = if standing == Standing::Open { replica.trees.sums(database, &runs) } else { Vec::new() };
            Some(Sums { standing, databases: replica.trees.held(), sums }.into_body())
        }
        Asked::Keys { leaves, after } => {
            let listed = spawn_blocking(move || replica.list(database, &leaves, after.as_ref())).await;
            match listed {
                Ok(Ok(listing)) => Some(listing_body(&listing)),
                Ok(Err(error)) => {
                    tracing::error!(%error, "could not list keys for another node's anti-entropy exchange; that node will retry; check \
                         this node's disk");
                    None
                }
                Err(_) => None,
            }
        }
    }
}

/// Returns whether this node is ready for a comparison. Also acquires or releases the repair lock for the requester.
fn standing(replica: &Replica, from: NodeId, asker: Caller) -> Standing {
    let now = Instant::now();
    let free = match asker {
        // Copying only reads from this node, so it works even when the disk has failed.
        Caller::Copies => true,
        Caller::Repairs => replica.repair_lock.acquire(from, now),
        Caller::Looks => {
            replica.repair_lock.release(from);
            replica.repair_lock.is_free(from, now)
        }
    };
    match free {
        _ if replica.is_rebuilding() => Standing::Rebuilding,
        true if (replica.store().takes_removals() || asker == Caller::Copies) && !replica.is_backfilling() => {
            Standing::Open
        }
        _ => Standing::Busy,
    }
}
