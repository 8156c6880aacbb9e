//! Tests `cluster-preferred-endpoint-type`.

use crate::harness::cluster::{Cluster, VIEW_SECONDS};
use crate::harness::wait;

#[test]
fn the_slot_map_and_redirects_use_the_preferred_endpoint() {
    let mut cluster = Cluster::prepared(2, &[("n", "1"), ("r", "1"), ("w", "1")], None);
    cluster.nodes[1].set("cluster-announce-hostname", "b.example");
    cluster.start_and_settle();
    // A node redirects only the keys that it does not store.
    let (key, mut client) = (cluster.key_where("k", |homes| homes[0] == 1), cluster.nodes[0].connect_view());
    let (port, id) = (cluster.nodes[1].view.port(), cluster.connect(1).done("CLUSTER MYID"));
    // A node that is briefly suspected is missing from the map, so each check waits.
    let mut expect = |request: &str, part: &str| {
        wait::until(&format!("{request} returns {part}"), VIEW_SECONDS, || {
            client.run(request).to_string().contains(part)
        });
    };
    for (preferred, host, metadata) in [
        ("ip", "127.0.0.1", r#"["hostname", "b.example"]"#),
        ("unknown-endpoint", "", r#"["ip", "127.0.0.1", "hostname", "b.example"]"#),
        ("hostname", "b.example", r#"["ip", "127.0.0.1"]"#),
    ] {
        cluster.connect(0).done(&format!("CONFIG SET cluster-preferred-endpoint-type {preferred}"));
        let listed = if host.is_empty() { "nil".to_owned() } else { format!("{host:?}") };
        expect("CLUSTER SLOTS", &format!("[{listed}, :{port}, {id}, {metadata}]"));
        expect("CLUSTER SHARDS", &format!(r#""ip", "127.0.0.1", "endpoint", "{host}", "hostname", "b.example""#));
        expect(&format!("SET {key} v"), &format!(" {host}:{port}"));
    }
    // The first node has no name.
    expect("CLUSTER SHARDS", r#""endpoint", "127.0.0.1""#);
}
