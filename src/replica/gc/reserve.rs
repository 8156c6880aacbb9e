//! Decides which copies a node stores although its free space is below `free-space-min-bytes`.
//!
//! Garbage collection waits until all home nodes hold the same data, so a full node that refused every copy could never
//! drop its tombstones. A node that accepted every copy would use up the reserve that compaction needs.
//!
//! | Copy | Stored if |
//! |---|---|
//! | One that this node has already seen | Always, because it adds nothing |
//! | A delete or a new expiry | This node holds a value of the key. Otherwise a fallback node may hold it, and the refusal sends the write there |
//! | A tombstone from repair | Part of the reserve [is left](crate::storage::commit::store::Store::reserve_used_bytes) |
//! | A value from repair | In addition, collecting the tombstones would restore the reserve |
//!
//! The keys that a transaction has locked here are [exempt](crate::storage::commit::store::Store::exempt) from these rules.

use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::value::Value;
use crate::replica::Replica;

impl Replica {
    /// Whether a copy may be stored on a full disk. `is_put` means that its coordinator has just written it.
    pub(in crate::replica) fn may_use_reserve<V: Value>(
        &self,
        key: &StorageKey,
        copy: &Object<V>,
        is_put: bool,
    ) -> bool {
        let frees_space = !copy.has_value() || (is_put && copy.has_just_freed_space());
        // The answer then matters only if the disk fills up during this write.
        if self.is_writable() {
            return frees_space;
        }
        let of_record = || self.peek(key).ok().map(|own| own.into_metadata()).map(|own| (own.has_value(), own.context));
        let own = self.inspect_index(key, |indexed| (true, indexed.context().clone())).or_else(of_record);
        let (holds_value, seen) = own.unwrap_or_default();
        let is_repaid = |used: u64| !copy.has_value() || used <= self.gc_candidates.tombstone_bytes();
        (frees_space && holds_value)
            || (!is_put && (seen.descends(&copy.context) || self.store.reserve_used_bytes().is_some_and(is_repaid)))
    }
}
