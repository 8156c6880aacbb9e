//! The TLS client port of each node. Every node publishes its own port in the [shared
//! registers](crate::dynamo::gossip::registers).

use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;

/// How the names of registers begin that hold a port; the member's id follows.
const PREFIX: &str = "tls-port:";

/// A member's port; 0: it has told none.
pub fn port(registers: &Registers, id: &NodeId) -> u16 {
    registers.get(&format!("{PREFIX}{id}")).and_then(|port| port.parse().ok()).unwrap_or(0)
}

/// Tells all members the port that these settings announce.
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
