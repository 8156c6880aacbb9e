//! Tests TLS for clients, on the cluster view and between nodes, with valid, expired, untrusted and missing
//! certificates.
//!
//! The tests use real clients: redis-cli, redis-py and openssl.

use crate::harness::certificates::{Authority, Identity};
use crate::harness::clients::{ClientOutput, python, run};
use crate::harness::cluster::Cluster;
use crate::harness::node::{Node, binary};
use crate::harness::ports::free_port;
use crate::harness::wait;
use std::net::{Ipv4Addr, SocketAddr};

/// Returns the settings for a node's certificate, key and CA.
fn tls_settings(authority: &Authority, identity: &Identity) -> Vec<(&'static str, String)> {
    vec![
        ("tls-cert-file", identity.certificate.clone()),
        ("tls-key-file", identity.key.clone()),
        ("tls-ca-cert-file", authority.file()),
    ]
}

/// Starts a node with a TLS port, and returns that port too.
fn secured(authority: &Authority, more: &[(&str, &str)]) -> (Cluster, u16) {
    let port = free_port();
    let mut settings = tls_settings(authority, &authority.sign("node"));
    settings.extend([("tls-port", port.to_string()), ("cluster-view-tls-port", free_port().to_string())]);
    let mut settings: Vec<(&str, &str)> = settings.iter().map(|(name, value)| (*name, value.as_str())).collect();
    settings.extend(more);
    (Cluster::single(&settings), port)
}

/// Runs redis-cli over TLS.
fn cli(port: u16, authority: &Authority, identity: Option<&Identity>, arguments: &[&str]) -> ClientOutput {
    let (port, authority) = (port.to_string(), authority.file());
    let mut all = vec!["-p", &port, "--tls", "--cacert", &authority];
    if let Some(identity) = identity {
        all.extend(["--cert", &identity.certificate, "--key", &identity.key]);
    }
    all.extend(arguments);
    run("redis-cli", &all)
}

/// Sends PING through `openssl s_client` and returns its output.
fn openssl(port: u16, arguments: &str) -> String {
    // The node closes the connection after QUIT, and openssl waits for that.
    let client = format!("timeout 20 openssl s_client -ign_eof -connect 127.0.0.1:{port} -servername localhost");
    let talk = format!("printf 'PING\\r\\nQUIT\\r\\n' | {client} {arguments} 2>&1");
    run("sh", &["-c", &talk]).output
}

/// Returns the arguments that make openssl present this certificate.
fn with(identity: &Identity) -> String {
    format!("-cert {} -key {}", identity.certificate, identity.key)
}

fn expect_in_log(node: &Node, words: &str) {
    wait::until(&format!("the log says {words:?}"), 20, || node.log().contains(words));
}

#[test]
fn clients_must_present_a_certificate_from_a_trusted_ca() {
    let (authority, foreign) = (Authority::new(), Authority::new());
    let (cluster, port) = secured(&authority, &[]);
    let (known, expired, stranger) =
        (authority.sign("client"), authority.sign_expired("expired"), foreign.sign("stranger"));
    assert_eq!(cli(port, &authority, Some(&known), &["SET", "k", "v"]).expect_well("SET by TLS"), "OK\n");
    assert_eq!(cluster.connect(0).run("GET k").to_string(), "\"v\"");
    let large = "x".repeat(100_000);
    cli(port, &authority, Some(&known), &["SET", "large", &large]).expect_well("a large value");
    assert_eq!(cli(port, &authority, Some(&known), &["GET", "large"]).expect_well("GET").trim_end().len(), large.len());

    assert!(openssl(port, &with(&known)).contains("+PONG"));
    for (arguments, reason) in [
        (String::new(), "peer sent no certificates"),
        (with(&expired), "expired"),
        (with(&stranger), "invalid peer certificate"),
    ] {
        assert!(!openssl(port, &arguments).contains("+PONG"), "{arguments}");
        expect_in_log(&cluster.nodes[0], reason);
        // The node logs at most one failed handshake per second.
        std::thread::sleep(std::time::Duration::from_millis(1100));
    }
    // The TLS port refuses a plaintext client.
    let plain = run("redis-cli", &["-p", &port.to_string(), "PING"]);
    assert!(!plain.output.contains("PONG"), "{plain:?}");

    let mut admin = cluster.connect(0);
    admin.done("CONFIG SET tls-auth-clients optional");
    assert!(openssl(port, "").contains("+PONG") && !openssl(port, &with(&expired)).contains("+PONG"));
    admin.done("CONFIG SET tls-auth-clients no");
    assert!(openssl(port, &with(&expired)).contains("+PONG"), "the certificate is not checked");
    admin.done("CONFIG SET tls-protocols TLSv1.2 tls-ciphers ECDHE-ECDSA-AES128-GCM-SHA256");
    assert!(openssl(port, "").contains("ECDHE-ECDSA-AES128-GCM-SHA256"));
    assert!(!openssl(port, "-tls1_3").contains("+PONG"));
    let refused = admin.run("CONFIG SET tls-ciphers AES128-SHA").to_string();
    assert!(refused.contains("Unable to update TLS configuration") && refused.contains("selects none of"), "{refused}");
}

#[test]
fn certificates_are_read_again_without_a_restart() {
    let authority = Authority::new();
    let (cluster, port) = secured(&authority, &[("tls-auth-clients", "no")]);
    let node = &cluster.nodes[0];
    assert!(openssl(port, "").contains("CN = node"));
    // Replace the files in place, as certbot and similar tools do.
    let (next, path) = (authority.sign("next"), |name: &str| {
        node.settings.iter().find(|(known, _)| known == name).expect("it is set").1.clone()
    });
    std::fs::copy(&next.certificate, path("tls-cert-file")).expect("a file can be replaced");
    std::fs::copy(&next.key, path("tls-key-file")).expect("a file can be replaced");
    wait::until("the new certificate is shown", 20, || openssl(port, "").contains("CN = next"));
    std::fs::write(path("tls-cert-file"), "nonsense").expect("a file can be replaced");
    expect_in_log(node, "the previous ones stay in use");
    assert!(openssl(port, "").contains("CN = next"));

    let (third, mut admin) = (authority.sign("third"), cluster.connect(0));
    let encrypted = authority.encrypted(&third, "sesame");
    let set = format!("CONFIG SET tls-cert-file {} tls-key-file {encrypted}", third.certificate);
    let refused = admin.run(&set).to_string();
    assert!(refused.contains("Unable to update TLS") && refused.contains("tls-key-file-pass is not set"), "{refused}");
    assert!(admin.run(&format!("{set} tls-key-file-pass wrong")).to_string().contains("cannot be decrypted"));
    admin.done(&format!("{set} tls-key-file-pass sesame"));
    assert!(openssl(port, "").contains("CN = third"));
}

#[test]
fn startup_errors_explain_invalid_tls_settings() {
    let (authority, other) = (Authority::new(), Authority::new());
    let (own, foreign) = (authority.sign("own"), other.sign("foreign"));
    let (certificate, key) = (own.certificate.as_str(), own.key.as_str());
    let encrypted = authority.encrypted(&own, "sesame");
    let (ca, port) = (authority.file(), free_port().to_string());
    for (settings, sentence) in [
        (vec![], "tls-cert-file is not set, but tls-port requires it"),
        (vec![("tls-cert-file", certificate)], "tls-key-file is not set"),
        (vec![("tls-cert-file", "/nowhere"), ("tls-key-file", key)], "tls-cert-file (/nowhere) cannot be read"),
        (vec![("tls-cert-file", key), ("tls-key-file", key)], "it holds no certificate in PEM"),
        (vec![("tls-cert-file", certificate), ("tls-key-file", &foreign.key)], "does not belong to the certificate"),
        (vec![("tls-cert-file", certificate), ("tls-key-file", &encrypted)], "tls-key-file-pass is not set"),
        (
            vec![("tls-cert-file", certificate), ("tls-key-file", &encrypted), ("tls-key-file-pass", "simsim")],
            "cannot be decrypted",
        ),
        (vec![("tls-cert-file", certificate), ("tls-key-file", key)], "tls-ca-cert-file or tls-ca-cert-dir is not set"),
        (
            vec![
                ("tls-cert-file", certificate),
                ("tls-key-file", key),
                ("tls-ca-cert-file", &ca),
                ("tls-protocols", "SSLv3"),
            ],
            "tls-protocols (SSLv3) cannot be used",
        ),
    ] {
        let mut cluster = Cluster::prepared(1, &[&settings[..], &[("tls-port", &port)]].concat(), None);
        let node = &mut cluster.nodes[0];
        node.start();
        assert!(!node.wait_until_ended().success());
        assert!(node.log().contains(sentence) && !node.log().contains("simsim"), "{sentence}: {}", node.log());
        assert!(!node.dir.exists(), "no data directory was created");
    }
}

/// The cluster view announces the TLS ports to TLS clients, and redis-py must find all nodes through those alone.
#[test]
fn redis_py_uses_tls_in_standalone_and_cluster_mode() {
    let authority = Authority::new();
    let client = authority.sign("client");
    let settings: Vec<Vec<(&str, String)>> = (0..3)
        .map(|node| {
            let mut own = tls_settings(&authority, &authority.sign(&format!("node{node}")));
            own.extend([("tls-port", free_port().to_string()), ("cluster-view-tls-port", free_port().to_string())]);
            own
        })
        .collect();
    let mut cluster = Cluster::prepared(3, &[("tls-cluster", "yes")], None);
    for (node, own) in cluster.nodes.iter_mut().zip(&settings) {
        own.iter().for_each(|(name, value)| node.set(name, value));
    }
    cluster.start_all();
    let port = |node: usize, name: &str| settings[node].iter().find(|(known, _)| *known == name).unwrap().1.clone();
    let files = [authority.file(), client.certificate, client.key];
    let ports: Vec<String> = (0..3).map(|node| port(node, "cluster-view-tls-port")).collect();
    let arguments = [&files[..], &[port(0, "tls-port"), ports[0].clone(), ports.join(",")]].concat();
    python("tls.py", &arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(cluster.connect(1).run("GET by-tls").to_string(), "\"1\"");
}

/// Nodes authenticate each other with certificates, and a node with an untrusted one cannot join.
#[test]
fn nodes_admit_only_peers_with_a_trusted_certificate() {
    let (authority, foreign) = (Authority::new(), Authority::new());
    let mut cluster = Cluster::prepared(2, &[("tls-cluster", "yes")], None);
    for (at, node) in cluster.nodes.iter_mut().enumerate() {
        tls_settings(&authority, &authority.sign(&format!("node{at}")))
            .iter()
            .for_each(|(name, value)| node.set(name, value));
    }
    cluster.start_all();
    cluster.connect(0).done("SET k v");
    assert_eq!(cluster.connect(1).run("GET k").to_string(), "\"v\"");
    let bus: SocketAddr = cluster.nodes[0].bus;
    assert!(openssl(bus.port(), "").contains("CN = node0"));

    let seeds = bus.to_string();
    let (stranger, late) = (foreign.sign("stranger"), authority.sign_expired("late"));
    let mut others = Vec::new();
    for identity in [&stranger, &late] {
        let own = tls_settings(&authority, identity);
        let own: Vec<(&str, &str)> = own.iter().map(|(name, value)| (*name, value.as_str())).collect();
        let node = cluster.add(&seeds, &[&own[..], &[("tls-cluster", "yes")]].concat());
        node.start();
        others.push(cluster.nodes.len() - 1);
    }
    let plain = cluster.add(&seeds, &[]);
    plain.start();
    // These checks also give the new nodes time to try to join.
    let friend = authority.sign("friend");
    for (arguments, is_refused) in
        [(with(&friend), false), (String::new(), true), (with(&late), true), (with(&stranger), true)]
    {
        let heard = openssl(bus.port(), &arguments);
        assert_eq!(heard.contains(" alert "), is_refused, "{arguments}: {heard}");
    }
    for at in others.into_iter().chain([cluster.nodes.len() - 1]) {
        let loading = cluster.nodes[at].connect().run("GET k").to_string();
        assert!(loading.starts_with("-LOADING"), "{loading}");
    }
    assert_eq!(cluster.info(0, "members"), 2);
    expect_in_log(&cluster.nodes[3], "this node's certificate has expired");
}

#[test]
fn the_tls_port_can_be_the_only_port() {
    let authority = Authority::new();
    let client = authority.sign("client");
    let port = free_port();
    let mut cluster = Cluster::prepared(1, &[], None);
    let node = &mut cluster.nodes[0];
    tls_settings(&authority, &authority.sign("node")).iter().for_each(|(name, value)| node.set(name, value));
    for (name, value) in [("port", "0"), ("tls-port", &port.to_string()), ("cluster-view-port", "0")] {
        node.set(name, value);
    }
    node.set("cluster-view-tls-port", &free_port().to_string());
    node.start();
    wait::until("it answers by TLS", 30, || cli(port, &authority, Some(&client), &["PING"]).output == "PONG\n");
    assert!(std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, node.address.port())).is_err());
}

/// A client that connects and stays silent does not delay the shutdown.
#[test]
fn a_node_stops_without_waiting_for_handshakes() {
    let authority = Authority::new();
    let (mut cluster, port) = secured(&authority, &[]);
    let silent = std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, port)).expect("the port listens");
    let clients = || cluster.connect(0).run("INFO clients").text();
    wait::until("the silent client counts", 5, || clients().contains("connected_clients:2\r\n"));
    let signalled = std::time::Instant::now();
    assert!(cluster.nodes[0].sigterm().success());
    assert!(signalled.elapsed() < std::time::Duration::from_secs(4), "{:?}", signalled.elapsed());
    drop(silent);
}

/// A rolling restart enables TLS between nodes while the cluster keeps serving.
#[test]
fn nodes_change_over_to_tls_one_by_one() {
    let authority = Authority::new();
    let mut cluster = Cluster::start(3, &[("cluster-secret", "sesame")]);
    let all = [0, 1, 2];
    for choice in ["optional", "yes"] {
        for at in all {
            assert!(cluster.nodes[at].sigterm().success());
            tls_settings(&authority, &authority.sign(&format!("{choice}{at}")))
                .iter()
                .for_each(|(name, value)| cluster.nodes[at].set(name, value));
            cluster.nodes[at].set("tls-cluster", choice);
            cluster.nodes[at].restart();
            all.iter().for_each(|other| cluster.wait_until_reachable(*other, &all));
            cluster.connect(at).done(&format!("SET {choice}{at} v"));
        }
    }
    assert!(openssl(cluster.nodes[1].bus.port(), "").contains("CN = yes1"));
    assert_eq!(cluster.connect(0).run("GET optional2").to_string(), "\"v\"");
}

#[test]
fn watch_connects_with_tls() {
    let authority = Authority::new();
    let (_cluster, port) = secured(&authority, &[]);
    let (client, url) = (authority.sign("client"), format!("rediss://127.0.0.1:{port}"));
    let watch = |ca: &str| {
        let options = ["--cacert", ca, "--watch", &url, "--cert", &client.certificate, "--key", &client.key];
        run(&binary().to_string_lossy(), &options)
    };
    assert!(watch(&authority.file()).expect_well("--watch").contains("the ring is stable"));
    let refused = watch(&Authority::new().file());
    assert!(!refused.well && refused.errors.contains("certificate"), "{refused:?}");
}
