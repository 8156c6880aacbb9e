//! An I/O error during a start costs no data, and new directories are durable before the first write is acknowledged.
//!
//! Each file operation of a start is made to fail, one at a time. By default the errors take turns; with
//! `START_ERRORS=all`, every operation fails once with every error.

use crate::harness::cluster::Cluster;
use crate::harness::disk::calls::{Call, Interceptor};
use crate::harness::node::Node;
use crate::harness::panics;
use crate::harness::resp::{Connection, request};
use crate::harness::{info, wait};
use rustix::io::Errno;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

const ERRORS: [Errno; 5] = [Errno::NOSPC, Errno::ACCESS, Errno::ROFS, Errno::MFILE, Errno::IO];

/// Memtables are small, so that a little data makes several tables.
const SETTINGS: [(&str, &str); 3] = [("memtable-bytes", "64kb"), ("cache-bytes", "64mb"), ("appendfsync", "always")];

/// How many nodes are tried at a time. A node whose peers are down spends most of its start waiting for them.
const WORKERS: usize = 8;

/// Long enough to be stored in a blob file.
const BLOB_BYTES: usize = 70_000;

#[test]
fn an_error_in_a_start_after_a_clean_stop_costs_no_data() {
    member_keeps_its_data(|node| assert!(node.sigterm().success()));
}

#[test]
fn an_error_in_a_start_after_a_kill_costs_no_data() {
    member_keeps_its_data(Node::kill9);
}

#[test]
fn a_first_start_that_failed_can_be_repeated() {
    let Some(interceptor) = Interceptor::new() else { return };
    fail_each_operation(&interceptor, None, &|cluster| {
        assert_nothing_lost(cluster);
        cluster.connect(0).done("SET key value");
    });
}

#[test]
fn new_directories_are_fsynced_into_their_parents_before_the_first_write() {
    let Some(interceptor) = Interceptor::new() else { return };
    let mut bench = Bench::new(&interceptor);
    bench.reset(None);
    bench.start(None);
    bench.node().wait_until_serving();
    bench.cluster.connect(0).done("SET key value");
    let calls = interceptor.calls(&bench.root);
    let made: Vec<&Path> = calls.iter().filter(|call| call.name == "mkdir").map(|call| &*call.path).collect();
    for name in ["new", "data", "objects", "log", "blobs", "sstables"] {
        assert!(made.iter().any(|dir| dir.ends_with(name)), "{name} is not among {made:?}");
    }
    let is_synced = |dir: &&Path| {
        let mut since = calls.iter().rev().take_while(|call| call.name != "mkdir" || call.path != *dir);
        since.any(|call| call.name == "fsync" && Some(&*call.path) == dir.parent())
    };
    assert_eq!(made.into_iter().filter(|dir| !is_synced(dir)).collect::<Vec<_>>(), Vec::<&Path>::new());
}

/// Only a cluster member ever sets its store aside. Its peers stay down, so that it cannot recover lost data from them.
fn member_keeps_its_data(stop: impl Fn(&mut Node)) {
    let Some(interceptor) = Interceptor::new() else { return };
    let saved = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(4, &SETTINGS);
    // The second start shrinks fjall's preallocated journal of 64 MiB, which would be copied for every case.
    cluster.nodes[0].kill9();
    cluster.start_all();
    let (held, hints) = fill(&mut cluster);
    stop(&mut cluster.nodes[0]);
    copy(&cluster.nodes[0].dir, saved.path());
    drop(cluster);
    let calls = fail_each_operation(&interceptor, Some(saved.path()), &|cluster| {
        assert_nothing_lost(cluster);
        wait::until("all hints are counted", 10, || info::text(cluster, 0, "hints_pending") == Some(hints.to_string()));
        assert_holds(&mut cluster.connect(0), &held);
    });
    for kind in ["sst", "blob", "log"] {
        let is_read = |call: &Call| call.name.contains("read") && call.path.extension().is_some_and(|is| is == kind);
        assert!(calls.iter().any(is_read), "the start read no .{kind} file");
    }
}

/// Writes while node 3 is down, until node 0 has keys, large values and hints, both in tables and in its log. Returns
/// the keys of which node 0 is a home node, with their values, and how many hints it holds.
fn fill(cluster: &mut Cluster) -> (Vec<(String, String)>, usize) {
    let keys = (0..120).map(|number| format!("key:{number}"));
    let keys: Vec<(bool, String)> = keys.map(|key| (cluster.homes(0, 0, &key).contains(&0), key)).collect();
    cluster.nodes[3].kill9();
    cluster.wait_until_reachable(0, &[0, 1, 2]);
    cluster.set_policy(0, 0, "W 3");
    let own: Vec<&String> = keys.iter().filter(|(is_home, _)| *is_home).map(|(_, key)| key).collect();
    let large = [own[0], own[own.len() - 3]];
    let (mut connection, mut held) = (cluster.connect(0), Vec::new());
    for (number, (is_home, key)) in keys.iter().enumerate() {
        // The last values are short, so that no flush takes the second large one out of the log.
        let bytes = if large.contains(&key) {
            BLOB_BYTES
        } else if number < 60 {
            2000
        } else {
            10
        };
        let value = format!("{key}={}", "v".repeat(bytes));
        assert_eq!(connection.ask(&["SET", key, &value]).to_string(), "+OK");
        held.extend(is_home.then(|| (key.clone(), value)));
    }
    let hints = keys.len() - held.len();
    assert!(hints > 0);
    wait::until("node 0 holds a hint for every other key", 10, || cluster.info(0, "hints_pending") == hints);
    (held, hints)
}

fn assert_nothing_lost(cluster: &Cluster) {
    assert_eq!(["disk_losses", "rebuilding"].map(|name| info::number(cluster, 0, name)), [0, 0]);
}

/// Checks the node's own copies.
fn assert_holds(connection: &mut Connection, held: &[(String, String)]) {
    let requests: Vec<u8> = held.iter().flat_map(|(key, _)| request(&["DYN.GET", key, "LOCAL"])).collect();
    connection.write(&requests).unwrap();
    for (key, value) in held {
        let reply = connection.receive().unwrap();
        let values: Vec<String> = reply.items()[1].items().iter().map(|value| value.text()).collect();
        assert!(values == [value.as_str()], "{key} has {} values, or a wrong one", values.len());
    }
}

/// Starts a node on a copy of `saved`, or without a directory if that is `None`, and makes one file operation fail. It
/// then starts the node normally and calls `check`. This is repeated for each file operation of a start. Returns the
/// operations of a start without errors.
fn fail_each_operation(
    interceptor: &Interceptor,
    saved: Option<&Path>,
    check: &(dyn Fn(&Cluster) + Sync),
) -> Vec<Call> {
    let calls = {
        let mut bench = Bench::new(interceptor);
        bench.reset(saved);
        bench.start(None);
        bench.node().wait_until_serving();
        let calls = interceptor.calls(&bench.root);
        check(&bench.cluster);
        calls
    };
    let is_exhaustive = std::env::var("START_ERRORS").is_ok_and(|value| value == "all");
    let cases = (1..=calls.len()).flat_map(|number| ERRORS.into_iter().enumerate().map(move |error| (number, error)));
    let cases = cases.filter(|(number, (turn, _))| is_exhaustive || number % ERRORS.len() == *turn);
    let cases: Vec<(usize, Errno)> = cases.map(|(number, (_, errno))| (number, errno)).collect();
    let (next, refused) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let checked = Mutex::new(HashSet::new());
    let work = || {
        let mut bench = Bench::new(interceptor);
        while let Some(case) = cases.get(next.fetch_add(1, Ordering::Relaxed)) {
            bench.reset(saved);
            refused.fetch_add(bench.start_with_error(*case).into(), Ordering::Relaxed);
            // Most errors leave the same files behind as an earlier error did, so each distinct state is checked only
            // once.
            if saved.is_some() && !checked.lock().unwrap().insert(checksums(&bench.root, &bench.root)) {
                continue;
            }
            bench.start(None);
            bench.node().wait_until_serving();
            check(&bench.cluster);
            bench.node().kill9();
        }
    };
    let work_until_failure = || {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(work)) {
            next.store(cases.len(), Ordering::Relaxed);
            resume_unwind(panic);
        }
    };
    std::thread::scope(|scope| (0..WORKERS).for_each(|_| drop(scope.spawn(work_until_failure))));
    let refused = refused.into_inner();
    let states = checked.into_inner().unwrap().len();
    println!("{} operations, {} cases, {refused} refused starts, {states} states compared", calls.len(), cases.len());
    assert!(refused > cases.len() / 2, "only {refused} of {} errors stopped a start", cases.len());
    calls
}

/// One node whose file operations are intercepted.
struct Bench<'a> {
    interceptor: &'a Interceptor,
    cluster: Cluster,
    /// The watched directory, two levels above the node's own.
    root: PathBuf,
    /// The operation that was made to fail last.
    failed: Option<(Call, Errno)>,
}

impl Bench<'_> {
    fn new(interceptor: &Interceptor) -> Bench<'_> {
        let mut cluster = Cluster::prepared(1, &SETTINGS, None);
        let root = cluster.nodes[0].dir.parent().unwrap().canonicalize().unwrap().join("disk");
        fs::create_dir(&root).unwrap();
        cluster.nodes[0].dir = root.join("new/data");
        Bench { interceptor, cluster, root, failed: None }
    }

    fn node(&mut self) -> &mut Node {
        &mut self.cluster.nodes[0]
    }

    fn reset(&mut self, saved: Option<&Path>) {
        fs::remove_dir_all(&self.root).and_then(|()| fs::create_dir(&self.root)).unwrap();
        panics::check(&self.node().log);
        fs::write(&self.node().log, "").unwrap();
        if let Some(saved) = saved {
            copy(saved, &self.node().dir);
        }
    }

    fn start(&mut self, failure: Option<(usize, Errno)>) {
        self.cluster.nodes[0].environment = self.interceptor.watch(&self.root, failure);
        self.node().start();
    }

    /// Runs a start in which one operation fails, and ends the node if it serves anyway. Returns whether it refused to
    /// start.
    fn start_with_error(&mut self, (number, errno): (usize, Errno)) -> bool {
        self.start(Some((number, errno)));
        let status = wait_until_serving_or_ended(self.node());
        if status.is_none() {
            self.node().kill9();
        }
        let calls = self.interceptor.calls(&self.root);
        let failed = calls.iter().position(|call| call.failed);
        self.failed = failed.map(|at| (calls[at].clone(), errno));
        let (log, dir) = (self.node().log(), self.node().dir.clone());
        assert!(!log.contains("empty directory") && !log.contains("corrupt"));
        for entry in fs::read_dir(dir).into_iter().flatten() {
            let name = entry.unwrap().file_name().to_string_lossy().into_owned();
            assert!(name != "lost" && !name.starts_with("objects.corrupt"), "the node left {name}");
        }
        let Some(status) = status else { return false };
        assert_eq!(status.code(), Some(1));
        let message = log.lines().find(|line| line.starts_with("dynamis-server: ")).expect("it says why it ends");
        assert!(message.contains(self.root.to_str().unwrap()), "the message names no file");
        // If the stat that follows a mkdir fails, the standard library reports the error of the mkdir.
        if !failed.is_some_and(|at| at > 0 && calls[at - 1].name == "mkdir" && calls[at].name == "statx") {
            assert!(message.contains(&std::io::Error::from(errno).to_string()), "the message gives another error");
            // Once the engine is open, its read and commit errors lose the errno, so the advice is the general one.
            let is_general = message.contains("objects cannot be used") && message.contains(remedy(Errno::IO));
            assert!(message.contains(remedy(errno)) || is_general, "the message gives no remedy");
        }
        true
    }
}

impl Drop for Bench<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("---- the injected error: {:?}", self.failed);
        }
    }
}

/// The exit status of a node that ends before it answers PING.
fn wait_until_serving_or_ended(node: &mut Node) -> Option<ExitStatus> {
    let pid = Pid::from_raw(node.pid() as i32).unwrap();
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let has_ended = wait::found("the node serves or ends", 30, || {
        if waitid(WaitId::Pid(pid), peek).unwrap().is_some() {
            return Some(true);
        }
        let reply = node.try_connect().and_then(|mut connection| connection.try_ask(&["PING"]));
        reply.is_ok_and(|reply| !reply.is_error()).then_some(false)
    });
    has_ended.then(|| node.wait_until_ended())
}

/// A phrase that the advice for this error must contain.
fn remedy(errno: Errno) -> &'static str {
    match errno {
        Errno::NOSPC => "free some space",
        Errno::ACCESS => "read and write access",
        Errno::ROFS => "read-write",
        Errno::MFILE => "limit on open files",
        _ => "check the disk",
    }
}

/// The length and checksum of every file below `dir`, by its path within `root`.
fn checksums(root: &Path, dir: &Path) -> BTreeMap<PathBuf, (usize, u32)> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        let bytes = if path.is_dir() {
            all.append(&mut checksums(root, &path));
            Vec::new()
        } else {
            fs::read(&path).unwrap()
        };
        all.insert(path.strip_prefix(root).unwrap().into(), (bytes.len(), crc32fast::hash(&bytes)));
    }
    all
}

/// Copies a directory with everything in it.
fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let target = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &target),
            false => drop(fs::copy(entry.path(), target).unwrap()),
        }
    }
}
