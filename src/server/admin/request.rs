//! Reads the head of an HTTP request to the admin port. The body is ignored, and a malformed request is refused.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The longest head; Prometheus's has 300 bytes.
pub const BYTES_MAX: usize = 8 << 10;

/// The most header fields in a request.
const HEADERS_MAX: usize = 128;

const END: &[u8] = b"\r\n\r\n";

/// Why a request is not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The other end went away.
    #[error("the connection was closed before the request was complete")]
    Gone,
    /// It took too long.
    #[error("the request did not arrive in time")]
    Late,
    /// Its head is too long.
    #[error("the request's headers exceed {} bytes or {} fields", BYTES_MAX, HEADERS_MAX)]
    Long,
    /// It is no such request.
    #[error("this is not a valid HTTP/1.1 request")]
    Unreadable,
    /// It is of another version.
    #[error("only HTTP/1.1 and HTTP/1.0 are supported")]
    Version,
    /// It wants something else than to read.
    #[error("only GET and HEAD are supported")]
    Method,
}

impl Refusal {
    /// The status line's code and words.
    pub fn status(self) -> &'static str {
        match self {
            Refusal::Gone | Refusal::Unreadable => "400 Bad Request",
            Refusal::Late => "408 Request Timeout",
            Refusal::Long => "431 Request Header Fields Too Large",
            Refusal::Version => "505 HTTP Version Not Supported",
            Refusal::Method => "405 Method Not Allowed",
        }
    }
}

/// What is asked.
#[derive(Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// Only the head of the answer is wanted.
    pub is_head: bool,
    /// The path, without what follows a question mark.
    pub path: &'a str,
    /// Whether OpenMetrics is among what is understood there.
    pub takes_openmetrics: bool,
    /// The field `Authorization`.
    authorization: Option<&'a str>,
}

impl Request<'_> {
    /// The name and password of a user, if they are given.
    pub fn login(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        let (scheme, credentials) = self.authorization?.split_once(' ')?;
        let is_basic = scheme.eq_ignore_ascii_case("basic");
        let credentials = STANDARD.decode(credentials.trim()).ok().filter(|_| is_basic)?;
        let colon = credentials.iter().position(|byte| *byte == b':')?;
        Some((credentials[..colon].to_vec(), credentials[colon + 1..].to_vec()))
    }
}

/// Reads a request's head, including the empty line that ends it.
pub async fn read(stream: &mut (impl AsyncRead + Unpin), head: &mut Vec<u8>) -> Result<(), Refusal> {
    loop {
        let seen = head.len().saturating_sub(END.len() - 1);
        let mut chunk = [0; 1024];
        match stream.read(&mut chunk).await {
            Ok(0) | Err(_) => return Err(Refusal::Gone),
            Ok(bytes) => head.extend_from_slice(&chunk[..bytes]),
        }
        if let Some(end) = head[seen..].windows(END.len()).position(|window| window == END) {
            head.truncate(seen + end + END.len());
            return Ok(());
        }
        if head.len() > BYTES_MAX {
            return Err(Refusal::Long);
        }
    }
}

/// Parses a complete head.
pub fn parse(head: &[u8]) -> Result<Request<'_>, Refusal> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut headers);
    match parsed.parse(head) {
        Ok(httparse::Status::Complete(_)) => {}
        Err(httparse::Error::Version) => return Err(Refusal::Version),
        Err(httparse::Error::TooManyHeaders) => return Err(Refusal::Long),
        Ok(httparse::Status::Partial) | Err(_) => return Err(Refusal::Unreadable),
    }
    let values = |name: &'static str| {
        let named = parsed.headers.iter().filter(move |header| header.name.eq_ignore_ascii_case(name));
        named.map(|header| std::str::from_utf8(header.value).unwrap_or_default())
    };
    let target = parsed.path.filter(|target| target.starts_with('/')).ok_or(Refusal::Unreadable)?;
    if values("authorization").count() > 1 || (parsed.version == Some(1) && values("host").count() == 0) {
        return Err(Refusal::Unreadable);
    }
    let Some(method @ ("GET" | "HEAD")) = parsed.method else { return Err(Refusal::Method) };
    Ok(Request {
        is_head: method == "HEAD",
        path: target.split('?').next().unwrap_or_default(),
        takes_openmetrics: values("accept").any(|value| value.contains("application/openmetrics-text")),
        authorization: values("authorization").next(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn requests_are_understood_or_refused() {
        let asked = |head: &str| {
            parse(format!("{head}\r\n\r\n").as_bytes()).map(|request| (request.is_head, request.path.to_owned()))
        };
        assert_eq!(asked("GET /metrics?x=1 HTTP/1.1\r\nHost: a:1\r\nAccept: */*"), Ok((false, "/metrics".to_owned())));
        assert_eq!(asked("HEAD / HTTP/1.0"), Ok((true, "/".to_owned())));
        let openmetrics = |accept: &str| {
            let head = format!("GET / HTTP/1.1\r\nHost: a\r\naccept: {accept}\r\n\r\n");
            parse(head.as_bytes()).unwrap().takes_openmetrics
        };
        assert!(openmetrics("text/plain;q=0.3, application/openmetrics-text;version=1.0.0") && !openmetrics("*/*"));
        for (head, refusal) in [
            ("GET / HTTP/1.1", Refusal::Unreadable),
            ("GET  / HTTP/1.1\r\nHost: a", Refusal::Unreadable),
            ("GET / HTTP/1.1\r\nHost : a", Refusal::Unreadable),
            ("GET / HTTP/1.1\r\nHost: a\r\nAuthorization: a\r\nauthorization: b", Refusal::Unreadable),
            ("GET a HTTP/1.1\r\nHost: a", Refusal::Unreadable),
            ("PING", Refusal::Unreadable),
            ("", Refusal::Unreadable),
            ("GET / HTTP/2.0\r\nHost: a", Refusal::Version),
            ("POST / HTTP/1.1\r\nHost: a", Refusal::Method),
        ] {
            assert_eq!(asked(head), Err(refusal), "{head}");
        }
    }

    #[tokio::test]
    async fn a_head_ends_at_the_empty_line_or_is_too_long() {
        let mut head = Vec::new();
        assert_eq!(read(&mut &b"GET / HTTP/1.0\r\n\r\nbody"[..], &mut head).await, Ok(()));
        assert_eq!(head, b"GET / HTTP/1.0\r\n\r\n");
        assert_eq!(read(&mut &b"GET /"[..], &mut Vec::new()).await, Err(Refusal::Gone));
        assert_eq!(read(&mut &vec![b'a'; 2 * BYTES_MAX][..], &mut Vec::new()).await, Err(Refusal::Long));
        // The end may come in two pieces, at any point.
        let long = format!("GET / HTTP/1.0\r\nA: {}\r\n\r\n", "a".repeat(1024 - 21));
        assert_eq!(read(&mut long.as_bytes(), &mut Vec::new()).await, Ok(()));
    }

    proptest! {
        #[test]
        fn any_bytes_are_understood_or_refused_without_panic(head in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = parse(&head).map(|request| request.login());
        }
    }
}
