//! Decides which requests the console accepts. The checks apply whether or not a password is set.
//!
//! - **DNS rebinding:** a website can point its own name at this node, and the browser then treats the node as part of
//!   that site. Such a request still has the site's name in `Host`, so only known names and IP addresses are accepted.
//! - **Cross-site requests:** commands must have a content type that a browser sends to another origin only after a
//!   CORS preflight, which this server never approves. Their `Origin` and `Sec-Fetch-Site` must not be foreign either.

use crate::config::Config;
use hyper::header::{CONTENT_TYPE, HOST, HeaderMap, ORIGIN};
use hyper::http::uri::Authority;
use std::net::IpAddr;

/// The content type of requests and replies in RESP.
pub const RESP: &str = "application/x-resp";

/// Checks any request to the console. `own_host` is the name under which other nodes reach this one.
pub fn check(headers: &HeaderMap, is_tls: bool, config: &Config, own_host: &str) -> Result<(), &'static str> {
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
pub fn check_same_origin(headers: &HeaderMap) -> Result<(), &'static str> {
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
        let accepts = |host| check(&headers(&[("host", host)]), false, &config, "node-1").is_ok();
        for host in ["127.0.0.1:9121", "[::1]:9121", "10.0.0.1", "LOCALHOST:1", "node-1:9121", "db.example.com"] {
            assert!(accepts(host), "{host}");
        }
        for host in ["", "example.com", "localhost.example.com", "127.0.0.1.example.com:9121", "x.db.example.com"] {
            assert!(!accepts(host), "{host}");
        }
        assert!(check(&HeaderMap::new(), false, &config, "").is_err());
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
