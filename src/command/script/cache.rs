//! The state that the scripts of one node share: the cache of their sources, their threads, the decoded function
//! libraries, their busy keys, and the list of scripts that run long.
//!
//! The cache is not stored. Like Redis, a node forgets it when it restarts, and clients reload a script on `NOSCRIPT`.

use super::busy_keys::BusyKeys;
use super::catalog::Catalog;
use super::threads::Threads;
use crate::coordinator::Coordinator;
use crate::coordinator::caller::CallerState;
use crate::dynamo::gossip::registers::Registers;
use crate::dynamo::message::script::ScriptRequest;
use crate::lua::library::Declaration;
use crate::lua::script::Script;
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use quick_cache::Weighter;
use quick_cache::sync::{Cache, DefaultLifecycle};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::time::Instant;

/// The cache evicts rarely used scripts beyond this many bytes.
const CACHE_BYTES_MAX: u64 = 64 << 20;

/// The memory that a cached script needs in addition to its source.
const ENTRY_BYTES: u64 = 200;

/// Weighs a script by its size.
#[derive(Clone)]
pub struct BySize;

impl Weighter<[u8; 40], Arc<Script>> for BySize {
    fn weight(&self, _: &[u8; 40], script: &Arc<Script>) -> u64 {
        script.body.len() as u64 + ENTRY_BYTES
    }
}

/// After this time, a script counts as long-running. It is also how often such a script is checked.
pub(super) const LONG: Duration = Duration::from_millis(50);

/// A script or function that has run long enough to be killed.
pub struct LongRun {
    pub(super) is_killed: AtomicBool,
    pub started: Instant,
    /// A function's declaration, and the arguments of its `FCALL`.
    pub function: Option<(Arc<Declaration>, Arc<[Bytes]>)>,
    /// The connection that is about to start the script again, if its executor has failed.
    heir: Weak<CallerState>,
}

/// How many broadcasts and digests of scripts a node remembers.
const REMEMBERED_MAX: usize = 1024;

/// The scripts of one node.
pub struct Scripts {
    /// The sources, by their digests.
    pub cache: Cache<[u8; 40], Arc<Script>, BySize>,
    /// The digests of recent `EVAL` sources, by a much faster hash.
    pub(in crate::command) digests: Cache<u64, [u8; 40]>,
    /// The membership fingerprint under which this node has last sent each script to the others.
    pub(in crate::command) broadcast: Cache<[u8; 40], u64>,
    pub(in crate::command) threads: Arc<Threads>,
    pub(in crate::command) busy_keys: RwLock<BusyKeys>,
    /// The scripts that `SCRIPT KILL` stops, oldest first.
    killable: Mutex<Vec<Weak<LongRun>>>,
    /// When this node last served a `SCRIPT KILL`.
    last_kill: Mutex<Option<Instant>>,
    /// The libraries, and the registers from which they were decoded.
    catalog: Mutex<(Arc<Registers>, Arc<Catalog>)>,
    /// Whether scripts may call `DEBUG`, which Redis's tests of the conversions need.
    pub may_debug: AtomicBool,
}

impl Scripts {
    /// Starts with an empty cache and no threads.
    pub fn new(memory_bytes_max: usize) -> Scripts {
        let options = quick_cache::OptionsBuilder::new()
            .shards(1)
            .estimated_items_capacity(64)
            .weight_capacity(CACHE_BYTES_MAX)
            .build();
        let cache = Cache::with_options(
            options.expect("the options are complete"),
            BySize,
            Default::default(),
            DefaultLifecycle::default(),
        );
        Scripts {
            cache,
            threads: Threads::new(memory_bytes_max),
            busy_keys: RwLock::default(),
            killable: Mutex::default(),
            last_kill: Mutex::default(),
            catalog: Mutex::default(),
            broadcast: Cache::new(REMEMBERED_MAX),
            digests: Cache::new(REMEMBERED_MAX),
            may_debug: AtomicBool::new(false),
        }
    }

    /// The libraries in these registers. They are decoded once for each change.
    pub fn catalog(&self, registers: Arc<Registers>) -> Arc<Catalog> {
        let mut cached = self.catalog.lock();
        if !Arc::ptr_eq(&cached.0, &registers) {
            let catalog = Arc::new(Catalog::of(&registers));
            *cached = (registers, catalog);
        }
        cached.1.clone()
    }

    /// The long-running scripts and functions, oldest first.
    pub fn long_runs(&self) -> Vec<Arc<LongRun>> {
        self.killable.lock().iter().filter_map(Weak::upgrade).collect()
    }

    /// Lets `SCRIPT KILL` stop a connection's script, until the result is dropped.
    pub(super) fn make_killable(
        &self,
        caller: &Arc<CallerState>,
        function: Option<(Arc<Declaration>, Arc<[Bytes]>)>,
    ) -> Arc<LongRun> {
        let started = Instant::now() - LONG;
        let run = Arc::new(LongRun { is_killed: false.into(), started, function, heir: Weak::new() });
        let mut killable = self.killable.lock();
        killable.retain(|other| match other.upgrade() {
            Some(lost) if std::ptr::eq(lost.heir.as_ptr(), Arc::as_ptr(caller)) => {
                run.is_killed.fetch_or(lost.is_killed.load(Relaxed), Relaxed);
                false
            }
            other => other.is_some(),
        });
        killable.push(Arc::downgrade(&run));
        run
    }

    /// Stands in for a script that was forwarded at `started` and has to start again on this node. A `SCRIPT KILL` that
    /// was meant for the lost run, or that arrives between the two, then stops the new one.
    pub fn inherit_run(&self, caller: &Arc<CallerState>, started: Instant) -> Option<Arc<LongRun>> {
        (started.elapsed() >= LONG).then(|| {
            let mut killable = self.killable.lock();
            let is_killed = (*self.last_kill.lock() >= Some(started + LONG)).into();
            let run = Arc::new(LongRun { is_killed, started, function: None, heir: Arc::downgrade(caller) });
            killable.retain(|other| other.strong_count() > 0);
            killable.push(Arc::downgrade(&run));
            run
        })
    }

    /// Serves a request of this node or of another.
    pub fn serve(&self, request: ScriptRequest) -> Vec<u8> {
        match request {
            ScriptRequest::Load(source) => drop(self.insert(&source)),
            ScriptRequest::Fetch(digest) => {
                return self.get(&digest).map_or_else(Vec::new, |script| [&[1], &script.body[..]].concat());
            }
            ScriptRequest::Flush => {
                self.cache.clear();
                self.broadcast.clear();
            }
            ScriptRequest::Kill => {
                *self.last_kill.lock() = Some(Instant::now());
                // The lock keeps a new run from replacing a lost one before that is marked.
                let killable = self.killable.lock();
                let running: Vec<_> = killable.iter().filter_map(Weak::upgrade).collect();
                running.iter().for_each(|run| run.is_killed.store(true, Relaxed));
                return if running.is_empty() { Vec::new() } else { vec![1] };
            }
        }
        Vec::new()
    }

    fn get(&self, digest: &[u8]) -> Option<Arc<Script>> {
        let mut digest: [u8; 40] = digest.try_into().ok()?;
        digest.make_ascii_lowercase();
        self.cache.get(&digest)
    }

    /// Caches a script that some node has compiled.
    fn insert(&self, source: &[u8]) -> Option<Arc<Script>> {
        let script = Arc::new(Script::parse(Bytes::copy_from_slice(source)).ok()?);
        self.cache.insert(script.sha, script.clone());
        Some(script)
    }
}

/// The script with this digest, from this node's cache or from that of another node.
pub async fn find(scripts: &Scripts, coordinator: &Coordinator, digest: &Bytes) -> Option<Arc<Script>> {
    let cached = scripts.get(digest);
    if cached.is_some() || digest.len() != 40 {
        return cached;
    }
    let mut responses = coordinator.inquiries.ask_about_scripts(&ScriptRequest::Fetch(digest.clone()));
    loop {
        if let Some((_, source)) = responses.recv().await?.split_first() {
            return scripts.insert(source);
        }
    }
}
