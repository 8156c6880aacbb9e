//! Tests settings that exceed the operating system's limits. The node adapts to the limit or reports it, and keeps
//! serving.

use crate::harness::cluster::Cluster;
use crate::harness::resp::Connection;

/// Starts a node with these soft and hard limits on open files.
fn limited(open_files: (u32, u32), maxclients: &str) -> Cluster {
    let mut cluster = Cluster::prepared(1, &[("maxclients", maxclients)], None);
    cluster.nodes[0].open_files = Some(open_files);
    cluster.start_all();
    cluster
}

/// Opens `count` simultaneous connections, and checks that each gets a reply.
fn clients(cluster: &Cluster, count: usize) -> Vec<Connection> {
    let mut clients: Vec<Connection> = (0..count).map(|_| cluster.connect(0)).collect();
    clients.iter_mut().for_each(|client| assert_eq!(client.run("PING").to_string(), "+PONG"));
    clients
}

fn maxclients(connection: &mut Connection) -> String {
    connection.run("CONFIG GET maxclients").field("maxclients").text()
}

/// The node raises a login shell's soft limit as far as `maxclients` requires.
#[test]
fn a_low_limit_of_open_files_is_raised_for_maxclients() {
    let cluster = limited((256, 5_000), "1000");
    let mut clients = clients(&cluster, 900);
    assert_eq!(maxclients(&mut clients[0]), "1000");
    assert_eq!(clients[0].run("CONFIG SET maxclients 3000").to_string(), "+OK");
}

/// If the hard limit is too low, `maxclients` is reduced. The log and CONFIG GET report the new value, and that many
/// clients are served.
#[test]
fn maxclients_is_reduced_to_fit_the_open_file_limit() {
    let cluster = limited((400, 400), "10000");
    assert!(cluster.nodes[0].log().contains("maxclients is 200, not 10000"), "{}", cluster.nodes[0].log());
    let mut clients = clients(&cluster, 200);
    assert_eq!(maxclients(&mut clients[0]), "200");
    assert_eq!(clients[1].run("SET key value").to_string(), "+OK");
    let refused = cluster.connect(0).try_ask(&["PING"]).expect("the client receives an error");
    assert_eq!(refused.to_string(), "-ERR max number of clients reached");
    let refused = "-ERR CONFIG SET failed (possibly related to argument 'maxclients') - The operating system is not able to \
                   handle the specified number of clients, try with 200";
    assert_eq!(clients[0].run("CONFIG SET timeout 0 maxclients 201").to_string(), refused);
    assert_eq!(maxclients(&mut clients[0]), "200");
    assert_eq!(clients[0].run("CONFIG SET maxclients 100").to_string(), "+OK");
    assert_eq!(clients[0].run("CONFIG SET maxclients 200").to_string(), "+OK");
}

/// Clients can connect with extreme values of `tcp-keepalive` and other settings that reach the operating system.
#[test]
fn clients_can_connect_with_extreme_socket_settings() {
    let cluster = Cluster::single(&[]);
    let mut first = cluster.connect(0);
    let greatest = ["tcp-keepalive 2147483647", "tcp-keepalive 32768", "timeout 2147483647"];
    for setting in ["tcp-keepalive 1", "tcp-keepalive 2"].into_iter().chain(greatest) {
        assert_eq!(first.run(&format!("CONFIG SET {setting}")).to_string(), "+OK");
        let answer = cluster.nodes[0].try_connect().and_then(|mut client| client.try_ask(&["SET", "key", setting]));
        assert_eq!(answer.expect(setting).to_string(), "+OK", "{setting}");
    }
}
