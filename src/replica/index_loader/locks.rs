//! The locks that make concurrent readers of a large collection load its index only once.

use tokio::sync::Mutex;

/// The number of load queues. A key's token selects its queue.
pub(super) const LANES: usize = 8;

/// The queues of requests that are waiting for an index.
#[derive(Default)]
pub(in crate::replica) struct IndexLoader(pub(super) [Mutex<()>; LANES]);
