//! Sends operations to another coordinator, and remembers in a lossy cache where each key's last write was sent.
//!
//! A plain write replaces what its coordinator holds, so a connection's write must go to a node that has the
//! connection's previous write. Otherwise both values would be kept as siblings. Until all home nodes have the previous
//! write, the next plain write of the key goes to the node that is certain to have it.
//!
//! # Contract
//! - A client's operations on one key take effect in order, so they follow a write that was forwarded.
//! - The cache is bounded, and newer keys evict older ones. After an eviction, or when the tokens of two keys agree in
//!   [`TAG_BITS`], a write may go to a different coordinator than necessary, and at worst leaves a sibling.

use super::dispatch::Dispatch;
use super::op::{Op, OpState};
use super::placement::{homes, policy};
use super::plan::Plan;
use crate::domain::causality::NodeTag;
use crate::domain::key::Token;
use crate::domain::policy::Policy;
use crate::dynamo::message::operation::{Basis, Operation, OperationKind};
use std::sync::atomic::{AtomicU64, Ordering};

/// The time within which a write usually reaches every reachable home node.
const KEPT_MS: u64 = 1_000;
/// The resolution of the stored times.
const TICK_MS: u64 = 64;
/// The slots take 512 KiB. They cover a second of forwarded writes, unless there are more writes than slots.
const SLOTS: usize = 1 << 16;
/// The number of a token's bits that are compared.
const TAG_BITS: u32 = 32;

impl Dispatch<'_> {
    /// The node that this operation must follow. That is the node to which an earlier write of this batch was
    /// forwarded, or, for a write without a context, the node that coordinated the key's last write if other replicas
    /// may not have it yet. Only that node is certain to replace that write, or to add a sibling that is newer.
    pub(super) fn followed(&self, operation: &Operation, avoid: &[NodeTag]) -> Option<u16> {
        let token = operation.key.token();
        if !self.order.forwarded_to.is_empty()
            && let Some(node) = self.order.forwarded_to.get(&token)
        {
            return Some(*node);
        }
        let is_plain =
            matches!(&operation.kind, OperationKind::Put(put) if matches!(put.basis, Basis::Local | Basis::Nothing));
        let last = &self.ctx.coordinator.last_coordinators;
        let tag = last.of(token, self.now_ms).filter(|_| is_plain)?;
        let n = policy(self.ctx.view, operation).n;
        homes(self.ctx.view, &operation.key, n).find(|home| {
            let node = self.ctx.view.node(*home);
            short_tag(node.tag) == tag && node.is_in_service() && !avoid.contains(&node.tag)
        })
    }

    /// Remembers where a client's write runs, for [`Dispatch::followed`].
    pub(super) fn note_coordinator(&mut self, key: Token, plan: &Plan, has_first_home: bool) {
        let last = &self.ctx.coordinator.last_coordinators;
        let Plan::Forward(node) = *plan else { return last.forget(key, self.now_ms) };
        last.note(key, self.ctx.tag(node), self.now_ms);
        if !has_first_home {
            self.order.forwarded_to.insert(key, node);
        }
    }

    pub(super) fn forward(
        &mut self,
        at: u32,
        operation: Operation,
        (node, policy): (u16, Policy),
        uses_index: bool,
    ) -> Op {
        let (view, key) = (self.ctx.view, &operation.key);
        assert_ne!(usize::from(node), view.me, "a node forwards only to others");
        // A read of a paged collection is not hedged. Any other node lacks the changes that are in transit, and
        // would need the whole collection.
        let hedges = operation.kind.is_read() && policy.n > 1 && !uses_index;
        if hedges {
            // Two round trips: to that node, and from there to the others.
            let homes = homes(view, key, policy.n).filter(|home| *home != node);
            self.hedge_after = self.hedge_after.max(self.hedge_delay(homes).map(|delay| delay * 2));
        }
        self.outbound.forward(node, at);
        Op::new(key.clone(), OpState::away(operation, node, &self.ctx))
    }
}

/// Enough of a node's tag to tell the home nodes of one key apart, except in about one pair of 65,536.
fn short_tag(node: NodeTag) -> u16 {
    node.0 as u16
}

/// The node to which each key's last write was forwarded.
#[derive(Debug)]
pub struct LastCoordinators {
    /// Each slot packs the upper half of a token, a [`short_tag`], and a time in ticks.
    slots: Box<[AtomicU64]>,
    /// When the newest entry expires, in milliseconds. Most nodes forward nothing, so this spares them the lookup.
    until_ms: AtomicU64,
}

impl Default for LastCoordinators {
    fn default() -> LastCoordinators {
        LastCoordinators { slots: (0..SLOTS).map(|_| AtomicU64::new(0)).collect(), until_ms: AtomicU64::new(0) }
    }
}

impl LastCoordinators {
    /// Records that a write was forwarded to a node.
    pub fn note(&self, token: Token, node: NodeTag, now_ms: u64) {
        let ticks = (now_ms / TICK_MS) & 0xffff;
        self.slot(token).store(tag(token) | (u64::from(short_tag(node)) << 16) | ticks, Ordering::Relaxed);
        let until_ms = now_ms + KEPT_MS;
        // Loads before it writes, because all cores share this cache line.
        if self.until_ms.load(Ordering::Relaxed) < until_ms {
            self.until_ms.fetch_max(until_ms, Ordering::Relaxed);
        }
    }

    /// Removes a key's entry after this node has coordinated a write that covers the earlier ones.
    pub fn forget(&self, token: Token, now_ms: u64) {
        if self.of(token, now_ms).is_some() {
            self.slot(token).store(0, Ordering::Relaxed);
        }
    }

    /// The [`short_tag`] of the node that received the key's last write, if other replicas may not have that write yet.
    pub fn of(&self, token: Token, now_ms: u64) -> Option<u16> {
        if now_ms >= self.until_ms.load(Ordering::Relaxed) {
            return None;
        }
        let slot = self.slot(token).load(Ordering::Relaxed);
        let age = (now_ms / TICK_MS).wrapping_sub(slot) & 0xffff;
        let is_kept = slot >> TAG_BITS == tag(token) >> TAG_BITS && age <= KEPT_MS / TICK_MS;
        is_kept.then_some((slot >> 16) as u16)
    }

    fn slot(&self, token: Token) -> &AtomicU64 {
        &self.slots[token.0 as usize % SLOTS]
    }
}

fn tag(token: Token) -> u64 {
    token.0 >> TAG_BITS << TAG_BITS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_lasts_a_second_unless_it_is_evicted_or_removed() {
        let (last, now_ms) = (LastCoordinators::default(), 1_766_000_000_000);
        let (token, other) = (Token(0x1234_5678_9abc_def0), Token(0x1234_5679_9abc_def0));
        assert_eq!(last.of(token, now_ms), None);
        last.note(token, NodeTag(7), now_ms);
        assert_eq!([now_ms, now_ms + 900].map(|at| last.of(token, at)), [Some(7); 2]);
        assert_eq!([last.of(other, now_ms), last.of(token, now_ms + 1_100)], [None; 2]);
        last.note(other, NodeTag(8), now_ms + 2_000);
        assert_eq!(
            [other, token].map(|token| last.of(token, now_ms + 2_000)),
            [Some(8), None],
            "both tokens share one slot"
        );
        last.forget(token, now_ms + 2_000);
        assert_eq!(last.of(other, now_ms + 2_000), Some(8));
        last.forget(other, now_ms + 2_000);
        assert_eq!(last.of(other, now_ms + 2_000), None);
    }
}
