//! The rule by which a new expiry is written into the members of a large collection.
//!
//! A node logs the rule instead of the members that it changes. Its delta has the new register as its lifetime, and
//! removes one dot of a reserved actor, whose timestamp is [`ExpiryRewrite::from_ms`]. It is never sent to other nodes.

use super::Register;
use crate::domain::causality::{Actor, Dot, Hlc, NodeTag};

/// No write has this actor.
const RESERVED: Actor = Actor { node: NodeTag(u64::MAX), actor_epoch: Hlc(u64::MAX) };

/// A rule that gives members a new expiry register. It skips the members that expire before `from_ms`.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExpiryRewrite {
    pub(super) register: Register,
    /// The earliest expiry time that the rule applies to, in Unix milliseconds.
    pub(super) from_ms: u64,
}

impl ExpiryRewrite {
    /// The register that a member has afterwards.
    pub(super) fn applied_to(self, own: Register) -> Register {
        if own.1.is_none_or(|at| at >= self.from_ms) { self.register } else { own }
    }

    /// The dot that marks the rewrite's delta.
    pub(super) fn marker(self) -> Dot {
        Dot { hlc: Hlc(self.from_ms), actor: RESERVED }
    }

    /// Returns `None` unless the dot is a [marker](ExpiryRewrite::marker).
    pub(super) fn from_marker(dot: Dot, register: Register) -> Option<ExpiryRewrite> {
        (dot.actor == RESERVED).then_some(ExpiryRewrite { register, from_ms: dot.hlc.0 })
    }
}
