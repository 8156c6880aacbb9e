//! The coordinator's view of the other nodes, and the time limits that depend on its distance from them.

use crate::dynamo::plain_write::attempts::Limits;
use crate::membership::Membership;
use crate::membership::view::View;
use crate::peer::link::time_to_move;
use arc_swap::Guard;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::oneshot;

/// The longest wait for a lock on a network without delay.
const LOCK_WAIT_MAX: Duration = Duration::from_secs(5);

/// The longest time that a transaction waits in the queue. A backlog of transactions therefore drains within five
/// seconds. The wait doubles if a node falls silent meanwhile.
const QUEUE_WAIT_MAX: Duration = Duration::from_millis(4500);

/// How long a round waits for the remaining home nodes once it has a majority.
const STRAGGLER_WAIT: Duration = Duration::from_millis(100);

/// The pause before a request that has lacked a majority is tried again.
pub const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// A handle on the membership and the request timeout. Each part of the coordinator has a clone.
#[derive(Clone)]
pub struct Peers {
    pub membership: Arc<Membership>,
    pub request_timeout_ms: Arc<AtomicU64>,
}

impl Peers {
    pub fn view(&self) -> Arc<View> {
        self.membership.view()
    }

    pub fn glance(&self) -> Guard<Arc<View>> {
        self.membership.glance()
    }

    pub fn round_trip(&self) -> Duration {
        self.membership.round_trip()
    }

    /// `request-timeout-ms`, plus the time that the rounds of a request spend in the network.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.request_timeout_ms.load(Ordering::Relaxed)) + 6 * self.round_trip()
    }

    /// The longest wait for a lock. Each transaction in the queue needs several round trips.
    pub fn lock_wait_max(&self) -> Duration {
        LOCK_WAIT_MAX + 50 * self.round_trip()
    }

    /// The longest wait of a transaction for its keys. Only a very slow network extends it.
    pub fn queue_wait_max(&self) -> Duration {
        QUEUE_WAIT_MAX.max(50 * self.round_trip())
    }

    /// How long a node without a majority waits for its links to return, or for a peer to confirm that they will not.
    pub fn partition_wait_max(&self) -> Duration {
        2 * self.request_timeout()
    }

    /// The time limits of a plain write.
    pub fn limits(&self) -> Limits {
        Limits {
            round: self.request_timeout(),
            lock_wait: self.lock_wait_max(),
            partition_wait: self.partition_wait_max(),
        }
    }

    /// [`STRAGGLER_WAIT`], plus the time that the most distant node needs.
    pub fn straggler_wait(&self) -> Duration {
        STRAGGLER_WAIT + 2 * self.round_trip()
    }

    /// The time allowed for a batch that writes this many bytes. Large values need more than `request-timeout-ms` on a
    /// slow network.
    pub fn time_for(&self, written_bytes: usize) -> Duration {
        self.request_timeout() + time_to_move(written_bytes as u64)
    }

    /// Sends a request to every other reachable node immediately, and returns receivers for the responses.
    pub fn ask_others(&self, body: impl Fn() -> Vec<u8>) -> Vec<oneshot::Receiver<Option<Bytes>>> {
        let (view, timeout) = (self.view(), self.request_timeout());
        let others = view.nodes.iter().filter(|node| node.is_reachable()).filter_map(|node| node.link.as_ref());
        others
            .map(|link| {
                let (sender, receiver) = oneshot::channel();
                // The caller may have stopped waiting.
                link.call(body(), timeout, Box::new(move |answer| drop(sender.send(answer.ok()))));
                receiver
            })
            .collect()
    }
}
