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
use super::expiry_bounds::{ExpiryBounds, end};
use crate::domain::causality::Dot;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::object::delta::Delta;
use crate::domain::object::lifetime::Deadlines;
use crate::domain::object::value::Held;
use crate::domain::object::{Object, Register, Sibling};

/// The number of members in each rewritten chunk, which is small enough to sort within the CPU cache.
const REWRITTEN_AT_ONCE: usize = 1024;

impl Indexed {
    /// When it expires, in Unix milliseconds.
    pub fn expiry(&self) -> Option<u64> {
        self.newest.1
    }

    /// Whether a member's own register may have expired while a newer register keeps the member alive.
    pub fn may_have_passed_register(&self, now_ms: u64) -> bool {
        self.expiry_bounds.earliest <= now_ms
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
        deltas.push(self.written(self.past().siblings));
        Some(deltas)
    }

    /// Applies a register that a command set on this or another node, and appends any rewritten members to `deltas`.
    /// `None` has the same meaning as in [`Indexed::merge_lifetime`].
    pub(super) fn set_lifetime(&mut self, lifetime: Register, deltas: &mut Vec<Delta>) -> Option<()> {
        if lifetime > self.newest && self.can_merge(lifetime) && !is_broken(Mutation::ExpiryAlwaysLazy) {
            let (has_expired_member, latest) = (self.has_expired_member(lifetime), end(self.newest).min(end(lifetime)));
            if has_expired_member || self.expiry_bounds.latest > latest {
                let pieces = self.rewrite(lifetime, |own| has_expired_member || end(own) > latest)?;
                deltas.extend(pieces.into_iter().map(|siblings| self.written(siblings)));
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

    /// Writes `register` in place into each member whose own register satisfies `is_due`. Returns those members in
    /// chunks, each sorted by dot.
    fn rewrite(&mut self, register: Register, is_due: impl Fn(Register) -> bool) -> Option<Vec<Vec<Sibling<Held>>>> {
        let (mut pieces, mut piece) = (Vec::new(), Vec::new());
        let mut finish = |mut piece: Vec<Sibling<Held>>| {
            piece.sort_by_cached_key(|sibling| sibling.dot);
            pieces.push(piece);
        };
        let change = |entry: &mut IndexEntry| {
            let before = entry.digest();
            entry.expiry = register;
            self.digests = self.digests.wrapping_sub(before).wrapping_add(entry.digest());
            piece.push(entry.sibling(self.kind));
            if piece.len() == REWRITTEN_AT_ONCE {
                finish(std::mem::replace(&mut piece, Vec::with_capacity(REWRITTEN_AT_ONCE)));
            }
        };
        self.members.change_each(|entry| is_due(entry.expiry), change)?;
        for rival in self.rivals.iter_mut().filter(|rival| is_due(rival.expiry)) {
            let before = rival.digest();
            rival.expiry = register;
            self.digests = self.digests.wrapping_sub(before).wrapping_add(rival.digest());
            piece.push(rival.clone());
        }
        Some(piece).filter(|last| !last.is_empty()).into_iter().for_each(finish);
        self.find_expiry_bounds();
        Some(pieces)
    }

    fn written(&self, siblings: Vec<Sibling<Held>>) -> Delta {
        let written = Object { context: self.context.clone(), siblings, lifetime: self.lifetime };
        Delta { actor_epoch: self.actor_epoch.unwrap_or_default(), removed: Vec::new(), written }
    }
}

#[cfg(test)]
mod tests;
