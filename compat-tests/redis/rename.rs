//! Tests that `RENAME`, `COPY` and `MOVE` preserve every sibling, its expiry time, and concurrent writes (§4.4).

use crate::harness::cluster::Cluster;
use crate::harness::load::StopOnDrop;
use crate::harness::resp::{Connection, Value};
use std::sync::atomic::{AtomicBool, Ordering};

/// The values of a key, oldest first.
fn values(connection: &mut Connection, key: &str) -> Vec<String> {
    let reply = connection.run(&format!("DYN.GET {key} R 3"));
    reply.items()[1].items().iter().map(Value::text).collect()
}

/// RENAME, COPY and MOVE keep both siblings with their expiries, and GET returns the same value as before. The new
/// key's old value is gone.
#[test]
fn siblings_move_together() {
    let cluster = Cluster::start(3, &[]);
    let mut connection = cluster.connect(0);
    connection.done("SET new other");
    connection.done("DYN.SET old apples EX 1000");
    cluster.connect(1).done("DYN.SET old pears");
    let shown = connection.run("GET old").text();
    connection.done("RENAME old new");
    assert_eq!(values(&mut connection, "new"), ["apples", "pears"]);
    assert_eq!(values(&mut connection, "old"), [""; 0]);
    assert_eq!(cluster.connect(2).run("GET new").text(), shown);

    assert_eq!(cluster.connect(1).run("COPY new third").integer(), 1);
    assert_eq!(cluster.connect(2).run("MOVE new 5").integer(), 1);
    assert_eq!(values(&mut connection, "third"), ["apples", "pears"]);
    connection.done("SELECT 5");
    assert_eq!(values(&mut connection, "new"), ["apples", "pears"]);
    connection.done("DYN.DEL new");
    connection.done("SELECT 0");

    let context = connection.run("DYN.GET third").items()[0].text();
    connection.ask(&["DYN.SET", "third", "both", "CONTEXT", &context]);
    assert_eq!(values(&mut connection, "third"), ["both"], "the context covers all copied siblings");
}

/// One client writes a key while another keeps renaming it through a different node. The last acknowledged write must
/// be under one of the two names.
#[test]
fn a_write_during_a_rename_is_not_lost() {
    let cluster = Cluster::start(3, &[]);
    for _ in 0..5 {
        cluster.connect(0).done("DEL old new");
        write_while_renaming(&cluster);
    }
}

fn write_while_renaming(cluster: &Cluster) {
    const WRITES: usize = 60;
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _running = StopOnDrop(&done);
        scope.spawn(|| {
            let mut renamer = cluster.connect(1);
            while !done.load(Ordering::Relaxed) {
                let reply = renamer.run("RENAME old new").to_string();
                assert!(["+OK", "-ERR no such key"].contains(&reply.as_str()), "{reply}");
            }
        });
        let mut writer = cluster.connect(0);
        for number in 1..=WRITES {
            writer.done(&format!("SET old {number:03}"));
        }
    });
    let mut connection = cluster.connect(2);
    let mut found = values(&mut connection, "old");
    found.extend(values(&mut connection, "new"));
    assert_eq!(found.iter().max(), Some(&format!("{WRITES:03}")), "{found:?}");
}
