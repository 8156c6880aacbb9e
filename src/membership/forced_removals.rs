//! Records which nodes an operator has forgotten with `FORCE`, so that they never return by themselves.
//!
//! Such a node may hold the only copy of some writes, or even belong to a majority that is still serving. Each has a shared
//! register, which is saved before the removal is requested.

use super::registers::SharedRegisters;
use super::ring_request::RingRequest;
use super::{Membership, NotDone};
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::registers::Registers;
use crate::peer::settings::PeerSettings;
use std::collections::BTreeSet;
use std::sync::Arc;

const PREFIX: &str = "forced-out:";

/// The nodes that were forced out.
pub fn recorded(registers: &Registers) -> BTreeSet<NodeId> {
    registers.with_prefix(PREFIX).filter_map(|(id, _)| NodeId::parse(id)).collect()
}

/// Tells the handshake which nodes were forced out, now and after each change.
pub fn follow(registers: &SharedRegisters, peers: Arc<PeerSettings>) {
    registers.follow(Box::new(move |registers| peers.set_forced_out(recorded(registers))));
}

impl Membership {
    /// Requests an operator's change, and keeps the record of forced removals up to date.
    pub async fn operator_change(&self, request: RingRequest, registers: &SharedRegisters) -> Result<(), String> {
        let is_cancel = matches!(request, RingRequest::Cancel);
        let mut void = BTreeSet::new();
        if let RingRequest::Forget { ids, force: true } = &request {
            void = ids - &recorded(&registers.get());
            if let Err(NotDone::NothingChanged(why)) = self.record_forced(registers, &void, true).await {
                return Err(why);
            }
        }
        let outcome = self.requested_change(request).await;
        if outcome.is_ok() {
            // The removal of a node that is still down may have been decided already.
            let view = self.view();
            let is_back = |id: &NodeId| view.node_of(id).is_some_and(|node| node.is_reachable());
            void = recorded(&registers.get()).into_iter().filter(|id| is_cancel && is_back(id)).collect();
        }
        if !void.is_empty() {
            // A record that stays only makes that node wait for an operator after a later removal.
            drop(self.record_forced(registers, &void, false).await);
        }
        outcome
    }

    async fn record_forced(
        &self,
        registers: &SharedRegisters,
        ids: &BTreeSet<NodeId>,
        is_forced: bool,
    ) -> Result<(), NotDone> {
        let (now_ms, by) = (self.clock.now_ms(), self.view().own().tag);
        let record = |registers: &mut Registers| {
            for id in ids {
                registers.set(&format!("{PREFIX}{id}"), is_forced.then(String::new), now_ms, by);
            }
        };
        registers.change(record).await
    }
}
