//! systemd's notification protocol: reports this node's status to the service manager, over the socket named by
//! `NOTIFY_SOCKET`.
//!
//! Nothing is sent if that variable is not set, and a failed notification never stops the node from serving.

use std::ffi::OsStr;
use std::io;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};

/// The ports are open, but clients are not served yet. This counts as ready, because this node may be waiting for
/// another node that systemd starts only afterwards.
pub const SEEKING: &str = "READY=1\nSTATUS=looking for its cluster; clients get LOADING";

/// Clients are served.
pub const SERVING: &str = "READY=1\nSTATUS=serving clients";

/// The node is shutting down.
pub const STOPPING: &str = "STOPPING=1\nSTATUS=stopping";

/// Sends a status to the service manager, if there is one.
pub fn report(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(why) = send(socket.as_bytes(), state) {
        tracing::warn!("could not report this node's status to systemd: {why}");
    }
}

fn send(socket: &[u8], state: &str) -> io::Result<()> {
    let address = match socket.strip_prefix(b"@") {
        #[cfg(target_os = "linux")]
        Some(name) => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(OsStr::from_bytes(socket))?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    #[test]
    fn status_reaches_path_and_abstract_sockets() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("notify");
        let name = format!("dynamis-test-{}", std::process::id());
        let sockets = [
            (path.as_os_str().as_bytes().to_vec(), UnixDatagram::bind(&path)),
            (format!("@{name}").into_bytes(), UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap())),
        ];
        for (named, socket) in sockets {
            send(&named, SERVING).unwrap();
            let mut heard = [0; 100];
            let bytes = socket.unwrap().recv(&mut heard).unwrap();
            assert_eq!(&heard[..bytes], SERVING.as_bytes());
        }
        assert!(send(dir.path().join("nobody").as_os_str().as_bytes(), SERVING).is_err());
    }
}
