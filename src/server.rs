//! The server for clients: accepts connections, runs one task for each, and drains them when the node stops.
//!
//! # Contract
//! - [`ClientServer::open`] takes sockets that are already listening, so a port in use is detected before anything else
//!   starts.
//! - Each connection has one task ([`connection`]), whose memory is bounded ([`batch_limit`]).
//! - In protected mode without a password, clients on other machines are refused with an error that gives the remedy.
//! - On a TLS port a client counts as connected before its handshake, which may take up to [`HANDSHAKE_MAX`].
//! - [`ClientServer::stop`] accepts no new clients, gives running batches up to [`STOP_PATIENCE`] to finish, and then
//!   closes the remaining connections.
//!
//! The server knows nothing about commands; it passes requests to [`crate::command::run::batch`].

mod ended;
mod export;
mod http;
pub mod admin;
pub mod connection;
mod console;
mod reply_writer;
pub mod batch_limit;
mod progress;
pub mod unix_socket;

use crate::command::Server;
use crate::command::acl::users::Users;
use crate::config::Config;
use crate::resp::reply::Reply;
use crate::runtime::env::net::{self, Keepalive, TcpListener, TcpStream};
use crate::runtime::env::{wall_ms, yield_to_ready};
use crate::runtime::tls::stream::Stream;
use crate::session::PortKind;
use crate::session::client::Client;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use unix_socket::UnixSocket;

/// How long [`ClientServer::stop`] lets batches finish.
pub const STOP_PATIENCE: Duration = Duration::from_secs(5);

/// How long a client may take to agree on TLS.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// How often the log tells of clients with which that failed, at most.
const FAILURES_EVERY_MS: u64 = 1000;

/// How long the acceptor waits when the system has no socket left for the next client.
const REST: Duration = Duration::from_millis(100);

/// Redis's words to a client of another machine while there is no password; the remedies are this server's.
const PROTECTED: &str = "DENIED Redis is running in protected mode because protected mode is enabled and no password is set for the \
    default user. In this mode connections are only accepted from the loopback interface. If you want to connect from external \
    computers to Redis you may adopt one of the following solutions: 1) Just disable protected mode sending the command 'CONFIG \
    SET protected-mode no' from the loopback interface by connecting to Redis from the same host the server is running, however \
    MAKE SURE Redis is not publicly accessible from internet if you do so. Use CONFIG REWRITE to make this change permanent. 2) \
    Alternatively you can just disable the protected mode by editing the configuration file, and setting protected-mode = \"no\", \
    and then restarting the server. 3) If you started the server manually just for testing, restart it with the \
    '--protected-mode no' option. 4) Set up an authentication password: requirepass in the configuration file, or 'CONFIG SET \
    requirepass'. NOTE: You only need to do one of the above things in order for the server to start accepting connections from \
    the outside.";

/// Sockets where clients come in in one way.
pub struct Entrance {
    /// They listen already.
    pub listeners: Vec<TcpListener>,
    /// The Unix socket, if these clients may use one.
    pub unix_socket: Option<UnixSocket>,
    /// The manners clients are met with.
    pub port_kind: PortKind,
    /// Whether they have to speak TLS.
    pub is_tls: bool,
}

/// A server that accepts clients.
pub struct ClientServer {
    server: Arc<Server>,
    stopping: watch::Sender<bool>,
    inside: tokio::sync::Mutex<mpsc::Receiver<()>>,
}

impl ClientServer {
    /// Lets clients in at every one of these sockets.
    pub fn open(entrances: Vec<Entrance>, server: Arc<Server>) -> ClientServer {
        let (stopping, stop) = watch::channel(false);
        // Every task holds a sender; when the last is gone, so is the last connection.
        let (presence, inside) = mpsc::channel(1);
        let failure_told_ms = Arc::new(AtomicU64::new(0));
        for Entrance { listeners, unix_socket, port_kind, is_tls } in entrances {
            let acceptor = Acceptor {
                server: server.clone(),
                port_kind,
                is_tls,
                failure_told_ms: failure_told_ms.clone(),
                stop: stop.clone(),
                presence: presence.clone(),
            };
            for listener in listeners {
                tokio::spawn(acceptor.clone().accept_loop(listener));
            }
            if let Some(socket) = unix_socket {
                tokio::spawn(acceptor.accept_unix_loop(socket));
            }
        }
        ClientServer { server, stopping, inside: tokio::sync::Mutex::new(inside) }
    }

    /// Closes. Ends when the last connection has gone. Doing it twice is harmless.
    pub async fn stop(&self) {
        let mut inside = self.inside.lock().await;
        // Fails only when no task is left to hear it.
        let _ = self.stopping.send(true);
        // Whoever comes in after this look sees the watch.
        self.server.clients.all().iter().for_each(|client| client.drain());
        if tokio::time::timeout(STOP_PATIENCE, inside.recv()).await.is_err() {
            self.server.clients.all().iter().for_each(|client| client.kill());
            if tokio::time::timeout(STOP_PATIENCE, inside.recv()).await.is_err() {
                tracing::warn!("closing {} connections that did not finish in time", self.server.clients.count());
            }
        }
    }
}

/// Lets clients in at one listener.
#[derive(Clone)]
struct Acceptor {
    server: Arc<Server>,
    port_kind: PortKind,
    is_tls: bool,
    /// When the log last told of a client with which TLS failed, in Unix milliseconds.
    failure_told_ms: Arc<AtomicU64>,
    stop: watch::Receiver<bool>,
    presence: mpsc::Sender<()>,
}

impl Acceptor {
    async fn accept_loop(mut self, listener: TcpListener) {
        loop {
            let accepted = tokio::select! {
                biased;
                _ = self.stop.wait_for(|stopping| *stopping) => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, from)) => {
                    // Whoever has left by now goes first: the new client does not find it among those connected.
                    yield_to_ready().await;
                    self.accept_one(stream, from);
                }
                Err(why) => rest_after(why).await,
            }
        }
    }

    /// These clients are on this machine, so protected mode does not apply to them.
    async fn accept_unix_loop(mut self, socket: UnixSocket) {
        loop {
            let accepted = tokio::select! {
                biased;
                _ = self.stop.wait_for(|stopping| *stopping) => return,
                accepted = socket.accept() => accepted,
            };
            match accepted {
                Ok(stream) => {
                    yield_to_ready().await;
                    self.admit(stream, socket.client_address(), socket.client_address());
                }
                Err(why) => rest_after(why).await,
            }
        }
    }

    fn accept_one(&self, stream: TcpStream, from: SocketAddr) {
        let config = self.server.config.load();
        if let Err(why) = prepare(&stream, config.tcp_keepalive) {
            tracing::debug!("a connection from {from} closed immediately: {why}");
            return;
        }
        let local = stream.local_addr().map(|address| address.to_string()).unwrap_or_default();
        if is_refused(&self.server.users, &config, from) {
            self.server.stats.connections_refused.add(1);
            self.reject(stream, PROTECTED);
            return;
        }
        self.admit(stream, from.to_string(), local);
    }

    fn admit(&self, stream: TcpStream, from: String, local: String) {
        let Some(mut session) = connection::admit(&self.server, &stream, from, local) else {
            self.reject(stream, "ERR max number of clients reached");
            return;
        };
        session.port_kind = self.port_kind;
        session.cluster_session.is_tls = self.is_tls;
        let cluster_client = (self.port_kind == PortKind::ClusterView).then(|| self.server.cluster_maps.count_client());
        if cluster_client.is_some() {
            session.cluster_session.since = self.server.cluster_map().returned_slots().number();
        }
        let (server, stop, presence) = (self.server.clone(), self.stop.clone(), self.presence.clone());
        if !self.is_tls {
            tokio::spawn(async move {
                connection::serve(Stream::Plain(stream), session, server, stop).await;
                drop((presence, cluster_client));
            });
            return;
        }
        let acceptor = self.clone();
        tokio::spawn(async move {
            if let Some(stream) = acceptor.agree_on_tls(stream, &session.client.share()).await {
                connection::serve(stream, session, server, stop).await;
            }
            drop((presence, cluster_client));
        });
    }

    /// Tells a client why it is not let in; one that expects TLS could not read it. What the socket does not take at once is not
    /// sent.
    fn reject(&self, mut stream: TcpStream, why: &'static str) {
        if self.is_tls {
            return;
        }
        tokio::spawn(async move {
            let out = Reply::error(why).encoded(Default::default());
            let _ = tokio::time::timeout(REST, stream.write_all(&out)).await;
        });
    }

    /// Agrees on TLS with a client; `None` if that failed, of which the log tells.
    async fn agree_on_tls(&self, stream: TcpStream, client: &Client) -> Option<Stream> {
        let (mut stop, from) = (self.stop.clone(), &client.address);
        let agreed = tokio::select! {
            biased;
            agreed = tokio::time::timeout(HANDSHAKE_MAX, self.server.tls.accept_client(stream)) => agreed,
            () = client.killed() => return None,
            _ = stop.wait_for(|stopping| *stopping) => return None,
        };
        let why = match agreed {
            Ok(Ok(stream)) => return Some(stream),
            Ok(Err(why)) => why.to_string(),
            Err(_) => "the handshake timed out".to_owned(),
        };
        self.server.stats.connections_refused.add(1);
        let now_ms = wall_ms();
        // Anybody can cause this, as often as they like.
        match now_ms >= self.failure_told_ms.load(Ordering::Relaxed) + FAILURES_EVERY_MS {
            true => {
                self.failure_told_ms.store(now_ms, Ordering::Relaxed);
                tracing::warn!("TLS handshake with the client at {from} failed: {why}");
            }
            false => tracing::debug!("TLS handshake with the client at {from} failed: {why}"),
        }
        None
    }
}

async fn rest_after(why: io::Error) {
    tracing::warn!(
        "cannot accept a client connection: {why}; will retry; if there are too many open files, raise ulimit -n"
    );
    tokio::time::sleep(REST).await;
}

/// Whether protected mode refuses who comes from there.
fn is_refused(users: &Users, config: &Config, from: SocketAddr) -> bool {
    config.protected_mode && !net::is_loopback(from.ip()) && users.default().rules().needs_no_password()
}

/// Small replies must not wait for company, and vanished clients must be noticed.
fn prepare(stream: &TcpStream, keepalive_s: u64) -> io::Result<()> {
    stream.set_nodelay(true)?;
    if keepalive_s > 0 {
        let every = Duration::from_secs(keepalive_s);
        let keepalive = Keepalive { idle: every, interval: every / 3 + REST, probes: Some(3), user_timeout: None };
        // A client whose end goes unnoticed is better than none.
        if let Err(why) = net::watch(stream, keepalive) {
            tracing::debug!("could not enable TCP keepalive on a connection: {why}");
        }
    }
    Ok(())
}
