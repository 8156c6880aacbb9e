//! [Tracked increments](crate::domain::object::tracked) in an index. The counter tombstones stay in memory and in the root
//! record until they are collected.

use super::Indexed;
use super::entry::HASH_BITS;
use crate::domain::causality::Hlc;
use crate::domain::object::delta::Removed;
use crate::domain::object::tracked::{has_tracked, name_hash};
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Sibling};
use crate::domain::policy::Conflict;
use crate::util::btree::Entry;
use bytes::Bytes;
use std::collections::BTreeSet;

impl Indexed {
    /// Whether a member may have tracked increments. Removing all members then has to visit them.
    #[inline]
    pub fn has_tracked(&self) -> bool {
        has_tracked(&self.context)
    }

    /// Whether removing or replacing a member leaves a counter tombstone.
    #[inline]
    pub(super) fn is_tracked(&self, name: &[u8]) -> bool {
        self.has_tracked() && self.entry(name).is_some_and(|entry| entry.sibling(self.kind).is_tracked())
    }

    pub(super) fn counter_tombstones_of(&self, hash: u64) -> &[Sibling<Held>] {
        self.counter_tombstones.named(&hash.to_le_bytes())
    }

    pub(super) fn push_counter_tombstone(&mut self, tombstone: Sibling<Held>) {
        self.oldest_removal = self.oldest_removal.into_iter().chain(tombstone.removed_at()).min();
        self.counter_tombstones.push(tombstone);
    }

    /// Removes a counter tombstone, and returns whether it was present.
    pub(super) fn take_counter_tombstone(&mut self, one: &Removed) -> bool {
        let taken = one.name.as_ref().and_then(|name| self.counter_tombstones.remove(name, one.dot));
        if self.counter_tombstones.is_empty() {
            self.oldest_removal = None;
        }
        taken.inspect(|old| self.count_out(old.digest(), old.encoded_bytes())).is_some()
    }

    /// The counter tombstones that are garbage. The caller has to remove them.
    pub(super) fn settled_tombstones(&mut self, settled: Hlc) -> Vec<Removed> {
        if self.oldest_removal.is_none_or(|oldest| oldest > settled) {
            return Vec::new();
        }
        let all = || self.counter_tombstones.iter();
        self.oldest_removal = all().filter_map(Sibling::removed_at).filter(|hlc| *hlc > settled).min();
        all().filter(|tombstone| tombstone.is_settled_tombstone(settled)).map(Removed::of).collect()
    }

    /// The members whose names have this hash. The tree is ordered by its upper bits.
    fn names_with(&self, hash: u64) -> impl Iterator<Item = Bytes> {
        let number = hash >> (u64::BITS - HASH_BITS);
        let entries = self.members.from((number, &[])).take_while(move |(other, _)| *other == number);
        entries.map(|(_, entry)| Bytes::copy_from_slice(entry.name()))
    }

    /// Merges another replica's change with the siblings that it affects here. Returns those to remove and to write.
    pub(super) fn merge_part(
        &self,
        removed: &[Removed],
        mut written: Object<Held>,
    ) -> (Vec<Removed>, Vec<Sibling<Held>>) {
        let mut hashes = BTreeSet::new();
        let mut names: BTreeSet<Bytes> = removed.iter().filter_map(|one| one.name.clone()).collect();
        for sibling in &written.siblings {
            names.extend(sibling.name.as_ref().map(|name| name.name.clone()));
            if sibling.is_counter_tombstone() && hashes.insert(sibling.name_hash()) {
                names.extend(self.names_with(sibling.name_hash()));
            }
        }
        hashes.extend(names.iter().map(|name| name_hash(name)));
        let mut siblings: Vec<_> = names.iter().flat_map(|name| self.siblings_of(name)).collect();
        siblings
            .extend(hashes.iter().flat_map(|hash| self.counter_tombstones_of(*hash)).chain(&self.tombstones).cloned());
        siblings.sort_unstable_by_key(|sibling| sibling.dot);
        let own = Object { context: self.context.clone(), siblings, lifetime: self.newest };

        let changed: BTreeSet<_> =
            removed.iter().map(|one| one.dot).chain(written.siblings.iter().map(|one| one.dot)).collect();
        written.siblings.extend(own.siblings.iter().filter(|sibling| !changed.contains(&sibling.dot)).cloned());
        written.siblings.sort_unstable_by_key(|sibling| sibling.dot);
        let mut merged = own.merged(Object { lifetime: self.newest, ..written }, Conflict::Siblings);

        let gone = own.siblings.iter().filter(|sibling| merged.sibling(&sibling.dot) != Some(sibling));
        let gone = gone.map(Removed::of).collect();
        merged.siblings.retain(|sibling| own.sibling(&sibling.dot) != Some(sibling));
        (gone, merged.siblings)
    }
}
