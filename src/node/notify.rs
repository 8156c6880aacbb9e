//! systemd's notification protocol: reports this node's status to the service manager, over the socket named by
//! `NOTIFY_SOCKET`.
//!
//! Nothing is sent if that variable is not set, and a failed notification never stops the node from serving.

use sd_notify::NotifyState::{self, Ready, Status, Stopping};

/// The ports are open, but clients are not served yet. This counts as ready, because this node may be waiting for
/// another node that systemd starts only afterwards.
pub const SEEKING: &[NotifyState] = &[Ready, Status("looking for its cluster; clients get LOADING")];

/// Clients are served.
pub const SERVING: &[NotifyState] = &[Ready, Status("serving clients")];

/// The node is shutting down.
pub const STOPPING: &[NotifyState] = &[Stopping, Status("stopping")];

/// Sends a status to the service manager, if there is one.
pub fn report(state: &[NotifyState]) {
    if let Err(why) = sd_notify::notify(state) {
        tracing::warn!("could not report this node's status to systemd: {why}");
    }
}
