//! Tracks uncommitted writes of hints and metadata, for readers that must not miss them.
//!
//! A key is pending from [`Store::put_meta`](super::store::Store::put_meta) until its batch is committed or fails.

use bytes::Bytes;
use foldhash::HashMap;
use parking_lot::Mutex;

use crate::storage::engine::{Keyspace, Write};

/// The keys with pending writes. As with the commit queue, the submitters keep it bounded.
#[derive(Default)]
pub(super) struct PendingMeta(Mutex<HashMap<(Keyspace, Bytes), Pending>>);

/// The pending changes to one key.
#[derive(Default)]
struct Pending {
    batches: u32,
    /// Whether the latest change is a write rather than a removal.
    writes: bool,
}

impl PendingMeta {
    /// Records that a batch writes or removes a key.
    pub(super) fn begin(&self, space: Keyspace, key: Bytes, writes: bool) {
        let mut keys = self.0.lock();
        let under_way = keys.entry((space, key)).or_default();
        under_way.batches += 1;
        under_way.writes = writes;
    }

    /// Records that a batch was committed or has failed.
    pub(super) fn end(&self, writes: &[Write]) {
        if writes.is_empty() {
            return;
        }
        let mut keys = self.0.lock();
        for write in writes {
            let name = (write.space, write.keyed.shared_key());
            if let Some(under_way) = keys.get_mut(&name) {
                under_way.batches -= 1;
                if under_way.batches == 0 {
                    keys.remove(&name);
                }
            }
        }
    }

    /// Whether the key's latest pending change is a write. Returns `None` if no change is pending.
    pub(super) fn writes(&self, space: Keyspace, key: &Bytes) -> Option<bool> {
        self.0.lock().get(&(space, key.clone())).map(|under_way| under_way.writes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_pending_until_its_last_batch_completes() {
        let others = PendingMeta::default();
        let key = Bytes::from_static(b"k");
        let write = Write::remove(Keyspace::Hints, &key);
        others.begin(Keyspace::Hints, key.clone(), true);
        assert_eq!(others.writes(Keyspace::Hints, &key), Some(true));
        others.begin(Keyspace::Hints, key.clone(), false);
        assert_eq!((others.writes(Keyspace::Hints, &key), others.writes(Keyspace::Meta, &key)), (Some(false), None));
        others.end(std::slice::from_ref(&write));
        assert_eq!(others.writes(Keyspace::Hints, &key), Some(false));
        others.end(&[write]);
        assert_eq!(others.writes(Keyspace::Hints, &key), None);
    }
}
