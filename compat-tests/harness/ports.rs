//! Finds unused TCP ports for the servers and proxies that tests start.

use socket2::{Domain, Socket, Type};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

/// The lowest port to try. The range lies below the ephemeral ports of outgoing connections.
const FIRST_PORT: u16 = 21_000;
/// How many ports are tried before starting over.
const PORTS: u16 = 10_000;

static NEXT_PORT: AtomicU16 = AtomicU16::new(0);

/// Returns an unused port of 127.0.0.1 that no other test of this process has received.
pub fn free_port() -> u16 {
    // Multiplying by the golden ratio gives processes with consecutive IDs ports that are far apart.
    let offset = (u64::from(std::process::id()) * 6181 % u64::from(PORTS)) as u16;
    for _ in 0..PORTS {
        let port = FIRST_PORT + (offset + NEXT_PORT.fetch_add(1, Ordering::Relaxed)) % PORTS;
        // The probe socket must not listen, because a child process that another test is spawning may inherit it and
        // keep it open for a moment.
        let probe = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket can be created");
        probe.set_reuse_address(true).expect("SO_REUSEADDR can be set");
        if probe.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into()).is_ok() {
            return port;
        }
    }
    panic!("no free port from {FIRST_PORT} on")
}
