//! The Sentinel port, which serves the [Sentinel protocol](crate::command::sentinel).
//!
//! # Contract
//! - The port and its connections are closed while this node is loading or cut off. An error would not be enough,
//!   because several libraries try the next Sentinel only if they cannot connect.
//! - A node that has a `tls-port` also accepts TLS here, and requires it if `port` is 0.
//! - Protected mode refuses other machines if neither this port nor the default user has a password.
//! - Its clients count towards `maxclients`.

mod connection;
mod monitor;

use super::pause_after;
use crate::command::Server;
use crate::command::acl::users::Users;
use crate::command::sentinel::roster::Roster;
use crate::config::Config;
use crate::runtime::env::boxed;
use crate::runtime::env::net::{TcpListener, listen_at};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The pause after a failure to reopen the port.
const REOPEN_PAUSE: Duration = Duration::from_secs(1);

/// Acts as a Sentinel on these addresses until the future is dropped, which closes every connection.
pub async fn serve(addresses: Vec<SocketAddr>, server: Arc<Server>) {
    let requirepass = server.config.load().sentinel_password.clone();
    let users = Arc::new(Users::new(&Config { requirepass, ..Config::default() }));
    let (roster, mut ports) = (watch::Sender::new(Arc::default()), JoinSet::new());
    for address in addresses {
        let port = Port { server: server.clone(), users: users.clone(), roster: roster.subscribe() };
        ports.spawn(boxed(port.open_while_serving(address)));
    }
    tokio::join!(monitor::follow_nodes(&server, &roster), monitor::keep_ports_published(&server), ports.join_all());
}

/// The state that the connections of the port share.
#[derive(Clone)]
struct Port {
    server: Arc<Server>,
    users: Arc<Users>,
    /// The roster, which is empty while the port has to be closed.
    roster: watch::Receiver<Arc<Roster>>,
}

impl Port {
    async fn open_while_serving(self, address: SocketAddr) {
        let (mut roster, backlog) = (self.roster.clone(), self.server.config.load().tcp_backlog);
        while roster.wait_for(|roster| roster.serving().next().is_some()).await.is_ok() {
            match listen_at(address, backlog).await {
                Ok(listener) => tokio::select! {
                    biased;
                    _ = roster.wait_for(|roster| roster.serving().next().is_none()) => {}
                    () = self.accept(listener) => {}
                },
                Err(why) => {
                    tracing::warn!(
                        "cannot open the Sentinel port {address}: {why}; will retry; check what else uses it"
                    );
                    tokio::time::sleep(REOPEN_PAUSE).await;
                }
            }
        }
    }

    async fn accept(&self, listener: TcpListener) {
        let mut connections = JoinSet::new();
        loop {
            let accepted = listener.accept().await;
            while connections.try_join_next().is_some() {}
            match accepted {
                Ok((stream, from)) => drop(connections.spawn(boxed(self.clone().serve_client(stream, from)))),
                Err(why) => pause_after(why).await,
            }
        }
    }
}
