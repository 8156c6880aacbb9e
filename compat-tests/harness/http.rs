//! A minimal HTTP client for the admin port.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Sends these bytes, and returns the status and the whole response. The status is 0 if there is no response.
pub fn send(address: SocketAddr, request: &[u8]) -> (u16, String) {
    let mut stream = TcpStream::connect(address).expect("the admin port is open");
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a timeout can be set");
    stream.write_all(request).expect("a request can be sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("a response in UTF-8, and then the end");
    let status = response.split(' ').nth(1).map_or(0, |status| status.parse().expect("a status"));
    (status, response)
}

/// Sends a GET request with the extra header lines in `more`. Returns the status and the body.
pub fn get(address: SocketAddr, path: &str, more: &str) -> (u16, String) {
    let (status, response) = send(address, format!("GET {path} HTTP/1.1\r\nHost: {address}\r\n{more}\r\n").as_bytes());
    let (head, body) = response.split_once("\r\n\r\n").expect("a head and a body");
    assert!(head.lines().any(|line| line == format!("Content-Length: {}", body.len())), "{head}");
    (status, body.to_owned())
}
