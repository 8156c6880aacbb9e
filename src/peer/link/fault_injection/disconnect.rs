//! Lets a simulation break the connection of a link, or kill the node that owns the link.

use crate::peer::link::Link;

impl Link {
    /// Breaks the connection, as the kernel does if sent data stays unacknowledged for too long.
    pub fn break_off(&self) {
        let outbox = self.state.lock().outbox.clone();
        if let Some(outbox) = outbox {
            outbox.close();
        }
    }

    /// Closes the peer's connections to this node, as TCP keepalive does once their other end is gone.
    pub fn close_incoming(&self) {
        self.settings.inbound.close(self.peer);
    }

    /// Drops the pending calls of a killed node. They hold their batches, which hold the links, so the simulated node
    /// would otherwise stay in memory and keep its directory locked.
    pub fn forget(&self) {
        let pending = std::mem::take(&mut self.state.lock().pending);
        drop(pending);
    }
}
