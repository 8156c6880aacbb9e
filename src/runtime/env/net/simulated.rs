//! Sockets that are either Tokio's or Turmoil's, depending on whether the process [is simulated](is_simulated). They
//! have only those methods of Tokio's types that a node calls.

use crate::util::simulated::is_simulated;
use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A socket, or one half of it.
#[derive(Debug)]
pub enum Socket<Real, Simulated> {
    /// A kernel socket.
    Real(Real),
    /// A socket that Turmoil simulates.
    Simulated(Simulated),
}

pub type TcpListener = Socket<tokio::net::TcpListener, turmoil::net::TcpListener>;
pub type TcpStream = Socket<tokio::net::TcpStream, turmoil::net::TcpStream>;
pub type OwnedReadHalf = Socket<tokio::net::tcp::OwnedReadHalf, turmoil::net::tcp::OwnedReadHalf>;
pub type OwnedWriteHalf = Socket<tokio::net::tcp::OwnedWriteHalf, turmoil::net::tcp::OwnedWriteHalf>;

/// Evaluates the same expression for both kinds of socket.
macro_rules! either {
    ($socket:expr, $inner:ident => $expression:expr) => {
        match $socket {
            Socket::Real($inner) => $expression,
            Socket::Simulated($inner) => $expression,
        }
    };
}

/// Returns the addresses to listen on. A simulated host has one address, and listens on all.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if is_simulated() { Ok(vec![(Ipv4Addr::UNSPECIFIED, port).into()]) } else { super::real::resolve(host, port).await }
}

pub async fn listen_at(address: SocketAddr, backlog: u32) -> io::Result<TcpListener> {
    if is_simulated() {
        turmoil::net::TcpListener::bind(address).await.map(Socket::Simulated)
    } else {
        super::real::listen_at(address, backlog).await.map(Socket::Real)
    }
}

/// Wraps a Unix connection, which is never simulated.
pub fn from_unix(stream: tokio::net::UnixStream) -> io::Result<TcpStream> {
    super::real::from_unix(stream).map(Socket::Real)
}

/// Returns the kernel's socket, unless the connection is simulated.
pub fn kernel_socket(stream: &TcpStream) -> Option<&tokio::net::TcpStream> {
    match stream {
        Socket::Real(stream) => Some(stream),
        Socket::Simulated(_) => None,
    }
}

impl TcpListener {
    /// Waits for the next connection.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Socket::Real(listener) => listener.accept().await.map(|(stream, from)| (Socket::Real(stream), from)),
            Socket::Simulated(listener) => {
                listener.accept().await.map(|(stream, from)| (Socket::Simulated(stream), from))
            }
        }
    }

    /// Returns the address that the listener is bound to.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, listener => listener.local_addr())
    }
}

impl TcpStream {
    /// Connects to `host:port`.
    pub async fn connect(address: &str) -> io::Result<TcpStream> {
        if is_simulated() {
            turmoil::net::TcpStream::connect(address).await.map(Socket::Simulated)
        } else {
            tokio::net::TcpStream::connect(address).await.map(Socket::Real)
        }
    }

    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.local_addr())
    }

    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        either!(self, stream => stream.peer_addr())
    }

    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        either!(self, stream => stream.set_nodelay(nodelay))
    }

    /// Reads bytes without consuming them.
    pub async fn peek(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        either!(self, stream => stream.peek(buffer).await)
    }

    /// Splits the connection into halves that can be used concurrently.
    pub fn into_split(self) -> (OwnedReadHalf, OwnedWriteHalf) {
        match self {
            Socket::Real(stream) => {
                let (read, write) = stream.into_split();
                (Socket::Real(read), Socket::Real(write))
            }
            Socket::Simulated(stream) => {
                let (read, write) = stream.into_split();
                (Socket::Simulated(read), Socket::Simulated(write))
            }
        }
    }
}

impl<Real: AsyncRead + Unpin, Simulated: AsyncRead + Unpin> AsyncRead for Socket<Real, Simulated> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_read(context, buffer))
    }
}

impl<Real: AsyncWrite + Unpin, Simulated: AsyncWrite + Unpin> AsyncWrite for Socket<Real, Simulated> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        either!(self, socket => socket.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), socket => Pin::new(socket).poll_shutdown(context))
    }
}
