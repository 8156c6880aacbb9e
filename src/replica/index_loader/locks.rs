//! The locks that make concurrent readers of a large collection load its index only once.

use tokio::sync::Mutex;

/// So many queues there are; a key has its own by its token.
pub(super) const LANES: usize = 8;

/// Who waits for an index.
#[derive(Default)]
pub(in crate::replica) struct IndexLoader(pub(super) [Mutex<()>; LANES]);
