//! The TLS client port of each node. Every node publishes its own port in the [shared
//! registers](crate::dynamo::gossip::registers).

use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;

/// The name prefix of the registers that hold a port. The node ID follows it.
pub const PREFIX: &str = "tls-port:";

/// A node's TLS port, or 0 if it has not published one.
pub fn port(registers: &Registers, id: &NodeId) -> u16 {
    registers.get(&format!("{PREFIX}{id}")).and_then(|port| port.parse().ok()).unwrap_or(0)
}

/// Publishes this node's announced TLS port to all nodes.
pub async fn publish(coordinator: &Coordinator, config: &Config) -> Result<(), NotDone> {
    let (me, now_ms) = (coordinator.view().own().id, coordinator.now_ms());
    let (name, announced) = (format!("{PREFIX}{me}"), config.announced_tls_port().map(|port| port.to_string()));
    let change = |registers: &mut Registers| {
        if registers.get(&name) != announced.as_deref() {
            registers.set(&name, announced, now_ms, me.tag());
        }
    };
    coordinator.registers.change(change).await
}
