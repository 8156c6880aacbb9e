//! The expiry of a collection: the key's expiry register, and how it applies to each member.
//!
//! The expiry is recorded once for the whole key. A new member inherits it. A member that expired before the register
//! was set is not resurrected by it. A register that had already expired when a member was written belongs to the key's
//! previous contents, and does not apply to that member.
//!
//! # Contract
//! - **The newest register applies to every member that was alive when it was set**, whether or not the writer had seen
//!   that member. A member's deadline is that of the newest register among the key and all its members. The member
//!   keeps its own deadline in two cases: its own register had expired when the newest was set, or the newest was both
//!   set and expired before the member was written.
//! - The node that sets a register also writes it into the live members that it has read ([`Object::expire`]).
//!   Otherwise their own registers would expire while the key's expiry is repeatedly extended. An
//!   [index](super::indexed::Indexed::expire) does this only when necessary.
//! - An expired register is written into the members that it has expired. This happens when a copy is received
//!   ([`Object::end_expired`]), and when two copies are merged and one has a later register. A register that has not
//!   expired is not written at those times, because an old copy of a member would inherit the expiry of a recreated
//!   key. The exception is a member whose own register had expired when the later one was set, since the later one
//!   would not apply to it.
//! - A new member inherits the register of the live members. If there are none, the key is recreated
//!   ([`Object::begin`]).
//! - A string has its own register and ignores the key's. [HyperLogLogs](super::union) pass theirs on.

use super::field_expiry::earlier;
use super::value::Value;
use super::{Object, Register, Sibling};
use crate::domain::causality::Hlc;
use crate::domain::collection::Kind;
use crate::domain::fault_injection::{Mutation, is_broken};

/// When each sibling of an object expires.
#[derive(Clone, Copy, Debug)]
pub struct Deadlines {
    newest: Register,
}

impl Deadlines {
    /// The deadlines of a key whose newest register is `newest`.
    pub(super) fn by(newest: Register) -> Deadlines {
        Deadlines { newest }
    }

    /// The newest register of the key and of all its members.
    pub(super) fn newest(&self) -> Register {
        self.newest
    }

    pub fn register<V>(&self, sibling: &Sibling<V>) -> Register {
        if sibling.name.is_some() && self.overrides(sibling) { self.newest } else { sibling.expiry }
    }

    /// When a sibling expires, in Unix milliseconds; `None`: never.
    pub fn of<V>(&self, sibling: &Sibling<V>) -> Option<u64> {
        earlier(self.register(sibling).1, sibling.field_expiry.deadline())
    }

    /// Like [`Deadlines::is_live`], but ignores a hash field's own deadline.
    pub(super) fn is_key_live<V>(&self, sibling: &Sibling<V>, now_ms: u64) -> bool {
        sibling.value.is_some() && self.register(sibling).1.is_none_or(|at| at > now_ms)
    }

    /// Whether a reader at `now_ms` sees a sibling: it has a value, and that has not expired.
    pub fn is_live<V>(&self, sibling: &Sibling<V>, now_ms: u64) -> bool {
        self.is_key_live(sibling, now_ms) && !sibling.field_expiry.has_passed(now_ms)
    }

    /// Whether this expiry had already passed when `later` was set, in which case `later` must not revive any member.
    pub(super) fn had_passed(&self, later: &Deadlines) -> bool {
        let (set, _) = later.newest;
        self.newest < later.newest && self.ends_members(set.ms())
    }

    /// Whether the newest register has expired, and must therefore be written into the members.
    fn ends_members(&self, now_ms: u64) -> bool {
        self.newest.1.is_some_and(|at| at <= now_ms) && !is_broken(Mutation::PassedExpiryUnwritten)
    }

    /// Prepares a sibling for merging with a copy whose deadlines are `other`. If `other` is newer, this writes the
    /// register that currently applies into the sibling in two cases: that register has expired the sibling, or the
    /// sibling would have expired without it.
    #[inline]
    pub(super) fn before_merge<V>(&self, mut sibling: Sibling<V>, other: &Deadlines) -> Sibling<V> {
        if self.newest < other.newest && (self.had_passed(other) || Deadlines::by(sibling.expiry).had_passed(other)) {
            sibling.expiry = self.register(&sibling);
        }
        sibling
    }

    /// Whether the newest register overrides a member's own.
    pub(super) fn overrides<V>(&self, member: &Sibling<V>) -> bool {
        let ((set, until), (own_set, own_until)) = (self.newest, member.expiry);
        if set <= own_set {
            return false;
        }
        let was_alive = own_until.is_none_or(|at| at > set.ms());
        let was_over = set < member.dot.hlc && until.is_some_and(|at| at <= member.dot.hlc.ms());
        let was_over = was_over && !is_broken(Mutation::PassedExpiryEndsNewMembers);
        was_alive && !was_over && !is_broken(Mutation::ExpiryOnlyForSeen)
    }
}

/// Lower and upper bounds on the deadlines in the members' own registers, in Unix milliseconds. With them, most
/// operations on a large collection need not visit every member.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryBounds {
    pub(super) earliest: u64,
    pub(super) latest: u64,
}

impl ExpiryBounds {
    /// The bounds of an empty collection.
    pub(super) const NONE: ExpiryBounds = ExpiryBounds { earliest: u64::MAX, latest: 0 };

    /// Widens the bounds to include `register`.
    pub(super) fn with(self, register: Register) -> ExpiryBounds {
        ExpiryBounds { earliest: self.earliest.min(end(register)), latest: self.latest.max(end(register)) }
    }
}

/// When a register expires, in Unix milliseconds; `u64::MAX` if it never does.
pub(super) fn end((_, at): Register) -> u64 {
    at.unwrap_or(u64::MAX)
}

impl<V> Object<V> {
    /// When the object's siblings expire.
    pub fn deadlines(&self) -> Deadlines {
        let mut newest = &self.lifetime;
        for member in self.siblings.iter().filter(|sibling| sibling.name.is_some()) {
            // Equal registers are the rule, and are cheaper to recognize than to order.
            if member.expiry != *newest {
                newest = newest.max(&member.expiry);
            }
        }
        Deadlines { newest: *newest }
    }
}

impl<V: Value> Object<V> {
    /// When the key's visible value expires, in Unix milliseconds. Returns `None` if there is no value or no expiry.
    pub fn expiry(&self, now_ms: u64) -> Option<u64> {
        let deadlines = self.deadlines();
        self.shown(now_ms).and_then(|shown| deadlines.register(shown).1)
    }

    /// Whether the key has expired but is still stored, or is a hash with such a field.
    pub fn has_expired_value(&self, now_ms: u64) -> bool {
        match self.shown(now_ms) {
            None => self.has_value(),
            Some(shown) => {
                shown.kind() == Some(Kind::Hash)
                    && self.siblings.iter().any(|field| field.value.is_some() && field.field_expiry.has_passed(now_ms))
            }
        }
    }

    /// Removes the expired siblings from the result of a read, so that they stay hidden if it is judged at an earlier time.
    pub fn hide_expired(&mut self, now_ms: u64) {
        let (deadlines, count) = (self.deadlines(), self.siblings.len());
        self.siblings.retain(|sibling| deadlines.of(sibling).is_none_or(|at_ms| at_ms > now_ms));
        if self.siblings.len() < count {
            self.lifetime = deadlines.newest;
        }
    }

    /// If the newest register has expired, writes it into the members that it applies to.
    pub fn end_expired(&mut self, now_ms: u64) {
        let deadlines = self.deadlines();
        if deadlines.ends_members(now_ms) || is_broken(Mutation::FutureExpiryWritten) {
            self.siblings.iter_mut().for_each(|sibling| sibling.expiry = deadlines.register(sibling));
        }
    }

    /// Prepares to write a member: removes the siblings that are not live, and returns the new member's register.
    ///
    /// If no member is alive, the key is recreated without an expiry. The new register is just above the key's known
    /// history and no higher. If two nodes recreate the key concurrently, neither then clears an expiry that the other
    /// has set since.
    pub(super) fn begin(&mut self, now_ms: u64) -> Register {
        let deadlines = self.deadlines();
        let live = self.siblings.iter().filter(|sibling| sibling.name.is_some() && deadlines.is_live(sibling, now_ms));
        let shared = live
            .map(|member| deadlines.register(member))
            .reduce(|one, next| if one == next { one } else { one.max(next) });
        let register = match shared {
            Some(shared) => shared,
            None if is_broken(Mutation::ExpiryOutlivesKey) => self.lifetime,
            None if self.is_empty() && self.lifetime == Register::default() => Register::default(),
            None => {
                let members = self.siblings.iter().filter(|sibling| sibling.name.is_some());
                let expiries = members.map(|member| deadlines.register(member).1).chain([self.lifetime.1]).flatten();
                let passed = expiries.filter(|at| *at <= now_ms).max().map(Hlc::from_ms).unwrap_or_default();
                (Hlc(self.highest().max(passed).0.saturating_add(1)), None)
            }
        };
        // Keep an expired field for as long as its hash exists, because another replica may have extended its deadline.
        self.remove(|sibling| !deadlines.is_key_live(sibling, now_ms) || (shared.is_none() && sibling.name.is_some()));
        if shared.is_none() {
            self.lifetime = register;
        }
        register
    }
}

#[cfg(test)]
mod tests;
