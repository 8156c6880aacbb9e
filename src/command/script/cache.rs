//! The state that the scripts of one node share: the cache of their sources, their threads, the decoded function
//! libraries, their busy keys, and the list of scripts that run long.
//!
//! The cache is not stored. Like Redis, a node forgets it when it restarts, and clients reload a script on `NOSCRIPT`.

use super::busy_keys::BusyKeys;
use super::catalog::Catalog;
use super::queue::Queue;
use super::threads::Threads;
use crate::coordinator::Coordinator;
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

/// A script or function that has run long enough to be killed.
pub struct LongRun {
    pub(super) is_killed: AtomicBool,
    /// When it started.
    pub started: Instant,
    /// A function's declaration, and the arguments of its `FCALL`.
    pub function: Option<(Arc<Declaration>, Arc<[Bytes]>)>,
}

/// The scripts of one node.
pub struct Scripts {
    /// The sources, by their digests.
    pub cache: Cache<[u8; 40], Arc<Script>, BySize>,
    pub(in crate::command) threads: Arc<Threads>,
    /// The scripts waiting to share a transaction. This is `Some` while a task is about to run them.
    pub(super) queue: Mutex<Option<Queue>>,
    pub(in crate::command) busy_keys: RwLock<BusyKeys>,
    /// The scripts that `SCRIPT KILL` stops, oldest first.
    pub(super) killable: Mutex<Vec<Weak<LongRun>>>,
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
            queue: Mutex::default(),
            busy_keys: RwLock::default(),
            killable: Mutex::default(),
            catalog: Mutex::default(),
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

    /// Serves a request of this node or of another.
    pub fn serve(&self, request: ScriptRequest) -> Vec<u8> {
        match request {
            ScriptRequest::Load(source) => drop(self.insert(&source)),
            ScriptRequest::Fetch(digest) => {
                return self.get(&digest).map_or_else(Vec::new, |script| [&[1], &script.body[..]].concat());
            }
            ScriptRequest::Flush => self.cache.clear(),
            ScriptRequest::Kill => {
                let running = self.long_runs();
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
