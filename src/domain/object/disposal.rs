//! Decides which expired values may be deleted before their expiry is [causally stable](super::gc).
//!
//! A tombstone wins over a concurrent extension, and a node can extend only a value that it has received. A value is
//! therefore *disposable* if it has expired, and was written after the last contact with every node that cannot be
//! asked. Older values stay, which also lets a client's `DEL` find them.

use super::{Object, Sibling};
use crate::domain::causality::Hlc;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct DisposalBounds {
    /// The Unix millisecond by which a value must have expired.
    pub until_ms: u64,
    /// An unreachable node may have any value up to this timestamp. Zero protects no value.
    pub last_contact: Hlc,
}

impl DisposalBounds {
    /// Whether a value with this timestamp and deadline is disposable.
    pub(super) fn cover(self, written: Hlc, deadline: Option<u64>) -> bool {
        written > self.last_contact && deadline.is_some_and(|at_ms| at_ms <= self.until_ms)
    }

    /// Whether a hash field is disposable because of its own deadline.
    pub(super) fn cover_field<V>(self, field: &Sibling<V>) -> bool {
        self.cover(field.dot.hlc, field.field_expiry.deadline())
    }
}

impl<V> Object<V> {
    /// Whether every value is disposable.
    pub fn is_disposable(&self, bounds: DisposalBounds) -> bool {
        let deadlines = self.deadlines();
        self.siblings.iter().all(|one| one.value.is_none() || bounds.cover(one.dot.hlc, deadlines.of(one)))
    }

    /// The names of the fields that have a sibling which is not disposable.
    pub fn kept_names(&self, bounds: DisposalBounds) -> BTreeSet<&[u8]> {
        let kept = self.siblings.iter().filter(|field| !bounds.cover_field(field));
        kept.filter_map(|field| Some(&field.name.as_ref()?.name[..])).collect()
    }
}

#[cfg(test)]
mod tests;
