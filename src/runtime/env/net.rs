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

/// How quiet a connection may be before its end is doubted.
#[derive(Clone, Copy, Debug)]
pub struct Keepalive {
    /// Silence after which the kernel begins to probe.
    pub idle: Duration,
    /// The time between its probes.
    pub interval: Duration,
    /// So many unanswered probes end the connection; `None`: the system's number.
    pub probes: Option<u32>,
    /// How long sent bytes may stay unacknowledged before the connection breaks; `None`: the system's quarter of an hour.
    pub user_timeout: Option<Duration>,
}

/// Whether an address is that of the machine to itself (127.0.0.1 and its like, ::1).
pub fn is_loopback(ip: IpAddr) -> bool {
    ip.to_canonical().is_loopback()
}

/// Whether a client with this address has connected through the Unix socket. No TCP client has port 0.
pub fn is_unix_client(address: &str) -> bool {
    address.ends_with(":0")
}

/// Whether both ends of a connection are on this machine. One whose ends are not known is not.
pub fn is_from_here(stream: &TcpStream) -> bool {
    let (Ok(own), Ok(other)) = (stream.local_addr(), stream.peer_addr()) else { return false };
    // Nobody else can have this machine's address and be answered.
    is_loopback(other.ip()) || own.ip() == other.ip()
}

/// The keepalive times that Linux accepts.
const PROBED_AFTER: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(32_767);

/// Turns on TCP keepalive, with its times clamped to the range that the system accepts.
pub fn watch(stream: &TcpStream, settings: Keepalive) -> io::Result<()> {
    let Some(stream) = kernel_socket(stream) else { return Ok(()) };
    let taken = |time: Duration| time.clamp(*PROBED_AFTER.start(), *PROBED_AFTER.end());
    let mut keepalive =
        socket2::TcpKeepalive::new().with_time(taken(settings.idle)).with_interval(taken(settings.interval));
    if let Some(probes) = settings.probes {
        keepalive = keepalive.with_retries(probes);
    }
    let socket = socket2::SockRef::from(stream);
    #[cfg(target_os = "linux")]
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
    let look = tokio::time::timeout(Duration::ZERO, stream.ready(tokio::io::Interest::READABLE)).await;
    matches!(look, Ok(Ok(ready)) if ready.is_read_closed()) || matches!(look, Ok(Err(_)))
}
