//! The web console: a page that is embedded in the binary, and the route through which it runs commands.
//!
//! The page is a Redis client. It sends RESP to `POST /commands`, and the node serves each such request as a new client
//! connection, so the console can do exactly what its user can do with `redis-cli`. The page logs in with `HELLO` at the
//! start of each request. There are no cookies and no sessions.
//!
//! The request is written to one end of a socket pair, and the other end is served like any client's connection. The
//! console therefore has no path of its own around ACLs, memory budgets, `CLIENT PAUSE` or `maxclients`.
//!
//! # Other machines
//! An operator sets `admin-bind` for a scraper, and does not expect it to open the data. Without a password, the console
//! therefore runs commands for another machine only at an address on which clients are served too.
//!
//! # Other websites
//! Two checks keep other websites from using the operator's browser to reach the node, whether or not a password is set.
//! - **DNS rebinding:** a website can point its own name at this node, and the browser then treats the node as part of
//!   that site. Such a request still has the site's name in `Host`, so only known names and IP addresses are accepted.
//! - **Cross-site requests:** commands must have a content type that a browser sends to another origin only after a
//!   CORS preflight, which this server never approves. Their `Origin` and `Sec-Fetch-Site` must not be foreign either.

use super::connection;
use super::http::{self, Origin, Response, plain};
use crate::command::Server;
use crate::config::Config;
use crate::runtime::env::{net, spawn};
use crate::runtime::tls::stream::Stream;
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderName, HeaderValue, ORIGIN};
use hyper::http::uri::Authority;
use hyper::{Method, Request, StatusCode};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

/// The maximum number of requests to `/commands` that run at once. It leaves connections free for probes and metrics.
const RUNNING_MAX: usize = 16;

/// The maximum size of a request's commands.
const REQUEST_BYTES_MAX: usize = 4 << 20;

/// The maximum size of their replies.
const REPLY_BYTES_MAX: usize = 8 << 20;

/// How long the commands may take.
const RUN_MAX: Duration = Duration::from_secs(10);

/// The content type of requests and replies in RESP.
const RESP: &str = "application/x-resp";

/// The page may load only its own files, and cannot turn a string into markup or code.
const SECURITY_HEADERS: [(&str, &str); 4] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
    ("referrer-policy", "same-origin"),
];

macro_rules! embedded {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("console/page/", $name)))),*] };
}

/// The files of the page, by name.
const FILES: &[(&str, &str)] = embedded![
    "index.html",
    "icon.svg",
    "style.css",
    "bytes.js",
    "chart.js",
    "client.js",
    "cluster.js",
    "dom.js",
    "format.js",
    "health.js",
    "key.js",
    "keys.js",
    "login.js",
    "main.js",
    "nodes.js",
    "pages.js",
    "replicas.js",
    "resp.js",
    "ring.js",
    "ring-drawing.js",
    "siblings.js",
    "value.js",
    "work.js",
];

/// The console of one listener.
pub struct Console {
    server: Arc<Server>,
    /// The addresses of `bind`.
    client_addresses: Vec<IpAddr>,
    running: Semaphore,
}

impl Console {
    pub fn new(server: Arc<Server>, client_addresses: Vec<IpAddr>) -> Console {
        Console { server, client_addresses, running: Semaphore::new(RUNNING_MAX) }
    }

    /// Serves a request that protected mode has allowed.
    pub async fn respond(&self, request: Request<Incoming>, origin: Origin) -> Response {
        let mut response = self.route(request, origin).await;
        let header = |(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value));
        response.headers_mut().extend(SECURITY_HEADERS.map(header));
        response
    }

    async fn route(&self, request: Request<Incoming>, origin: Origin) -> Response {
        let (config, view) = (self.server.config.load_full(), self.server.coordinator.view());
        let name = request.uri().path().trim_start_matches('/');
        let file = FILES.iter().find(|(file, _)| *file == if name.is_empty() { "index.html" } else { name });
        if file.is_none() && name != "commands" {
            return plain(
                StatusCode::NOT_FOUND,
                "the available paths are / (the console), /metrics, /healthz and /readyz",
            );
        }
        if let Err(why) = check_request(request.headers(), origin.is_tls, &config, &view.own().host) {
            return plain(StatusCode::FORBIDDEN, why);
        }
        match (file, request.method()) {
            (Some((name, text)), &Method::GET | &Method::HEAD) => {
                http::response(StatusCode::OK, media_type(name), *text)
            }
            (Some(_), _) => http::wrong_method("GET, HEAD"),
            (None, &Method::POST) => self.run_commands(request, origin).await,
            (None, _) => http::wrong_method("POST"),
        }
    }

    async fn run_commands(&self, request: Request<Incoming>, origin: Origin) -> Response {
        if let Err(why) = check_same_origin(request.headers()) {
            return plain(StatusCode::FORBIDDEN, why);
        }
        if self.server.users.default().rules().needs_no_password()
            && !may_reach_clients_port(origin, &self.client_addresses)
        {
            let why = "without a password, the console runs commands for other machines only at an address in bind; \
                       nothing was run; set requirepass";
            return plain(StatusCode::FORBIDDEN, why);
        }
        let Ok(_running) = self.running.try_acquire() else {
            return plain(StatusCode::SERVICE_UNAVAILABLE, "the console is busy; nothing was run; retry in a moment");
        };
        run_as_client(&self.server, request.into_body(), origin).await
    }
}

/// Whether a request comes from this machine, or has arrived at one of the addresses on which clients are served.
fn may_reach_clients_port(origin: Origin, client_addresses: &[IpAddr]) -> bool {
    let local = origin.local.ip().to_canonical();
    let covers = |bound: &IpAddr| *bound == local || (bound.is_unspecified() && bound.is_ipv4() == local.is_ipv4());
    net::is_loopback(origin.from.ip()) || client_addresses.iter().any(covers)
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit_once('.') {
        Some((_, "html")) => "text/html; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    }
}

/// Checks any request to the console. `own_host` is the name under which other nodes reach this one.
fn check_request(headers: &HeaderMap, is_tls: bool, config: &Config, own_host: &str) -> Result<(), &'static str> {
    if !config.console {
        return Err("the console is turned off; set console yes to turn it on");
    }
    if !is_tls && !config.has_plain_port() {
        return Err("this node accepts only clients that use TLS; open the console with https://");
    }
    let authority = headers.get(HOST).and_then(|host| Authority::try_from(host.as_bytes()).ok());
    let host = authority.as_ref().map_or("", Authority::host);
    let mut names = ["localhost", own_host].into_iter().chain(config.console_hosts.split_whitespace());
    let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
    match is_address || names.any(|name| !host.is_empty() && name.eq_ignore_ascii_case(host)) {
        true => Ok(()),
        false => Err("the console is not served under this host name; use the node's IP address, or add the name to \
                      console-hosts"),
    }
}

/// Checks that a request with commands comes from the console's own page, or from a program that is not a browser.
fn check_same_origin(headers: &HeaderMap) -> Result<(), &'static str> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    // A proxy may terminate TLS, so the scheme is not compared.
    let is_own = |origin: &str| origin.split_once("://").is_some_and(|(_, host)| Some(host) == text(HOST.as_str()));
    if !text(ORIGIN.as_str()).is_none_or(is_own) || text("sec-fetch-site").is_some_and(|site| site != "same-origin") {
        return Err(
            "the request comes from another site; nothing was run; a proxy must pass the Host header unchanged",
        );
    }
    match text(CONTENT_TYPE.as_str()) {
        Some(RESP) => Ok(()),
        _ => Err("the content type must be application/x-resp; nothing was run"),
    }
}

/// Runs the commands in `body`, which must end with `QUIT`, and responds with all replies.
async fn run_as_client(server: &Arc<Server>, body: Incoming, origin: Origin) -> Response {
    if let Some(why) = http::not_serving(server) {
        return plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{why}; nothing was run"));
    }
    let Ok(commands) = Limited::new(body, REQUEST_BYTES_MAX).collect().await else {
        let why = format!("the request is incomplete or exceeds {} MiB; nothing was run", REQUEST_BYTES_MAX >> 20);
        return plain(StatusCode::PAYLOAD_TOO_LARGE, &why);
    };
    let socket = match connect(server, origin) {
        Ok(socket) => socket,
        Err(why) => return plain(StatusCode::SERVICE_UNAVAILABLE, &format!("{why}; nothing was run")),
    };
    let (status, why) = match timeout(RUN_MAX, exchange(socket, &commands.to_bytes())).await {
        Ok(replies) if replies.len() <= REPLY_BYTES_MAX => return http::response(StatusCode::OK, RESP, replies),
        Ok(_) => (StatusCode::INSUFFICIENT_STORAGE, format!("the replies exceed {} MiB", REPLY_BYTES_MAX >> 20)),
        Err(_) => (StatusCode::GATEWAY_TIMEOUT, format!("the commands took more than {} seconds", RUN_MAX.as_secs())),
    };
    plain(status, &format!("{why}; a write among the commands may have taken effect"))
}

/// Opens a client connection that has the browser's address.
fn connect(server: &Arc<Server>, origin: Origin) -> io::Result<UnixStream> {
    let (socket, served) = UnixStream::pair()?;
    let served = net::from_unix(served)?;
    let session = connection::admit(server, &served, origin.from.to_string(), origin.local.to_string());
    let session = session.ok_or_else(|| io::Error::other("the number of clients has reached maxclients"))?;
    let server = server.clone();
    // A separate task keeps a command from being cancelled halfway when the browser disconnects.
    spawn(async move {
        let (_running, stop) = watch::channel(false);
        connection::serve(Stream::Plain(served), session, server, stop).await;
    });
    Ok(socket)
}

/// Returns what the node sent until it closed the connection, and at most one byte more than is allowed.
async fn exchange(mut socket: UnixStream, commands: &[u8]) -> Vec<u8> {
    let (reader, mut writer) = socket.split();
    let (mut reader, mut replies) = (reader.take(REPLY_BYTES_MAX as u64 + 1), Vec::new());
    let write = async {
        // After a protocol error, the node closes the connection early. Its reply says why.
        let _ = writer.write_all(commands).await;
        std::future::pending().await
    };
    tokio::select! {
        _ = reader.read_to_end(&mut replies) => {}
        () = write => {}
    }
    replies
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(fields: &[(&'static str, &str)]) -> HeaderMap {
        fields.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn only_addresses_and_known_names_are_accepted() {
        let mut config = Config::default();
        config.set("console-hosts", "db.example.com other").unwrap();
        let accepts = |host| check_request(&headers(&[("host", host)]), false, &config, "node-1").is_ok();
        for host in ["127.0.0.1:9121", "[::1]:9121", "10.0.0.1", "LOCALHOST:1", "node-1:9121", "db.example.com"] {
            assert!(accepts(host), "{host}");
        }
        for host in ["", "example.com", "localhost.example.com", "127.0.0.1.example.com:9121", "x.db.example.com"] {
            assert!(!accepts(host), "{host}");
        }
        assert!(check_request(&HeaderMap::new(), false, &config, "").is_err());
    }

    #[test]
    fn another_machine_needs_an_address_in_bind() {
        let may_reach = |from: &str, bind: &str| {
            let origin = Origin { from: from.parse().unwrap(), local: "10.0.0.1:9121".parse().unwrap(), is_tls: false };
            may_reach_clients_port(origin, &[bind.parse().unwrap()])
        };
        assert!(may_reach("127.0.0.1:1", "127.0.0.1"));
        let binds = ["10.0.0.1", "0.0.0.0", "127.0.0.1", "10.1.0.1", "::"];
        assert_eq!(binds.map(|bind| may_reach("10.0.0.2:1", bind)), [true, true, false, false, false]);
    }

    #[test]
    fn commands_from_another_origin_are_refused() {
        let accepts = |more: &[(&'static str, &str)]| {
            let mut all = headers(&[("host", "localhost:9121"), ("content-type", RESP)]);
            all.extend(headers(more));
            check_same_origin(&all).is_ok()
        };
        assert!(accepts(&[]) && accepts(&[("origin", "https://localhost:9121"), ("sec-fetch-site", "same-origin")]));
        for foreign in [
            ("origin", "http://localhost:8080"),
            ("origin", "null"),
            ("sec-fetch-site", "same-site"),
            ("content-type", "text/plain"),
        ] {
            assert!(!accepts(&[foreign]), "{foreign:?}");
        }
    }
}
