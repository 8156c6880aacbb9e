//! Records in a shared register that every node has been upgraded.
//!
//! A node learns a peer's release only from its handshake, so it cannot tell whether an unreachable peer still runs the
//! previous one. It assumes so until some node has been connected to all others and found them upgraded. In a new
//! cluster, the founder records this, and the nodes that join inherit it.

use crate::command::Server;
use crate::coordinator::Coordinator;
use crate::peer::handshake::{Level, PROTOCOL_LEVEL};
use std::sync::Arc;
use std::time::Duration;

/// The register with the protocol level that every node has reached.
const REGISTER: &str = "protocol-level";

const POLL: Duration = Duration::from_secs(1);

/// Tells the membership which level is confirmed, now and whenever the register changes. Call this
/// before clients or peers are served.
pub(super) fn follow(coordinator: &Coordinator) {
    let membership = coordinator.membership().clone();
    coordinator.registers.follow(Box::new(move |registers| {
        let level = registers.get(REGISTER).and_then(|level| level.parse::<u32>().ok());
        membership.confirm_level(Level(level.unwrap_or(0)));
    }));
}

/// Sets the register if the upgrade has just finished.
pub(super) async fn confirm(coordinator: &Coordinator) {
    let membership = coordinator.membership();
    if !membership.all_support(PROTOCOL_LEVEL)
        && membership.is_formed()
        && membership.node_below(PROTOCOL_LEVEL).is_none()
    {
        let (level, now_ms, by) = (PROTOCOL_LEVEL.0.to_string(), coordinator.now_ms(), coordinator.view().own().tag);
        if let Err(why) =
            coordinator.registers.change(|registers| registers.set(REGISTER, Some(level), now_ms, by)).await
        {
            tracing::debug!("not all nodes have recorded the end of the upgrade yet: {why}");
        }
    }
}

/// Calls [`confirm`] regularly. It never returns, because the node may move to another cluster.
pub(super) async fn watch(server: Arc<Server>) {
    loop {
        tokio::time::sleep(POLL).await;
        confirm(&server.coordinator).await;
    }
}
