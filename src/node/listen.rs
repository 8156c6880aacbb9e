//! Opens the node's listening sockets. This happens first, because a port in use is the most common reason for a failed
//! start.

use crate::runtime::env::net::{TcpListener, listen_at, resolve};
use std::io;
use std::net::SocketAddr;

/// Why a port cannot be listened on.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    #[error("the address {host} in bind or admin-bind cannot be resolved: {why}")]
    Unresolved { host: String, why: io::Error },
    #[error(
        "{address} is in use by another program; stop it, or choose another port (port, cluster-view-port, cluster-port, admin-port, sentinel-port)"
    )]
    InUse { address: SocketAddr },
    #[error(
        "cannot listen on unixsocket {path}: {why}; choose an unused path in a directory that the node may write to"
    )]
    Unix { path: String, why: io::Error },
    /// Listening failed for another reason.
    #[error("cannot listen on {address}: {why}")]
    Refused { address: SocketAddr, why: io::Error },
}

/// Listens at `port` on every host of `bind`, and fails if any of them fails, except those with a leading `-`. Port 0
/// lets the system choose, and `*` means every IPv4 address. Connections wait in the backlog until they are accepted.
pub async fn listen(bind: &[String], port: u16, backlog: u32) -> Result<Vec<TcpListener>, ListenError> {
    let mut listeners = Vec::new();
    for host in bind {
        match listen_on(host.strip_prefix('-').unwrap_or(host), port, backlog).await {
            Ok(opened) => listeners.extend(opened),
            Err(why) if host.starts_with('-') => {
                tracing::info!("{why}; skipping this address, which is marked as optional")
            }
            Err(why) => return Err(why),
        }
    }
    Ok(listeners)
}

/// Opens the listeners of one host.
async fn listen_on(host: &str, port: u16, backlog: u32) -> Result<Vec<TcpListener>, ListenError> {
    let name = if host == "*" { "0.0.0.0" } else { host };
    let unresolved = |why| ListenError::Unresolved { host: host.to_string(), why };
    let mut listeners = Vec::new();
    for address in resolve(name, port).await.map_err(unresolved)? {
        let opened = listen_at(address, backlog).await.map_err(|why| match why.kind() {
            io::ErrorKind::AddrInUse => ListenError::InUse { address },
            _ => ListenError::Refused { address, why },
        })?;
        listeners.push(opened);
    }
    Ok(listeners)
}
