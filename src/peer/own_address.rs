//! Infers the address at which other nodes reach this one from its connections with them. It is used by a node that
//! listens on a wildcard address and has no configured address to announce.
//!
//! # Contract
//! The local address of a connection with another node is assumed to be reachable by others. An address that is valid
//! only on this machine is used only until a better one is seen. After that the first address is kept, so a node with
//! several addresses does not keep switching.

use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};

/// The inferred address of this node.
#[derive(Debug, Default)]
pub struct OwnAddress {
    is_wanted: AtomicBool,
    seen: Mutex<Option<IpAddr>>,
}

impl OwnAddress {
    /// Sets whether the node announces the inferred address.
    pub fn want(&self, is_wanted: bool) {
        self.is_wanted.store(is_wanted, Ordering::Relaxed);
    }

    /// Whether the node announces the inferred address.
    pub fn is_wanted(&self) -> bool {
        self.is_wanted.load(Ordering::Relaxed)
    }

    /// Records the local address of a connection with another node.
    pub(super) fn note(&self, end: SocketAddr) {
        let mut seen = self.seen.lock();
        if seen.is_none_or(|seen| !is_routable(seen) && is_routable(end.ip())) {
            *seen = Some(end.ip());
        }
    }

    /// Returns the inferred address, or `None` if there is none yet or the node announces a configured address.
    pub fn found(&self) -> Option<String> {
        let seen = *self.seen.lock();
        seen.filter(|_| self.is_wanted()).map(|ip| ip.to_string())
    }
}

/// Whether other machines could reach this node at `ip`.
fn is_routable(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_unspecified(),
        IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unspecified() && !ip.is_unicast_link_local(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_routable_address_is_kept() {
        let own = OwnAddress::default();
        own.want(true);
        assert_eq!(own.found(), None);
        let find = |end: &str| {
            own.note(end.parse().unwrap());
            own.found().unwrap()
        };
        assert_eq!(find("127.0.0.1:5"), "127.0.0.1");
        assert_eq!(find("[fe80::1]:5"), "127.0.0.1");
        assert_eq!(find("10.0.0.7:5"), "10.0.0.7");
        assert_eq!(find("10.1.0.7:5"), "10.0.0.7");
        own.want(false);
        assert_eq!(own.found(), None, "a configured address takes precedence");
    }
}
