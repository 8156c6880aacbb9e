//! The web console: a page that is embedded in the binary, and the route through which it runs commands.
//!
//! The page is a Redis client. It sends RESP to `POST /commands`, and the node serves each such request as a new client
//! connection ([`commands`]), so the console can do exactly what its user can do with `redis-cli`. The page logs in
//! with `HELLO` at the start of each request. There are no cookies and no sessions.
//!
//! [`guard`] keeps other websites from using the operator's browser to reach the node.

mod commands;
mod guard;

use super::http::{self, Origin, Response, plain};
use crate::command::Server;
use hyper::body::Incoming;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Method, Request, StatusCode};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The maximum number of requests to `/commands` that run at once. It leaves connections free for probes and metrics.
const RUNNING_MAX: usize = 16;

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
    running: Semaphore,
}

impl Console {
    pub fn new(server: Arc<Server>) -> Console {
        Console { server, running: Semaphore::new(RUNNING_MAX) }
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
        if let Err(why) = guard::check(request.headers(), origin.is_tls, &config, &view.own().host) {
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
        if let Err(why) = guard::check_same_origin(request.headers()) {
            return plain(StatusCode::FORBIDDEN, why);
        }
        let Ok(_running) = self.running.try_acquire() else {
            return plain(StatusCode::SERVICE_UNAVAILABLE, "the console is busy; nothing was run; retry in a moment");
        };
        commands::run(&self.server, request.into_body(), origin).await
    }
}

fn media_type(name: &str) -> &'static str {
    match name.rsplit_once('.') {
        Some((_, "html")) => "text/html; charset=utf-8",
        Some((_, "css")) => "text/css; charset=utf-8",
        Some((_, "svg")) => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    }
}
