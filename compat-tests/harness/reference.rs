//! Real Redis and Valkey servers, whose replies the tests compare with those of Dynamis.

use super::cluster::{Cluster, free_port};
use super::resp::Connection;
use super::table::{Row, check};
use super::{skipped, wait};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// A server that `compat-tests/install` provides. None of them has JSON or Bloom filters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reference {
    /// Redis 7.0, from Debian.
    Redis7,
    /// Redis 8.8, from conda-forge.
    Redis8,
    /// Valkey 9.1, from conda-forge.
    Valkey,
}

impl Reference {
    /// Starts an empty server. If it is not installed, this reports the test as skipped and returns `None`.
    pub fn start(self) -> Option<ReferenceServer> {
        let (dir, port) = (tempfile::tempdir().expect("a temporary directory"), free_port());
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "--", "bash", "-c", r#"exec -a redis-server "$0" "$@""#]);
        command.arg(self.program()?).args(["--bind", "127.0.0.1", "--port", &port.to_string(), "--save", ""]);
        command.args(["--enable-debug-command", "yes"]).current_dir(&dir).stdout(Stdio::null());
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        let server = ReferenceServer { address, process: command.spawn().expect("the server starts"), _dir: dir };
        wait::until(&format!("{self:?} listens"), 30, || Connection::open(address).is_ok());
        Some(server)
    }

    fn program(self) -> Option<PathBuf> {
        // The versions must match those in operations/conda.py.
        let program = match self {
            // The package redis-tools contains the server as redis-check-rdb, which acts on the name it is called by.
            Reference::Redis7 => return Some("redis-check-rdb".into()),
            Reference::Redis8 => "redis-server-8.8.0/bin/redis-server",
            Reference::Valkey => "valkey-server-9.1.0/bin/valkey-server",
        };
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("compat-tests/.conda").join(program);
        if path.exists() { Some(path) } else { skipped(program, "run compat-tests/install with micromamba on PATH") }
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

/// A server that runs until this is dropped, or until the thread that started it ends.
pub struct ReferenceServer {
    /// The address for clients.
    pub address: SocketAddr,
    process: Child,
    _dir: TempDir,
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
    }
}
