//! `--dev-cluster N`: a development cluster of N processes on this machine.
//!
//! Each node runs this program with its own port, directory and log file. Client ports start at 7001 or `--port`; the
//! cluster view is 1,000 higher, the console 2,000 and the cluster bus 10,000. The parent process starts the nodes,
//! prints how to connect, shows their warnings, and stops them when it is stopped. If the parent is killed, the nodes
//! exit too ([`follow_parent`]).

use super::dismissal::REMOVED_FILE;
use crate::config::load::Loaded;
use crate::config::{CLUSTER_PORT_OFFSET, Config, DevCluster, VIEW_PORT_OFFSET};
use crate::node::{hidden_flags, logging};
use crate::runtime::env::random_bytes;
use crate::runtime::memory_budget::sizes::Sizes;
use crate::storage::data_dir::DataDir;
use bytes::{Buf, Bytes};
use redis_protocol::resp2::decode::decode_bytes;
use redis_protocol::resp2::types::BytesFrame;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{File, OpenOptions};
use std::io::{BufRead, BufReader, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

/// The environment variable that gives each node its parent's process id, so that it can exit with the parent.
pub const PARENT_VARIABLE: &str = "DYNAMIS_DEV_CLUSTER_PARENT";

/// The flags for which each node gets its own value.
const OWN_FLAGS: [&str; 5] = ["port", "dir", "admin-port", "sentinel-port", "io-threads"];

/// How far above its client port a node's admin port is, unless the operator has set one.
const ADMIN_PORT_OFFSET: u16 = 2000;

/// The maximum number of nodes to start, including those that were added by hand.
const NODES_MAX: u16 = 64;

/// How long the nodes may take to find each other.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the nodes may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// How often the parent process checks the nodes and their logs.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

struct DevNode {
    port: u16,
    admin_port: u16,
    sentinel_port: Option<u16>,
    dir: PathBuf,
    log: NodeLog,
    child: Child,
    /// The advice on restarting the node, until it has been printed.
    restart_advice: Option<String>,
}

/// Starts the nodes, prints where they are, waits for Ctrl-C, and stops them. An error says why the cluster did not
/// start or did not become ready. Any running nodes have been stopped by then.
pub async fn run(cluster: DevCluster, loaded: &Loaded) -> Result<(), String> {
    let listen = |kind| signal(kind).map_err(|why| format!("could not install the signal handlers: {why}"));
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let mut nodes = Vec::new();
    let result = tokio::select! {
        result = start_and_watch(cluster, loaded, &mut nodes) => result,
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    // Print the warnings before stopping the nodes, because stopping nodes warn about losing each other.
    print_warnings(&mut nodes);
    stop(&mut nodes).await;
    result
}

async fn start_and_watch(cluster: DevCluster, loaded: &Loaded, nodes: &mut Vec<DevNode>) -> Result<(), String> {
    let given = loaded.overrides.iter().find(|(name, _)| name == "dir").map(|(_, dir)| PathBuf::from(dir));
    let base = given.unwrap_or_else(|| PathBuf::from("dev-cluster"));
    // A node that was added by hand since the last run belongs to the cluster too.
    let is_member = |index: &u16| {
        let dir = dir_of(&base, *index);
        DataDir::is_used(&dir) && !dir.join(REMOVED_FILE).exists()
    };
    let secret_file = secret_file(&base, &loaded.config)?;
    for index in (0..cluster.nodes).chain((cluster.nodes..NODES_MAX).filter(is_member)) {
        nodes.push(spawn(index, cluster, &base, loaded, secret_file.as_deref())?);
    }
    let deadline = Instant::now() + READY_TIMEOUT;
    while !is_cluster_ready(nodes, &loaded.config.requirepass).await {
        check_running(nodes)?;
        if Instant::now() > deadline {
            return Err(format!(
                "the nodes did not find each other within {} s and have been stopped; see their log files",
                READY_TIMEOUT.as_secs()
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    while let Err(why) = name_regions(cluster, &loaded.config.requirepass).await {
        check_running(nodes)?;
        if Instant::now() > deadline {
            return Err(format!("could not name the regions, and the nodes have been stopped: {why}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    // The nodes keep running if the terminal has been closed.
    let _ = announce(nodes, &base, &cluster.regions(), secret_file.as_deref());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        print_warnings(nodes);
        // Users kill single nodes to try out failures, so keep running until all nodes have exited.
        if nodes.iter_mut().all(|node| matches!(node.child.try_wait(), Ok(Some(_)))) {
            return check_running(nodes);
        }
        print_exits(nodes);
    }
}

/// Nodes with a password need a cluster secret. Unless the operator has given one, this writes a random one to a file,
/// with which a node can also be restarted or added by hand.
fn secret_file(base: &Path, config: &Config) -> Result<Option<PathBuf>, String> {
    if config.requirepass.is_empty() || !config.cluster_secret.is_empty() {
        return Ok(None);
    }
    let path = base.join("cluster-secret");
    if !path.exists() {
        let secret = hex::encode(random_bytes::<32>());
        std::fs::create_dir_all(base).and_then(|()| std::fs::write(&path, secret)).map_err(|why| {
            format!("could not write {}: {why}; choose a writable directory with --dir", path.display())
        })?;
    }
    Ok(Some(path))
}

/// Prints the warnings and errors that the nodes have logged since the last call, each labelled with its node.
fn print_warnings(nodes: &mut [DevNode]) {
    for node in nodes {
        while let Some(line) = node.log.next_warning() {
            print_labelled(node, &line);
        }
    }
}

/// Says how to restart each node that has exited since the last call, unless it has left the cluster.
fn print_exits(nodes: &mut [DevNode]) {
    for node in nodes {
        if let Ok(Some(status)) = node.child.try_wait()
            && let Some(advice) = node.restart_advice.take()
            && !node.dir.join(REMOVED_FILE).exists()
        {
            print_labelled(node, &format!("exited ({status}). {advice}"));
        }
    }
}

fn print_labelled(node: &DevNode, line: &str) {
    let line = format!("[{}] {line}\n", node.dir.file_name().unwrap_or_default().display());
    // The terminal may have been closed.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Describes a node's command as a line for the shell. Flags with secrets are only named.
fn restart_advice(command: &std::process::Command, secrets: &[&(String, String)]) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let words: Vec<_> = words.map(|word| shell_quoted(&word.to_string_lossy())).collect();
    let secrets: Vec<_> = secrets.iter().map(|(name, _)| format!("--{name}")).collect();
    let addition = if secrets.is_empty() { String::new() } else { format!(" with your {}", secrets.join(" and ")) };
    format!("To restart it, run this{addition} in the same directory: {}", words.join(" "))
}

fn shell_quoted(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_alphanumeric() || "-_./:,=".contains(letter));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

fn log_of(dir: &Path) -> PathBuf {
    dir.with_extension("log")
}

fn dir_of(base: &Path, index: u16) -> PathBuf {
    base.join(format!("node-{}", index + 1))
}

fn spawn(
    index: u16,
    cluster: DevCluster,
    base: &Path,
    loaded: &Loaded,
    secret_file: Option<&Path>,
) -> Result<DevNode, String> {
    let port = cluster.first_port + index;
    let dir = dir_of(base, index);
    let seeds: Vec<String> = (0..cluster.nodes)
        .map(|other| format!("127.0.0.1:{}", cluster.first_port + other + CLUSTER_PORT_OFFSET))
        .collect();
    let not_started = |why: std::io::Error| format!("could not start the node on port {port}: {why}");
    let mut command = Command::new(std::env::current_exe().map_err(not_started)?);
    command.args(&loaded.file);
    let (secrets, flags): (Vec<_>, Vec<_>) = loaded
        .overrides
        .iter()
        .filter(|(name, _)| !OWN_FLAGS.contains(&name.as_str()))
        .partition(|(name, _)| Config::is_secret(name));
    for (name, value) in flags {
        command.arg(format!("--{name}={value}"));
    }
    let hidden = hidden_flags::hidden(secrets.iter().map(|(name, value)| (&**name, value.as_bytes())));
    command.env(hidden_flags::VARIABLE, hidden);
    if let Some(path) = secret_file {
        command.arg("--cluster-secret-file").arg(path);
    }
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--seeds", &seeds.join(",")]);
    command.args(["--cluster-port", &(port + CLUSTER_PORT_OFFSET).to_string()]).arg("--dir").arg(&dir);
    command.args(["--cluster-view-port", &(port + VIEW_PORT_OFFSET).to_string()]);
    if let Some(region) = cluster.regions().get(usize::from(index)) {
        command.args(["--zone", region]);
    }
    let admin_port = match loaded.config.admin_port {
        0 if loaded.overrides.iter().any(|(name, _)| name == "admin-port") => 0,
        0 => free_port(port + ADMIN_PORT_OFFSET),
        // Past 65535, nodes get the same port, and fail to start because it is in use.
        first => first.saturating_add(index),
    };
    command.args(["--admin-port", &admin_port.to_string()]);
    let sentinel_port = match loaded.config.sentinel_port {
        0 => None,
        first => Some(first.checked_add(index).ok_or_else(|| {
            format!("sentinel-port ({first}) leaves too few ports for the following nodes; choose a lower one")
        })?),
    };
    command.args(["--sentinel-port", &sentinel_port.unwrap_or(0).to_string()]);
    command.args(["--io-threads", &loaded.config.io_threads.to_string()]);
    if loaded.config.cache_bytes == 0 {
        // The nodes share the cache size that a single node would get.
        command
            .args(["--cache-bytes", &(Sizes::of(&loaded.config).cache_bytes / u64::from(cluster.nodes)).to_string()]);
    }
    command.env(PARENT_VARIABLE, std::process::id().to_string()).kill_on_drop(true);
    // In a separate process group, the node does not receive Ctrl-C. The parent does, and stops it cleanly.
    command.process_group(0);
    let path = log_of(&dir);
    let opened = std::fs::create_dir_all(base).and_then(|()| NodeLog::open(&path));
    let (writer, log) = opened.map_err(|why| {
        format!("could not open the log file {}: {why}; choose a writable directory with --dir", path.display())
    })?;
    let child = command.stderr(writer).spawn().map_err(not_started)?;
    let restart_advice = Some(restart_advice(command.as_std(), &secrets));
    Ok(DevNode { port, admin_port, sentinel_port, dir, log, child, restart_advice })
}

/// Returns `preferred`, or another port if that one is in use. The user did not choose this port, so a conflict must
/// not prevent the start.
fn free_port(preferred: u16) -> u16 {
    let bound = |port| std::net::TcpListener::bind(("127.0.0.1", port))?.local_addr();
    bound(preferred).or_else(|_| bound(0)).map_or(0, |address| address.port())
}

fn check_running(nodes: &mut [DevNode]) -> Result<(), String> {
    for node in nodes {
        if let Ok(Some(status)) = node.child.try_wait() {
            return Err(format!(
                "the node on port {} exited ({status}); its reason is printed above; the other nodes have been stopped",
                node.port
            ));
        }
    }
    Ok(())
}

/// Whether every node knows all the others, reaches a quorum, and has opened its ports.
async fn is_cluster_ready(nodes: &[DevNode], password: &str) -> bool {
    let wanted = format!("cluster_known_nodes:{}\r", nodes.len());
    for node in nodes {
        // The node's `port` refuses this command under `slot-map-on-port no`.
        match ask(node.port + VIEW_PORT_OFFSET, password, "CLUSTER INFO").await {
            Ok(answer) if answer.contains(&wanted) && answer.contains("cluster_state:ok\r") => {}
            _ => return false,
        }
        if let Some(port) = node.sentinel_port
            && TcpStream::connect(("127.0.0.1", port)).await.is_err()
        {
            return false;
        }
    }
    true
}

/// Names the cluster's regions, if it has any. This fails until the first node has heard from all others.
async fn name_regions(cluster: DevCluster, password: &str) -> std::io::Result<()> {
    let mut regions = cluster.regions();
    regions.dedup();
    if !regions.is_empty() {
        ask(cluster.first_port, password, &format!("DYN.REGIONS {}", regions.join(" "))).await?;
    }
    Ok(())
}

/// Returns a node's reply to a command, after authenticating if there is a password.
async fn ask(port: u16, password: &str, command: &str) -> std::io::Result<String> {
    let login = match password.len() {
        0 => String::new(),
        length => format!("*2\r\n$4\r\nAUTH\r\n${length}\r\n{password}\r\n"),
    };
    let exchange = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(format!("{login}{command}\r\nQUIT\r\n").as_bytes()).await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await?;
        text(answer.into())
    };
    let late = |_| std::io::Error::from(std::io::ErrorKind::TimedOut);
    tokio::time::timeout(Duration::from_secs(2), exchange).await.map_err(late)?
}

/// Extracts the bulk string from a sequence of replies, or returns the first error reply.
fn text(mut replies: Bytes) -> std::io::Result<String> {
    let mut found = String::new();
    while let Some((frame, bytes)) = decode_bytes(&replies).map_err(std::io::Error::other)? {
        match frame {
            BytesFrame::Error(why) => return Err(std::io::Error::other(why.to_string())),
            BytesFrame::BulkString(text) => found = String::from_utf8_lossy(&text).into_owned(),
            _ => {}
        }
        replies.advance(bytes);
    }
    Ok(found)
}

fn announce(nodes: &[DevNode], base: &Path, regions: &[&str], secret_file: Option<&Path>) -> std::io::Result<()> {
    let mut out = std::io::stdout().lock();
    writeln!(out, "A cluster of {} nodes is ready:", nodes.len())?;
    for (at, node) in nodes.iter().enumerate() {
        let region = regions.get(at).map(|name| format!("  region {name}")).unwrap_or_default();
        let (pid, log) = (node.child.id().unwrap_or_default(), log_of(&node.dir));
        writeln!(
            out,
            "  127.0.0.1:{}  pid {pid}  {}  (log: {}){region}",
            node.port,
            node.dir.display(),
            log.display()
        )?;
    }
    let port = |index: usize| nodes[index.min(nodes.len() - 1)].port;
    if nodes[0].admin_port != 0 {
        writeln!(out, "The console shows the cluster in your browser: http://127.0.0.1:{}/", nodes[0].admin_port)?;
    }
    let sentinels: Vec<_> =
        nodes.iter().filter_map(|node| Some(format!("127.0.0.1:{}", node.sentinel_port?))).collect();
    if !sentinels.is_empty() {
        writeln!(out, "Sentinel clients connect to {}.", sentinels.join(", "))?;
    }
    writeln!(out, "Any node accepts any command. In another terminal, try:")?;
    writeln!(out, "  redis-cli -p {} SET greeting hello", port(0))?;
    writeln!(out, "  redis-cli -p {} GET greeting", port(1))?;
    writeln!(out, "  redis-cli -p {} DYN.EXPLAIN greeting", port(2))?;
    let (next, dir) = (port(0) + nodes.len() as u16, dir_of(base, nodes.len() as u16));
    let zone = regions.first().map(|name| format!(" --zone {name}")).unwrap_or_default();
    let secrets = secret_file.map(|path| format!(" --cluster-secret-file {} --requirepass PASSWORD", path.display()));
    writeln!(out, "To add a node while clients read and write:")?;
    writeln!(
        out,
        "  {} --port {next} --seeds 127.0.0.1:{} --dir {}{zone}{}",
        std::env::args().next().unwrap_or_default(),
        port(0) + CLUSTER_PORT_OFFSET,
        dir.display(),
        secrets.unwrap_or_default()
    )?;
    writeln!(out, "Redis Cluster client libraries connect to 127.0.0.1:{}.", port(0) + VIEW_PORT_OFFSET)?;
    writeln!(out, "Warnings from the nodes appear below. Ctrl-C stops the cluster.")
}

async fn stop(nodes: &mut [DevNode]) {
    for node in nodes.iter() {
        if let Some(pid) = node.child.id().and_then(|id| Pid::from_raw(id.cast_signed())) {
            // An error means that the node has ended already.
            let _ = kill_process(pid, Signal::TERM);
        }
    }
    let deadline = Instant::now() + STOP_TIMEOUT;
    for node in nodes {
        if tokio::time::timeout_at(deadline, node.child.wait()).await.is_err() {
            logging::print_error(&format_args!("the node on port {} did not stop in time; killing it", node.port));
            // If this fails, `kill_on_drop` kills the node when the parent exits.
            let _ = node.child.kill().await;
        }
    }
}

/// Whether this node was started by another process of this program.
pub fn has_parent() -> bool {
    std::env::var_os(PARENT_VARIABLE).is_some()
}

/// Stops this node when its parent process exits, if it [has one](has_parent).
pub fn follow_parent() {
    let Some(parent) = std::env::var(PARENT_VARIABLE).ok().and_then(|pid| pid.parse().ok()) else { return };
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let current = rustix::process::getppid().map(|pid| pid.as_raw_nonzero().get());
            if current != Some(parent) {
                let own = rustix::process::getpid();
                // Ends this process cleanly, as Ctrl-C at the parent would have.
                let _ = kill_process(own, Signal::TERM);
                return;
            }
        }
    });
}

/// Reads what a node appends to its log, to find the warnings that belong on the terminal. The node writes the file
/// itself and the parent process reads it, so a stalled or closed terminal never blocks a node.
struct NodeLog {
    reader: BufReader<File>,
    /// The start of a line that the node has not finished writing.
    line: Vec<u8>,
}

impl NodeLog {
    /// Opens or creates the log. Returns the file for the node to append to, and a reader of the new lines.
    fn open(path: &Path) -> std::io::Result<(File, NodeLog)> {
        let writer = OpenOptions::new().create(true).append(true).open(path)?;
        let mut reader = File::open(path)?;
        reader.seek(SeekFrom::End(0))?;
        Ok((writer, NodeLog { reader: BufReader::new(reader), line: Vec::new() }))
    }

    /// The next warning or error, if the node has written one.
    fn next_warning(&mut self) -> Option<String> {
        loop {
            self.reader.read_until(b'\n', &mut self.line).ok()?;
            let line = String::from_utf8_lossy(self.line.strip_suffix(b"\n")?).into_owned();
            self.line.clear();
            if !is_routine(&line) {
                return Some(line);
            }
        }
    }
}

/// Whether a line of either log format is below the level of a warning. A line without a level says why a node exited.
fn is_routine(line: &str) -> bool {
    let level = if line.starts_with('{') { line.split('"').nth(7) } else { line.split_whitespace().nth(1) };
    matches!(level, Some("INFO" | "DEBUG" | "TRACE"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_string_or_error_is_extracted_from_replies() {
        let read = |replies: &'static str| text(Bytes::from_static(replies.as_bytes())).map_err(|why| why.to_string());
        assert_eq!(read("+OK\r\n$12\r\nstate:ok\r\n\r\n\r\n+OK\r\n").as_deref(), Ok("state:ok\r\n\r\n"));
        assert_eq!(read("-WRONGPASS no\r\n-NOAUTH no\r\n"), Err("WRONGPASS no".to_owned()));
        assert_eq!(read("$12\r\nstate"), Ok(String::new()), "it was cut off");
    }

    #[test]
    fn lines_are_classified_by_their_log_level_alone() {
        assert!(is_routine("2026-01-01T00:00:00.000000Z  INFO a WARN b"));
        assert!(is_routine(r#"{"time":"2026-01-01T00:00:00Z","level":"INFO","message":"WARN"}"#));
        assert!(!is_routine("2026-01-01T00:00:00.000000Z  WARN a INFO b"));
        assert!(!is_routine(r#"{"time":"2026-01-01T00:00:00Z","level":"ERROR","message":"INFO"}"#));
        assert!(!is_routine("dynamis-server: the port is in use"));
    }
}
