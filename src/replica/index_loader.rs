//! Loads the indexes of large collections in the background, before they are used. Replaying many deltas can take
//! seconds, and must not block the thread that serves all clients.
//!
//! # Contract
//! - At most 32 indexes are loaded at a time, and eight that may be large. Each is loaded once, however many requests
//!   wait for it. Those requests resume in arrival order, unless the collection's size becomes known between them.
//! - Correctness does not depend on the loader: a caller that finds no index builds it synchronously.

use super::Replica;
use crate::domain::key::StorageKey;
use crate::runtime::env::spawn_blocking;
use crate::storage::commit::paged::deltas::{IndexState, QUICK_BYTES_MAX};

impl Replica {
    /// Whether a key holds a large collection, and whether its index should be [loaded](Replica::load_index). May read
    /// the record.
    pub fn index_state(&self, key: &StorageKey) -> IndexState {
        self.store.index_state(key.as_bytes())
    }

    /// The approximate size of a recently used large collection, or zero for any other key.
    pub fn paged_bytes(&self, key: &StorageKey) -> usize {
        self.store.paged_bytes(key.as_bytes())
    }

    /// Estimates the memory needed to read a large collection whole. Returns 0 for other keys, and if this node does
    /// not know the size yet.
    pub fn decoded_bytes(&self, key: &StorageKey) -> usize {
        let is_loaded = self.has_index(key) && self.index_state(key) != IndexState::Cold;
        let by_index = || self.store.read_indexed(key.as_bytes(), |indexed| indexed.decoded_bytes()).ok().flatten();
        is_loaded.then(by_index).flatten().unwrap_or_else(|| self.paged_bytes(key))
    }

    /// Waits until a key's index is loaded, if the key needs one.
    pub async fn load_index(&self, key: &StorageKey) {
        if self.index_state(key) != IndexState::Cold {
            return;
        }
        let turns = if (1..=QUICK_BYTES_MAX).contains(&self.paged_bytes(key)) { self.index_loads.len() } else { 8 };
        let _turn = self.index_loads[key.token().0 as usize % turns].lock().await;
        if self.index_state(key) == IndexState::Cold {
            let (store, key) = (self.store.clone(), key.clone());
            // The next read of the key gets the same error and reports it.
            drop(spawn_blocking(move || store.load_index(key.as_bytes())).await);
        }
    }
}
