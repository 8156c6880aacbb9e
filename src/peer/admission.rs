//! Keeps the bus from being a way around the clients' password.
//!
//! Any node of a cluster can read all its data. A node that is not a member yet must therefore prove that it knows the
//! cluster's secret, and must ask its own clients for a password if the cluster does. It is refused in the handshake,
//! so it has not changed the ring.
//!
//! These rules exempt members, so that a running cluster can get its first password or secret one node at a time.
//! Without a secret, a member is recognized only by its node id.

use super::handshake::{Hello, Refusal};
use super::settings::PeerSettings;

/// Why this node refuses a peer, if it does. `is_sealed` says whether the peer has proved that it knows a secret.
pub(super) fn refusal(settings: &PeerSettings, peer: &Hello, is_sealed: bool) -> Option<Refusal> {
    // A removed node has to get as far as the refusal that tells it to stop.
    if settings.is_member(&peer.node_id) || settings.is_removed(&peer.node_id) {
        return None;
    }
    let has_password = settings.identity.has_password();
    if !is_sealed && !settings.identity.secret.is_empty() {
        return Some(Refusal::Secret);
    }
    if !is_sealed && has_password {
        return Some(Refusal::NoSecret);
    }
    (peer.has_password == Some(!has_password)).then_some(Refusal::Password)
}
