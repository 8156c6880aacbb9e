//! Real Redis and Valkey servers, whose replies the tests compare with those of Dynamis.

use super::cluster::Cluster;
use super::node::{self, is_serving};
use super::ports::free_port;
use super::resp::Connection;
use super::table::{Row, check};
use super::{panics, skipped, wait};
use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// The log of [`Reference::OneNode`], in its temporary directory.
const LOG: &str = "node.log";

/// A server to compare with. `compat-tests/install` provides Redis and Valkey.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reference {
    /// Redis 7.0, from Debian.
    Redis7,
    /// Redis 8.8, from conda-forge.
    Redis8,
    /// Valkey 9.1, from conda-forge.
    Valkey,
    /// A single Dynamis node. It is the sequential model of JSON and Bloom filters, which the other servers lack.
    OneNode,
}

impl Reference {
    /// Starts an empty server. If it is not installed, this reports the test as skipped and returns `None`.
    pub fn start(self) -> Option<ReferenceServer> {
        let (dir, port) = (tempfile::tempdir().expect("a temporary directory"), free_port());
        let mut command = self.command()?;
        command.args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--enable-debug-command", "yes"]);
        command.current_dir(&dir).stdout(Stdio::null());
        if self == Reference::OneNode {
            command.stderr(File::create(dir.path().join(LOG)).expect("a log can be written"));
        }
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let server = ReferenceServer { address, process: command.spawn().expect("the server starts"), dir };
        wait::until(&format!("{self:?} replies"), 30, || is_serving(address));
        Some(server)
    }

    fn command(self) -> Option<Command> {
        let program = match self {
            // The package redis-tools ships the server as redis-check-rdb, whose behavior depends on the name under
            // which it is run.
            Reference::Redis7 => "redis-check-rdb".into(),
            Reference::Redis8 => from_conda("redis-server", "8.8.0")?,
            Reference::Valkey => from_conda("valkey-server", "9.1.0")?,
            Reference::OneNode => {
                let mut command = node::command(None);
                command.args([
                    "--storage-engine",
                    "memory",
                    "--request-timeout-ms",
                    "10000",
                    "--cluster-view-port",
                    "0",
                ]);
                command.args(["--cluster-port", &free_port().to_string()]);
                return Some(command);
            }
        };
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", "bash", "-c", r#"exec -a redis-server "$0" --save '' "$@""#]);
        command.arg(program);
        Some(command)
    }

    /// Checks tables on this server and then on one node, in each version of RESP. Each table starts without keys.
    pub fn check_both(self, protocols: &[u8], tables: &[&[Row]]) {
        let run = |name: &str, mut connection: Connection| {
            for protocol in protocols {
                println!("checking {name} in RESP{protocol}");
                connection.done(&format!("HELLO {protocol}"));
                for table in tables {
                    connection.done("FLUSHALL");
                    check(&mut connection, table);
                }
            }
        };
        if let Some(server) = self.start() {
            run(&format!("{self:?}"), server.connect());
        }
        let cluster = Cluster::single(&[("enable-debug-command", "yes")]);
        run("Dynamis", cluster.connect(0));
    }
}

/// Finds a program that `operations/conda.py` has installed. The version must match the one in that file.
fn from_conda(name: &str, version: &str) -> Option<PathBuf> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("compat-tests/.conda/{name}-{version}/bin/{name}"));
    if path.exists() { Some(path) } else { skipped(name, "run compat-tests/install with micromamba on PATH") }
}

/// A server that runs until this is dropped, or until the thread that started it ends.
pub struct ReferenceServer {
    /// The address for clients.
    pub address: SocketAddr,
    process: Child,
    dir: TempDir,
}

impl ReferenceServer {
    /// Opens a new connection.
    pub fn connect(&self) -> Connection {
        Connection::open(self.address).expect("the reference server accepts connections")
    }
}

impl Drop for ReferenceServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        panics::check(&self.dir.path().join(LOG));
    }
}
