//! The Unix socket for clients (`unixsocket`).
//!
//! Only a socket on which nothing listens is ever replaced. The file is removed when the listener closes.

use crate::runtime::env::net::{self, TcpStream};
use socket2::{Domain, SockAddr, Socket, Type};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use tokio::net::UnixListener;

pub struct UnixSocket {
    listener: UnixListener,
    path: String,
}

impl UnixSocket {
    /// Listens at a path. A `mode` of 0 leaves the permissions to the umask, which admits only the server's user.
    pub fn listen(path: &str, mode: u32, backlog: u32) -> io::Result<UnixSocket> {
        let address = SockAddr::unix(path)?;
        let is_socket = fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket());
        if is_socket && socket()?.connect(&address).is_err_and(|why| why.kind() == io::ErrorKind::ConnectionRefused) {
            fs::remove_file(path)?;
        }
        let socket = socket()?;
        socket.bind(&address)?;
        // No client can connect before `listen`, so none gets in under the default permissions.
        if mode != 0 {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        socket.listen(i32::try_from(backlog).unwrap_or(i32::MAX))?;
        Ok(UnixSocket { listener: UnixListener::from_std(OwnedFd::from(socket).into())?, path: path.to_owned() })
    }

    /// The address of each of its clients, as Redis shows it.
    pub(super) fn client_address(&self) -> String {
        format!("{}:0", self.path)
    }

    /// Waits for the next client.
    pub(super) async fn accept(&self) -> io::Result<TcpStream> {
        net::from_unix(self.listener.accept().await?.0)
    }
}

impl Drop for UnixSocket {
    fn drop(&mut self) {
        // If this fails, the next start replaces the file.
        let _ = fs::remove_file(&self.path);
    }
}

fn socket() -> io::Result<Socket> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    Ok(socket)
}
