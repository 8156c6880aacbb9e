//! Command execution: turns the arguments of a request into a reply.
//!
//! [`table`] lists the commands, [`run::batch`] runs the requests of one read buffer, and [`run::scheduler`] combines
//! the operations of many commands into one round to the coordinator. A handler never waits. Instead it returns a
//! [`step::Step`], which says what must be read or written before the command can continue.
//!
//! # Contract
//! - A handler is `fn(&mut CommandContext, &[Bytes]) -> Step`. The first argument is the command's name, and the number
//!   of arguments has already been checked against the arity in the table. A handler may change the session and the
//!   server. One that returns `Result<Step, Reply>` is bound with `fallible!` in [`handlers`].
//! - A handler may be called again for the same request ([`crate::dynamo::message::operation::Outcome::Raced`]), so a
//!   handler whose first step requests operations must have no other side effects.
//!
//! This module does not read sockets, know the network addresses of nodes, or decide quorums.
//!
//! # Waits
//! - A blocked client waits until its timeout, `CLIENT UNBLOCK` or the end of its connection, and so does `WAIT`. The
//!   node probes a blocked client's keys every second, in case the report of a change was lost.
//! - A script waits 5 s for a thread, and runs for at most `script-timeout-ms`. A thread that does not stop within
//!   another second is abandoned.
//! - Each client that `CLIENT PAUSE` blocks has its own timer for the end of the pause.
//! - `INFO keyspace`, `MEMORY STATS` and `DBSIZE` wait for a recount of the keys until it makes no progress for 5 s.
//! - A change to users or shared settings waits for the previous one, for the disk, and for 2 s per node.
//! - `SAVE` waits for the disk. `FLUSHALL SYNC` waits for the purge, or until its client disconnects.

pub mod step;
pub mod failure;
mod recording;
pub mod arguments;
pub mod rdb;
pub mod run;
pub mod generic;
pub mod types;
pub mod dynamis;
pub mod admin;
pub mod observe;
pub mod acl;
pub mod connection;
pub mod cluster;
pub mod script;
pub mod function;
pub mod table;
pub mod handlers;
pub mod sentinel;

use crate::config::Config;
use crate::coordinator::Coordinator;
use crate::coordinator::transaction::open::Open;
use crate::domain::allowance::Allowance;
use crate::domain::key::{KEY_BYTES_MAX, StorageKey};
use crate::dynamo::message::operation::{Failure, Operation, OperationKind};
use crate::resp::reply::Reply;
use crate::resp::request::Request;
use crate::runtime::env::{Instant, random_bytes};
use crate::runtime::memory_budget::sizes::Sizes;
use crate::runtime::ticks;
use crate::runtime::tls::Tls;
use crate::session::Session;
use crate::session::clients::Clients;
use crate::session::pause::Pause;
use crate::session::tracking::Tracker;
use crate::session::waiters::Waiters;
use acl::users::Users;
use admin::save::saves::Saves;
use admin::shutdown::signal::Shutdown;
use arc_swap::ArcSwap;
use bytes::Bytes;
use cluster::cluster_map::{ClusterMap, ClusterMapCache};
use observe::alerts::Alerts;
use observe::audit::Audit;
use observe::background::pace::Paces;
use observe::keyspace_events::switch::Switch;
use observe::latency::events::Events;
use observe::rate::Rates;
use observe::slowlog::log::SlowLog;
use observe::stats::Stats;
use observe::traffic::Traffic;
use parking_lot::Mutex;
use run::concurrency_limit::ConcurrencyLimit;
use script::tally::Tally;

use script::cache::Scripts;
use script::catalog::Catalog;
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use step::Step;

/// The version of Redis that Dynamis emulates. Clients use it to detect features.
pub const REDIS_VERSION: &str = "8.8.0";

/// Our own version.
pub const DYNAMIS_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The memory limit of a script. The limit of a request applies instead if it is lower.
const SCRIPT_BYTES_MAX: u64 = 256 << 20;

/// A callback that applies changed settings.
pub type Apply = Box<dyn Fn(&Config) + Send + Sync>;

/// Runs one command for a script; `None` if the client was killed meanwhile.
pub type RunCommand =
    for<'a> fn(&'a Arc<Server>, &'a mut Session, Request) -> Pin<Box<dyn Future<Output = Option<Reply>> + Send + 'a>>;

/// A script's command that is about to run without waiting.
pub struct DirectCall<'a> {
    entry: &'static table::Entry,
    arguments: &'a [Bytes],
    transaction: &'a Open,
    tally: &'a mut Tally,
    /// Whether the script runs on a serving thread, and is rolled back if the command cannot finish.
    is_inline: bool,
}

/// The functions with which scripts run commands. They are passed in because the commands in turn run scripts.
pub struct ScriptCommands {
    /// Runs any command.
    pub run: RunCommand,
    /// Runs a command if it can finish without waiting.
    pub run_directly: fn(&mut CommandContext<'_>, DirectCall<'_>) -> Option<Reply>,
}

/// The state that all connections share.
pub struct Server {
    /// Runs operations, and provides the view of the cluster.
    pub coordinator: Arc<Coordinator>,
    /// The settings. `CONFIG SET` replaces them as a whole.
    pub config: ArcSwap<Config>,
    pub clients: Arc<Clients>,
    pub sentinel_clients: Arc<Clients>,
    /// The keys that clients have cached.
    pub tracker: Arc<Tracker>,
    pub users: Users,
    /// This node's TLS credentials.
    pub tls: Arc<Tls>,
    /// The slot map for cluster clients, and the number of those clients.
    pub cluster_maps: ClusterMapCache,
    /// Bounds the client batches that run at once.
    pub concurrency_limit: Arc<ConcurrencyLimit>,
    /// The state of `CLIENT PAUSE`.
    pub pause: Pause,
    /// The clients that are blocked on keys.
    pub waiters: Arc<Waiters>,
    /// Lua scripts.
    pub scripts: Scripts,
    script_commands: ScriptCommands,
    /// The statistics for INFO.
    pub stats: Stats,
    /// Which keyspace events are published.
    pub keyspace_events: Switch,
    /// Which commands get an audit line.
    pub audit: Audit,
    pub slow_log: Mutex<SlowLog>,
    /// The latency monitor's events.
    pub events: Mutex<Events>,
    /// When the process started.
    pub started: Instant,
    /// The resident memory when the node began to serve clients, in bytes.
    pub startup_bytes: u64,
    /// The memory budgets, which were fixed at the start.
    pub sizes: Sizes,
    /// The current rates of commands and traffic.
    pub rates: Rates,
    /// The throughput and latency of the last few minutes.
    pub traffic: Mutex<Traffic>,
    /// The recent growth of the counters that have alerts.
    pub alerts: Mutex<Alerts>,
    /// How often the cluster has forgotten nodes since this one started.
    pub members_forgotten: AtomicU64,
    /// The speed of the background tasks.
    pub paces: Mutex<Paces>,
    /// Limits the RDB exports that run at once.
    pub exports: tokio::sync::Semaphore,
    /// The status of SAVE and BGSAVE.
    pub saves: Saves,
    /// Set until the node has joined its cluster. Meanwhile it serves only the commands that Redis serves while
    /// loading.
    loading: AtomicBool,
    /// Whether the node is about to stop.
    stopping: AtomicBool,
    /// The signal that SHUTDOWN raises.
    pub shutdown: Shutdown,
    /// A run ID of 40 hex digits, generated at each start.
    pub run_id: String,
    /// The configuration file, if there is one.
    pub config_file: Option<PathBuf>,
    /// Whether the node has chosen `io-threads` from the size of its machine, so that `CONFIG REWRITE` must not save it.
    pub has_automatic_threads: AtomicBool,
    /// Held for the duration of a `CONFIG SET` that changes this node's announced address.
    pub announcing: tokio::sync::Mutex<()>,
    /// Applies changed settings to the other modules.
    pub apply: Apply,
}

impl Server {
    /// Samples the rates forever. It also refreshes the cluster map, because the node must know which slots it has led
    /// even if no client asked at that time.
    pub async fn watch_rates(self: Arc<Self>) {
        let mut ticks = ticks::interval(observe::rate::SAMPLE_EVERY);
        for tick in 0_u64.. {
            ticks.tick().await;
            self.rates.sample(&self.stats);
            if tick.is_multiple_of(2) {
                self.paces.lock().sample(&self);
            }
            self.traffic.lock().sample(self.coordinator.now_ms() / 1000, &self.stats);
            if self.cluster_maps.cluster_clients() > 0 {
                self.cluster_map();
            }
        }
    }

    /// Creates the server of a node that has not joined its cluster yet. `apply` is called after each `CONFIG SET`,
    /// with the new settings.
    pub fn new(
        coordinator: Arc<Coordinator>,
        config: Config,
        config_file: Option<PathBuf>,
        tls: Arc<Tls>,
        apply: Apply,
        script_commands: ScriptCommands,
    ) -> Arc<Server> {
        let run_id = hex::encode(random_bytes::<20>());
        let saves = Saves::new(coordinator.now_ms() / 1000);
        let clients = Clients::with_unique_ids(xxhash_rust::xxh3::xxh3_64(run_id.as_bytes()));
        Arc::new(Server {
            concurrency_limit: ConcurrencyLimit::new(coordinator.membership().clone(), config.io_threads.max(1).into()),
            tracker: Tracker::new(coordinator.clone(), clients.clone(), &config),
            scripts: Scripts::new(coordinator.memory.request_bytes_max().min(SCRIPT_BYTES_MAX) as usize),
            script_commands,
            sizes: Sizes::of(&config),
            coordinator,
            users: Users::new(&config),
            config: ArcSwap::from_pointee(config),
            clients,
            sentinel_clients: Clients::new(),
            tls,
            cluster_maps: ClusterMapCache::default(),
            pause: Pause::default(),
            waiters: Arc::default(),

            keyspace_events: Switch::default(),
            stats: Stats::new(table::table().entries.len()),
            audit: Audit::default(),
            slow_log: Mutex::default(),
            events: Mutex::default(),
            started: Instant::now(),
            startup_bytes: observe::process::resident_bytes(),
            rates: Rates::default(),
            traffic: Mutex::default(),
            alerts: Mutex::default(),
            members_forgotten: AtomicU64::new(0),
            paces: Mutex::default(),
            exports: tokio::sync::Semaphore::new(2),
            saves,
            loading: AtomicBool::new(true),
            stopping: AtomicBool::new(false),
            shutdown: Shutdown::default(),
            run_id,
            config_file,
            has_automatic_threads: AtomicBool::new(false),
            announcing: tokio::sync::Mutex::default(),
            apply,
        })
    }

    /// Whether the node is not in its cluster yet.
    pub fn is_loading(&self) -> bool {
        self.loading.load(Ordering::Relaxed)
    }

    /// Starts serving all commands, because the node has joined its cluster.
    pub fn found_cluster(&self) {
        self.loading.store(false, Ordering::Relaxed);
    }

    /// Returns to the loading state, because the node has moved to another cluster and has no place in it yet.
    pub fn seek_cluster(&self) {
        self.loading.store(true, Ordering::Relaxed);
    }

    /// Whether the node is about to stop.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }

    /// How long a script may run on a stopping node, which still serves its clients while they move to other nodes.
    pub fn shutdown_grace(&self) -> Duration {
        Duration::from_millis(self.config.load().shutdown_drain_ms) + Duration::from_millis(500)
    }

    /// Marks the node as stopping, so that clients move to other nodes if they can.
    pub fn begin_stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    /// The cluster's function libraries.
    pub fn functions(&self) -> Arc<Catalog> {
        self.scripts.catalog(self.coordinator.registers.get())
    }

    /// The current slot map for cluster clients.
    pub fn cluster_map(&self) -> Arc<ClusterMap> {
        let (registers, endpoints) =
            (self.coordinator.registers.get(), self.config.load().cluster_preferred_endpoint_type);
        self.cluster_maps.current(self.coordinator.membership(), registers, endpoints, || self.coordinator.now_ms())
    }
}

/// The context in which a handler runs.
pub struct CommandContext<'a> {
    /// The connection that sent the command.
    pub session: &'a mut Session,
    /// The state that all connections share.
    pub server: &'a Arc<Server>,
    /// The wall clock in Unix milliseconds. Commands that start together share one reading.
    pub now_ms: u64,
    /// Whether the command may block the connection. It may not inside EXEC or a script.
    pub may_wait: bool,
}

impl CommandContext<'_> {
    /// Where a handler, or a [`Step::Wait`], claims memory. Steps that follow a read use their target's allowance, which can wait.
    pub fn allowance(&self) -> Allowance {
        Allowance::immediate(self.session.read_budget.clone())
    }

    /// Builds an operation on a key of the session's database, with the session's quorums. A key that is too long to be
    /// stored reads as missing, and writing it is an error.
    pub fn operation(&self, key: &Bytes, kind: OperationKind) -> Result<Operation, Reply> {
        if !kind.is_read() {
            storable(key)?;
        }
        let key = StorageKey::any(self.session.stored(), key);
        Ok(Operation { key, kind, r: self.session.scope.r, w: self.session.scope.w, local: Default::default() })
    }
}

/// Fails if a key is too long to store. A command that writes several keys checks all of them before it writes any.
pub fn storable(key: &[u8]) -> Result<(), Reply> {
    if key.len() > KEY_BYTES_MAX { Err(failure::reply(Failure::KeyTooLong)) } else { Ok(()) }
}

pub fn done(reply: Reply) -> Step {
    Step::Reply(reply)
}

/// Converts an argument to text for a reply, replacing invalid UTF-8.
pub fn text(argument: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(argument)
}

/// Replies to a HELP subcommand with the lines of `text`, as an array of simple strings.
pub fn help(text: &'static str) -> Step {
    let lines = text.lines().chain(["HELP", "    Print this help."]);
    done(Reply::Array(lines.map(Reply::Simple).collect()))
}
