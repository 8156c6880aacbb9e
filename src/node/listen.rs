//! Opens the node's listening sockets. This happens first, because a port in use is the most common reason for a failed
//! start.

use super::error::StartError;
use crate::runtime::env::net::{TcpListener, listen_at, resolve};
use std::io::ErrorKind;

/// Listens at `port` on every host of `bind`, and fails if any of them fails, except those with a leading `-`. Port 0
/// lets the system choose, and `*` means every IPv4 address. Connections wait in the backlog until they are accepted.
pub async fn listen(bind: &[String], port: u16, backlog: u32) -> Result<Vec<TcpListener>, StartError> {
    let mut listeners = Vec::new();
    for host in bind {
        match listen_on(host.strip_prefix('-').unwrap_or(host), port, backlog).await {
            Ok(opened) => listeners.extend(opened),
            Err(why) if host.starts_with('-') => {
                tracing::info!("{why}; skipping this address, which is marked as optional")
            }
            Err(why) => return Err(StartError::Listen(why)),
        }
    }
    Ok(listeners)
}

/// Opens the listeners of one host.
async fn listen_on(host: &str, port: u16, backlog: u32) -> Result<Vec<TcpListener>, String> {
    let name = if host == "*" { "0.0.0.0" } else { host };
    let unresolved = |why| format!("the address {host} in bind or admin-bind cannot be resolved: {why}");
    let mut listeners = Vec::new();
    for address in resolve(name, port).await.map_err(unresolved)? {
        let opened = listen_at(address, backlog).await.map_err(|why| match why.kind() {
            ErrorKind::AddrInUse => format!(
                "{address} is in use by another program; stop it, or choose another port (port, cluster-view-port, \
                 cluster-port, admin-port, sentinel-port)"
            ),
            _ => format!("cannot listen on {address}: {why}"),
        })?;
        listeners.push(opened);
    }
    Ok(listeners)
}
