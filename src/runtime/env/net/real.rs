//! The kernel's sockets, through Tokio.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use tokio::net::{TcpSocket, lookup_host};

pub use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
pub use tokio::net::{TcpListener, TcpStream};

/// The addresses of a host to listen on.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    Ok(lookup_host((host, port)).await?.collect())
}

/// Opens a listener with `SO_REUSEADDR`, so that a restart need not wait for old connections to leave `TIME_WAIT`.
pub async fn listen_at(address: SocketAddr, backlog: u32) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
    socket.set_reuseaddr(true)?;
    if address.is_ipv6() {
        socket2::SockRef::from(&socket).set_only_v6(true)?;
    }
    socket.bind(address)?;
    socket.listen(backlog)
}

/// Wraps a Unix connection in the type that connections have everywhere else. Reading and writing are the same system
/// calls for both; only its addresses and TCP's options are unavailable.
pub fn from_unix(stream: tokio::net::UnixStream) -> io::Result<TcpStream> {
    TcpStream::from_std(OwnedFd::from(stream.into_std()?).into())
}

/// Returns the kernel's socket, which every real connection has.
pub fn kernel_socket(stream: &TcpStream) -> Option<&TcpStream> {
    Some(stream)
}
