//! The socket types that a node uses, and their options.

pub mod real;
#[cfg(feature = "turmoil")]
pub mod simulated;

use std::io;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::time::Duration;

#[cfg(any(test, not(feature = "simulation")))]
pub use real::*;
#[cfg(all(not(test), feature = "simulation"))]
pub use simulated::*;

/// TCP keepalive settings.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// The idle time after which the kernel starts probing.
    pub idle: Duration,
    /// The time between its probes.
    pub interval: Duration,
    /// The number of unanswered probes that close the connection. `None` uses the system's default.
    pub probes: Option<u32>,
    /// How long sent bytes may stay unacknowledged. `None` uses the system's default of about 15 minutes.
    pub user_timeout: Option<Duration>,
}

/// Whether `ip` is a loopback address, including an IPv4-mapped one.
pub fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Whether a client with this address has connected through the Unix socket. No TCP client has port 0.
pub fn is_unix_client(address: &str) -> bool {
    address.ends_with(":0")
}

/// Whether both ends of a connection are on this machine. Returns false if either address is unavailable.
pub fn is_from_here(stream: &TcpStream) -> bool {
    let (Ok(own), Ok(other)) = (stream.local_addr(), stream.peer_addr()) else { return false };
    // A remote host that spoofs this machine's address cannot receive the responses.
    is_loopback(other.ip()) || own.ip() == other.ip()
}

/// The keepalive times that Linux accepts.
const KEEPALIVE_RANGE: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(32_767);

/// Turns on TCP keepalive, with its times clamped to the range that the system accepts.
pub fn watch(stream: &TcpStream, settings: Keepalive) -> io::Result<()> {
    let Some(stream) = kernel_socket(stream) else { return Ok(()) };
    let clamped = |time: Duration| time.clamp(*KEEPALIVE_RANGE.start(), *KEEPALIVE_RANGE.end());
    let mut keepalive =
        socket2::TcpKeepalive::new().with_time(clamped(settings.idle)).with_interval(clamped(settings.interval));
    if let Some(probes) = settings.probes {
        keepalive = keepalive.with_retries(probes);
    }
    let socket = socket2::SockRef::from(stream);
    if let Some(user_timeout) = settings.user_timeout {
        socket.set_tcp_user_timeout(Some(user_timeout))?;
    }
    socket.set_tcp_keepalive(&keepalive)
}

/// The connection's file descriptor, or -1 if it is simulated.
pub fn descriptor(stream: &TcpStream) -> i32 {
    kernel_socket(stream).map_or(-1, AsRawFd::as_raw_fd)
}

/// Checks whether the other end has closed the connection, without reading or waiting.
pub async fn is_gone(stream: &TcpStream) -> bool {
    let Some(stream) = kernel_socket(stream) else { return false };
    let readiness = tokio::time::timeout(Duration::ZERO, stream.ready(tokio::io::Interest::READABLE)).await;
    matches!(readiness, Ok(Ok(ready)) if ready.is_read_closed()) || matches!(readiness, Ok(Err(_)))
}
