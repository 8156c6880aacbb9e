//! The HTTP responses that the admin port and the console have in common.

use crate::command::Server;
use bytes::Bytes;
use http_body_util::Full;
use hyper::StatusCode;
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, HeaderValue, X_CONTENT_TYPE_OPTIONS};
use std::net::SocketAddr;

/// A response whose body is complete.
pub type Response = hyper::Response<Full<Bytes>>;

/// The connection on which a request arrived.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    /// The client's address.
    pub from: SocketAddr,
    /// This node's address.
    pub local: SocketAddr,
    /// Whether the connection uses TLS.
    pub is_tls: bool,
}

/// A response that is never cached.
pub fn response(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Response {
    let mut response = Response::new(Full::new(body.into()));
    *response.status_mut() = status;
    let headers = [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}

/// A response that is one line of text.
pub fn plain(status: StatusCode, line: &str) -> Response {
    response(status, "text/plain; charset=utf-8", format!("{line}\n"))
}

/// Refuses a request whose method is not among `allowed`.
pub fn wrong_method(allowed: &'static str) -> Response {
    let mut refusal = plain(StatusCode::METHOD_NOT_ALLOWED, &format!("this path supports only {allowed}"));
    refusal.headers_mut().insert(ALLOW, HeaderValue::from_static(allowed));
    refusal
}

/// The reason why the node serves no clients at the moment.
pub fn not_serving(server: &Server) -> Option<&'static str> {
    match () {
        () if server.is_stopping() => Some("the node is stopping"),
        () if server.is_loading() => Some("the node is looking for its cluster"),
        () => None,
    }
}
