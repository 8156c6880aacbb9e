//! Tests the Sentinel port's protocol and access control. `compat-tests/failover` runs real libraries through faults.

mod handshakes;
mod outages;

use crate::harness::certificates::Authority;
use crate::harness::clients::{redis_cli, rust};
use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::ports::free_port;
use crate::harness::resp::Connection;
use crate::harness::wait;
use std::net::SocketAddr;

const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";

/// Starts prepared nodes as Sentinels, and returns the addresses of those ports.
fn start(cluster: &mut Cluster) -> Vec<SocketAddr> {
    let addresses: Vec<_> = cluster.nodes.iter().map(|node| SocketAddr::new(node.address.ip(), free_port())).collect();
    for (node, address) in cluster.nodes.iter_mut().zip(&addresses) {
        node.set("sentinel-port", &address.port().to_string());
        node.start();
    }
    addresses
}

fn connect(address: SocketAddr) -> Connection {
    wait::found("the Sentinel port is open", VIEW_SECONDS, || Connection::open(address).ok())
}

#[test]
fn the_port_answers_like_a_sentinel_and_reaches_no_data() {
    let mut cluster = Cluster::prepared(1, &[("sentinel-master-name", "shop"), ("requirepass", "data")], None);
    let address = start(&mut cluster)[0];
    let (mut client, port) = (connect(address), cluster.nodes[0].address.port());
    for (request, reply) in [
        ("sentinel get-master-addr-by-name shop", &*format!(r#"["127.0.0.1", "{port}"]"#)),
        (ASK, "nil"),
        ("SENTINEL MASTER other", "-ERR No such master with that name"),
        ("SENTINEL MASTER", "-ERR wrong number of arguments for 'sentinel|master' command"),
        ("SENTINEL", "-ERR wrong number of arguments for 'sentinel' command"),
        ("SENTINEL REPLICAS shop", "[]"),
        ("SENTINEL SLAVES shop", "[]"),
        ("SENTINEL SENTINELS shop", "[]"),
        ("SENTINEL CKQUORUM shop", "+OK 1 usable Sentinels"),
        ("SENTINEL FAILOVER shop", "-ERR unknown subcommand"),
        ("ROLE", r#"["sentinel", ["shop"]]"#),
        ("AUTH data", "-ERR AUTH <password> called without any password configured"),
        ("AUTH default data", "+OK"),
        ("CLIENT SETNAME worker", "+OK"),
        ("CLIENT SETINFO LIB-NAME test", "+OK"),
        ("CLIENT NO-EVICT ON", "+OK"),
        ("CLIENT NO-TOUCH ON", "+OK"),
        ("CLIENT TRACKING ON BCAST OPTIN", "-ERR OPTIN and OPTOUT are not compatible with BCAST"),
        ("CLIENT TRACKING ON BCAST", "+OK"),
        (&format!("SUBSCRIBE{}", " channel".repeat(65)), "-ERR a Sentinel client may have at most 64"),
    ] {
        let received = client.run(request).to_string();
        assert!(received.starts_with(reply), "{request}: {received}");
    }
    for request in ["GET k", "PUBLISH c m", "CONFIG GET *", "CLIENT LIST", "MULTI", "RESET", "MONITOR", "SHUTDOWN", "X"]
    {
        assert!(client.run(request).error().starts_with("ERR unknown command"), "{request}");
    }
    let info = client.done("INFO").text();
    let master = format!("master0:name=shop,status=ok,address=127.0.0.1:{port},slaves=0,sentinels=1\r\n");
    assert!(info.contains("redis_mode:sentinel\r\n") && info.contains(&master), "{info}");
    for protocol in [2, 3] {
        assert_eq!(client.done(&format!("HELLO {protocol} AUTH default any")).field("mode").text(), "sentinel");
        let record = client.done("SENTINEL MASTERS").items()[0].clone();
        assert_eq!(client.done("SENTINEL MASTER shop"), record);
        assert_eq!(client.done("SENTINEL MYID"), *record.field("runid"));
        assert_eq!(
            [record.field("flags").text(), record.field("port").text()],
            ["master".to_owned(), port.to_string()]
        );
    }
    client.done("PSUBSCRIBE *");
    let mut publisher = cluster.connect(0);
    publisher.done("AUTH data");
    assert_eq!(publisher.done("PUBLISH orders secret").integer(), 0);
    assert!(publisher.done("INFO clients").text().contains("tracking_clients:0"));
    client.send_lines(&["CLIENT REPLY SKIP", "ROLE"]);
    assert_eq!(client.done("PING").text(), "PONG");

    publisher.done("CONFIG SET maxclients 2");
    for address in [address, cluster.nodes[0].address] {
        assert_eq!(connect(address).receive().unwrap().error(), "ERR max number of clients reached");
    }
    client.write(b"*1\r\n$100000\r\n").unwrap();
    assert!(client.rest().unwrap().starts_with(b"-ERR Protocol error"));
}

#[test]
fn the_port_returns_host_names_if_they_are_preferred() {
    let settings = [("cluster-announce-hostname", "node.example"), ("cluster-preferred-endpoint-type", "hostname")];
    let mut cluster = Cluster::prepared(1, &settings, None);
    let mut client = connect(start(&mut cluster)[0]);
    assert_eq!(client.done(ASK).items()[0].text(), "node.example");
    assert_eq!(client.done("SENTINEL MASTER mymaster").field("ip").text(), "node.example");
    cluster.connect(0).done("CONFIG SET cluster-preferred-endpoint-type unknown-endpoint");
    wait::until("the address is returned", VIEW_SECONDS, || client.done(ASK).items()[0].text() == "127.0.0.1");
}

#[test]
fn the_port_has_its_own_password() {
    let mut cluster = Cluster::prepared(1, &[("sentinel-password", "sesame"), ("requirepass", "data")], None);
    let mut client = connect(start(&mut cluster)[0]);
    for request in [ASK, "INFO", "ROLE", "SUBSCRIBE +switch-master", "HELLO 3"] {
        assert!(client.run(request).error().starts_with("NOAUTH "), "{request}");
    }
    assert!(client.run("AUTH data").error().starts_with("WRONGPASS "));
    client.done("AUTH sesame");
    client.done(ASK);
    let mut data = cluster.connect(0);
    assert!(data.run("AUTH sesame").error().starts_with("WRONGPASS "));
    data.done("AUTH data");
    assert!(!data.done("CONFIG GET sentinel-password").to_string().contains("sesame"));
}

#[test]
fn remote_clients_need_a_node_with_a_password_and_get_an_address_that_they_can_reach() {
    let Some(mut cluster) = Cluster::prepared_in_namespaces(1, &[("protected-mode", "yes")]) else { return };
    cluster.nodes[0].settings.retain(|(name, _)| name != "cluster-announce-ip");
    let address = start(&mut cluster)[0];
    assert!(connect(address).receive().unwrap().error().starts_with("DENIED "));
    cluster.nodes[0].kill9();
    cluster.nodes[0].set("requirepass", "data");
    cluster.nodes[0].start();
    assert_eq!(connect(address).done(ASK).items()[0].text(), address.ip().to_string());
}

#[test]
fn a_tls_client_is_given_the_tls_port() {
    let (authority, tls_port) = (Authority::new(), free_port().to_string());
    let (identity, ca) = (authority.sign("node"), authority.file());
    let (certificate, key) = (&*identity.certificate, &*identity.key);
    let files = [("tls-cert-file", certificate), ("tls-key-file", key), ("tls-ca-cert-file", &ca)];
    for has_plain_port in [true, false] {
        let mut cluster = Cluster::prepared(1, &files, None);
        cluster.nodes[0].set("tls-port", &tls_port);
        cluster.nodes[0].set("cluster-view-tls-port", "0");
        if !has_plain_port {
            cluster.nodes[0].set("port", "0");
        }
        let (address, ask) = (start(&mut cluster)[0], ASK.split(' ').collect::<Vec<_>>());
        let plain = connect(address).try_ask(&ask).ok().map(|reply| reply.items()[1].text());
        assert_eq!(plain, has_plain_port.then(|| cluster.nodes[0].address.port().to_string()));
        let arguments = [&["--tls", "--cacert", &ca, "--cert", certificate, "--key", key][..], &ask].concat();
        assert_eq!(redis_cli(address, &arguments).expect_well(ASK), format!("127.0.0.1\n{tls_port}\n"));
    }
}

#[test]
fn redis_rs_finds_its_node() {
    let mut cluster = Cluster::prepared(1, &[], None);
    let address = start(&mut cluster)[0];
    connect(address);
    rust(&["redis", "sentinel", "2", &address.to_string()]);
    assert_eq!(cluster.connect(0).done("GET greeting").text(), "hello");
}
