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

/// So many members are sorted in a processor's cache.
const REWRITTEN_AT_ONCE: usize = 1024;

impl Indexed {
    /// When it expires, in Unix milliseconds.
    pub fn expiry(&self) -> Option<u64> {
        self.newest.1
    }

    /// Whether some member's own register may have passed, while a newer one holds for it.
    pub fn may_have_passed_register(&self, now_ms: u64) -> bool {
        self.expiry_bounds.earliest <= now_ms
    }

    /// Sets the expiry or takes it away, under a dot above [`Indexed::highest`]. Gives what is to be stored, of which other replicas need the last alone; `None` if
    /// it had expired by then, and nothing was changed.
    pub fn expire(&mut self, dot: Dot, at: Option<u64>) -> Option<Vec<Delta>> {
        let mut deltas = Vec::new();
        self.set_lifetime((dot.hlc, at), &mut deltas)?;
        self.changes += 1;
        self.actor_epoch = Some(dot.actor.actor_epoch);
        self.context.add(dot);
        self.seen.add(dot);
        // Whoever applies a change drops the tombstones that it does not name.
        deltas.push(self.written(self.past().siblings));
        Some(deltas)
    }

    /// Takes in a register that a command has set, here or elsewhere. Adds the members that it was written into to `deltas`. `None` as
    /// [`Indexed::merge_lifetime`].
    pub(super) fn set_lifetime(&mut self, lifetime: Register, deltas: &mut Vec<Delta>) -> Option<()> {
        if lifetime > self.newest && self.can_merge(lifetime) && !is_broken(Mutation::ExpiryAlwaysLazy) {
            let (is_any_over, latest) = (self.is_any_over(lifetime), end(self.newest).min(end(lifetime)));
            if is_any_over || self.expiry_bounds.latest > latest {
                let pieces = self.rewrite(lifetime, |own| is_any_over || end(own) > latest)?;
                deltas.extend(pieces.into_iter().map(|siblings| self.written(siblings)));
            }
        }
        self.merge_lifetime(lifetime)
    }

    /// Takes in the register of another copy, and leaves the members as they are. `None` if the whole has to be merged, and nothing was changed.
    pub(super) fn merge_lifetime(&mut self, lifetime: Register) -> Option<()> {
        if lifetime != self.lifetime && (!self.can_merge(lifetime) || self.is_any_over(lifetime)) {
            return None;
        }
        (self.lifetime, self.newest) = (self.lifetime.max(lifetime), self.newest.max(lifetime));
        Some(())
    }

    /// Whether neither this register nor the newest had passed when the other was set, and the later one holds for all members.
    pub(super) fn can_merge(&self, other: Register) -> bool {
        let (own, its) = (Deadlines::by(self.newest), Deadlines::by(other));
        if other <= self.newest {
            return !its.had_passed(&own);
        }
        let is_meant_for_all = other.0 > self.highest() || end(other) > self.highest().ms();
        other.0 > self.newest.0 && is_meant_for_all && !own.had_passed(&its)
    }

    /// Whether some member's own register had passed when this one was set.
    fn is_any_over(&mut self, (set, _): Register) -> bool {
        if self.expiry_bounds.earliest <= set.ms() {
            // That member may be gone.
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

    /// Writes a register into the members whose own is due, where they lie. Gives those in pieces, each sorted by dot.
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
