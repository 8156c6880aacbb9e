//! Tests that no port is a way around the password, however that was set.

use crate::harness::certificates::Authority;
use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::node::Node;
use crate::harness::ports::free_port;
use crate::harness::resp::Connection;
use crate::harness::wait;
use dynamis::runtime::tls::ciphers::default_provider;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::fs;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

const SECRET: (&str, &str) = ("cluster-secret", "for-nodes");
const NO_SECRET: &str = "has a password but no `cluster-secret`";
const NO_PASSWORD: &str = "only one of the nodes asks its clients for a password";
const LOST_PASSWORD: &str = "requirepass is not set, but this node or another node of its cluster has had a password";

/// A way to make clients log in with `AUTH admin sesame` or `AUTH default sesame`.
#[derive(Clone, Copy, Debug)]
enum Way {
    /// A flag and its value.
    Flag(&'static str, &'static str),
    /// A flag that names a file, and the file's text.
    FileFlag(&'static str, &'static str),
    /// The extension and the text of the configuration file.
    Configuration(&'static str, &'static str),
    /// Commands that each node has run before it was restarted.
    Commands(&'static [&'static str]),
}

const WAYS: [Way; 9] = [
    Way::Flag("requirepass", "sesame"),
    Way::Flag("user", "default on >sesame ~* &* +@all"),
    Way::Flag("user", "default off\nadmin on >sesame ~* &* +@all"),
    Way::FileFlag("requirepass-file", "sesame\n"),
    Way::FileFlag("aclfile", "user default on >sesame ~* &* +@all\n"),
    Way::Configuration("toml", "requirepass = \"sesame\"\n"),
    Way::Configuration("conf", "bind 127.0.0.1\nrequirepass sesame\n"),
    Way::Commands(&["CONFIG SET requirepass sesame", "CONFIG REWRITE"]),
    Way::Commands(&["ACL SETUSER default resetpass >sesame"]),
];

fn write_beside(node: &Node, extension: &str, text: &str) -> String {
    let path = node.dir.with_extension(extension);
    fs::write(&path, text).unwrap();
    path.to_str().unwrap().to_owned()
}

/// Gives the nodes the password. They are stopped before and afterwards.
fn set_password(cluster: &mut Cluster, way: Way) {
    for node in &mut cluster.nodes {
        match way {
            Way::Flag(name, value) => node.set(name, value),
            Way::FileFlag(name, text) => node.set(name, &write_beside(node, "txt", text)),
            Way::Configuration(extension, text) => node.file = Some(write_beside(node, extension, text).into()),
            Way::Commands(_) => node.file = Some(write_beside(node, "toml", "").into()),
        }
    }
    if let Way::Commands(commands) = way {
        cluster.start_all();
        let mut clients = [cluster.connect(0), cluster.connect(1)];
        // A connection that has had a reply stays logged in.
        clients.iter_mut().for_each(|client| drop(client.done("PING")));
        for client in &mut clients {
            commands.iter().for_each(|command| drop(client.done(command)));
        }
        cluster.nodes.iter_mut().for_each(Node::kill9);
    }
}

fn setting<'a>(node: &'a Node, name: &str) -> &'a str {
    &node.settings.iter().find(|(known, _)| known == name).expect("the test has set it").1
}

/// Returns what arrives until the node closes the connection, which is nothing if the port is closed.
fn exchange(stream: io::Result<impl Read + Write>, request: &str) -> String {
    let mut replies = Vec::new();
    if let Ok(mut stream) = stream {
        // A stopping node may reset the connection at any point.
        let _ = stream.write_all(request.as_bytes()).and_then(|()| stream.read_to_end(&mut replies));
    }
    String::from_utf8_lossy(&replies).into_owned()
}

/// Speaks TLS on a connection to this node.
fn with_tls(node: &Node, stream: TcpStream) -> StreamOwned<ClientConnection, TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(setting(node, "tls-ca-cert-file")).unwrap()).unwrap();
    let config =
        ClientConfig::builder_with_provider(Arc::new(default_provider())).with_safe_default_protocol_versions();
    let config = config.unwrap().with_root_certificates(roots).with_no_client_auth();
    StreamOwned::new(ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap(), stream)
}

/// Tries each port for clients without the password, and returns the number of ports that have refused. The others must
/// be closed.
fn refusals(node: &Node) -> usize {
    // A node that is looking for its cluster answers this command, unlike those on keys.
    const WHOAMI: &str = "ACL WHOAMI\r\nQUIT\r\n";
    let port = |name| TcpStream::connect(format!("127.0.0.1:{}", setting(node, name)));
    let tls_port = |name| port(name).map(|stream| with_tls(node, stream));
    let post = format!(
        "POST /commands HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-resp\r\nContent-Length: {}\r\n\r\n{WHOAMI}",
        WHOAMI.len()
    );
    let tried: [(String, &[&str]); 8] = [
        (exchange(port("port"), WHOAMI), &["-NOAUTH"]),
        (exchange(port("cluster-view-port"), WHOAMI), &["-NOAUTH"]),
        (exchange(tls_port("tls-port"), WHOAMI), &["-NOAUTH"]),
        (exchange(tls_port("cluster-view-tls-port"), WHOAMI), &["-NOAUTH"]),
        (exchange(UnixStream::connect(setting(node, "unixsocket")), WHOAMI), &["-NOAUTH"]),
        (exchange(port("admin-port"), &post), &["-NOAUTH", "nothing was run"]),
        (exchange(port("admin-port"), "GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n"), &["401 Unauthorized"]),
        (exchange(port("sentinel-port"), "GET card\r\nQUIT\r\n"), &["unknown command"]),
    ];
    let answered: Vec<_> = tried.iter().filter(|(reply, _)| !reply.is_empty()).collect();
    for (reply, refusals) in &answered {
        assert!(refusals.iter().any(|refusal| reply.contains(refusal)), "{reply}");
    }
    answered.len()
}

/// A connection that has logged in, if the node serves.
fn logged_in(node: &Node) -> Option<Connection> {
    let mut client = node.try_connect().ok()?;
    for name in ["default", "admin"] {
        client.try_ask(&["AUTH", name, "sesame"]).ok()?;
    }
    client.try_ask(&["DBSIZE"]).ok().filter(|reply| !reply.is_error()).map(|_| client)
}

/// Waits until the first two nodes are the whole cluster and reach each other. `meanwhile` is called again and again.
fn wait_for_pair(cluster: &Cluster, meanwhile: impl Fn(&Node)) {
    let is_paired = |mut client: Connection| {
        let members = client.done("DYN.MEMBERS");
        members.items().len() == 2 && members.items().iter().all(|member| member.field("reachable").text() == "yes")
    };
    wait::until("the two nodes serve together", VIEW_SECONDS, || {
        cluster.nodes[..2].iter().for_each(&meanwhile);
        cluster.nodes[..2].iter().all(|node| logged_in(node).is_some_and(is_paired))
    });
}

/// Starts another node with the first one as its seed, and waits until it logs this refusal.
fn assert_not_admitted(cluster: &mut Cluster, settings: &[(&str, &str)], refusal: &str) {
    let seed = cluster.nodes[0].bus.to_string();
    let stranger = cluster.add(&seed, settings);
    stranger.start();
    wait::until("the new node names the cause", VIEW_SECONDS, || stranger.log().contains(refusal));
    stranger.kill9();
    wait_for_pair(cluster, |_| ());
}

fn try_every_port(way: Way) {
    let mut cluster = Cluster::prepared(2, &[SECRET], None);
    let authority = Authority::new();
    let identity = authority.sign("node");
    for node in &mut cluster.nodes {
        for name in ["admin-port", "sentinel-port", "tls-port", "cluster-view-tls-port"] {
            node.set(name, &free_port().to_string());
        }
        node.set("tls-cert-file", &identity.certificate);
        node.set("tls-key-file", &identity.key);
        node.set("tls-ca-cert-file", &authority.file());
        node.set("tls-auth-clients", "no");
        node.set("unixsocket", node.dir.with_extension("socket").to_str().unwrap());
    }
    // With a Sentinel port, the first node would close the early connection in any moment without a quorum.
    cluster.nodes[0].set("sentinel-port", "0");
    set_password(&mut cluster, way);

    // The first node waits for the second.
    cluster.nodes[0].start();
    wait::until("the starting node refuses", VIEW_SECONDS, || refusals(&cluster.nodes[0]) == 7);
    let mut early = cluster.connect(0);

    cluster.nodes[1].start();
    wait_for_pair(&cluster, |node| _ = refusals(node));
    wait::until("the running nodes refuse", VIEW_SECONDS, || cluster.nodes.iter().map(refusals).eq([7, 8]));
    assert!(early.run("GET card").error().starts_with("NOAUTH"));
    assert_not_admitted(&mut cluster, &[SECRET], NO_PASSWORD);

    for node in &mut cluster.nodes[..2] {
        node.request_stop();
        wait::until("the stopping node refuses until it has closed", VIEW_SECONDS, || refusals(node) == 0);
        assert!(node.stopped().success());
        node.set("cluster-secret", "");
    }

    // Without a secret, the members keep working, but the password does not admit a new one.
    cluster.nodes[..2].iter_mut().for_each(Node::start);
    wait_for_pair(&cluster, |node| _ = refusals(node));
    assert_not_admitted(&mut cluster, &[], NO_SECRET);
}

#[test]
fn every_port_refuses_while_a_node_starts_joins_runs_and_stops() {
    std::thread::scope(|scope| {
        for way in WAYS {
            let thread = std::thread::Builder::new().name(format!("{way:?}"));
            thread.spawn_scoped(scope, move || try_every_port(way)).unwrap();
        }
    });
}

#[test]
fn a_password_that_is_set_while_the_nodes_run_closes_the_bus_of_all_of_them() {
    for command in ["CONFIG SET requirepass sesame", "ACL SETUSER default resetpass >sesame"] {
        let mut cluster = Cluster::start(2, &[]);
        cluster.connect(1).done(command);
        if command.starts_with("CONFIG") {
            wait::until("the first node knows of the password", VIEW_SECONDS, || {
                cluster.nodes[0].log().contains("another node has a password")
            });
        }
        assert_not_admitted(&mut cluster, &[], NO_SECRET);
        assert_not_admitted(&mut cluster, &[("requirepass", "sesame")], NO_SECRET);
    }
}

#[test]
fn only_a_command_on_every_node_removes_the_password() {
    let mut cluster = Cluster::prepared(2, &[SECRET], None);
    set_password(&mut cluster, Way::Configuration("toml", "requirepass = \"sesame\"\n"));
    cluster.nodes.iter_mut().for_each(Node::start);
    wait_for_pair(&cluster, |_| ());

    let node = &mut cluster.nodes[0];
    node.kill9();
    write_beside(node, "toml", "");
    node.start();
    assert_eq!(node.wait_until_ended().code(), Some(1));
    assert!(node.log().contains(LOST_PASSWORD), "{}", node.log());

    node.set("requirepass", "sesame");
    node.start();
    wait_for_pair(&cluster, |_| ());
    for node in &cluster.nodes {
        assert!(!logged_in(node).unwrap().ask(&["CONFIG", "SET", "requirepass", ""]).is_error());
    }
    // A node without a password is admitted once the cluster has none.
    let seed = cluster.nodes[0].bus.to_string();
    cluster.add(&seed, &[SECRET]).restart();
    let node = &mut cluster.nodes[0];
    assert!(node.sigterm().success());
    node.set("requirepass", "");
    node.restart();
    node.connect().done("DBSIZE");
}

#[test]
fn a_login_that_the_cluster_would_refuse_ends_when_its_users_arrive() {
    let mut cluster = Cluster::single(&[SECRET]);
    cluster.connect(0).done("ACL SETUSER default resetpass >sesame");
    logged_in(&cluster.nodes[0]).unwrap().done("ACL SETUSER guest off");
    cluster.nodes[0].kill9();
    let seed = cluster.nodes[0].bus.to_string();
    let outdated = "default on >revoked ~* &* +@all\nguest on nopass ~* &* +@all";
    cluster.add(&seed, &[SECRET, ("user", outdated)]).restart();
    let mut clients = ["default", "guest"].map(|name| {
        let mut client = cluster.connect(1);
        client.done(&format!("AUTH {name} revoked"));
        assert!(client.run("ACL SETUSER intruder on nopass +@all").error().starts_with("LOADING"));
        client
    });
    cluster.nodes[0].start();
    for client in &mut clients {
        wait::until("the node closes the connection", VIEW_SECONDS, || client.try_ask(&["ACL", "WHOAMI"]).is_err());
    }
    wait_for_pair(&cluster, |_| ());
}
