//! Tests the console's routes without a browser. `compat-tests/clients/console/` tests the page itself.

use crate::harness::certificates::Authority;
use crate::harness::clients::run;
use crate::harness::cluster::Cluster;
use crate::harness::http::{get, send};
use crate::harness::ports::free_port;
use crate::harness::wait;
use std::net::{Ipv4Addr, SocketAddr};

const RESP: &str = "Content-Type: application/x-resp\r\n";

fn with_console(settings: &[(&str, &str)]) -> (Cluster, SocketAddr) {
    let port = free_port();
    (Cluster::single(&[settings, &[("admin-port", &port.to_string())]].concat()), (Ipv4Addr::LOCALHOST, port).into())
}

/// Posts inline commands with these header lines. Returns the status and the body.
fn post(admin: SocketAddr, headers: &str, commands: &str) -> (u16, String) {
    let body = format!("{commands}\r\nQUIT\r\n");
    let request = format!("POST /commands HTTP/1.1\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    let (status, response) = send(admin, request.as_bytes());
    (status, response.split_once("\r\n\r\n").expect("a head and a body").1.to_owned())
}

fn commands(admin: SocketAddr, commands: &str) -> (u16, String) {
    post(admin, &format!("Host: {admin}\r\nOrigin: http://{admin}\r\n{RESP}"), commands)
}

#[test]
fn commands_run_as_an_acl_user() {
    let (cluster, admin) = with_console(&[]);
    assert_eq!(commands(admin, "SET k v\r\nGET k"), (200, "+OK\r\n$1\r\nv\r\n+OK\r\n".to_owned()));
    let mut client = cluster.connect(0);
    client.done("ACL SETUSER reader on >secret ~* +@read");
    client.done("CONFIG SET requirepass sesame");
    assert!(commands(admin, "GET k").1.starts_with("-NOAUTH"));
    let (_, replies) = commands(admin, "AUTH reader secret\r\nGET k\r\nSET k w\r\nDYN.SLOWLOG CLUSTER");
    assert!(replies.starts_with("+OK\r\n$1\r\nv\r\n-NOPERM") && replies.matches("-NOPERM").count() == 2, "{replies}");
    assert!(commands(admin, "GET k").1.starts_with("-NOAUTH"), "a login lasts for one request");
    client.done("AUTH sesame");
    assert_eq!(client.run("GET k").text(), "v");
    assert!(client.run("ACL LOG").to_string().contains("addr=127.0.0.1:"));
}

#[test]
fn requests_from_other_sites_run_nothing() {
    let (cluster, admin) = with_console(&[]);
    let rebound = format!("Host: site.test\r\nOrigin: http://site.test\r\n{RESP}");
    for (headers, hint) in [
        (rebound.clone(), "console-hosts"),
        (format!("Host: {admin}\r\nOrigin: http://site.test\r\n{RESP}"), "another site"),
        (format!("Host: {admin}\r\nContent-Type: text/plain\r\n"), "content type"),
    ] {
        let (status, why) = post(admin, &headers, "SET k v");
        assert!(status == 403 && why.contains(hint), "{status} {why}");
    }
    let (status, preflight) = send(admin, format!("OPTIONS /commands HTTP/1.1\r\nHost: {admin}\r\n\r\n").as_bytes());
    assert!(status == 405 && !preflight.contains("Access-Control"), "{preflight}");
    let mut client = cluster.connect(0);
    assert_eq!(client.run("EXISTS k").integer(), 0);
    client.done("CONFIG SET console-hosts site.test");
    assert_eq!(post(admin, &rebound, "SET k v").0, 200);
    client.done("CONFIG SET console no");
    assert_eq!([commands(admin, "DEL k").0, get(admin, "/", "").0, get(admin, "/metrics", "").0], [403, 403, 200]);
}

#[test]
fn a_request_over_a_limit_is_refused_and_leaks_no_client() {
    let (cluster, admin) = with_console(&[]);
    let mut client = cluster.connect(0);
    let (status, why) = commands(admin, &"SET k v\r\n".repeat(500_000));
    assert!(status == 413 && why.contains("nothing was run"), "{status} {why}");
    assert_eq!(client.run("EXISTS k").integer(), 0);
    client.done("SETRANGE large 9000000 x");
    assert_eq!(commands(admin, "GET large").0, 507);
    assert!(commands(admin, "*1\r\n$x").1.starts_with("-ERR Protocol error"));
    std::thread::scope(|scope| {
        let blocked: Vec<_> = (0..16).map(|_| scope.spawn(|| commands(admin, "BLPOP queue 0").0)).collect();
        wait::until("all requests are blocked", 8, || client.run("INFO clients").text().contains("blocked_clients:16"));
        assert_eq!((commands(admin, "PING").0, get(admin, "/healthz", "").0), (503, 200));
        blocked.into_iter().for_each(|request| assert_eq!(request.join().unwrap(), 504));
    });
    wait::until("their clients are gone", 20, || client.run("INFO clients").text().contains("connected_clients:1\r"));
}

#[test]
fn a_node_that_requires_tls_and_a_certificate_requires_them_for_the_console() {
    let (authority, port) = (Authority::new(), free_port().to_string());
    let (own, client, trusted) = (authority.sign("node"), authority.sign("client"), authority.file());
    let (tls_port, view_port) = (free_port().to_string(), free_port().to_string());
    let settings = [
        ("port", "0"),
        ("cluster-view-port", "0"),
        ("admin-port", &port),
        ("tls-port", &tls_port),
        ("cluster-view-tls-port", &view_port),
        ("tls-cert-file", &own.certificate),
        ("tls-key-file", &own.key),
        ("tls-ca-cert-file", &trusted),
    ];
    let mut cluster = Cluster::prepared(1, &settings, None);
    cluster.nodes[0].start();
    wait::until("the node is ready", 30, || cluster.nodes[0].log().contains("ready"));
    let admin = SocketAddr::from((Ipv4Addr::LOCALHOST, port.parse().unwrap()));
    let (status, why) = commands(admin, "PING");
    assert!(status == 403 && why.contains("https://"), "{why}");
    assert_eq!(get(admin, "/readyz", "").0, 200);
    let over_tls = |identity: &str| {
        let request = r"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n";
        let client = format!("openssl s_client -quiet -verify_return_error -connect {admin} -CAfile {trusted}");
        run("sh", &["-c", &format!("printf '{request}' | {client} {identity}")]).output
    };
    let page = over_tls(&format!("-cert {} -key {}", client.certificate, client.key));
    assert!(page.contains("<title>Dynamis</title>") && page.contains("default-src 'none'"), "{page}");
    assert_eq!(over_tls(""), "");
}
