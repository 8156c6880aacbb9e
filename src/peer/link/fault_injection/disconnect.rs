//! Lets a simulation break the connection of a link, or kill the node that owns the link.

use crate::peer::link::Link;

impl Link {
    /// The kernel has given up on the connection: what was sent was not acknowledged for too long.
    pub fn break_off(&self) {
        let outbox = self.state.lock().outbox.clone();
        if let Some(outbox) = outbox {
            outbox.close();
        }
    }

    /// Its node was killed: nobody waits for anything any more. Calls that wait hold their round, which holds the links; a
    /// process that dies does not mind, but here it would stay in memory, and its directory locked.
    pub fn forget(&self) {
        let pending = std::mem::take(&mut self.state.lock().pending);
        drop(pending);
    }
}
