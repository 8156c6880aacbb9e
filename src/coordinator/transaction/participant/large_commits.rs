//! Lets a request that repeats a large commit wait for the running one, instead of applying the writes again.

use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{Response, Write};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use tokio::sync::OnceCell;

/// The large commits that this node is applying.
#[derive(Default)]
pub struct Applying(Mutex<Vec<Weak<LargeCommit>>>);

pub struct LargeCommit {
    pub writes: Vec<Write>,
    pub response: OnceCell<Response>,
}

impl Applying {
    fn running(&self) -> Vec<Arc<LargeCommit>> {
        self.0.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// The running commit that has these writes, or else a new one.
    pub fn join(&self, writes: Vec<Write>) -> Arc<LargeCommit> {
        self.running().into_iter().find(|commit| commit.writes == writes).unwrap_or_else(|| {
            let (commit, mut all) = (Arc::new(LargeCommit { writes, response: OnceCell::new() }), self.0.lock());
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(&commit));
            commit
        })
    }

    /// One key of each running commit.
    pub fn first_keys(&self) -> Vec<StorageKey> {
        self.running().iter().filter_map(|commit| Some(commit.writes.first()?.key.clone())).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dynamo::message::transaction::NewState;

    #[test]
    fn a_repeated_commit_joins_the_running_one() {
        let key = StorageKey::any(0, b"key");
        let writes = |value: &'static str| {
            vec![Write { key: key.clone(), state: NewState::Object(value.into()), gc_watermark: Default::default() }]
        };
        let applying = Applying::default();
        let first = applying.join(writes("one"));
        assert!(Arc::ptr_eq(&first, &applying.join(writes("one"))));
        assert!(!Arc::ptr_eq(&first, &applying.join(writes("other"))));
        drop(first);
        assert!(applying.first_keys().is_empty());
    }
}
