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
//!
//! # Waits
//! - A connection waits for a request until `timeout`. Keepalive detects a vanished client, and `CLIENT KILL` or a
//!   shutdown ends any wait for the socket.
//! - A client that holds memory which other requests need is disconnected after 10 s in which it moves less than 1 MiB.
//! - `admin-port` serves 64 connections at a time, each for 15 s, of which its request may take 5 s. The console runs
//!   16 requests at a time, and refuses others with status 503.

mod backlog;
mod dismissal;
mod ended;
mod export;
mod http;
pub mod admin;
pub mod connection;
mod console;
mod reply_writer;
pub mod batch_limit;
mod progress;
pub mod sentinel;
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

/// The timeout for a client's TLS handshake.
pub const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// The minimum interval between warnings about failed TLS handshakes.
const FAILURES_EVERY_MS: u64 = 1000;

/// The pause after `accept` fails, which usually means that file descriptors have run out.
const SHORT_PAUSE: Duration = Duration::from_millis(100);

/// Redis's error for a remote client in protected mode, with its remedies adapted to Dynamis.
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

const TOO_MANY_CLIENTS: &str = "ERR max number of clients reached";

/// A group of client sockets with the same port kind and TLS setting.
pub struct Entrance {
    /// The TCP sockets, which are already listening.
    pub listeners: Vec<TcpListener>,
    /// The Unix socket, if these clients may use one.
    pub unix_socket: Option<UnixSocket>,
    /// Whether this is the plain port or the cluster view.
    pub port_kind: PortKind,
    /// Whether clients must use TLS.
    pub is_tls: bool,
}

/// A server that accepts clients.
pub struct ClientServer {
    server: Arc<Server>,
    refusing: watch::Sender<bool>,
    stopping: watch::Sender<bool>,
    tasks_ended: tokio::sync::Mutex<mpsc::Receiver<()>>,
}

impl ClientServer {
    /// Starts accepting clients on all of these sockets.
    pub fn open(entrances: Vec<Entrance>, server: Arc<Server>) -> ClientServer {
        let ((refusing, refuse), (stopping, stop)) = (watch::channel(false), watch::channel(false));
        // Every task holds a sender, so the channel closes when the last connection has ended.
        let (presence, tasks_ended) = mpsc::channel(1);
        let failure_logged_ms = Arc::new(AtomicU64::new(0));
        for Entrance { listeners, unix_socket, port_kind, is_tls } in entrances {
            let acceptor = Acceptor {
                server: server.clone(),
                port_kind,
                is_tls,
                failure_logged_ms: failure_logged_ms.clone(),
                refuse: refuse.clone(),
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
        ClientServer { server, refusing, stopping, tasks_ended: tokio::sync::Mutex::new(tasks_ended) }
    }

    /// Stops accepting clients, and serves the connected ones until they have left or `limit` has passed.
    pub async fn linger(&self, limit: Duration) {
        self.refusing.send_replace(true);
        let _ = tokio::time::timeout(limit, self.tasks_ended.lock().await.recv()).await;
    }

    /// Stops accepting clients, and waits for the connections to close. It is safe to call this twice.
    pub async fn stop(&self) {
        let mut tasks_ended = self.tasks_ended.lock().await;
        self.refusing.send_replace(true);
        self.stopping.send_replace(true);
        // A client that is missing from this list sees `stopping` when its task starts.
        self.server.clients.all().iter().for_each(|client| client.drain());
        if tokio::time::timeout(STOP_PATIENCE, tasks_ended.recv()).await.is_err() {
            self.server.clients.all().iter().for_each(|client| client.kill());
            if tokio::time::timeout(STOP_PATIENCE, tasks_ended.recv()).await.is_err() {
                tracing::warn!("closing {} connections that did not finish in time", self.server.clients.count());
            }
        }
    }
}

/// Accepts clients on one listener.
#[derive(Clone)]
struct Acceptor {
    server: Arc<Server>,
    port_kind: PortKind,
    is_tls: bool,
    /// When a failed TLS handshake was last logged as a warning, in Unix milliseconds.
    failure_logged_ms: Arc<AtomicU64>,
    refuse: watch::Receiver<bool>,
    stop: watch::Receiver<bool>,
    presence: mpsc::Sender<()>,
}

impl Acceptor {
    async fn accept_loop(mut self, listener: TcpListener) {
        loop {
            let accepted = tokio::select! {
                biased;
                _ = self.refuse.wait_for(|refusing| *refusing) => return,
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, from)) => {
                    // Process pending disconnects first, so that the new client does not see them as connected.
                    yield_to_ready().await;
                    self.accept_one(stream, from);
                }
                Err(why) => pause_after(why).await,
            }
        }
    }

    /// These clients are on this machine, so protected mode does not apply to them.
    async fn accept_unix_loop(mut self, socket: UnixSocket) {
        loop {
            let accepted = tokio::select! {
                biased;
                _ = self.refuse.wait_for(|refusing| *refusing) => return,
                accepted = socket.accept() => accepted,
            };
            match accepted {
                Ok(stream) => {
                    yield_to_ready().await;
                    self.admit(stream, socket.client_address(), socket.client_address());
                }
                Err(why) => pause_after(why).await,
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
            self.reject(stream, TOO_MANY_CLIENTS);
            return;
        };
        session.port_kind = self.port_kind;
        session.cluster_session.is_tls = self.is_tls;
        let cluster_client = (self.port_kind == PortKind::ClusterView).then(|| self.server.cluster_maps.count_client());
        if cluster_client.is_some() {
            session.client.uses_cluster_view.store(true, Ordering::Relaxed);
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
            if let Some(stream) = acceptor.tls_handshake(stream, &session.client.share()).await {
                connection::serve(stream, session, server, stop).await;
            }
            drop((presence, cluster_client));
        });
    }

    /// Makes a brief attempt to send an error to a rejected client. A TLS client gets none, because it could not read
    /// plain text.
    fn reject(&self, mut stream: TcpStream, why: &'static str) {
        if self.is_tls {
            return;
        }
        tokio::spawn(async move {
            let out = Reply::error(why).encoded(Default::default());
            let _ = tokio::time::timeout(SHORT_PAUSE, stream.write_all(&out)).await;
        });
    }

    /// Performs the TLS handshake with a client. A failure is logged and returns `None`.
    async fn tls_handshake(&self, stream: TcpStream, client: &Client) -> Option<Stream> {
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
        // Limit the rate of warnings, because any host could otherwise flood the log.
        match now_ms >= self.failure_logged_ms.load(Ordering::Relaxed) + FAILURES_EVERY_MS {
            true => {
                self.failure_logged_ms.store(now_ms, Ordering::Relaxed);
                tracing::warn!("TLS handshake with the client at {from} failed: {why}");
            }
            false => tracing::debug!("TLS handshake with the client at {from} failed: {why}"),
        }
        None
    }
}

async fn pause_after(why: io::Error) {
    tracing::warn!(
        "cannot accept a client connection: {why}; will retry; if there are too many open files, raise ulimit -n"
    );
    tokio::time::sleep(SHORT_PAUSE).await;
}

/// Whether protected mode refuses a client from this address.
fn is_refused(users: &Users, config: &Config, from: SocketAddr) -> bool {
    config.protected_mode && !net::is_loopback(from.ip()) && users.default().rules().needs_no_password()
}

/// Disables Nagle's algorithm so that small replies are not delayed, and enables keepalive to detect dead clients.
fn prepare(stream: &TcpStream, keepalive_s: u64) -> io::Result<()> {
    stream.set_nodelay(true)?;
    if keepalive_s > 0 {
        let every = Duration::from_secs(keepalive_s);
        let keepalive =
            Keepalive { idle: every, interval: every / 3 + SHORT_PAUSE, probes: Some(3), user_timeout: None };
        // Serving the client without keepalive is better than rejecting it.
        if let Err(why) = net::watch(stream, keepalive) {
            tracing::debug!("could not enable TCP keepalive on a connection: {why}");
        }
    }
    Ok(())
}
