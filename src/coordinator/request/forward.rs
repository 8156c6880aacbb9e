//! Sends operations to another coordinator.
//!
//! Contract: a client's operations on one key take effect in order, so they follow a write that was forwarded.

pub mod last_coordinators;

use super::dispatch::Dispatch;
use super::op::{Op, OpState};
use super::placement::{homes, policy};
use super::plan::Plan;
use crate::domain::causality::NodeTag;
use crate::domain::key::Token;
use crate::domain::policy::Policy;
use crate::dynamo::message::operation::{Basis, Operation, OperationKind};
use last_coordinators::ShortTag;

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
            let node = &self.ctx.view.nodes[usize::from(*home)];
            ShortTag::of(node.tag) == tag && node.is_in_service() && !avoid.contains(&node.tag)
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
