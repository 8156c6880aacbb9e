//! Loads the indexes of long collections ahead of use: where many deltas have to be done again that takes up to seconds, and must not hold the thread that serves everybody.
//!
//! # Contract
//! - At most [`LANES`] are loaded at a time, and each once, however many wait for it. Those go on in the order in which they came.
//! - Nothing depends on it: whoever finds no index makes it on the spot.

pub(super) mod locks;

use super::Replica;
use crate::domain::key::StorageKey;
use crate::runtime::env::spawn_blocking;
use crate::storage::commit::paged::deltas::IndexState;
use locks::LANES;

impl Replica {
    /// Whether a key holds a long collection, and whether that should be [loaded](Replica::load_index). May read its record.
    pub fn index_state(&self, key: &StorageKey) -> IndexState {
        self.store.index_state(key.as_bytes())
    }

    /// About how many bytes a long collection has that was used lately; zero for all other keys.
    pub fn long_bytes(&self, key: &StorageKey) -> usize {
        self.store.long_bytes(key.as_bytes())
    }

    /// About how much memory a large collection takes when it is read whole; 0 for other keys, and if this node does not know yet.
    pub fn decoded_bytes(&self, key: &StorageKey) -> usize {
        let is_loaded = self.has_index(key) && self.index_state(key) != IndexState::Cold;
        let by_index = || self.store.read_indexed(key.as_bytes(), |indexed| indexed.decoded_bytes()).ok().flatten();
        is_loaded.then(by_index).flatten().unwrap_or_else(|| self.long_bytes(key))
    }

    /// Returns when a key's index is at hand, if it is to have one.
    pub async fn load_index(&self, key: &StorageKey) {
        if self.index_state(key) != IndexState::Cold {
            return;
        }
        let _turn = self.index_loader.0[key.token().0 as usize % LANES].lock().await;
        if self.index_state(key) == IndexState::Cold {
            let (store, key) = (self.store.clone(), key.clone());
            // Whoever reads the key next meets the same error, and tells it.
            drop(spawn_blocking(move || store.load_index(key.as_bytes())).await);
        }
    }
}
