//! The keys that may be edited although free disk space is below its minimum.

use bytes::Bytes;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

/// Exempts some keys until it is dropped.
pub struct Exemption {
    _keys: Arc<BTreeSet<Bytes>>,
}

/// The exemptions of one store.
#[derive(Default)]
pub(super) struct Exemptions(Mutex<Vec<Weak<BTreeSet<Bytes>>>>);

impl Exemptions {
    pub(super) fn add(&self, keys: BTreeSet<Bytes>) -> Exemption {
        let (keys, mut all) = (Arc::new(keys), self.0.lock());
        all.retain(|keys| keys.strong_count() > 0);
        all.push(Arc::downgrade(&keys));
        Exemption { _keys: keys }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.0.lock().iter().filter_map(Weak::upgrade).any(|keys| keys.contains(key))
    }
}
