//! Tests the promises of `DYN.SET` and `DYN.DEL` for strings, members and documents: the contexts that they return,
//! request IDs and the limits on siblings. Also tests `DYN.SIBLINGS`.

use crate::harness::cluster::Cluster;
use crate::harness::resp::{Connection, Value};
use crate::harness::wait;
use std::collections::BTreeSet;

/// Something that has siblings.
#[derive(Clone, Copy, Debug)]
struct Place {
    key: &'static str,
    /// The option that selects it.
    field: &'static str,
}

const STRING: Place = Place { key: "string", field: "" };
const FIELD: Place = Place { key: "hash", field: "FIELD f" };
const PAGED_FIELD: Place = Place { key: "paged", field: "FIELD f" };
const SCORE: Place = Place { key: "scores", field: "FIELD m" };
const DOCUMENT: Place = Place { key: "document", field: "" };
const PLACES: [Place; 5] = [STRING, FIELD, PAGED_FIELD, SCORE, DOCUMENT];

impl Place {
    /// The context, and the values in ascending order.
    fn read(self, connection: &mut Connection) -> (String, Vec<u32>) {
        let reply = connection.done(&format!("DYN.GET {} {}", self.key, self.field));
        let mut values: Vec<u32> = reply.items()[1].items().iter().map(|value| value.text().parse().unwrap()).collect();
        values.sort_unstable();
        (reply.items()[0].text(), values)
    }

    fn try_write(self, connection: &mut Connection, value: u32, context: &str, options: &str) -> Value {
        connection.run(&format!("DYN.SET {} {} {value} CONTEXT {context} {options}", self.key, self.field))
    }

    /// Writes a value, and returns the context of that write.
    fn write(self, connection: &mut Connection, value: u32, context: &str, options: &str) -> String {
        let reply = self.try_write(connection, value, context, options);
        assert!(!reply.is_error(), "{self:?}: {reply}");
        reply.text()
    }
}

/// Starts a cluster, and waits until it uses the formats of this release.
pub(super) fn confirmed(nodes: usize, settings: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::start(nodes, settings);
    wait::until("the level is confirmed", 30, || (0..nodes).all(|at| cluster.info(at, "upgrade_confirmed") == 1));
    cluster
}

/// Starts a cluster in which every place holds the value 0.
fn with_places(nodes: usize, settings: &[(&str, &str)]) -> Cluster {
    let cluster = confirmed(nodes, settings);
    let mut connection = cluster.connect(0);
    connection.done("DYN.QUORUM W 3");
    let filler: String = (0..200).map(|number| format!(" filler-{number} {:050}", 0)).collect();
    for line in [
        "SET string 0",
        "HSET hash f 0 g 0",
        &format!("HSET paged f 0{filler}"),
        "ZADD scores 0 m",
        "JSON.SET document $ 0",
    ] {
        connection.done(line);
    }
    cluster
}

/// All results of a scan for siblings.
fn with_siblings(connection: &mut Connection, options: &str) -> BTreeSet<String> {
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    loop {
        let page = connection.done(&format!("DYN.SIBLINGS {cursor} {options}"));
        found.extend(page.items()[1].items().iter().map(Value::to_string));
        cursor = page.items()[0].text();
        if cursor == "0" {
            return found;
        }
    }
}

/// The two clients may have the same coordinator, whose later dot must then not cover its earlier one.
#[test]
fn the_context_of_a_write_replaces_that_write_and_no_unseen_value() {
    let cluster = with_places(4, &[]);
    for (place, other) in PLACES.into_iter().flat_map(|place| [(place, 0), (place, 1)]) {
        let (mut phone, mut laptop) = (cluster.connect(0), cluster.connect(other));
        let (mut context, _) = place.read(&mut phone);
        place.write(&mut laptop, 1, &context, "");
        for value in 2..10 {
            context = place.write(&mut cluster.connect(value as usize % 4 * other), value, &context, "W 3");
        }
        assert_eq!(place.read(&mut phone).1, [1, 9], "{place:?}");
        phone.done(&format!("DYN.DEL {} {} CONTEXT {context}", place.key, place.field));
        assert_eq!(place.read(&mut phone).1, [1], "{place:?}");
    }
}

/// Both sides of the network partition accept writes, and neither sees those of the other.
#[test]
fn the_context_of_a_write_replaces_it_from_across_a_network_partition() {
    let cluster = Cluster::start_linked(3, &[("max-siblings", "6")], 0);
    wait::until("the level is confirmed", 30, || (0..3).all(|at| cluster.info(at, "upgrade_confirmed") == 1));
    let (mut sides, contested) = ([0, 1].map(|at| cluster.connect(at)), Place { key: "contested", ..STRING });
    sides[0].done("DYN.QUORUM W 3");
    sides[0].done("JSON.SET document $ 0");
    let (of_document, _) = DOCUMENT.read(&mut sides[0]);
    sides.iter_mut().for_each(|side| drop(side.done("DYN.QUORUM R 1 W 1")));
    cluster.links().cut(&[0], &[1, 2]);
    cluster.wait_until_reachable(0, &[0]);
    cluster.wait_until_reachable(1, &[1, 2]);
    contested.write(&mut sides[0], 0, r#""""#, "");
    for (place, first, last) in [(STRING, r#""""#, 20), (contested, r#""""#, 2), (DOCUMENT, &of_document, 2)] {
        let mut context = first.to_owned();
        for value in 1..=last {
            context = place.write(&mut sides[(value as usize + 1) % 2], value, &context, "");
        }
    }
    cluster.links().heal(&[0], &[1, 2]);
    (0..3).for_each(|at| cluster.wait_until_reachable(at, &[0, 1, 2]));
    sides[0].done("DYN.QUORUM R 3");
    assert_eq!(STRING.read(&mut sides[0]).1, [20]);
    assert_eq!(contested.read(&mut sides[0]).1, [0, 2]);
    assert_eq!(DOCUMENT.read(&mut sides[0]).1, [2]);
}

#[test]
fn the_context_of_a_write_to_one_field_covers_no_other_field() {
    let cluster = with_places(3, &[]);
    let mut connection = cluster.connect(0);
    connection.done("DYN.SET hash FIELD f 1");
    let context = connection.done("DYN.SET hash FIELD g 1").text();
    FIELD.write(&mut connection, 2, &context, "");
    assert_eq!(FIELD.read(&mut connection).1, [0, 1, 2]);
}

/// Most of the IDs have left the key for its archive by the end, which no client may notice.
#[test]
fn ids_leave_the_context_short_and_are_still_recognized() {
    let cluster = with_places(4, &[("notify-keyspace-events", "KA")]);
    let (mut listener, mut connections) = (cluster.connect(0), [0, 1, 2, 3].map(|at| cluster.connect(at)));
    listener.done("PSUBSCRIBE __keyspace@0__:*request-ids* __keyspace@0__:end");
    listener.receive().unwrap();
    for place in PLACES {
        let (first, _) = place.read(&mut connections[0]);
        for value in 1..=100 {
            let connection = &mut connections[value as usize % 4];
            let (context, _) = place.read(connection);
            assert!(context.len() < 200, "{place:?}: {context}");
            place.write(connection, value, &context, &format!("ID {value}"));
        }
        for value in 1..=100 {
            place.write(&mut connections[value as usize % 3], value, &first, &format!("ID {value}"));
        }
        assert_eq!(place.read(&mut connections[0]).1, [100], "{place:?}");
    }
    assert_eq!(connections[0].done("KEYS *").items().len(), PLACES.len());
    wait::until("only the keys count", 30, || connections[0].done("DBSIZE").integer() == PLACES.len() as i64);
    connections[0].done("SET end v");
    assert_eq!(listener.receive().unwrap().items()[2].text(), "__keyspace@0__:end");
}

#[test]
fn archived_ids_are_recognized() {
    let cluster = confirmed(3, &[]);
    let mut connection = cluster.connect(0);
    for number in (0..80).chain(0..80) {
        connection.done(&format!("DYN.SET k {number} ID {number}"));
    }
    assert_eq!(connection.done("DYN.GET k").items()[1].items().len(), 80);
}

#[test]
fn a_retry_waits_for_w_replicas() {
    let cluster = with_places(3, &[]);
    let mut connection = cluster.connect(0);
    let contexts = PLACES.map(|place| place.read(&mut connection).0);
    cluster.nodes[2].freeze();
    cluster.wait_until_reachable(0, &[0, 1]);
    for (place, context) in PLACES.iter().zip(&contexts) {
        place.write(&mut connection, 1, context, "ID paid");
        assert!(place.try_write(&mut connection, 1, context, "ID paid W 3").is_error(), "{place:?}");
    }
    cluster.nodes[2].thaw();
    for (place, context) in PLACES.iter().zip(&contexts) {
        wait::until("the retry succeeds", 30, || {
            !place.try_write(&mut connection, 1, context, "ID paid W 3").is_error()
        });
        let local = cluster.connect(2).done(&format!("DYN.GET {} {} LOCAL", place.key, place.field));
        assert_eq!(local.items()[1].to_string(), r#"["1"]"#, "{place:?}");
    }
}

#[test]
fn a_retried_delete_spares_later_writes() {
    let cluster = with_places(3, &[]);
    let mut connection = cluster.connect(0);
    for place in [STRING, FIELD, PAGED_FIELD] {
        let delete = format!("DYN.DEL {} {} ID gone", place.key, place.field);
        let context = connection.done(&delete).text();
        assert_eq!(place.read(&mut connection).1, [0; 0], "{place:?}");
        place.write(&mut connection, 1, &context, "");
        cluster.connect(1).done(&delete);
        assert_eq!(place.read(&mut connection).1, [1], "{place:?}");
    }
    assert_eq!(connection.done("HGET hash g").text(), "0");
    connection.done("DYN.DEL scores FIELD m");
    assert_eq!(connection.done("EXISTS scores").integer(), 0, "the last member takes the key with it");
}

#[test]
fn a_delete_without_a_context_removes_what_its_node_has_missed() {
    let mut cluster = confirmed(3, &[]);
    cluster.nodes[2].sigterm();
    let mut writer = cluster.connect(0);
    let keys: Vec<String> = (0..300).map(|number| format!("session:{number}")).collect();
    keys.iter().for_each(|key| drop(writer.done(&format!("DYN.SET {key} active"))));
    cluster.nodes[2].restart();
    let mut deleter = cluster.connect(2);
    wait::until("the node reads a quorum", 30, || !deleter.run("DYN.GET other").is_error());
    keys.iter().for_each(|key| deleter.send(&["DYN.DEL", key]).unwrap());
    let refused: Vec<&String> = keys.iter().filter(|_| deleter.receive().unwrap().is_error()).collect();
    for key in refused {
        wait::until("the node deletes the key", 30, || !deleter.run(&format!("DYN.DEL {key}")).is_error());
    }
    assert_eq!(writer.done(&format!("EXISTS {}", keys.join(" "))).integer(), 0);

    writer.done("DYN.SET last v W 3");
    (0..2).for_each(|at| cluster.nodes[at].kill9());
    cluster.wait_until_reachable(2, &[2]);
    assert!(deleter.run("DYN.DEL last W 1").error().contains("nothing was changed"));
    let context = deleter.done("DYN.GET last R 1").items()[0].text();
    deleter.done(&format!("DYN.DEL last CONTEXT {context} W 1"));
    assert_eq!(deleter.done("DYN.GET last LOCAL").items()[1].to_string(), "[]");
}

#[test]
fn max_siblings_limits_every_kind_of_value() {
    let cluster = with_places(3, &[("max-siblings", "3")]);
    let mut connection = cluster.connect(0);
    for place in PLACES {
        let (old, _) = place.read(&mut connection);
        (1..=3).for_each(|value| drop(place.write(&mut connection, value, &old, "W 3")));
        let refused = place.try_write(&mut connection, 4, &old, "");
        assert!(
            refused.error().contains("max-siblings") && refused.error().contains("nothing was changed"),
            "{refused}"
        );
        let (context, values) = place.read(&mut connection);
        assert_eq!(values, [1, 2, 3], "{place:?}");
        place.write(&mut connection, 5, &context, "");
    }
}

#[test]
fn expired_values_and_tombstones_do_not_count_as_siblings() {
    let cluster = confirmed(3, &[("max-siblings", "3")]);
    let mut connection = cluster.connect(0);
    for number in 0..10 {
        connection.done(&format!("DYN.SET typing {number} PX 1"));
        connection.ask(&["DYN.DEL", "typing", "CONTEXT", ""]);
        wait::until("the value expires", 10, || connection.done("EXISTS typing").integer() == 0);
    }
}

#[test]
fn siblings_never_outgrow_a_read() {
    let cluster = confirmed(3, &[("maxmemory", "256mb"), ("request-timeout-ms", "20000")]);
    let (mut connection, photo) = (cluster.connect(0), "x".repeat(4 << 20));
    let accepted = (0..12).take_while(|_| !connection.ask(&["DYN.SET", "photo", &photo]).is_error()).count();
    assert!((2..12).contains(&accepted), "{accepted}");
    let read = cluster.connect(1).done("DYN.GET photo");
    assert_eq!(read.items()[1].items().len(), accepted);
    connection.done(&format!("DYN.SET photo merged CONTEXT {}", read.items()[0].text()));
}

#[test]
fn a_scan_finds_the_siblings_and_the_metric_falls_after_their_merge() {
    let cluster = with_places(4, &[]);
    let mut connection = cluster.connect(0);
    (0..50).for_each(|number| drop(connection.done(&format!("SET plain:{number} v"))));
    (0..5).for_each(|number| drop(connection.done(&format!("DYN.SET many {number} W 3"))));
    for place in PLACES {
        let (old, _) = place.read(&mut connection);
        (1..=2).for_each(|value| drop(place.write(&mut connection, value, &old, "W 3")));
    }
    let expected = [
        r#"["document", nil, :2]"#,
        r#"["hash", "f", :2]"#,
        r#"["many", nil, :5]"#,
        r#"["paged", "f", :2]"#,
        r#"["scores", "m", :2]"#,
        r#"["string", nil, :2]"#,
    ];
    for at in 0..4 {
        assert_eq!(Vec::from_iter(with_siblings(&mut cluster.connect(at), "COUNT 7")), expected, "node {at}");
    }
    assert_eq!(Vec::from_iter(with_siblings(&mut connection, "MATCH m*")), [expected[2]]);

    let most = || (0..4).map(|at| cluster.info(at, "siblings_max")).max();
    assert_eq!(most(), Some(5));
    connection.done("SET many merged");
    wait::until("the metric falls to the next key", 30, || most() == Some(2));
    for place in PLACES {
        let (context, _) = place.read(&mut connection);
        place.write(&mut connection, 3, &context, "");
    }
    wait::until("the metric falls to zero", 30, || most() == Some(0));
    assert_eq!(with_siblings(&mut connection, ""), BTreeSet::new());
}
