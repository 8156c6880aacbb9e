//! The settings in force are those of the configuration, and those that `CONFIG GET` shows.

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::random::Random;
use crate::harness::wait;

fn shown(node: &Node, name: &str) -> String {
    node.connect().done(&format!("CONFIG GET {name}")).field(name).text()
}

/// Stops the node if it runs, and replaces its configuration file.
fn edit(node: &mut Node, extension: &str, content: impl AsRef<[u8]>) {
    if node.runs() {
        node.sigterm();
    }
    let file = node.dir.with_extension(extension);
    std::fs::write(&file, content).unwrap();
    node.file = Some(file);
}

/// Restarts the node with this TOML file, and waits until it has applied all of it.
fn restart_with(node: &mut Node, text: &str) {
    edit(node, "toml", text);
    let starts = |node: &Node| std::fs::read_to_string(&node.log).unwrap_or_default().matches(" ready ").count();
    let before = starts(node);
    node.restart();
    wait::until("the node is ready", 30, || starts(node) > before);
}

fn assert_refused(node: &mut Node, text: &str, cause: &str) {
    edit(node, "toml", text);
    node.start();
    assert!(!node.wait_until_ended().success());
    assert!(node.log().contains(cause), "{}", node.log());
}

#[test]
fn a_file_loads_however_an_editor_has_saved_it() {
    let mut cluster = Cluster::prepared(1, &[], None);
    for (extension, text) in [("toml", "# café\r\ntimeout = 71\r\n"), ("conf", "# café\r\ntimeout 71\r\n")] {
        let marked = format!("\u{feff}{text}");
        let utf16 = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let latin1 = text.chars().map(|c| c as u8).collect();
        for content in [marked.into_bytes(), utf16, latin1] {
            edit(&mut cluster.nodes[0], extension, content);
            cluster.nodes[0].set("bind", "127.0.0.1");
            cluster.nodes[0].restart();
            assert_eq!(shown(&cluster.nodes[0], "timeout"), "71");
        }
    }
}

/// JuiceFS chooses its database and the names of its keys by the reply to `CLUSTER INFO`.
#[test]
fn a_node_with_the_file_of_a_standalone_redis_looks_standalone() {
    let mut cluster = Cluster::prepared(1, &[], None);
    let node = &mut cluster.nodes[0];
    edit(node, "conf", "bind 127.0.0.1\n");
    node.restart();
    assert_eq!(node.connect().run("CLUSTER INFO").error(), "ERR This instance has cluster support disabled");
    assert!(node.connect_view().done("CLUSTER INFO").text().contains("cluster_state:"));
    edit(node, "conf", "bind 127.0.0.1\nslot-map-on-port yes\n");
    node.restart();
    assert!(node.connect().done("CLUSTER INFO").text().contains("cluster_state:"));
}

#[test]
fn an_edited_policy_changes_the_whole_cluster_or_prevents_the_start() {
    let mut cluster = Cluster::start(3, &[]);
    let edited = "dw = 2\nbest-effort = 'no'\n[[database]]\nindex = 1\nconflict = 'newest'\nreads = 'leased'";
    restart_with(&mut cluster.nodes[0], edited);
    let mut client = cluster.connect(1);
    client.done("SELECT 1");
    for (name, value) in [("dw", "2"), ("best-effort", "no"), ("conflict", "newest"), ("reads", "leased")] {
        wait::until(&format!("another node has {name} = {value}"), 60, || {
            client.done(&format!("CONFIG GET {name}")).field(name).text() == value
        });
    }
    assert_eq!(client.done("DYN.DATABASE 15").field("dw").integer(), 2);
    assert_eq!(shown(&cluster.nodes[1], "conflict"), "siblings");

    assert_refused(&mut cluster.nodes[0], &format!("w = 3\n{edited}"), "DYN.DATABASE 0 W 3, and so on for each");
    assert_refused(&mut cluster.nodes[0], &format!("partitions = 512\n{edited}"), "DYN.SPLIT");
    restart_with(&mut cluster.nodes[0], "");
    assert_eq!(["dw", "w"].map(|name| shown(&cluster.nodes[0], name)), ["0", "2"]);
}

#[test]
fn a_single_node_applies_edited_quorums_and_a_restart_does_not_undo_a_command() {
    let mut cluster = Cluster::single(&[]);
    let node = &mut cluster.nodes[0];
    node.connect().done("SET key value");
    restart_with(node, "n = 4");
    assert_eq!(shown(node, "n"), "4");
    node.connect().done("DYN.DATABASE 0 N 5");
    restart_with(node, "n = 4");
    assert_eq!(shown(node, "n"), "5");
    let warning = "n = 4 (instead of 5); correct the configuration, or run DYN.DATABASE 0 N 4";
    wait::until("the node reports the difference", 30, || node.log().contains(warning));
}

#[test]
fn a_removed_eviction_policy_ends_on_all_nodes() {
    let mut cluster = Cluster::start(2, &[]);
    let wait_for = |cluster: &Cluster, policy: &str| {
        wait::until(policy, 30, || cluster.nodes.iter().all(|node| shown(node, "maxmemory-policy") == policy));
    };
    restart_with(&mut cluster.nodes[0], "maxmemory-policy = 'allkeys-lru'");
    // This node never had the setting, so it has not been removed here.
    restart_with(&mut cluster.nodes[1], "");
    wait_for(&cluster, "allkeys-lru");
    restart_with(&mut cluster.nodes[0], "");
    wait_for(&cluster, "noeviction");

    cluster.connect(0).done("CONFIG SET maxmemory-policy allkeys-lfu");
    cluster.connect(0).done("CONFIG REWRITE");
    restart_with(&mut cluster.nodes[0], "");
    wait_for(&cluster, "noeviction");
}

#[test]
fn no_key_is_evicted_under_a_limit_that_nobody_has_chosen() {
    const KEYS: i64 = 100;
    const EVICTING: &str = "keys will be evicted";
    let mut cluster = Cluster::prepared(1, &[], None);
    let node = &mut cluster.nodes[0];
    restart_with(node, "maxmemory = '1kb'");
    let (mut client, mut random) = (node.connect(), Random::new(1));
    for key in 0..KEYS {
        let value: String = (0..500).map(|_| random.below(1000).to_string()).collect();
        client.done(&format!("SET {key} {value}"));
    }
    assert_refused(node, "maxmemory = '1kb'\nmaxmemory-policy = 'allkeys-lfu'", "would evict keys at once");

    restart_with(node, "maxmemory = '1kb'");
    let mut client = node.connect();
    client.done("CONFIG SET maxmemory-policy allkeys-lfu");
    assert!(client.run("CONFIG REWRITE").error().contains("set maxdisk"));
    // The node looks at its settings twice a second.
    std::thread::sleep(std::time::Duration::from_secs(1));
    client.done("CONFIG SET maxdisk 1gb");
    wait::until("the chosen limit is in force", 30, || node.log().contains("maxdisk=1073741824"));
    assert_eq!(node.log().matches(EVICTING).count(), 1, "{}", node.log());
    assert_eq!(client.done("DBSIZE").integer(), KEYS);
}
