//! A request by HTTP: its head, and nothing more. What is not understood is refused.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use tokio::io::{AsyncRead, AsyncReadExt};

/// The longest head; Prometheus's has 300 bytes.
pub const BYTES_MAX: usize = 8 << 10;

const END: &[u8] = b"\r\n\r\n";

/// Why a request is not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The other end went away.
    #[error("the connection ended before the request did")]
    Gone,
    /// It took too long.
    #[error("the request did not come in time")]
    Late,
    /// Its head is too long.
    #[error("the request's head is longer than {} bytes", BYTES_MAX)]
    Long,
    /// It is no such request.
    #[error("this is no request of HTTP/1.1")]
    Unreadable,
    /// It is of another version.
    #[error("HTTP/1.1 and HTTP/1.0 are understood")]
    Version,
    /// It wants something else than to read.
    #[error("only GET and HEAD are answered")]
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

/// Reads up to the end of a request's head, which is cut off.
pub async fn read(stream: &mut (impl AsyncRead + Unpin), head: &mut Vec<u8>) -> Result<(), Refusal> {
    loop {
        let seen = head.len().saturating_sub(END.len() - 1);
        let mut chunk = [0; 1024];
        match stream.read(&mut chunk).await {
            Ok(0) | Err(_) => return Err(Refusal::Gone),
            Ok(bytes) => head.extend_from_slice(&chunk[..bytes]),
        }
        if let Some(end) = head[seen..].windows(END.len()).position(|window| window == END) {
            head.truncate(seen + end);
            return Ok(());
        }
        if head.len() > BYTES_MAX {
            return Err(Refusal::Long);
        }
    }
}

/// Understands a head without its end.
pub fn parse(head: &[u8]) -> Result<Request<'_>, Refusal> {
    let mut lines = std::str::from_utf8(head).map_err(|_| Refusal::Unreadable)?.split("\r\n");
    let mut arguments = lines.next().unwrap_or_default().split(' ');
    let (Some(method), Some(target), Some(version), None) =
        (arguments.next(), arguments.next(), arguments.next(), arguments.next())
    else {
        return Err(Refusal::Unreadable);
    };
    let is_token = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte))
    };
    if !version.starts_with("HTTP/") || !is_token(method) || !target.starts_with('/') {
        return Err(Refusal::Unreadable);
    }
    if !["HTTP/1.1", "HTTP/1.0"].contains(&version) {
        return Err(Refusal::Version);
    }
    let (mut has_host, mut authorization, mut takes_openmetrics) = (false, None, false);
    for line in lines {
        let (name, value) = line.split_once(':').filter(|(name, _)| is_token(name)).ok_or(Refusal::Unreadable)?;
        has_host |= name.eq_ignore_ascii_case("host");
        takes_openmetrics |= name.eq_ignore_ascii_case("accept") && value.contains("application/openmetrics-text");
        if name.eq_ignore_ascii_case("authorization") && authorization.replace(value.trim()).is_some() {
            return Err(Refusal::Unreadable);
        }
    }
    match method {
        _ if !has_host && version == "HTTP/1.1" => Err(Refusal::Unreadable),
        "GET" | "HEAD" => {
            let path = target.split('?').next().unwrap_or_default();
            Ok(Request { is_head: method == "HEAD", path, takes_openmetrics, authorization })
        }
        _ => Err(Refusal::Method),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn requests_are_understood_or_refused() {
        let asked = |head: &'static str| parse(head.as_bytes()).map(|request| (request.is_head, request.path));
        assert_eq!(asked("GET /metrics?x=1 HTTP/1.1\r\nHost: a:1\r\nAccept: */*"), Ok((false, "/metrics")));
        assert_eq!(asked("HEAD / HTTP/1.0"), Ok((true, "/")));
        let openmetrics = |accept: &str| {
            let head = format!("GET / HTTP/1.1\r\nHost: a\r\naccept: {accept}");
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
        assert_eq!(head, b"GET / HTTP/1.0");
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
