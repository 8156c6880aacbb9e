//! Catch-up for large collections: updates this node from a home node that is ahead, or updates a home node that has
//! missed a change. One transfer serves all the operations that need it. It sends the difference if possible,
//! and otherwise [all members](crate::repair::pieces).
//!
//! # Contract
//! - A missing change is nearly always in transit, because writes to one key can overtake each other. Catch-up
//!   therefore waits briefly for it first, up to three times.
//! - At most one transfer runs per key and home node, and at most [`TRANSFERS_MAX`] start at a time. A slow transfer
//!   stops counting toward that limit.
//! - The operation that starts a transfer learns that it is complete. An operation that joins later learns only that a
//!   transfer has ended, which may have started before its own request.

use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::digest::Digest;
use crate::dynamo::message::data::{Refusal, Requests, Response, read_responses};
use crate::dynamo::message::pieces::Offer;
use crate::membership::view::{Node, View};
use crate::repair::pieces::fetch::Fetch;
use crate::repair::pieces::send::send;
use crate::replica::Replica;
use crate::runtime::env::spawn_blocking;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The maximum number of collections or differences in transit at a time.
const TRANSFERS_MAX: usize = 2;

/// The successive waits for a change that may still be in transit.
pub const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_millis(1), Duration::from_millis(10), Duration::from_millis(50)];

/// Two copies of a smaller collection are compared in less time than the last of those waits.
const QUICK_TRANSFER_BYTES_MAX: usize = 1 << 20;

/// The node that is behind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lagging {
    /// This node.
    Own,
    /// The other node. If it is a fallback node, this names the home node for which it keeps its copy.
    Other(Option<NodeTag>),
}

/// An operation that waits for this node or another replica to catch up.
#[derive(Debug)]
pub struct Waiting {
    /// The operation's place in the batch.
    pub at: u32,
    /// The other node's index in the view.
    pub node: u16,
    pub key: StorageKey,
    /// The node that is behind.
    pub lagging: Lagging,
    /// How many times the operation has already waited.
    pub waited: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CaughtUp {
    /// The lagging node now has everything that the other node had when the catch-up was requested.
    Fully,
    /// A delay has passed, or another operation's transfer has ended. That may have been enough.
    Perhaps,
    Failed,
}

type Transfer = (NodeTag, StorageKey, Lagging);

/// The transfers under way.
pub struct CatchUps {
    /// Each semaphore has no permits, and is closed when its transfer ends. Waiters therefore resume in arrival order,
    /// which is the order of their changes.
    under_way: Mutex<BTreeMap<Transfer, Arc<Semaphore>>>,
    /// The permits for this region and for the others, so that a slow link delays no local transfer.
    permits: [Semaphore; 2],
}

impl Default for CatchUps {
    fn default() -> CatchUps {
        CatchUps { under_way: Mutex::default(), permits: [TRANSFERS_MAX; 2].map(Semaphore::new) }
    }
}

/// Held by the operation that runs a transfer. Dropping it wakes the waiters.
struct Leader<'a> {
    catch_ups: &'a CatchUps,
    transfer: Transfer,
}

impl Drop for Leader<'_> {
    fn drop(&mut self) {
        let ended = self.catch_ups.under_way.lock().remove(&self.transfer);
        ended.inspect(|ended| ended.close());
    }
}

impl CatchUps {
    /// Claims a transfer. If it is already running, returns the semaphore to wait on instead.
    fn join(&self, transfer: Transfer) -> Result<Leader<'_>, Arc<Semaphore>> {
        let mut under_way = self.under_way.lock();
        if let Some(ended) = under_way.get(&transfer) {
            return Err(ended.clone());
        }
        under_way.insert(transfer.clone(), Arc::new(Semaphore::new(0)));
        Ok(Leader { catch_ups: self, transfer })
    }

    /// Brings the lagging node up to date with the node that is ahead.
    pub async fn run(&self, replica: &Arc<Replica>, timeout: Duration, view: &View, waiting: &Waiting) -> CaughtUp {
        let is_regional = view.is_regional(view.policy_of(&waiting.key));
        // A change from another region may be far behind, so a quick transfer replaces the longest wait.
        let is_urgent = is_regional && replica.paged_bytes(&waiting.key) < QUICK_TRANSFER_BYTES_MAX;
        if let Some(delay) =
            RETRY_DELAYS[..RETRY_DELAYS.len() - usize::from(is_urgent)].get(usize::from(waiting.waited))
        {
            tokio::time::sleep(*delay).await;
            return CaughtUp::Perhaps;
        }
        let node = view.node(waiting.node);
        let leader = match self.join((node.tag, waiting.key.clone(), waiting.lagging)) {
            Ok(leader) => leader,
            Err(ended) => {
                // A transfer may take minutes, and the operations that wait for it must not pile up.
                let _ = tokio::time::timeout(2 * timeout, ended.acquire()).await;
                return CaughtUp::Perhaps;
            }
        };
        let permit = match node.is_distant {
            // Clients usually do not wait for this transfer, so nothing else would limit the queue.
            true => tokio::time::timeout(timeout, self.permits[1].acquire()).await.ok(),
            false => Some(self.permits[0].acquire().await),
        };
        let Some(Ok(permit)) = permit else { return CaughtUp::Failed };
        let (Some(link), key) = (&node.link, &waiting.key) else { return CaughtUp::Failed };
        let conflict = view.policy_of(key).conflict;
        let mut transfer = Box::pin(async {
            match waiting.lagging {
                Lagging::Own => Fetch::new(replica, link, key, conflict).any().await,
                Lagging::Other(home) => send(replica, link, key, Offer::CatchUp(home)).await,
            }
        });
        let transferred = match tokio::time::timeout(timeout / 2, &mut transfer).await {
            Ok(transferred) => transferred,
            Err(_) => {
                // A transfer in pieces may take minutes, and its receiver bounds its memory. Other keys must not wait
                // for it.
                drop(permit);
                transfer.await
            }
        };
        drop(leader);
        if transferred.is_ok() { CaughtUp::Fully } else { CaughtUp::Failed }
    }
}

/// Reads another node's whole copy of a key. The error says why that failed, for an operator.
pub async fn copy_at(node: &Node, key: &StorageKey, timeout: Duration) -> Result<Object, String> {
    let mut requests = Requests::default();
    requests.read(key, Digest::default());
    let link = node.link.as_ref().ok_or("there is no link to it")?;
    let body = link.ask(requests.into_body(), timeout).await.map_err(|error| error.to_string())?;
    let response = spawn_blocking(move || read_responses(&body, 1).ok()?.pop()).await;
    match response.ok().flatten().ok_or("its response is unreadable")? {
        Response::Object(object) => Ok(object),
        Response::Same => Ok(Object::default()),
        Response::Refused(Refusal::Damaged) => Err("its record is damaged".to_owned()),
        Response::Refused(Refusal::Rebuilding) => Err("it is starting, or rebuilding its copies".to_owned()),
        _ => Err("it could not read the key; check its log".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_operation_runs_a_transfer_and_the_others_wait_for_it() {
        let catch_ups = CatchUps::default();
        let transfer = |node| (NodeTag(node), StorageKey::new(0, b"key").unwrap(), Lagging::Own);
        let leader = catch_ups.join(transfer(1)).ok().unwrap();
        let waiting = catch_ups.join(transfer(1)).err().unwrap();
        assert!(!waiting.is_closed());
        assert!(catch_ups.join(transfer(2)).is_ok(), "another home node has its own transfer");
        drop(leader);
        assert!(waiting.is_closed(), "the transfer has ended");
        assert!(catch_ups.join(transfer(1)).is_ok());
    }
}
