//! One node: one process of the real binary, with its directory and its log.

use super::resp::Connection;
use super::{faketime, panics, wait};
use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, prlimit};
use std::fs::{File, OpenOptions};
use std::io::{Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

/// How much of a log is shown when a test fails.
const LOG_BYTES_SHOWN: u64 = 6000;

/// The server under test. It is the one built with these tests, unless `COMPAT_BINARY` gives another's absolute path.
pub fn binary() -> PathBuf {
    std::env::var_os("COMPAT_BINARY").map_or_else(|| env!("CARGO_BIN_EXE_dynamis-server").into(), PathBuf::from)
}

/// A node, which may or may not be running.
#[derive(Debug)]
pub struct Node {
    /// The address for clients.
    pub address: SocketAddr,
    /// The address for cluster clients.
    pub view: SocketAddr,
    /// The address that other nodes connect to.
    pub bus: SocketAddr,
    /// The data directory.
    pub dir: PathBuf,
    /// The file that receives standard output and standard error.
    pub log: PathBuf,
    /// The name and value of each command line flag.
    pub settings: Vec<(String, String)>,
    /// The network namespace the node runs in, if it has one of its own.
    pub namespace: Option<String>,
    /// Environment variables in addition to those of the test process.
    pub environment: Vec<(String, String)>,
    /// The configuration file the node is started with, if any.
    pub file: Option<PathBuf>,
    /// The soft and hard limits on open files. With `None`, the node inherits the test's limits.
    pub open_files: Option<(u32, u32)>,
    /// A cgroup file, relative to `/sys/fs/cgroup`, and the memory limit that the node reads there. The limit is not
    /// enforced. This requires root.
    pub memory_limit: Option<(&'static str, u64)>,
    /// The file that holds the offset of the node's clock, if it has one.
    clock: Option<PathBuf>,
    process: Option<Child>,
}

impl Node {
    /// A node that is not running yet.
    pub fn new(
        address: SocketAddr,
        view: SocketAddr,
        bus: SocketAddr,
        home: &Path,
        settings: Vec<(String, String)>,
        namespace: Option<String>,
    ) -> Node {
        let (dir, log) = (home.to_path_buf(), home.with_extension("log"));
        let environment = Vec::new();
        Node {
            address,
            view,
            bus,
            dir,
            log,
            settings,
            namespace,
            environment,
            file: None,
            open_files: None,
            memory_limit: None,
            clock: None,
            process: None,
        }
    }

    /// Starts the process; does not wait for it.
    pub fn start(&mut self) {
        assert!(self.process.is_none(), "{} is already running", self.address);
        let log = OpenOptions::new().create(true).append(true).open(&self.log).expect("a log can be written");
        let mut command = command(self.namespace.as_deref());
        if let Some((soft, hard)) = self.open_files {
            command = with_open_files(&command, soft, hard);
        }
        if let Some((file, bytes)) = self.memory_limit {
            command = with_memory_limit(&command, file, bytes);
        }
        command.envs(self.environment.iter().cloned());
        command.args(&self.file).arg("--dir").arg(&self.dir);
        for (name, value) in &self.settings {
            command.arg(format!("--{name}")).arg(value);
        }
        if let Some(clock) = &self.clock {
            command.envs(faketime::environment(clock));
        }
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("a second handle")).stderr(log);
        self.process = Some(command.spawn().expect("the node's process starts"));
    }

    /// Sets a flag for the next start.
    pub fn set(&mut self, name: &str, value: &str) {
        self.settings.retain(|(known, _)| known != name);
        self.settings.push((name.to_owned(), value.to_owned()));
    }

    /// Sets the offset of the node's clock. The first offset applies from the next start, and later changes apply
    /// within a second.
    pub fn set_clock(&mut self, ahead_s: i64) {
        self.set_clock_ms(ahead_s * 1000);
    }

    /// Sets the offset of the node's clock like [`Node::set_clock`], but in milliseconds.
    pub fn set_clock_ms(&mut self, ahead_ms: i64) {
        let clock = self.dir.with_extension("clock");
        faketime::set(&clock, ahead_ms);
        self.clock = Some(clock);
    }

    /// The process ID. Panics if the node is not running.
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the node runs").id()
    }

    /// Whether the test has started the process and has not yet collected its exit status.
    pub fn runs(&self) -> bool {
        self.process.is_some()
    }

    /// A new connection; panics when it is refused.
    pub fn connect(&self) -> Connection {
        self.try_connect().unwrap_or_else(|error| panic!("{} refuses: {error}", self.address))
    }

    /// A new connection to the node's cluster view; panics when it is refused.
    pub fn connect_view(&self) -> Connection {
        Connection::open(self.view).unwrap_or_else(|error| panic!("{} refuses: {error}", self.view))
    }

    /// A new connection.
    pub fn try_connect(&self) -> std::io::Result<Connection> {
        Connection::open(self.address)
    }

    /// Waits until the node has found its cluster and replies to PING. Panics with its log if it exits instead.
    pub fn wait_until_serving(&mut self) {
        let (address, log) = (self.address, self.log.clone());
        let process = self.process.as_mut().expect("the node runs");
        wait::until(&format!("{address} answers PING"), 30, || {
            if let Ok(Some(status)) = process.try_wait() {
                panic!("{address} ended by itself ({status}); its log ends with:\n{}", tail(&log));
            }
            is_serving(address)
        });
    }

    /// Waits until the process exits by itself, and returns its exit status.
    pub fn wait_until_ended(&mut self) -> ExitStatus {
        let process = self.process.as_mut().expect("the node runs");
        let status =
            wait::found("the process ends by itself", 60, || process.try_wait().expect("a child can be polled"));
        self.process = None;
        status
    }

    /// Prevents the node from saving its member list while `body` runs.
    pub fn unable_to_save_members(&self, body: impl FnOnce()) {
        // A file cannot be renamed over a directory.
        let (list, aside) = (self.dir.join("cluster"), self.dir.join("cluster-aside"));
        std::fs::rename(&list, &aside).expect("the list can be moved");
        std::fs::create_dir(&list).expect("a folder can be made");
        body();
        std::fs::remove_dir(&list).expect("the folder can be removed");
        std::fs::rename(&aside, &list).expect("the list can be moved back");
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill9(&mut self) {
        self.signal(Signal::KILL);
        self.ended();
    }

    /// Sends SIGKILL without waiting. Call [`Node::kill9`] later to reap the process.
    pub fn hit(&self) {
        self.signal(Signal::KILL);
    }

    /// Sends SIGTERM without waiting. Call [`Node::stopped`] later to reap the process.
    pub fn request_stop(&self) {
        self.signal(Signal::TERM);
    }

    /// Sends SIGTERM, waits for the process to exit, and returns its exit status.
    pub fn sigterm(&mut self) -> ExitStatus {
        self.request_stop();
        self.stopped()
    }

    /// Waits for the process to exit after [`Node::request_stop`], and returns its exit status.
    pub fn stopped(&mut self) -> ExitStatus {
        let process = self.process.as_mut().expect("the node runs");
        wait::until("the node ends after SIGTERM", 20, || process.try_wait().is_ok_and(|status| status.is_some()));
        self.ended()
    }

    /// Pauses the process with SIGSTOP. Its connections stay open, but it does not respond.
    pub fn freeze(&self) {
        self.signal(Signal::STOP);
        // Signals are delivered asynchronously, so a running thread could still respond.
        wait::until("the node is frozen", 5, || self.is_frozen());
    }

    /// Whether every thread of the process is stopped.
    fn is_frozen(&self) -> bool {
        let Ok(threads) = std::fs::read_dir(format!("/proc/{}/task", self.pid())) else { return false };
        threads.flatten().all(|thread| {
            let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
            stat.rsplit(')').next().is_some_and(|rest| rest.trim_start().starts_with('T'))
        })
    }

    /// Resumes the process after [`Node::freeze`].
    pub fn thaw(&self) {
        self.signal(Signal::CONT);
    }

    /// Starts the node with its existing directory, and waits until it serves commands.
    pub fn restart(&mut self) {
        self.start();
        self.wait_until_serving();
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.pid()).ok().and_then(Pid::from_raw).expect("a process id");
        kill_process(pid, signal).expect("a signal can be sent to our own child");
    }

    fn ended(&mut self) -> ExitStatus {
        let mut process = self.process.take().expect("the node runs");
        let status = process.wait().expect("a child can be waited for");
        faketime::clean_up(process.id());
        status
    }

    /// The node's whole log.
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).expect("a log can be read")).into_owned()
    }

    /// The last few thousand bytes of the node's log.
    pub fn log_tail(&self) -> String {
        tail(&self.log)
    }

    /// Limits the address space of the process to its current size plus `more_bytes`, like `ulimit -v`.
    pub fn confine(&self, more_bytes: u64) {
        let most = Some(self.status_kib("VmSize:") * 1024 + more_bytes);
        let pid = i32::try_from(self.pid()).ok().and_then(Pid::from_raw);
        prlimit(pid, Resource::As, Rlimit { current: most, maximum: most }).expect("our own child can be confined");
    }

    /// The resident memory, in KiB.
    pub fn resident_kib(&self) -> u64 {
        self.status_kib("VmRSS:")
    }

    /// The peak resident memory, in KiB.
    pub fn peak_kib(&self) -> u64 {
        self.status_kib("VmHWM:")
    }

    fn status_kib(&self, name: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("/proc is there");
        let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("/proc has the field");
        line.trim().trim_end_matches(" kB").parse().expect("a number")
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            // If the process has already exited, `wait` only reaps it.
            let _ = process.kill();
            let _ = process.wait();
            faketime::clean_up(process.id());
        }
        if std::thread::panicking() {
            eprintln!("---- the log of {} ends with:\n{}", self.address, self.log_tail());
        }
        panics::check(&self.log);
    }
}

/// Whether the node at this address responds to `PING` with anything but `LOADING`.
pub fn is_serving(address: SocketAddr) -> bool {
    let reply = Connection::open(address).and_then(|mut connection| connection.try_ask(&["PING"]));
    reply.is_ok_and(|reply| !reply.to_string().starts_with("-LOADING "))
}

/// A command that runs the server, without arguments. The kernel kills the process when the spawning thread exits.
pub fn command(namespace: Option<&str>) -> Command {
    let mut command = match namespace {
        Some(namespace) => {
            let mut command = Command::new("ip");
            command.args(["netns", "exec", namespace, "setpriv"]);
            command
        }
        None => Command::new("setpriv"),
    };
    command.args(["--pdeathsig", "KILL", "--"]).arg(binary());
    command
}

/// Wraps a command in limits on open files that even root cannot raise.
fn with_open_files(command: &Command, soft: u32, hard: u32) -> Command {
    let mut limited = Command::new("prlimit");
    limited.arg(format!("--nofile={soft}:{hard}")).args(["setpriv", "--bounding-set", "-sys_resource", "--"]);
    limited.arg(command.get_program()).args(command.get_args());
    limited
}

/// A command that sees a private `/sys/fs/cgroup`, in which one file states a memory limit.
fn with_memory_limit(command: &Command, file: &str, bytes: u64) -> Command {
    let script = format!(
        "mount -t tmpfs cgroup /sys/fs/cgroup && mkdir /sys/fs/cgroup/memory && echo {bytes} > /sys/fs/cgroup/{file} && exec \"$@\""
    );
    let mut limited = Command::new("unshare");
    limited.args(["--mount", "sh", "-c", &script, "sh"]).arg(command.get_program()).args(command.get_args());
    limited
}

/// The end of a file.
fn tail(path: &Path) -> String {
    let mut text = Vec::new();
    if let Ok(mut file) = File::open(path) {
        let length = file.metadata().map_or(0, |data| data.len());
        let _ = file.seek(SeekFrom::Start(length.saturating_sub(LOG_BYTES_SHOWN)));
        let _ = file.read_to_end(&mut text);
    }
    String::from_utf8_lossy(&text).into_owned()
}
