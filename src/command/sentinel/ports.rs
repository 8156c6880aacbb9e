//! The ports of each Sentinel, which it publishes in the [shared registers](crate::dynamo::gossip::registers) once it
//! serves clients.
//!
//! # Format
//! The register `sentinel:` followed by the node ID holds the fields of [`Ports`] as decimal numbers, separated by spaces.

use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::domain::causality::NodeId;
use crate::dynamo::gossip::registers::Registers;
use crate::membership::NotDone;

/// The name prefix of the registers that hold ports.
pub const PREFIX: &str = "sentinel:";

/// The ports of one node. A port that is turned off is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ports {
    /// The incarnation that published the ports. A later incarnation may still be loading, or may no longer be a
    /// Sentinel.
    pub incarnation: u64,
    /// `sentinel-port`.
    pub sentinel: u16,
    /// `port`.
    pub plain: u16,
    /// `tls-port`.
    pub tls: u16,
}

impl Ports {
    /// The ports that a node has published last.
    pub fn of(registers: &Registers, id: &NodeId) -> Option<Ports> {
        let mut fields = registers.get(&register_name(id))?.split(' ');
        let incarnation = fields.next()?.parse().ok()?;
        let mut port = || fields.next()?.parse::<u16>().ok();
        Some(Ports { incarnation, sentinel: port()?, plain: port()?, tls: port()? })
    }

    /// The data port for a client with or without TLS.
    pub fn data(&self, is_tls: bool) -> u16 {
        if is_tls { self.tls } else { self.plain }
    }
}

fn register_name(id: &NodeId) -> String {
    format!("{PREFIX}{id}")
}

/// Publishes this node's ports, unless the registers already have them.
pub async fn publish(coordinator: &Coordinator, config: &Config) -> Result<(), NotDone> {
    let view = coordinator.view();
    let (me, name) = (view.own(), register_name(&view.own().id));
    let text = format!("{} {} {} {}", me.incarnation, config.sentinel_port, config.port, config.tls_port);
    if coordinator.registers.get().get(&name) == Some(&text) {
        return Ok(());
    }
    coordinator.registers.change(|registers| registers.set(&name, Some(text), coordinator.now_ms(), me.tag)).await
}
