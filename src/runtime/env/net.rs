//! The socket types that a node uses, and their options.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

#[cfg(not(feature = "simulation"))]
pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
#[cfg(not(feature = "simulation"))]
pub use tokio::net::{TcpListener, TcpStream};
#[cfg(feature = "simulation")]
pub use turmoil::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
#[cfg(feature = "simulation")]
pub use turmoil::net::{TcpListener, TcpStream};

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

#[cfg(not(feature = "simulation"))]
mod real {
    use super::{Duration, Keepalive, SocketAddr, TcpListener, TcpStream, io};
    use std::ops::RangeInclusive;
    use std::os::fd::{AsRawFd, OwnedFd};
    use tokio::net::{TcpSocket, lookup_host};

    /// The addresses of a host to listen on.
    pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host((host, port)).await?.collect())
    }

    /// Opens a listener. A restart need not wait until the system has forgotten the connections of the process before.
    pub async fn listen_at(address: SocketAddr, backlog: u32) -> io::Result<TcpListener> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        socket.set_reuseaddr(true)?;
        if address.is_ipv6() {
            socket2::SockRef::from(&socket).set_only_v6(true)?;
        }
        socket.bind(address)?;
        socket.listen(backlog)
    }

    /// What Linux takes for the times of its probes.
    const PROBED_AFTER: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(32_767);

    /// Has dead ends noticed. Times that the system does not take are the nearest that it does.
    pub fn watch(stream: &TcpStream, settings: Keepalive) -> io::Result<()> {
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

    /// Wraps a Unix connection in the type that connections have everywhere else. Reading and writing are the same system
    /// calls for both; only its addresses and TCP's options are unavailable.
    pub fn from_unix(stream: tokio::net::UnixStream) -> io::Result<TcpStream> {
        TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
    }

    /// The connection's file descriptor.
    pub fn descriptor(stream: &TcpStream) -> i32 {
        stream.as_raw_fd()
    }

    /// Whether the other end is seen to be gone, now. Reads nothing.
    pub async fn is_gone(stream: &TcpStream) -> bool {
        let look = tokio::time::timeout(std::time::Duration::ZERO, stream.ready(tokio::io::Interest::READABLE)).await;
        matches!(look, Ok(Ok(ready)) if ready.is_read_closed()) || matches!(look, Ok(Err(_)))
    }
}

#[cfg(feature = "simulation")]
mod simulated {
    use super::{Keepalive, SocketAddr, TcpListener, TcpStream, io};
    use std::net::Ipv4Addr;

    /// Every simulated host has one address, and listens on all.
    pub async fn resolve(_host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        Ok(vec![(Ipv4Addr::UNSPECIFIED, port).into()])
    }

    /// Opens a listener.
    pub async fn listen_at(address: SocketAddr, _backlog: u32) -> io::Result<TcpListener> {
        TcpListener::bind(address).await
    }

    /// A simulated connection has no kernel that could watch it.
    pub fn watch(_stream: &TcpStream, _settings: Keepalive) -> io::Result<()> {
        Ok(())
    }

    /// A simulated host has no Unix sockets.
    pub fn from_unix(_stream: tokio::net::UnixStream) -> io::Result<TcpStream> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// No simulated connection has one.
    pub fn descriptor(_stream: &TcpStream) -> i32 {
        -1
    }

    /// Cannot be seen without reading.
    pub async fn is_gone(_stream: &TcpStream) -> bool {
        false
    }
}

#[cfg(not(feature = "simulation"))]
pub use real::{descriptor, from_unix, is_gone, listen_at, resolve, watch};
#[cfg(feature = "simulation")]
pub use simulated::{descriptor, from_unix, is_gone, listen_at, resolve, watch};
