//! Tests that concurrent writes are kept as siblings until a write that has seen them resolves the conflict (§4.4).

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value, request};
use crate::harness::wait;

/// Context and values of a DYN.GET, the values sorted.
fn seen(reply: &Value) -> (Option<String>, Vec<String>) {
    let [context, values] = reply.items() else { panic!("DYN.GET answers context and values, not {reply}") };
    let mut values: Vec<String> = values.items().iter().map(Value::text).collect();
    values.sort();
    (matches!(context, Value::Bulk(_)).then(|| context.text()), values)
}

/// Reads a key from all N replicas through node `at`, retrying until all are reachable.
fn all(cluster: &Cluster, at: usize, key: &str) -> (String, Vec<String>) {
    wait::found(&format!("node {at} reads {key} from all three"), 30, || {
        let reply = cluster.connect(at).run(&format!("DYN.GET {key} R 3"));
        (!reply.is_error()).then(|| seen(&reply)).map(|(context, values)| (context.expect("a context"), values))
    })
}

fn lone(cluster: &Cluster, at: usize) -> Connection {
    let mut connection = cluster.connect(at);
    connection.done("DYN.QUORUM R 1 W 1");
    connection
}

/// Cuts node 0 off and waits until all nodes have noticed, so that no write is forwarded across the partition.
fn isolate_first_node(cluster: &Cluster) {
    cluster.network.as_ref().expect("the cluster has a simulated network").cut(&[0], &[1, 2]);
    cluster.wait_until_reachable(0, &[0]);
    (1..3).for_each(|at| cluster.wait_until_reachable(at, &[1, 2]));
}

/// Two DYN.SETs without a context create two siblings, and GET returns the same one on every node. A DYN.SET with a
/// context that covers both leaves one value.
#[test]
fn writes_without_a_context_become_siblings() {
    let cluster = Cluster::start(3, &[]);
    cluster.connect(0).done("DYN.SET cart apples");
    cluster.connect(1).done("DYN.SET cart pears");
    let (context, values) = all(&cluster, 2, "cart");
    assert_eq!(values, ["apples", "pears"]);
    let shown: Vec<String> = (0..3).map(|at| cluster.connect(at).run("GET cart").text()).collect();
    assert_eq!(shown, ["pears"; 3], "GET shows the later one on every node");
    cluster.connect(0).ask(&["DYN.SET", "cart", "apples,pears", "CONTEXT", &context, "W", "3"]);
    for at in 0..3 {
        assert_eq!(seen(&cluster.connect(at).run("DYN.GET cart LOCAL")).1, ["apples,pears"], "node {at}");
    }
}

/// A context covers only what its reader saw, so a sibling that was written after the read survives.
#[test]
fn a_context_does_not_cover_what_its_reader_did_not_see() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    connection.done("DYN.SET k one");
    let (context, _) = all(&cluster, 0, "k");
    cluster.connect(1).done("DYN.SET k two");
    connection.ask(&["DYN.SET", "k", "three", "CONTEXT", &context]);
    assert_eq!(all(&cluster, 2, "k").1, ["three", "two"]);
    connection.ask(&["DYN.DEL", "k", "CONTEXT", &context]);
    assert_eq!(all(&cluster, 2, "k").1, ["three", "two"], "a delete, too, covers only what was seen");
    connection.done("DEL k");
    assert_eq!(all(&cluster, 2, "k").1, [""; 0]);
}

/// Sequential plain SETs leave no siblings once each write has reached every home node. With W = 2, the third home node
/// may lag by a write, but GET still returns the last value everywhere.
#[test]
fn sequential_plain_writes_leave_one_value() {
    let cluster = Cluster::start(3, &[]);
    for at in 0..30 {
        let mut connection = cluster.connect(at % 3);
        connection.done("DYN.QUORUM W 3");
        connection.done(&format!("SET turn {at}"));
        cluster.connect(at % 3).done(&format!("SET quick {at}"));
        assert_eq!(cluster.connect((at + 1) % 3).run("GET quick").text(), at.to_string());
    }
    assert_eq!(all(&cluster, 0, "turn").1, ["29"]);
}

/// Both sides of a partition write one key. After the heal, both values are returned with one context, and a DYN.SET
/// with that context leaves one value on every node.
#[test]
fn writes_on_both_sides_of_a_partition_become_siblings() {
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    cluster.connect(0).done("SET k before");
    isolate_first_node(&cluster);
    lone(&cluster, 0).done("SET k left");
    lone(&cluster, 1).done("SET k right");
    assert_eq!(lone(&cluster, 0).run("GET k").text(), "left");
    assert_eq!(lone(&cluster, 1).run("GET k").text(), "right");
    assert!(cluster.connect(0).run("DYN.GET k R 3").is_error(), "the partition is effective");
    assert!(cluster.connect(1).run("DYN.GET k R 3").is_error(), "the partition is effective");
    network.heal(&[0], &[1, 2]);
    let (context, values) = all(&cluster, 2, "k");
    assert_eq!(values, ["left", "right"], "neither saw the other, both saw and replaced \"before\"");
    wait::until("the merged value is on all three", 20, || {
        !cluster.connect(1).ask(&["DYN.SET", "k", "merged", "CONTEXT", &context, "W", "3"]).is_error()
    });
    for at in 0..3 {
        let (_, values) = seen(&cluster.connect(at).run("DYN.GET k LOCAL"));
        assert_eq!(values, ["merged"], "node {at}");
    }
}

#[test]
fn a_write_survives_a_concurrent_delete() {
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    cluster.connect(0).done("SET k before");
    isolate_first_node(&cluster);
    assert_eq!(lone(&cluster, 0).run("DEL k").integer(), 1);
    assert_eq!(lone(&cluster, 0).run("GET k"), Value::Nil);
    lone(&cluster, 1).done("SET k kept");
    network.heal(&[0], &[1, 2]);
    for at in 0..3 {
        assert_eq!(all(&cluster, at, "k").1, ["kept"], "node {at}");
    }
}

/// With `newest`, every node keeps only the later value after a partition (§6).
#[test]
fn the_newest_policy_keeps_the_later_write() {
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    cluster.set_policy(0, 0, "CONFLICT newest");
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    cluster.connect(0).done("SET k before");
    isolate_first_node(&cluster);
    lone(&cluster, 0).done("SET k earlier");
    // Both sides use this machine's clock, so two milliseconds guarantee the order.
    std::thread::sleep(std::time::Duration::from_millis(2));
    lone(&cluster, 1).done("SET k later");
    network.heal(&[0], &[1, 2]);
    for at in 0..3 {
        assert_eq!(all(&cluster, at, "k").1, ["later"], "node {at}");
    }
}

/// Many clients on all nodes change one key at the same time, each merging what it read: nothing that was acknowledged is
/// missing in the end.
#[test]
fn concurrent_changes_all_count() {
    let cluster = Cluster::start(3, &[]);
    std::thread::scope(|scope| {
        for client in 0..6 {
            let mut connection = cluster.connect(client % 3);
            scope.spawn(move || (0..25).for_each(|at| add(&mut connection, &format!("{client}.{at}"))));
        }
    });
    let mut items: Vec<String> =
        all(&cluster, 0, "set").1.iter().flat_map(|value| value.split(',')).map(str::to_owned).collect();
    items.sort();
    items.dedup();
    let mut expected: Vec<String> = (0..6).flat_map(|client| (0..25).map(move |at| format!("{client}.{at}"))).collect();
    expected.sort();
    assert_eq!(items, expected);
}

/// Reads the set with all its siblings, and writes it merged and with one more item.
fn add(connection: &mut Connection, item: &str) {
    let (context, values) = seen(&connection.done("DYN.GET set"));
    let mut items: Vec<&str> = values.iter().flat_map(|value| value.split(',')).collect();
    items.push(item);
    items.sort_unstable();
    items.dedup();
    let merged = items.join(",");
    let mut words = vec!["DYN.SET", "set", &merged];
    if let Some(context) = &context {
        words.extend(["CONTEXT", context]);
    }
    let reply = connection.ask(&words);
    assert!(!reply.is_error(), "{reply}");
}

/// A retried put with one ID makes no second sibling, whichever node the retry goes to.
#[test]
fn a_retried_put_makes_no_second_sibling() {
    let cluster = Cluster::start(3, &[]);
    cluster.connect(0).done("DYN.SET k other");
    for at in [0, 0, 1, 2] {
        cluster.connect(at).done("DYN.SET k paid ID order-17");
    }
    assert_eq!(all(&cluster, 0, "k").1, ["other", "paid"]);
    let (context, _) = all(&cluster, 0, "k");
    cluster.connect(0).ask(&["DYN.SET", "k", "settled", "CONTEXT", &context, "W", "3"]);
    cluster.connect(1).done("DYN.SET k paid ID order-17");
    assert_eq!(all(&cluster, 2, "k").1, ["settled"], "a late retry does not restore a replaced value");
}

#[test]
fn a_put_retried_across_a_partition_makes_no_second_sibling() {
    let Some(cluster) = Cluster::start_in_namespaces(3, &[]) else { return };
    let network = cluster.network.as_ref().expect("the cluster has a simulated network");
    cluster.connect(0).done("SET unrelated v");
    network.cut(&[0], &[1, 2]);
    lone(&cluster, 0).done("DYN.SET k paid ID order-17");
    lone(&cluster, 1).done("DYN.SET k paid ID order-17");
    network.heal(&[0], &[1, 2]);
    assert_eq!(all(&cluster, 2, "k").1, ["paid"]);
}

/// A write beyond the limit on siblings gets an error that says what to do. Merging them allows writes again.
#[test]
fn too_many_siblings_are_refused() {
    let cluster = Cluster::start(3, &[("max-siblings", "5")]);
    let mut connection = cluster.connect(0);
    (0..5).for_each(|at| drop(connection.done(&format!("DYN.SET k {at} W 3"))));
    let refused = connection.run("DYN.SET k one-more");
    assert!(refused.error().contains("max-siblings") && refused.error().contains("nothing was changed"), "{refused}");
    let (context, values) = all(&cluster, 0, "k");
    assert_eq!(values.len(), 5);
    connection.ask(&["DYN.SET", "k", "merged", "CONTEXT", &context, "W", "3"]);
    connection.done("DYN.SET k one-more");
    assert_eq!(all(&cluster, 1, "k").1, ["merged", "one-more"]);
}

/// EXPIRE applies to all of a key's siblings, and creates no new one.
#[test]
fn an_expiry_makes_no_sibling() {
    let cluster = Cluster::start(3, &[]);
    cluster.connect(0).done("DYN.SET k one");
    cluster.connect(1).done("DYN.SET k two");
    assert_eq!(all(&cluster, 0, "k").1, ["one", "two"]);
    assert_eq!(cluster.connect(2).run("EXPIRE k 100").integer(), 1);
    assert_eq!(all(&cluster, 0, "k").1, ["one", "two"]);
    assert_eq!(cluster.connect(0).run("PEXPIRE k 60").integer(), 1);
    wait::until("both have expired on every node", 10, || {
        (0..3).all(|at| cluster.connect(at).run("GET k") == Value::Nil && all(&cluster, at, "k").1.is_empty())
    });
}

/// A connection's next write replaces its conditional write, however soon it follows and wherever the key's first home
/// is.
#[test]
fn a_connection_always_overwrites_its_own_previous_write() {
    let cluster = Cluster::start(5, &[("storage-engine", "memory")]);
    for at in 0..5 {
        let mut connection = cluster.connect(at);
        for key in 0..200 {
            let lines = ["MULTI", &format!("SET k{at}-{key} one NX"), &format!("SET k{at}-{key} two"), "EXEC"];
            let bytes = lines.map(|line| request(&line.split(' ').collect::<Vec<_>>())).concat();
            connection.write(&bytes).expect("it takes a transaction");
            (0..4).for_each(|_| drop(connection.receive().expect("an answer")));
            assert_eq!(seen(&connection.run(&format!("DYN.GET k{at}-{key}"))).1, ["two"], "node {at}, key {key}");
        }
    }
}
