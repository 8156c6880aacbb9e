//! Lazy expiry of a large collection: a new expiry is written to the key's register, and to the members only when
//! necessary.
//!
//! # Invariant
//! A member's own register expires no later than any register that has applied to the member since, and it had not
//! expired when the newest register was set. An old copy that
//! [writes an expired register into its members](crate::domain::object::lifetime) therefore never removes a member
//! whose expiry was extended. A sliding expiry is written into the members once per time to live.
//!
//! # Contract
//! Only the register is replicated. Replicas that held the same data write it into the same members.

use super::Indexed;
use super::entry::IndexEntry;
use crate::domain::causality::Dot;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::object::delta::{Delta, ExpiryRewrite, Removed};
use crate::domain::object::lifetime::{Deadlines, ExpiryBounds, end};
use crate::domain::object::{Register, Sibling};
use crate::util::btree::Transform;
use std::sync::Arc;

impl Transform<IndexEntry> for ExpiryRewrite {
    fn changes(&self, entry: &IndexEntry) -> bool {
        self.applied_to(entry.expiry) != entry.expiry
    }

    fn apply(&self, entry: &mut IndexEntry) {
        entry.expiry = self.applied_to(entry.expiry);
    }
}

impl Indexed {
    /// When the collection expires, in Unix milliseconds.
    pub fn expiry(&self) -> Option<u64> {
        self.newest.1
    }

    /// Whether a member's own register may have expired while a newer register keeps the member alive.
    pub fn may_have_passed_register(&self, now_ms: u64) -> bool {
        self.expiry_bounds.earliest <= now_ms
    }

    /// Whether setting this expiry now would visit every member.
    pub fn expiry_visits_all(&self, at: Option<u64>, now_ms: u64) -> bool {
        self.may_have_passed_register(now_ms)
            || self.expiry_bounds.latest > end(self.newest).min(at.unwrap_or(u64::MAX))
    }

    /// Sets or clears the expiry, using a dot above [`Indexed::highest`]. Returns the deltas to store; other replicas
    /// need only the last one. Returns `None` and changes nothing if the collection had already expired.
    pub fn expire(&mut self, dot: Dot, at: Option<u64>) -> Option<Vec<Delta>> {
        let mut deltas = Vec::new();
        self.set_lifetime((dot.hlc, at), &mut deltas)?;
        self.changes += 1;
        self.actor_epoch = Some(dot.actor.actor_epoch);
        self.context.add(dot);
        self.seen.add(dot);
        // A replica that applies a delta drops the tombstones that the delta omits, so include them.
        let mut tombstones = self.tombstones.clone();
        tombstones.sort_unstable_by_key(|tombstone| tombstone.dot);
        deltas.push(self.delta(Vec::new(), tombstones));
        Some(deltas)
    }

    /// Applies a register that a command set on this or another node, and appends any rewrite of members to `deltas`.
    /// `None` has the same meaning as in [`Indexed::merge_lifetime`].
    pub(super) fn set_lifetime(&mut self, lifetime: Register, deltas: &mut Vec<Delta>) -> Option<()> {
        if lifetime > self.newest && self.can_merge(lifetime) && !is_broken(Mutation::ExpiryAlwaysLazy) {
            let (has_expired_member, latest) = (self.has_expired_member(lifetime), end(self.newest).min(end(lifetime)));
            if has_expired_member || self.expiry_bounds.latest > latest {
                let rewrite =
                    ExpiryRewrite { register: lifetime, from_ms: if has_expired_member { 0 } else { latest + 1 } };
                self.rewrite(rewrite)?;
                // If the new deadline has already passed, `merge_lifetime` would refuse the rewritten members as expired.
                (self.lifetime, self.newest) = (lifetime, lifetime);
                deltas.push(self.delta(vec![Removed { dot: rewrite.marker(), name: None, value: None }], Vec::new()));
            }
        }
        self.merge_lifetime(lifetime)
    }

    /// Merges another copy's register without rewriting any member. Returns `None` and changes nothing if the whole
    /// objects must be merged instead.
    pub(super) fn merge_lifetime(&mut self, lifetime: Register) -> Option<()> {
        if lifetime != self.lifetime && (!self.can_merge(lifetime) || self.has_expired_member(lifetime)) {
            return None;
        }
        (self.lifetime, self.newest) = (self.lifetime.max(lifetime), self.newest.max(lifetime));
        Some(())
    }

    /// Whether `other` can be merged with the newest register: the earlier of the two had not expired when the later
    /// was set, and the later applies to all members.
    pub(super) fn can_merge(&self, other: Register) -> bool {
        let (own, its) = (Deadlines::by(self.newest), Deadlines::by(other));
        if other <= self.newest {
            return !its.had_passed(&own);
        }
        let applies_to_all = other.0 > self.highest() || end(other) > self.highest().ms();
        other.0 > self.newest.0 && applies_to_all && !own.had_passed(&its)
    }

    /// Whether any member's own register had already expired when the given register was set.
    fn has_expired_member(&mut self, (set, _): Register) -> bool {
        if self.expiry_bounds.earliest <= set.ms() {
            // The member that set this bound may have been removed since.
            self.find_expiry_bounds();
        }
        self.expiry_bounds.earliest <= set.ms()
    }

    fn find_expiry_bounds(&mut self) {
        let mut bounds = self.rivals.iter().map(|rival| rival.expiry).fold(ExpiryBounds::NONE, ExpiryBounds::with);
        if self.members.for_each(|entry| bounds = bounds.with(entry.expiry)).is_some() {
            self.expiry_bounds = bounds;
        }
    }

    /// Writes a register into the members, without keeping their pages in memory.
    pub(super) fn rewrite(&mut self, rewrite: ExpiryRewrite) -> Option<()> {
        let (mut digests, mut bounds) = (self.digests, ExpiryBounds::NONE);
        let mut count = |entry: &IndexEntry| {
            let register = rewrite.applied_to(entry.expiry);
            bounds = bounds.with(register);
            if register != entry.expiry {
                digests = digests.wrapping_sub(entry.digest()).wrapping_add(entry.digest_with(register));
            }
        };
        self.members.transform(Arc::new(rewrite), &mut count)?;
        self.rivals.iter().for_each(|rival| count(&IndexEntry::of(rival)));
        self.rivals = self
            .rivals
            .iter()
            .map(|rival| Sibling { expiry: rewrite.applied_to(rival.expiry), ..rival.clone() })
            .collect();
        (self.digests, self.expiry_bounds) = (digests, bounds);
        Some(())
    }
}

#[cfg(test)]
mod tests;
