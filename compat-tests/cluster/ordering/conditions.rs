//! Conditional writes stay exact when clients race through different nodes, and when the network is partitioned.

use super::failures::{heal, partition};
use super::{others, race};
use crate::harness::cluster::Cluster;
use crate::harness::resp::Value;
use crate::harness::table::{Row, check, fits};

/// Writes that succeed only once on a key that holds 0, with the reply of that success. `#` stands for the key.
const ONCE: &[Row] = &[
    ("SET # 1 IFEQ 0", "+OK"),
    ("SET # 1 IFNE 1", "+OK"),
    ("SET # 1 IFDEQ 1982e3a7bb241055", "+OK"),
    ("SET # 1 IFDNE 65cd25028f98f158", "+OK"),
    ("DELEX # IFEQ 0", ":1"),
    ("DELIFEQ # 0", ":1"),
    ("MSETEX 2 #a 1 #b 1 NX EX 999", ":1"),
    ("INCREX # UBOUND 1", "[:1, :1]"),
    ("INCREX #", "[:1, :1]"),
];

/// Stores a key with the hash tag `{k}` for each row of [`ONCE`], and returns the rows for those keys.
fn prepare(cluster: &Cluster) -> Vec<(String, &'static str)> {
    let mut connection = cluster.connect(0);
    let mut rows = Vec::new();
    for (at, (line, success)) in ONCE.iter().enumerate() {
        connection.done(&format!("SET {{k}}{at} 0"));
        rows.push((line.replace('#', &format!("{{k}}{at}")), *success));
    }
    rows
}

#[test]
fn exactly_one_of_several_racing_conditional_writes_succeeds() {
    let mut cluster = Cluster::prepared_linked(5, &[]);
    cluster.nodes[1].set_clock_ms(200);
    cluster.start_and_settle();
    cluster.links().set_round_trip(&[0, 1], &[2, 3, 4], 4);
    for (line, success) in prepare(&cluster) {
        let wins = race(&cluster, &[0, 1, 2, 3, 4], 1, |connection, _, _| fits(&connection.done(&line), success));
        assert_eq!(wins, [false, false, false, false, true], "{line}");
    }
}

/// The smaller side has the keys' first home node and a fallback node, which is enough only for a `DYN.*` write.
#[test]
fn only_the_side_with_a_majority_accepts_conditional_writes() {
    let cluster = Cluster::start_linked(5, &[], 0);
    let (homes, rows) = (cluster.homes(0, 0, "k"), prepare(&cluster));
    partition(&cluster, &[homes[0], others(&cluster, &homes)[0]]);
    let (mut minority, mut majority) = (cluster.connect(homes[0]), cluster.connect(homes[1]));
    for (line, success) in &rows {
        let [alone, _, _, queued] = minority.run_lines([line.as_str(), "MULTI", line.as_str(), "EXEC"]);
        let is_refused = |reply: &Value| reply.is_error() && reply.error().contains("UNAVAILABLE");
        assert!(is_refused(&alone) && is_refused(&queued), "{line} returned {alone} and {queued}");
        assert_eq!(majority.run(line).to_string(), *success, "{line}");
    }
    check(&mut minority, &[("MSETEX 2 {k}x 1 {k}y 2 EX 999", "-UNAVAILABLE …")]);
    minority.done("DYN.SET {k}x 3");
    heal(&cluster);
    for (line, success) in &rows {
        assert!(!fits(&minority.done(line), success), "{line} succeeded twice");
    }
    check(&mut majority, &[("DYN.QUORUM R 3", "*"), ("MGET {k}x {k}y", r#"["3", nil]"#)]);
}
