//! `--dev-cluster 3`: the README's first command.

use crate::harness::clients::run;
use crate::harness::http::get;
use crate::harness::node::{binary, command};
use crate::harness::permits::Permit;
use crate::harness::resp::Connection;
use crate::harness::{panics, wait};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use tempfile::TempDir;

/// The ports are fixed, so these tests run one at a time.
static PORTS: Mutex<()> = Mutex::new(());

/// The parsed line of output that describes one node.
struct Line {
    address: SocketAddr,
    pid: i32,
    dir: PathBuf,
}

/// A running dev cluster and all it printed.
struct DevCluster {
    parent: Child,
    nodes: Vec<Line>,
    commands: Vec<String>,
    console: Option<SocketAddr>,
    dir: TempDir,
}

impl DevCluster {
    fn start() -> DevCluster {
        DevCluster::start_with(&[])
    }

    fn start_with(flags: &[&str]) -> DevCluster {
        let dir = tempfile::tempdir().unwrap();
        let mut parent = command(None)
            .args(["--dev-cluster", "3"])
            .args(flags)
            .current_dir(dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(File::create(dir.path().join("log")).expect("a log can be written"))
            .spawn()
            .expect("the program starts");
        let output = BufReader::new(parent.stdout.take().expect("its output was piped"));
        let (mut nodes, mut commands, mut console) = (Vec::new(), Vec::new(), None);
        for line in output.lines().map(|line| line.expect("its output is text")) {
            if let Some(node) = node_of(&line, dir.path()) {
                nodes.push(node);
            } else if line.trim_start().starts_with("redis-cli ") {
                commands.push(line.trim().to_owned());
            } else if let Some((_, address)) = line.split_once("http://") {
                console = address.trim_end_matches('/').parse().ok();
            } else if line.contains("Ctrl-C") {
                break;
            }
        }
        DevCluster { parent, nodes, commands, console, dir }
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.parent.id()).ok().and_then(Pid::from_raw).expect("a process id");
        kill_process(pid, signal).expect("the child process can be signalled");
    }

    fn all_gone(&self) -> bool {
        self.nodes.iter().all(|node| !is_ours(node.pid))
            && self.nodes.iter().all(|node| TcpListener::bind(node.address).is_ok())
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        // Errors only mean that the processes have already exited.
        let _ = self.parent.kill();
        let _ = self.parent.wait();
        for pid in self.nodes.iter().filter(|node| is_ours(node.pid)).filter_map(|node| Pid::from_raw(node.pid)) {
            let _ = kill_process(pid, Signal::KILL);
        }
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default();
            eprintln!("---- the log of the dev cluster:\n{log}");
        }
        panics::check(&self.dir.path().join("log"));
        self.nodes.iter().for_each(|node| panics::check(&node.dir.with_extension("log")));
    }
}

/// Whether a process runs, and is the binary under test.
fn is_ours(pid: i32) -> bool {
    std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe == binary())
}

/// Parses a line such as `127.0.0.1:7001  pid 123  directory`.
fn node_of(line: &str, base: &Path) -> Option<Line> {
    let mut words = line.split_whitespace();
    let address = words.next()?.parse().ok()?;
    let (_, pid, dir) = (words.next().filter(|word| *word == "pid")?, words.next()?.parse().ok()?, words.next()?);
    Some(Line { address, pid, dir: base.join(dir) })
}

/// Three processes listen on ports 7001 to 7003, each with its own directory. The three printed commands work, and
/// Ctrl-C stops all nodes.
#[test]
fn three_nodes_start_and_ctrl_c_stops_them_all() {
    let _permit = Permit::take(3);
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let usual_console = TcpListener::bind("127.0.0.1:9001");
    let mut cluster = DevCluster::start();
    let console = cluster.console.expect("the console's address is printed, although its usual port is taken");
    assert!(console.port() != 9001 && get(console, "/", "").1.contains("<title>Dynamis</title>"));
    drop(usual_console);
    let addresses: Vec<String> = cluster.nodes.iter().map(|node| node.address.to_string()).collect();
    assert_eq!(addresses, ["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]);
    for (at, node) in cluster.nodes.iter().enumerate() {
        assert!(is_ours(node.pid), "pid {} is a process of this program", node.pid);
        assert!(node.dir.is_dir(), "{} is a directory", node.dir.display());
        let bus = SocketAddr::new(node.address.ip(), node.address.port() + 10_000);
        assert!(TcpListener::bind(bus).is_err(), "the bus port is taken");
        let others = &cluster.nodes[at + 1..];
        assert!(others.iter().all(|other| other.pid != node.pid && other.dir != node.dir));
    }
    assert_eq!(cluster.commands.len(), 3);
    for line in &cluster.commands {
        let words: Vec<&str> = line.split(' ').collect();
        let printed = run(words[0], &words[1..]).expect_well(line);
        assert!(!printed.starts_with("ERR") && !printed.contains("(error)"), "{line}: {printed}");
    }
    let mut connection = Connection::open(cluster.nodes[2].address).unwrap();
    connection.done("SET kept yes");
    cluster.signal(Signal::INT);
    assert!(cluster.parent.wait().unwrap().success(), "Ctrl-C causes a clean exit");
    assert!(cluster.all_gone(), "no node outlives it");
}

/// `--port` and `--dir` place the nodes, even when a password is set. Flags that must differ between nodes are refused
/// rather than ignored.
#[test]
fn the_nodes_use_the_port_and_dir_flags() {
    let _permit = Permit::take(3);
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = DevCluster::start_with(&["--port", "7640", "--dir", "elsewhere", "--requirepass", "open sesame"]);
    for (at, node) in cluster.nodes.iter().enumerate() {
        assert_eq!(node.address.to_string(), format!("127.0.0.1:764{at}"));
        assert_eq!(node.dir, cluster.dir.path().join(format!("elsewhere/node-{}", at + 1)));
        let mut connection = Connection::open(node.address).unwrap();
        connection.ask(&["AUTH", "open sesame"]);
        let nodes = connection.done("CLUSTER NODES").text();
        assert!(nodes.contains(" 127.0.0.1:8640@17640 "), "{nodes}");
    }
    for (flag, value) in [("--cluster-view-port", "0"), ("--seeds", "a:1"), ("--port", "55534")] {
        let refused = command(None).args(["--dev-cluster", "3", flag, value]).output().expect("the program starts");
        let printed = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert_eq!(refused.status.code(), Some(1), "usage errors exit with code 1");
        assert!(
            printed.starts_with(&format!("dynamis-server: {flag} ")) && printed.contains("--dev-cluster"),
            "{printed}"
        );
    }
}

/// The README suggests killing one node, so the other two must keep serving, and the printed command must restart it.
#[test]
fn a_node_killed_by_hand_does_not_stop_the_others_and_can_be_restarted() {
    let _permit = Permit::take(3);
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = DevCluster::start_with(&["--dir", "it's$here"]);
    Connection::open(cluster.nodes[0].address).unwrap().done("SET k v");
    kill_process(Pid::from_raw(cluster.nodes[1].pid).expect("a process id"), Signal::KILL).unwrap();
    for node in [0, 2] {
        let mut connection = Connection::open(cluster.nodes[node].address).unwrap();
        assert_eq!(connection.run("GET k").text(), "v");
        // A write that is forwarded to a node while it dies returns NOQUORUM.
        wait::until("the node is down", 20, || connection.done("INFO dynamo").text().contains("members_down:1"));
        connection.done("SET k v");
    }
    assert!(cluster.parent.try_wait().unwrap().is_none(), "the parent keeps running");

    let line = wait::found("the command is printed", 20, || {
        let terminal = std::fs::read_to_string(cluster.dir.path().join("log")).unwrap();
        Some(terminal.split_once("in the same directory: ")?.1.split_once('\n')?.0.to_owned())
    });
    let log = File::options().append(true).open(cluster.nodes[1].dir.with_extension("log")).unwrap();
    let mut restarted =
        Command::new("sh").args(["-c", &format!("exec {line}")]).current_dir(&cluster.dir).stderr(log).spawn().unwrap();
    cluster.nodes[1].pid = restarted.id().cast_signed();
    let mut connection = Connection::open(cluster.nodes[0].address).unwrap();
    wait::until("the node is back", 60, || connection.done("INFO dynamo").text().contains("members_down:0"));
    restarted.kill().unwrap();
    restarted.wait().unwrap();
}

#[test]
fn logs_go_to_files_and_only_labelled_warnings_to_the_terminal() {
    let _permit = Permit::take(3);
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = DevCluster::start_with(&["--port", "7660"]);
    let read = |path: PathBuf| std::fs::read_to_string(path).unwrap();
    kill_process(Pid::from_raw(cluster.nodes[1].pid).expect("a process id"), Signal::KILL).unwrap();
    let terminal = || read(cluster.dir.path().join("log"));
    wait::until("the other nodes warn", 20, || {
        ["[node-1] ", "[node-3] "].iter().all(|label| terminal().contains(label))
    });
    // The parent process warns once of a slow build, for all its nodes.
    let (shown, version) = (terminal(), run(&binary().to_string_lossy(), &["--version"]).output);
    let slow_warnings = usize::from(!version.contains("release build"));
    assert_eq!(shown.matches("cargo run --release").count(), slow_warnings, "{shown}");
    assert!(
        shown.lines().skip(slow_warnings).all(|line| line.starts_with("[node-") && !line.contains(" INFO ")),
        "{shown}"
    );
    for node in &cluster.nodes {
        assert!(read(node.dir.with_extension("log")).contains(" INFO "));
    }
}

#[test]
fn a_node_that_cannot_start_says_why_on_the_terminal() {
    let _permit = Permit::take(3);
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let _taken = TcpListener::bind("127.0.0.1:7671").unwrap();
    let dir = tempfile::tempdir().unwrap();
    let failed = command(None).args(["--dev-cluster", "3", "--port", "7670"]).current_dir(&dir).output().unwrap();
    let terminal = String::from_utf8_lossy(&failed.stderr);
    assert!(!failed.status.success());
    assert!(terminal.lines().any(|line| line.starts_with("[node-2] ") && line.contains("7671")), "{terminal}");
}

#[test]
fn sighup_does_not_stop_the_cluster() {
    let _permit = Permit::take(3);
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = DevCluster::start_with(&["--port", "7650"]);
    cluster.signal(Signal::HUP);
    let mut connection = Connection::open(cluster.nodes[2].address).unwrap();
    connection.done("SET k v");
    cluster.signal(Signal::TERM);
    assert!(cluster.parent.wait().unwrap().success(), "it was still running, and stopped cleanly");
}

/// No node outlives a parent that receives SIGKILL.
#[test]
fn the_nodes_exit_when_the_parent_is_killed() {
    let _permit = Permit::take(3);
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = DevCluster::start();
    cluster.signal(Signal::KILL);
    cluster.parent.wait().unwrap();
    wait::until("all nodes have exited", 20, || cluster.all_gone());
}

#[test]
fn a_sum_of_nodes_starts_regions() {
    let _permit = Permit::take(4);
    let _ports = PORTS.lock().unwrap_or_else(PoisonError::into_inner);
    let cluster = DevCluster::start_with(&["--dev-cluster", "2+2"]);
    let mut connection = Connection::open(cluster.nodes[3].address).unwrap();
    let regions = connection.done("DYN.REGIONS");
    let shown = regions.items().iter().map(|region| (region.field("name").text(), region.field("nodes").integer()));
    assert_eq!(shown.collect::<Vec<_>>(), [("eu".to_owned(), 2), ("us".to_owned(), 2)]);
    connection.done("DYN.DATABASE 0 KIND regional");
}
