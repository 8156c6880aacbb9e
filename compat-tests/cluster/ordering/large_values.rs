//! A majority decides the writes of large values, just as it does those of small ones.

use super::race;
use crate::harness::cluster::Cluster;
use crate::harness::table::check;

#[test]
fn edits_of_large_values_run_once_when_their_first_home_is_cut_off() {
    let cluster = Cluster::start_linked(3, &[], 20);
    let (homes, text) = (cluster.homes(0, 0, "k"), "x".repeat(300_000));
    let mut connection = cluster.connect(homes[1]);
    connection.done(&format!("SET {{k}}text {text}"));
    assert!(!connection.ask(&["JSON.SET", "{k}document", "$", &format!("[\"{text}\"]")]).is_error());
    race(&cluster, &homes[1..].repeat(3), 10, |connection, client, step| {
        match (client, step) {
            (0, 3) => cluster.links().cut(&homes[..1], &homes[1..]),
            (0, 7) => cluster.links().heal(&homes[..1], &homes[1..]),
            _ => {}
        }
        connection.done(if client < 4 { "APPEND {k}text y" } else { "JSON.ARRAPPEND {k}document $ 1" });
    });
    check(&mut connection, &[("STRLEN {k}text", ":300040"), ("JSON.ARRLEN {k}document", ":21")]);
}
