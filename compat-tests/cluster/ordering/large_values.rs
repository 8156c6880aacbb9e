//! A majority decides the writes of large values, just as it does those of small ones.

use crate::harness::cluster::{Cluster, spread};
use crate::harness::resp::Connection;
use std::thread::sleep;
use std::time::Duration;

/// The first edits are spread over four round trips, so that the cut interrupts one at every stage.
#[test]
fn edits_of_large_values_run_once_when_their_first_home_is_cut_off() {
    let cluster = Cluster::start_linked(3, &spread(&[]), 40);
    let (homes, text) = (cluster.homes(0, 0, "k"), "x".repeat(125_000));
    let (mut reader, document) = (cluster.connect(homes[1]), format!("[\"{text}\"]"));
    for round in 0..4 {
        let (keys, is_json) = (Vec::from_iter((0..16).map(|at| format!("{{k}}{round}:{at}"))), round % 2 == 1);
        for key in &keys {
            let create: &[&str] = if is_json { &["JSON.SET", key, "$", &document] } else { &["SET", key, &text] };
            assert_eq!(reader.ask(create).to_string(), "+OK");
        }
        let start_edits = |digit: &str, pause_ms: u64| -> Vec<Connection> {
            let mut clients = Vec::from_iter(keys.iter().map(|_| cluster.connect(homes[1])));
            for (client, key) in clients.iter_mut().zip(&keys) {
                let edit: &[&str] =
                    if is_json { &["JSON.ARRAPPEND", key, "$", digit] } else { &["APPEND", key, digit] };
                client.send(edit).expect("the request can be sent");
                sleep(Duration::from_millis(pause_ms));
            }
            clients
        };
        let before = start_edits("1", 10);
        cluster.links().cut(&homes[..1], &homes[1..]);
        let during = start_edits("2", 0);
        sleep(Duration::from_millis(700));
        cluster.links().heal(&homes[..1], &homes[1..]);

        let mut acknowledged = Vec::new();
        for (digit, clients) in [('1', before), ('2', during)] {
            for (mut client, key) in clients.into_iter().zip(&keys) {
                acknowledged.extend((!client.receive().expect("the node replies").is_error()).then_some((key, digit)));
            }
        }
        assert!(acknowledged.len() > keys.len(), "only {acknowledged:?} succeeded");
        sleep(Duration::from_secs(1));
        for (key, digit) in acknowledged {
            let value = reader.done(&format!("{} {key}", if is_json { "JSON.GET" } else { "GET" })).text();
            assert_eq!(value.matches(digit).count(), 1, "edit {digit} of {key}");
        }
    }
}
