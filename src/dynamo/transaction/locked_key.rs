//! An executor's record of one locked key: which home nodes have granted the lock, and which copies they have.

use super::homes::{Homes, majority};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::summary::Summary;
use indexmap::IndexMap;
use smallvec::SmallVec;
use std::sync::{Arc, LazyLock};

/// The keys of a group, in the order in which it has requested them.
pub type LockedKeys = IndexMap<StorageKey, LockedKey, foldhash::fast::RandomState>;

/// The summary of a copy. Equal ones share their memory, because a group can have a million keys.
pub type SharedSummary = Arc<Summary>;

/// Shares a summary with `known` or with that of an absent key, if it equals one of them.
pub fn share(summary: Summary, known: Option<&SharedSummary>) -> SharedSummary {
    static ABSENT: LazyLock<SharedSummary> = LazyLock::new(Arc::default);
    known.into_iter().chain([&*ABSENT]).find(|known| ***known == summary).cloned().unwrap_or_else(|| Arc::new(summary))
}

#[derive(Clone)]
pub struct LockedKey {
    pub homes: Arc<Homes>,
    /// The node that holds the key's draft.
    pub host: u16,
    /// The estimated size of the key's draft, if another node hosts it.
    pub hosted_bytes: usize,
    /// The home nodes that have granted the lock, with their copies if those may be read.
    pub grants: SmallVec<[(u16, Option<SharedSummary>); 3]>,
}

impl LockedKey {
    /// The copy of a node that has granted the lock, if it may be read.
    pub fn copy_at(&self, node: u16) -> Option<&Summary> {
        self.grants.iter().find(|(other, _)| *other == node)?.1.as_deref()
    }

    /// Whether a node's copy includes those of all other nodes that have granted the lock.
    pub fn is_newest_at(&self, node: u16) -> bool {
        self.copy_at(node)
            .is_some_and(|own| self.grants.iter().flat_map(|(_, copy)| copy).all(|copy| own.includes(copy)))
    }

    /// Whether all readable copies are empty.
    pub fn is_absent(&self) -> bool {
        self.grants.iter().flat_map(|(_, copy)| copy).all(|copy| **copy == Summary::default())
    }

    /// Ignores the copies of nodes that are about to stop, if the others are enough. The group would abort if such a
    /// node exited while it was a host, or while a host was catching up with it.
    pub fn ignore_leaving_nodes(&mut self, is_leaving: impl Fn(u16) -> bool) {
        while let Some(at) = self.grants.iter().position(|(node, _)| is_leaving(*node)) {
            let grant = self.grants.remove(at);
            if !self.is_granted() {
                return self.grants.push(grant);
            }
        }
    }

    /// Whether a majority in each ring has granted the lock, and a majority of the copies may be read.
    pub fn is_granted(&self) -> bool {
        let has_granted = |node| self.grants.iter().any(|(other, _)| *other == node);
        let readable = |homes: &Homes| homes.count(|node| self.copy_at(node).is_some());
        let can_read = |homes: &Homes| readable(homes) >= majority(homes.read.len());
        (self.homes.has_majority(has_granted)
            && can_read(&self.homes)
            && self.homes.own_region.as_deref().is_none_or(can_read))
            || (is_broken(Mutation::LocksAtOneHome) && readable(&self.homes) > 0)
    }
}
