//! The admin port, which serves metrics, liveness and readiness checks, and the [console](super::console) over HTTP.
//!
//! # Contract
//! - It serves one request per connection. A node that has a `tls-port` also accepts TLS here, on the same port.
//! - It is protected like the client port: in protected mode without a password, requests from other machines are
//!   refused. If the default user has a password, `/metrics` requires a user who may run INFO, unless `metrics-auth` is
//!   off. `/healthz` and `/readyz` reveal only yes or no, and need no authentication.
//! - It serves at most [`CONNECTIONS_MAX`] connections, each for at most [`CONNECTION_MAX`]. Further connections wait.
//!
//! # Readiness
//! - While all nodes are ready, any one of them may stop. A node is therefore ready only if it serves clients and counts
//!   in every kind of quorum: for reads, for writes and for votes, in each ring that is in use.
//! - A node reports only its own shortfall. If it also reported those of its peers, one fault would take the whole
//!   cluster out of its load balancer.

use super::console::Console;
use super::http::{self, Origin, Response, plain};
use super::is_refused;
use crate::command::acl::users::Users;
use crate::command::observe::metrics;
use crate::command::{Server, table};
use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::domain::key::Partition;
use crate::domain::ring_config::Phase;
use crate::membership::view::View;
use crate::runtime::env::boxed;
use crate::runtime::env::net::{TcpListener, TcpStream};
use crate::runtime::tls::stream::Stream;
use crate::session::user::Rules;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue, WWW_AUTHENTICATE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The maximum number of open connections.
pub const CONNECTIONS_MAX: usize = 64;

/// The timeout for the TLS handshake, and separately for the request's headers.
pub const REQUEST_MAX: Duration = Duration::from_secs(5);

/// How long a connection may last.
pub const CONNECTION_MAX: Duration = Duration::from_secs(15);

/// The maximum size of a request's headers. A browser also sends the cookies of other programs on the same host.
const HEADER_BYTES_MAX: usize = 16 << 10;

/// The pause after a failure to accept a connection.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How much input is discarded after a response. Closing a socket with unread input would discard the response.
const IGNORED_BYTES_MAX: u64 = 8 << 20;

/// Serves this socket until the future is dropped, which closes every connection. `client_addresses` are those of `bind`.
pub async fn serve(listener: TcpListener, server: Arc<Server>, client_addresses: Vec<IpAddr>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let console = Arc::new(Console::new(server.clone(), client_addresses));
    let mut connections = JoinSet::new();
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let accepted = loop {
            tokio::select! {
                biased;
                Some(ended) = connections.join_next() => if let Err(error) = ended {
                    tracing::error!("a request on the admin port failed because of a bug in this node: {error}");
                },
                accepted = listener.accept() => break accepted,
            }
        };
        match accepted {
            Ok((stream, from)) => {
                let (server, console) = (server.clone(), console.clone());
                connections.spawn(boxed(async move {
                    if let Ok(Err(why)) = timeout(CONNECTION_MAX, serve_one(stream, from, &server, &console)).await {
                        tracing::debug!("a connection from {from} to the admin port failed: {why}");
                    }
                    drop(permit);
                }));
            }
            Err(why) => {
                tracing::warn!(
                    "the admin port cannot accept a connection: {why}; will retry; if there are too many open files, \
                     raise ulimit -n"
                );
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

async fn serve_one(stream: TcpStream, from: SocketAddr, server: &Arc<Server>, console: &Console) -> io::Result<()> {
    let local = stream.local_addr()?;
    let mut stream = match server.config.load().tls_port {
        0 => Stream::Plain(stream),
        _ => timeout(REQUEST_MAX, server.tls.accept_client_or_plain(stream)).await??,
    };
    let origin = Origin { from, local, is_tls: stream.is_tls() };
    let service =
        service_fn(|request| async move { Ok::<_, Infallible>(respond(request, origin, server, console).await) });
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(REQUEST_MAX)
        .max_buf_size(HEADER_BYTES_MAX)
        .keep_alive(false)
        .half_close(true)
        .title_case_headers(true)
        .serve_connection(TokioIo::new(&mut stream), service)
        .await;
    if !served.as_ref().is_err_and(hyper::Error::is_timeout) {
        stream.shutdown().await?;
        tokio::io::copy(&mut stream.take(IGNORED_BYTES_MAX), &mut tokio::io::sink()).await?;
    }
    served.map_err(io::Error::other)
}

async fn respond(request: Request<Incoming>, origin: Origin, server: &Arc<Server>, console: &Console) -> Response {
    let (config, path) = (server.config.load_full(), request.uri().path());
    if let Some(refusal) = guard(path, request.headers(), origin.from, &config, &server.users) {
        return refusal;
    }
    match path {
        "/metrics" | "/healthz" | "/readyz" if ![Method::GET, Method::HEAD].contains(request.method()) => {
            http::wrong_method("GET, HEAD")
        }
        "/metrics" => http::response(StatusCode::OK, metrics::CONTENT_TYPE, metrics::text(server)),
        "/healthz" => plain(StatusCode::OK, "ok"),
        "/readyz" => match unready(server, &config) {
            None => plain(StatusCode::OK, "ready"),
            Some(why) => plain(StatusCode::SERVICE_UNAVAILABLE, &why),
        },
        _ => console.respond(request, origin).await,
    }
}

/// The refusal of a request that protected mode or `metrics-auth` forbids.
fn guard(path: &str, headers: &HeaderMap, from: SocketAddr, config: &Config, users: &Users) -> Option<Response> {
    if is_refused(users, config, from) {
        let remedy = "protected mode: without requirepass, only requests from this machine are served; set \
                      requirepass; protected-mode no also lets anyone run commands at the addresses in bind";
        return Some(plain(StatusCode::FORBIDDEN, remedy));
    }
    let may_ask = |(name, password): (Vec<u8>, Vec<u8>)| {
        let info = table::table().named(b"info").map(|entry| entry.number);
        let allows = |rules: &Rules| rules.selectors.iter().any(|one| info.is_some_and(|info| one.allows(info, None)));
        users.log_in(&name, &password).is_some_and(|user| allows(&user.rules()))
    };
    let is_open = path != "/metrics" || !config.metrics_auth || users.default().rules().needs_no_password();
    if is_open || basic_login(headers).is_some_and(may_ask) {
        return None;
    }
    let remedy = "give the name and password of a user who may run INFO, or set metrics-auth no";
    let mut refusal = plain(StatusCode::UNAUTHORIZED, remedy);
    let challenge = HeaderValue::from_static("Basic realm=\"dynamis\", charset=\"UTF-8\"");
    refusal.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    Some(refusal)
}

/// The user name and password of HTTP's basic authentication.
fn basic_login(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let (scheme, credentials) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let credentials = STANDARD.decode(credentials.trim()).ok().filter(|_| scheme.eq_ignore_ascii_case("basic"))?;
    let colon = credentials.iter().position(|byte| *byte == b':')?;
    Some((credentials[..colon].to_vec(), credentials[colon + 1..].to_vec()))
}

/// The reason why the node is not ready. `config/haproxy.cfg` looks for "still serves", "lost data" and "maxclients".
fn unready(server: &Server, config: &Config) -> Option<String> {
    let (coordinator, view) = (&server.coordinator, server.coordinator.view());
    let is_crowded = server.clients.count() + server.sentinel_clients.count() >= config.maxclients as usize;
    let refusal = http::not_serving(server)
        .or(server.coordinator.membership().is_cut_off(&view).then_some("the node cannot reach a quorum"))
        .or(coordinator.replica().is_stalled().then_some("the disk has stalled"))
        .or(is_crowded.then_some("the number of clients has reached maxclients"));
    // No other node depends on a single one.
    if refusal.is_some() || coordinator.is_single_node() {
        return refusal.map(str::to_owned);
    }
    let shortfall =
        misses_reads(coordinator, &view).or(misses_writes(coordinator, &view)).or(misses_votes(coordinator));
    shortfall.map(|why| format!("{why}; it still serves clients, but do not stop another node"))
}

fn misses_reads(coordinator: &Coordinator, view: &View) -> Option<&'static str> {
    let replica = coordinator.replica();
    match () {
        () if replica.is_rebuilding() && replica.lost_slot_count() > 0 => {
            Some("the node has lost data, and the cluster is waiting for DYN.ACCEPTLOSS")
        }
        () if replica.is_rebuilding() => Some("the node is rebuilding lost data"),
        () if !established(view).contains(&(view.me as u16)) => Some("the node is joining or leaving the ring"),
        () => None,
    }
}

/// Disks tend to fill together. Once half of a node's peers refuse writes too, the cluster has few write quorums left to
/// protect, and its clients need all nodes to read and to delete.
fn misses_writes(coordinator: &Coordinator, view: &View) -> Option<&'static str> {
    let nodes = established(view);
    let is_writable = |at: &&u16| coordinator.membership().has_sound_disk(view.nodes[usize::from(**at)].id);
    (!coordinator.replica().is_writable() && 2 * nodes.iter().filter(is_writable).count() >= nodes.len())
        .then_some("the node's disk is full or has failed")
}

fn misses_votes(coordinator: &Coordinator) -> Option<&'static str> {
    if coordinator.participant.depends_on_peers() {
        return Some("the node is comparing its copies after a power failure");
    }
    let is_abstaining = coordinator.participant.is_abstaining();
    is_abstaining.then_some("the node has rebuilt lost data, and is waiting for earlier transactions to end")
}

/// The nodes of the oldest ring in use. Until a ring change ends, a new node is of no help to that ring's quorums.
fn established(view: &View) -> &[u16] {
    let ring = view.other.as_ref().filter(|_| view.phase == Phase::Switched).map_or(&view.ring, |older| &older.ring);
    ring.preference(Partition(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refusal(config: &Config, from: &str, path: &str, authorization: &str) -> Option<u16> {
        let headers = HeaderMap::from_iter([(AUTHORIZATION, authorization.parse().unwrap())]);
        let refusal = guard(path, &headers, from.parse().unwrap(), config, &Users::new(config));
        refusal.map(|refusal| refusal.status().as_u16())
    }

    #[test]
    fn admin_port_enforces_protected_mode_and_passwords() {
        let mut config = Config::default();
        assert_eq!(refusal(&config, "127.0.0.1:1", "/metrics", ""), None);
        assert_eq!(refusal(&config, "[::ffff:127.0.0.1]:1", "/metrics", ""), None);
        for path in ["/metrics", "/healthz", "/readyz", "/", "/commands"] {
            assert_eq!(refusal(&config, "10.0.0.1:1", path, ""), Some(403));
        }
        config.set("requirepass", "sesame").unwrap();
        assert_eq!(refusal(&config, "10.0.0.1:1", "/readyz", ""), None);
        for from in ["10.0.0.1:1", "127.0.0.1:1"] {
            // The logins are default:simsim, other:sesame and default:sesame.
            for wrong in ["", "Basic ZGVmYXVsdDpzaW1zaW0=", "Basic b3RoZXI6c2VzYW1l"] {
                assert_eq!(refusal(&config, from, "/metrics", wrong), Some(401));
            }
            assert_eq!(refusal(&config, from, "/metrics", "basic ZGVmYXVsdDpzZXNhbWU="), None);
        }
        config.set("requirepass", "").unwrap();
        config.set("protected-mode", "no").unwrap();
        assert_eq!(refusal(&config, "10.0.0.1:1", "/metrics", ""), None);
    }
}
