//! A node in a child process that only this process can log in to, and that ends when this process does.

use super::cluster::Cluster;
use super::connection::{Connection, Endpoint};
use super::pace::Pace;
use crate::node::{dev_cluster, hidden_flags};
use crate::resp::reply::Reply;
use crate::runtime::env::random_bytes;
use rustix::process::{Pid, Signal, kill_process};
use std::io;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long the node may take to start or to stop.
const TIMEOUT: Duration = Duration::from_secs(300);

/// How long the node of an earlier, killed import may take to end.
pub const ORPHAN_WAIT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A running node. Dropping it kills it.
pub struct LocalNode {
    child: Child,
    pub endpoint: Endpoint,
}

/// Generates a random 128-bit secret.
pub fn random_secret() -> String {
    hex::encode(random_bytes::<16>())
}

fn free_ports() -> io::Result<[String; 2]> {
    let [first, second] = [TcpListener::bind("127.0.0.1:0")?, TcpListener::bind("127.0.0.1:0")?];
    Ok([first.local_addr()?.port().to_string(), second.local_addr()?.port().to_string()])
}

impl LocalNode {
    /// Starts a node on a directory, and waits until it serves. `customize` may add flags and variables.
    pub fn start(dir: &Path, customize: impl FnOnce(&mut Command)) -> Result<LocalNode, String> {
        let failed = |why: &dyn std::fmt::Display| format!("cannot start a temporary node in {}: {why}", dir.display());
        let ([port, cluster_port], password) = (free_ports().map_err(|error| failed(&error))?, random_secret());
        let mut command = Command::new(std::env::current_exe().map_err(|error| failed(&error))?);
        command.args(["--port", &port, "--cluster-port", &cluster_port, "--cluster-view-port", "0", "--dir"]).arg(dir);
        command.args(["--loglevel", "warning", "--shutdown-drain-ms", "0", "--request-timeout-ms", "60000"]);
        command.args(["--background-bytes-per-s-max", "1gb"]);
        let secrets = ["requirepass", "cluster-secret"].into_iter().map(|name| (name, password.as_bytes()));
        command.env(hidden_flags::VARIABLE, hidden_flags::hidden(secrets));
        command.env(dev_cluster::PARENT_VARIABLE, std::process::id().to_string()).env_remove("NOTIFY_SOCKET");
        customize(command.stdin(Stdio::null()).stdout(Stdio::null()));
        let endpoint =
            Endpoint { address: format!("127.0.0.1:{port}"), password: Some(password), ..Endpoint::default() };
        let mut node = LocalNode { child: command.spawn().map_err(|error| failed(&error))?, endpoint };
        let deadline = Instant::now() + TIMEOUT;
        while !matches!(
            Connection::open(&node.endpoint).and_then(|mut open| open.call(&["DBSIZE"])),
            Ok(Reply::Integer(_))
        ) {
            if !matches!(node.child.try_wait(), Ok(None)) || Instant::now() >= deadline {
                return Err(failed(&"it does not serve, and has printed any reason above"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(node)
    }

    pub fn client(&self) -> Result<Cluster, String> {
        Cluster::connect(vec![self.endpoint.clone()], Duration::from_secs(30), Pace::new(u64::MAX))
    }

    pub fn stop(mut self) -> Result<(), String> {
        let (failed, deadline) =
            (|why: String| format!("cannot stop the temporary node: {why}"), Instant::now() + TIMEOUT);
        kill_process(Pid::from_child(&self.child), Signal::TERM).map_err(|error| failed(error.to_string()))?;
        while Instant::now() < deadline {
            match self.child.try_wait().map_err(|error| failed(error.to_string()))? {
                Some(status) => return if status.success() { Ok(()) } else { Err(failed(status.to_string())) },
                None => std::thread::sleep(POLL_INTERVAL),
            }
        }
        Err(failed("it is still running".to_owned()))
    }
}

impl Drop for LocalNode {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
