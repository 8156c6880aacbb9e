//! The kinds of databases keep their promises while nodes come and go, and through a backup and a restore.

use crate::harness::cluster::{CHANGE_SECONDS, Cluster, VIEW_SECONDS};
use crate::harness::regions::World;
use crate::harness::{node, wait};
use std::path::Path;

/// The kind and the N of a database, such as `local 5`.
fn shape(cluster: &Cluster, database: u8) -> String {
    let policy = cluster.connect(0).done(&format!("DYN.DATABASE {database}"));
    format!("{} {}", policy.field("kind").text(), policy.field("n").integer())
}

fn refuses(cluster: &Cluster, node: usize, command: &str, reason: &str) {
    let reply = cluster.connect(node).run(command);
    assert!(reply.is_error() && reply.error().contains(reason), "{command}: {reply}");
}

/// Runs a subcommand that ends with the option for a node's address, and returns its summary and its notices.
fn run(words: &str, (cluster, at): (&Cluster, usize), repository: &Path, status: i32) -> (serde_json::Value, String) {
    let url = format!("redis://{}", cluster.nodes[at].address);
    let output = node::command(None).args(words.split(' ')).args([&url, "--json"]).arg(repository).output().unwrap();
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    (serde_json::from_slice(&output.stdout).unwrap(), String::from_utf8_lossy(&output.stderr).into_owned())
}

#[test]
fn n_follows_the_regions_and_only_force_breaks_a_promise() {
    let World { mut cluster, .. } = World::start(&[3, 2], |_| {});
    for (database, options) in [(0, "KIND local"), (0, "DW 1"), (1, "KIND regional"), (1, "N 4")] {
        cluster.set_policy(0, database, options);
    }
    cluster.connect(3).done("SET cart milk");
    let settles = |cluster: &Cluster, nodes: &[usize], wanted: &str, broken: usize| {
        wait::until(wanted, CHANGE_SECONDS, || shape(cluster, 0) == wanted);
        cluster.wait_until_stable(nodes);
        assert_eq!((shape(cluster, 1).as_str(), cluster.info(0, "regions_broken_promises")), ("regional 4", broken));
        assert_eq!(cluster.connect(nodes[nodes.len() - 1]).done("GET cart").text(), "milk");
    };
    settles(&cluster, &[0, 1, 2, 3, 4], "local 5", 0);
    refuses(&cluster, 0, "DYN.DATABASE 0 W 3", "another KIND");
    refuses(&cluster, 0, "DYN.REGIONS eu us eu-2", "eu-2 has one");
    refuses(&cluster, 4, "CONFIG SET zone eu-4", "us has one");
    refuses(&cluster, 4, "DYN.LEAVE", "FORCE");
    cluster.connect(4).done("DYN.LEAVE FORCE");
    settles(&cluster, &[0, 1, 2, 3], "local 4", 2);
    cluster.connect(3).done("DYN.LEAVE");
    settles(&cluster, &[0, 1, 2], "local 3", 0);

    let seed = cluster.nodes[0].bus.to_string();
    for zone in ["us-5", "us-6"] {
        cluster.add(&seed, &[("zone", zone)]).start();
    }
    settles(&cluster, &[0, 1, 2, 5, 6], "local 5", 0);
    let id = cluster.connect(6).done("CLUSTER MYID").text();
    cluster.nodes[6].kill9();
    wait::until("the dead node may not be forgotten", VIEW_SECONDS, || {
        cluster.connect(0).run(&format!("CLUSTER FORGET {id}")).error().contains("us has one")
    });
}

#[test]
fn the_surviving_region_takes_a_degraded_backup_that_is_restored_by_kind() {
    let (repository, mut world) = (tempfile::tempdir().unwrap(), World::start(&[2, 2], |_| {}));
    for (database, kind) in (0..).zip(["local", "exact", "regional"]) {
        world.cluster.set_policy(0, database, &format!("KIND {kind}"));
    }
    let mut writer = world.cluster.connect(0);
    for database in 0..4 {
        writer.done(&format!("SELECT {database}"));
        writer.done(&format!("SET early {database}"));
    }
    world.converge();
    (0..2).for_each(|node| world.cluster.nodes[node].kill9());
    wait::until("the first region is down", VIEW_SECONDS, || world.cluster.info(2, "members_down") == 2);
    world.cluster.connect(2).done("SET late 1");
    let (backup, _) = run("backup create --timeout 2 --from", (&world.cluster, 2), repository.path(), 3);
    assert!(backup["keys"] == 5 && backup["point_in_time"] == false, "{backup}");
    assert!(backup["degraded_reason"].as_str().unwrap().contains("a region"), "{backup}");
    drop(world);

    let World { cluster, .. } = World::start(&[2, 3], |_| {});
    cluster.set_policy(0, 3, "KIND local");
    let (_, notices) = run("restore --to", (&cluster, 0), repository.path(), 0);
    assert!(notices.contains("database 3 stays local"), "{notices}");
    let mut reader = cluster.connect(4);
    assert_eq!(reader.done("GET late").text(), "1");
    for (database, wanted) in (0..).zip(["local 5", "exact 3", "regional 5", "local 5"]) {
        assert_eq!(shape(&cluster, database), wanted);
        reader.done(&format!("SELECT {database}"));
        assert_eq!(reader.done("GET early").text(), database.to_string());
    }
    let (_, notices) = run("restore --settings --db 3 --to", (&cluster, 0), repository.path(), 0);
    assert!(notices.contains("database 3 stops being local"), "{notices}");
    assert_eq!(shape(&cluster, 3), "other 3");
}
