//! Backups and exports that are taken under load restore exactly, or say that they are degraded.

use super::workload::Workload;
use super::{Tools, create, fill, summary, wait_for_snapshots};
use crate::harness::clients::redis_cli;
use crate::harness::cluster::Cluster;
use crate::harness::{info, wait};
use std::thread;
use std::time::{Duration, Instant};

/// The exit status of a degraded backup.
const DEGRADED: i32 = 3;

/// Alternates between full and incremental backups. The last of every four is taken with a node down.
fn back_up_five_nodes(backups: usize) {
    let target = Cluster::single(&[]);
    let (mut cluster, all) = (Cluster::prepared_linked(5, &[]), [0, 1, 2, 3, 4]);
    cluster.nodes[1].set_clock_ms(200);
    cluster.nodes[3].set_clock_ms(-200);
    cluster.start_and_settle();
    cluster.links().set_round_trip(&all, &all, 4);
    cluster.links().set_round_trip(&[0, 1], &[3, 4], 10);
    let (tools, mut workload) = (Tools::new(), Workload::new(&mut cluster.connect(0)));
    for number in 0..backups {
        let (options, kind, status) = match number % 4 {
            1 => ("", "incremental", 0),
            3 => ("--timeout 2", "incremental", DEGRADED),
            _ => ("--full", "full", 0),
        };
        cluster.start_and_settle();
        if status == DEGRADED {
            cluster.nodes[(number + 1) % 5].kill9();
            let running: Vec<usize> = all.into_iter().filter(|node| cluster.nodes[*node].runs()).collect();
            running.iter().for_each(|node| cluster.wait_until_reachable(*node, &running));
        }
        let backup =
            workload.during(&cluster, || summary(tools.start_backup(&cluster.nodes[number % 5], options), status));
        workload.check(&mut tools.load("restore repository", &target.nodes[0]));
        assert!(backup["kind"] == kind && backup["point_in_time"] == true, "{backup}");
        assert_eq!(info::total(&cluster, "snapshots_open"), 0);
        let pause_ms = cluster.info(number % 5, "snapshot_pause_max_ms");
        println!("{kind} backup {number} is exact; its node's longest pause so far is {pause_ms} ms");
    }
}

#[test]
fn four_backups_of_five_busy_nodes_restore_exactly() {
    back_up_five_nodes(4);
}

#[test]
#[ignore = "it takes minutes: cargo test --test compat twenty_backups -- --ignored"]
fn twenty_backups_of_five_busy_nodes_restore_exactly() {
    back_up_five_nodes(20);
}

#[test]
#[ignore = "it only measures: cargo test --test compat measure_the_pause -- --ignored --nocapture"]
fn measure_the_pause() {
    for (size, round_trip_ms) in [(1, 0), (3, 0), (5, 2), (5, 10), (5, 50)] {
        let cluster = Cluster::start_linked(size, &[], round_trip_ms);
        let mut connection = cluster.connect(0);
        let snapshot = |_| {
            thread::sleep(Duration::from_millis(500));
            let (started, id) = (Instant::now(), create(&mut connection));
            let took_ms = started.elapsed().as_millis();
            connection.done(&format!("DYN.SNAPSHOT RELEASE {id}"));
            took_ms
        };
        let mut times: Vec<_> =
            Workload::new(&mut cluster.connect(0)).during(&cluster, || (0..20).map(snapshot).collect());
        times.sort_unstable();
        let longest = (0..size).map(|node| cluster.info(node, "snapshot_pause_max_ms")).max().unwrap();
        println!(
            "{size} nodes, {round_trip_ms} ms apart: median snapshot {} ms, longest pause {longest} ms",
            times[10]
        );
    }
}

fn export_under_load(cluster: &Cluster, target: &Cluster) {
    let (tools, mut workload) = (Tools::new(), Workload::new(&mut cluster.connect(0)));
    let file = tools.0.path().join("dump.rdb");
    let export = || redis_cli(cluster.nodes[0].address, &["--rdb", file.to_str().unwrap()]);
    workload.during(cluster, export).expect_well("the export");
    workload.check(&mut tools.load("import dump.rdb", &target.nodes[0]));
    wait_for_snapshots(cluster, 0);
}

#[test]
fn an_export_of_a_single_node_is_exact() {
    let node = Cluster::single(&[]);
    export_under_load(&node, &node);
}

#[test]
fn an_export_with_one_of_three_nodes_down_is_exact() {
    let (target, mut cluster) = (Cluster::single(&[]), Cluster::start_linked(3, &[], 4));
    cluster.nodes[2].kill9();
    (0..2).for_each(|node| cluster.wait_until_reachable(node, &[0, 1]));
    export_under_load(&cluster, &target);
}

#[test]
fn an_export_without_a_snapshot_fails() {
    let (cluster, tools) = (Cluster::single(&[]), Tools::new());
    let (mut connection, node, file) = (cluster.connect(0), &cluster.nodes[0], tools.0.path().join("dump.rdb"));
    fill(&mut connection, 80_000);
    connection.done("DYN.BACKGROUND RATE export 1mb");
    let export = || redis_cli(node.address, &["--rdb", file.to_str().unwrap()]);
    thread::scope(|scope| {
        scope.spawn(|| assert!(!export().well, "the export has lost its snapshot, but reports success"));
        wait_for_snapshots(&cluster, 1);
        connection.done("CONFIG SET free-space-min-bytes 100000gb");
    });
    wait::until("the node logs the reason", 30, || node.log().contains("its snapshot is gone"));
    let refused = export();
    assert!(!refused.well && refused.errors.contains("short of disk space"), "{}", refused.errors);
}

#[test]
fn a_backup_without_a_snapshot_is_complete_but_degraded() {
    let (mut cluster, tools) = (Cluster::single(&[]), Tools::new());
    fill(&mut cluster.connect(0), 2000);
    let check = |running, reason: &str| {
        let backup = summary(running, DEGRADED);
        assert!(backup["degraded_reason"].as_str().unwrap().contains(reason), "{backup}");
        let list = summary(tools.start("backup list repository"), 0);
        for backup in list["backups"].as_array().unwrap().iter().chain([&backup]) {
            assert!(
                backup["keys"] == 2000 && backup["degraded"] == true && backup["point_in_time"] == false,
                "{backup}"
            );
        }
    };
    let running = tools.start_backup(&cluster.nodes[0], "--rate 60000");
    wait::until("the backup has saved some keys", 60, || tools.0.path().join("repository/data").exists());
    assert!(cluster.nodes[0].sigterm().success());
    cluster.nodes[0].restart();
    check(running, "the snapshot is gone");

    cluster.connect(0).done("ACL SETUSER default -dyn.snapshot");
    check(tools.start_backup(&cluster.nodes[0], ""), "+dyn.snapshot");
}
