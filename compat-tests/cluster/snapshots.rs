//! Backups and exports capture one point in time, and their snapshots do not outlive them.

mod backups;
mod lifetime;
mod reads;
mod workload;

use crate::harness::cluster::Cluster;
use crate::harness::node::{self, Node};
use crate::harness::resp::Connection;
use crate::harness::{info, wait};
use serde_json::Value;
use std::process::{Child, Stdio};
use tempfile::TempDir;

/// A directory in which the subcommands run, and which holds their repository.
struct Tools(TempDir);

impl Tools {
    fn new() -> Tools {
        Tools(tempfile::tempdir().unwrap())
    }

    fn start(&self, arguments: &str) -> Child {
        let mut command = node::command(None);
        command.current_dir(&self.0).args(arguments.split_whitespace()).arg("--json");
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
    }

    fn start_backup(&self, source: &Node, options: &str) -> Child {
        self.start(&format!("backup create repository --from redis://{} {options}", source.address))
    }

    /// Empties a node and fills it with `restore` or `import`.
    fn load(&self, arguments: &str, target: &Node) -> Connection {
        target.connect().done("FLUSHALL");
        summary(self.start(&format!("{arguments} --to redis://{}", target.address)), 0);
        target.connect()
    }
}

/// Waits until a subcommand exits with this status, and returns its summary.
#[track_caller]
fn summary(subcommand: Child, status: i32) -> Value {
    let output = subcommand.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(status), "{}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Takes a snapshot, and returns its id.
fn create(connection: &mut Connection) -> String {
    wait::found("a snapshot is taken", 60, || {
        let reply = connection.run("DYN.SNAPSHOT CREATE");
        (!reply.is_error() || !reply.error().starts_with("TRYAGAIN")).then(|| reply.text())
    })
}

fn wait_for_snapshots(cluster: &Cluster, count: i64) {
    wait::until(&format!("the nodes hold {count} snapshots"), 60, || info::total(cluster, "snapshots_open") == count);
}

/// Writes strings of 100 bytes.
fn fill(connection: &mut Connection, count: usize) {
    let pairs: Vec<String> = (0..count).map(|number| format!("filler:{number} {number:0100}")).collect();
    pairs.chunks(500).for_each(|pairs| drop(connection.done(&format!("MSET {}", pairs.join(" ")))));
}
