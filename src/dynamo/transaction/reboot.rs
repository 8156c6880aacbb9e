//! Decides when a node may grant a lock after a power failure, which may have taken the end of its log.
//!
//! Such a node is *unsure*, and first catches up with the key's reachable home nodes. If all of those are unsure too, an
//! absent one may have the only copy of a write. The node then abstains, for [`BOOT_WAIT`] or, if that write was promised
//! to be durable, until the other node returns or is removed.

use std::time::Duration;

/// How long a node waits after its start for other machines that have lost power with it.
pub const BOOT_WAIT: Duration = Duration::from_secs(30);

/// What an unsure node knows after it has asked the other home nodes of a key for their copies.
#[derive(Clone, Copy, Debug)]
pub struct Comparison {
    /// The number of nodes that have responded and have lost nothing.
    pub sure: usize,
    /// The number of nodes that have not responded.
    pub absent: usize,
    /// The key's DW.
    pub dw: u8,
    /// Whether this node fsyncs every write before it responds.
    pub fsyncs_always: bool,
    /// The time since this node started.
    pub uptime: Duration,
}

impl Comparison {
    /// Whether the node abstains instead of granting the lock.
    pub fn must_wait(self) -> bool {
        match self.dw {
            _ if self.sure > 0 || self.absent == 0 || self.fsyncs_always => false,
            0 => self.uptime < BOOT_WAIT,
            dw => self.absent >= usize::from(dw),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unsure_node_waits_only_while_an_absent_one_may_have_the_only_copy() {
        let one_absent = Comparison { sure: 0, absent: 1, dw: 0, fsyncs_always: false, uptime: Duration::ZERO };
        for (comparison, waits) in [
            (one_absent, true),
            (Comparison { sure: 1, ..one_absent }, false),
            (Comparison { absent: 0, ..one_absent }, false),
            (Comparison { fsyncs_always: true, ..one_absent }, false),
            (Comparison { uptime: BOOT_WAIT, ..one_absent }, false),
            (Comparison { uptime: BOOT_WAIT, dw: 1, ..one_absent }, true),
            (Comparison { dw: 2, ..one_absent }, false),
        ] {
            assert_eq!(comparison.must_wait(), waits, "{comparison:?}");
        }
    }
}
