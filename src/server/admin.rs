//! The admin port: serves metrics, liveness and readiness over HTTP.
//!
//! # Contract
//! - It serves `GET` and `HEAD` for `/metrics`, `/healthz` and `/readyz`, with one request per connection.
//! - It is protected like the client port: in protected mode without a password, requests from other machines are
//!   refused. If the default user has a password, `/metrics` requires a user who may run INFO, unless `metrics-auth` is
//!   off. The other two paths reveal only yes or no, and need no authentication.
//! - It serves at most [`CONNECTIONS_MAX`] connections, each for at most [`CONNECTION_MAX`], with a request of at most
//!   [`request::BYTES_MAX`]. Further connections wait.

pub mod request;

use super::is_refused;
use crate::command::acl::users::Users;
use crate::command::observe::metrics;
use crate::command::observe::metrics::Format;
use crate::command::{Server, table};
use crate::config::Config;
use crate::runtime::env::boxed;
use crate::runtime::env::net::{TcpListener, TcpStream};
use crate::session::user::Rules;
use request::{Refusal, Request};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How many are answered at a time.
pub const CONNECTIONS_MAX: usize = 16;

/// How long a request may take to come.
pub const REQUEST_MAX: Duration = Duration::from_secs(5);

/// How long a connection may last.
pub const CONNECTION_MAX: Duration = Duration::from_secs(15);

/// The pause after the system refused to accept.
const REST: Duration = Duration::from_millis(100);

/// What is read and thrown away after an answer, so that the answer is not lost with it.
const IGNORED_BYTES_MAX: usize = 64 << 10;

const PLAIN: &str = "text/plain; charset=utf-8";

/// An answer.
#[derive(Debug, PartialEq, Eq)]
struct Response {
    status: &'static str,
    content_type: &'static str,
    /// A line of the head beside the usual ones, with its end.
    header: &'static str,
    body: String,
}

impl Response {
    fn plain(status: &'static str, text: impl Into<String>) -> Response {
        Response { status, content_type: PLAIN, header: "", body: text.into() + "\n" }
    }

    /// The bytes to send; a HEAD has no body, but its length.
    fn encode(&self, has_body: bool) -> String {
        let Response { status, content_type, header, body } = self;
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {content_type}\r\nContent-Length: {}\r\nCache-Control: no-store\r\n{header}\
             Connection: close\r\n\r\n{}",
            body.len(),
            if has_body { body } else { "" }
        )
    }
}

/// Answers at this socket, for ever; dropped, it closes every connection.
pub async fn serve(listener: TcpListener, server: Arc<Server>) {
    let places = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = JoinSet::new();
    while let Ok(place) = places.clone().acquire_owned().await {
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
                let server = server.clone();
                connections.spawn(boxed(async move {
                    // Whoever is too slow, or has gone, asks again.
                    let _ = timeout(CONNECTION_MAX, converse(stream, from, &server)).await;
                    drop(place);
                }));
            }
            Err(why) => {
                tracing::warn!(
                    "the admin port cannot accept a connection: {why}; will retry; if there are too many open files, \
                     raise ulimit -n"
                );
                tokio::time::sleep(REST).await;
            }
        }
    }
}

async fn converse(mut stream: TcpStream, from: SocketAddr, server: &Arc<Server>) -> io::Result<()> {
    let mut head = Vec::new();
    let read = timeout(REQUEST_MAX, request::read(&mut stream, &mut head)).await;
    let asked = match read {
        Ok(Ok(())) => request::parse(&head),
        Ok(Err(refusal)) => Err(refusal),
        Err(_) => Err(Refusal::Late),
    };
    let (answer, has_body) = match &asked {
        Ok(request) => (answer(request, from, server), !request.is_head),
        Err(Refusal::Gone) => return Ok(()),
        Err(refusal) => {
            let header = if *refusal == Refusal::Method { "Allow: GET, HEAD\r\n" } else { "" };
            (Response { header, ..Response::plain(refusal.status(), refusal.to_string()) }, true)
        }
    };
    stream.write_all(answer.encode(has_body).as_bytes()).await?;
    stream.shutdown().await?;
    let mut ignored = [0; 1024];
    for _ in 0..IGNORED_BYTES_MAX / ignored.len() {
        if stream.read(&mut ignored).await? == 0 {
            break;
        }
    }
    Ok(())
}

fn answer(request: &Request<'_>, from: SocketAddr, server: &Arc<Server>) -> Response {
    let config = server.config.load();
    if let Some(refusal) = guard(request, from, &config, &server.users) {
        return refusal;
    }
    match request.path {
        "/metrics" => {
            let format = if request.takes_openmetrics { Format::OpenMetrics } else { Format::Text };
            let body = metrics::render(server, format);
            Response { status: "200 OK", content_type: format.content_type(), header: "", body }
        }
        "/healthz" => Response::plain("200 OK", "ok"),
        "/readyz" => match unready(server, &config) {
            None => Response::plain("200 OK", "ready"),
            Some(why) => Response::plain("503 Service Unavailable", why),
        },
        _ => Response::plain("404 Not Found", "the available paths are /metrics, /healthz and /readyz"),
    }
}

/// Why this one is not answered, if so.
fn guard(request: &Request<'_>, from: SocketAddr, config: &Config, users: &Users) -> Option<Response> {
    if is_refused(users, config, from) {
        let remedy = "protected mode: without requirepass, only requests from this machine are served; set requirepass, or set \
             protected-mode no";
        return Some(Response::plain("403 Forbidden", remedy));
    }
    let may_ask = |(name, password): (Vec<u8>, Vec<u8>)| {
        let info = table::table().named(b"info").map(|entry| entry.number);
        let allows = |rules: &Rules| rules.selectors.iter().any(|one| info.is_some_and(|info| one.allows(info, None)));
        users.log_in(&name, &password).is_some_and(|user| allows(&user.rules()))
    };
    let is_open = request.path != "/metrics" || !config.metrics_auth || users.default().rules().needs_no_password();
    if is_open || request.login().is_some_and(may_ask) {
        return None;
    }
    let answer = Response::plain(
        "401 Unauthorized",
        "give the name and password of a user who may run INFO, or set metrics-auth no",
    );
    Some(Response { header: "WWW-Authenticate: Basic realm=\"dynamis\", charset=\"UTF-8\"\r\n", ..answer })
}

/// Why a client that comes now would not be served; none: it would be.
fn unready(server: &Server, config: &Config) -> Option<&'static str> {
    if server.is_stopping() {
        Some("the node is stopping")
    } else if server.is_loading() {
        Some("the node is looking for its cluster")
    } else if server.clients.count() >= config.maxclients as usize {
        Some("the number of clients has reached maxclients")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The status with which one is turned away who comes from there; none: he is answered.
    fn turned_away(config: &Config, from: &str, head: &str) -> Option<&'static str> {
        let head = format!("{head}\r\nHost: a\r\n\r\n");
        let request = request::parse(head.as_bytes()).unwrap();
        guard(&request, from.parse().unwrap(), config, &Users::new(config)).map(|answer| answer.status)
    }

    #[test]
    fn it_is_guarded_as_clients_are() {
        let mut config = Config::default();
        let metrics = "GET /metrics HTTP/1.1";
        assert_eq!(turned_away(&config, "127.0.0.1:1", metrics), None);
        assert_eq!(turned_away(&config, "[::ffff:127.0.0.1]:1", metrics), None);
        for path in ["/metrics", "/healthz", "/readyz", "/"] {
            assert_eq!(turned_away(&config, "10.0.0.1:1", &format!("GET {path} HTTP/1.1")), Some("403 Forbidden"));
        }
        config.set("requirepass", "sesame").unwrap();
        assert_eq!(turned_away(&config, "10.0.0.1:1", "GET /readyz HTTP/1.1"), None);
        for from in ["10.0.0.1:1", "127.0.0.1:1"] {
            assert_eq!(turned_away(&config, from, metrics), Some("401 Unauthorized"));
            // default:simsim, other:sesame, default:sesame
            for wrong in ["ZGVmYXVsdDpzaW1zaW0=", "b3RoZXI6c2VzYW1l"] {
                let head = format!("{metrics}\r\nAuthorization: Basic {wrong}");
                assert_eq!(turned_away(&config, from, &head), Some("401 Unauthorized"));
            }
            let head = format!("{metrics}\r\nauthorization: basic ZGVmYXVsdDpzZXNhbWU=");
            assert_eq!(turned_away(&config, from, &head), None);
        }
        config.set("requirepass", "").unwrap();
        config.set("protected-mode", "no").unwrap();
        assert_eq!(turned_away(&config, "10.0.0.1:1", metrics), None);
    }

    #[test]
    fn a_head_has_the_length_and_no_body() {
        let answer = Response::plain("200 OK", "ok");
        let (whole, head) = (answer.encode(true), answer.encode(false));
        assert!(whole.contains("Content-Length: 3\r\n") && whole.ends_with("\r\n\r\nok\n"), "{whole}");
        assert_eq!(whole.strip_suffix("ok\n"), Some(&*head));
    }
}
