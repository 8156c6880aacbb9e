//! A simulated machine. Its disk and clock persist while the node on it stops and restarts.
//!
//! One machine of a run can also be suspended; see [`Processor`].

use crate::clock::{EPOCH_S, TICK};
use crate::disk::Disk;
use crate::faults::Plan;
use dynamis::config::Config;
use dynamis::coordinator::Coordinator;
use dynamis::node::{Exit, Node, StartError};
use dynamis::runtime::env::simulation::{self, Host, OWN_RUNTIME_MS};
use dynamis::runtime::throttle::task::Task;
use dynamis::storage::open::EngineChoice;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::sleep;
use turmoil::Sim;

/// The port for clients on every machine.
pub const PORT: u16 = 6379;

/// One machine.
pub struct Machine {
    /// The machine's clock and random number generator.
    pub host: Arc<Host>,
    /// The machine's disk.
    pub disk: Arc<Disk>,
    /// The node that runs on the machine, once it serves.
    pub node: RefCell<Option<Arc<Coordinator>>>,
    life: RefCell<Weak<Coordinator>>,
    stopping: Cell<bool>,
    /// Whether the first start of the machine's node is being held back.
    pub waits: Cell<bool>,
    /// Whether the machine has left its cluster, or will never run again.
    pub gone: Cell<bool>,
    /// Whether the node has ended, and asked to be started again.
    pub restarts: Cell<bool>,
    /// Whether anti-entropy and hinted handoff stand still, as they do for most keys behind a large backlog.
    pub lags: Cell<bool>,
    /// How many times a process has been killed on the machine.
    pub kills: Cell<u64>,
    /// How many starts have failed because the disk was full.
    pub failed_starts: Cell<u64>,
    /// Suspends the machine, if its plan allows that.
    pub processor: Processor,
    config: Config,
    dir: tempfile::TempDir,
}

/// A copy of a machine's store and data directory at one moment.
pub struct Snapshot {
    disk: Disk,
    files: Vec<(OsString, Vec<u8>)>,
}

/// A machine's name in the simulated network.
pub fn name(node: usize) -> String {
    format!("n{node}")
}

impl Machine {
    /// A new machine with an empty disk.
    pub fn new(number: usize, plan: &Plan) -> Rc<Machine> {
        // The node fsyncs the files in this directory, which is cheap in memory.
        let place = if std::path::Path::new("/dev/shm").is_dir() { "/dev/shm".into() } else { std::env::temp_dir() };
        let dir = tempfile::tempdir_in(place).expect("a temporary directory can be made");
        let mut config = Config::default();
        let seeds: Vec<String> = (0..plan.nodes).map(|node| format!("{}:{}", name(node), PORT + 10_000)).collect();
        for (setting, value) in [
            ("dir", dir.path().to_str().expect("a path in UTF-8")),
            ("port", &PORT.to_string()),
            ("bind", &name(number)),
            ("seeds", &seeds.join(",")),
            ("protected-mode", "no"),
            ("partitions", "8"),
            // The histories give the nodes their roles by a key's preference list.
            ("first-homes", "spread"),
            ("appendfsync", plan.appendfsync),
            ("sloppy", if plan.sloppy { "yes" } else { "no" }),
            ("max-siblings", "1000"),
            ("exchange-interval-ms", &plan.exchange_ms.to_string()),
        ] {
            config.set(setting, value).unwrap_or_else(|error| panic!("{setting}: {error}"));
        }
        for (setting, value) in &plan.settings {
            config.set(setting, value).unwrap_or_else(|error| panic!("{setting}: {error}"));
        }
        Rc::new(Machine {
            host: Host::new(plan.seed.wrapping_mul(100) + number as u64),
            disk: Arc::new(Disk::default()),
            node: RefCell::new(None),
            life: RefCell::default(),
            stopping: Cell::new(false),
            waits: Cell::new(number >= plan.nodes),
            gone: Cell::new(false),
            restarts: Cell::new(false),
            lags: Cell::new(false),
            kills: Cell::new(0),
            failed_starts: Cell::new(0),
            processor: Processor::default(),
            config,
            dir,
        })
    }

    /// Runs the node from one start until it stops.
    pub async fn live(self: Rc<Machine>) -> turmoil::Result {
        simulation::enter(&self.host);
        self.stopping.set(false);
        while self.waits.get() {
            sleep(Duration::from_millis(20)).await;
        }
        let node = match self.start().await {
            // A service manager keeps starting a node that fails. This skips the attempts that would fail again.
            Err(StartError::Dismissed(Exit::Fail(_))) if self.is_full() => {
                self.failed_starts.set(self.failed_starts.get() + 1);
                while self.is_full() {
                    sleep(Duration::from_millis(1)).await;
                }
                self.restarts.set(true);
                return Ok(());
            }
            Err(StartError::Dismissed(exit)) => {
                self.note(&exit);
                return Ok(());
            }
            started => started?,
        };
        *self.life.borrow_mut() = Arc::downgrade(node.coordinator());
        *self.node.borrow_mut() = Some(node.coordinator().clone());
        let stopping = async {
            let mut lagged = false;
            while !self.stopping.get() {
                if std::mem::replace(&mut lagged, self.lags.get()) != lagged {
                    for task in [Task::Exchange, Task::Handoff] {
                        node.coordinator().replica().throttle.pause(task, lagged.then_some(Duration::from_secs(3_600)));
                    }
                }
                sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            biased;
            () = stopping => {}
            exit = node.gone() => {
                self.note(&exit);
                if !matches!(exit, Exit::Stop) {
                    *self.node.borrow_mut() = None;
                    return Ok(());
                }
            }
        }
        *self.node.borrow_mut() = None;
        node.stop().await;
        Ok(())
    }

    /// A forgotten node sets its files aside before it opens its store, which has to empty the simulated disk too.
    async fn start(&self) -> Result<Node, StartError> {
        let (engine, given) = (EngineChoice::Given(self.disk.clone()), BTreeSet::new());
        let mut starting = Box::pin(Node::start_on(engine, self.config.clone(), None, &given, None));
        let mut former = self.former_nodes();
        std::future::poll_fn(|context| {
            let polled = starting.as_mut().poll(context);
            if std::mem::replace(&mut former, self.former_nodes()) < former {
                self.disk.wipe();
            }
            polled
        })
        .await
    }

    /// How many forgotten nodes have set their files aside on this machine.
    pub fn former_nodes(&self) -> usize {
        self.files().filter(|file| file.file_name().to_string_lossy().starts_with("former-member-")).count()
    }

    /// Whether the data directory has a file with this name.
    pub fn has_file(&self, name: &str) -> bool {
        self.dir.path().join(name).exists()
    }

    fn is_full(&self) -> bool {
        simulation::free_bytes() < self.config.free_space_min_bytes
    }

    fn note(&self, exit: &Exit) {
        match exit {
            Exit::Restart => self.restarts.set(true),
            Exit::Stop | Exit::Fail(_) => self.gone.set(true),
        }
    }

    fn files(&self) -> impl Iterator<Item = std::fs::DirEntry> {
        std::fs::read_dir(self.dir.path()).expect("the directory exists").flatten()
    }

    /// Takes a snapshot of the volume, which lacks the commits that were not fsynced.
    pub fn snapshot(&self) -> Snapshot {
        let disk = Disk::default();
        disk.copy_from(&self.disk);
        disk.lose_unsynced(disk.unsynced());
        let files = self.files().map(|file| (file.file_name(), std::fs::read(file.path()).expect("a readable file")));
        Snapshot { disk, files: files.collect() }
    }

    /// Replaces the volume. The node must be down.
    pub fn restore(&self, snapshot: &Snapshot) {
        self.disk.copy_from(&snapshot.disk);

        self.host.reboot();
        self.files().for_each(|file| std::fs::remove_file(file.path()).expect("the file can be removed"));
        for (name, bytes) in &snapshot.files {
            std::fs::write(self.dir.path().join(name), bytes).expect("the directory is writable");
        }
    }

    /// The contents of the clock lease file, which bounds the timestamps that the node has issued.
    pub fn lease(&self) -> Vec<u8> {
        std::fs::read(self.dir.path().join("lease")).expect("the lease file exists")
    }

    /// Replaces the clock lease file. The node must be down.
    pub fn set_lease(&self, lease: &[u8]) {
        std::fs::write(self.dir.path().join("lease"), lease).expect("the lease file is writable");
    }

    /// The machine's node, even while it shuts down.
    pub fn latest_node(&self) -> Option<Arc<Coordinator>> {
        self.life.borrow().upgrade()
    }

    /// Reboots the machine.
    pub fn reboot(&self) {
        self.host.reboot();
    }

    /// Asks the node to shut down.
    pub fn stop(&self) {
        self.stopping.set(true);
    }

    /// Whether the node is serving and has not been asked to stop.
    pub fn is_up(&self) -> bool {
        self.node.borrow().is_some() && !self.stopping.get()
    }

    /// Kills the node. `crash` must end its tasks.
    pub fn kill(&self, crash: impl FnOnce()) {
        *self.node.borrow_mut() = None;
        crash();
        self.kills.set(self.kills.get() + 1);
        // A node that is killed while it starts may stay in memory, and would then keep its directory locked.
        let _ = std::fs::remove_file(self.dir.path().join("lock"));
        let Some(life) = self.life.take().upgrade() else { return };
        life.view().nodes.iter().filter_map(|node| node.link.as_ref()).for_each(|link| link.forget());
    }
}

/// Runs the node of the machine that a plan names as [suspendable](Plan::suspendable). While the machine is
/// suspended, its tasks, its timers and both its clocks stand still, and the messages to it wait in its sockets.
///
/// Turmoil advances the runtime of every host in every step, so this machine's node runs on a runtime of its own.
/// Runtimes cannot be nested, and Turmoil lends a host's sockets outside its runtime only while it drops that host's
/// software. Each step therefore restarts the host, and a [`Placeholder`] runs the node when it is dropped.
#[derive(Default)]
pub struct Processor {
    /// Whether the machine stands still.
    pub is_suspended: Cell<bool>,
    /// How far the wall clock has fallen behind. Resetting this corrects it, but the monotonic clock never catches up.
    pub missed_ms: Cell<u64>,
    /// The wall clock of the tick that is due.
    due_ms: Cell<Option<u64>>,
    process: RefCell<Option<Process>>,
    failure: Cell<Option<String>>,
}

struct Process {
    runtime: Runtime,
    tasks: LocalSet,
    /// The node's main task, until it has ended.
    main: Option<JoinHandle<turmoil::Result>>,
}

impl Processor {
    /// Adds the machine to a simulation.
    pub fn register(sim: &mut Sim<'static>, node: usize, machine: Rc<Machine>) {
        sim.host(name(node), move || {
            let placeholder = Placeholder(machine.clone());
            async move {
                let _placeholder = placeholder;
                std::future::pending::<turmoil::Result>().await
            }
        });
    }

    /// Runs the machine for one tick, unless it is suspended or has crashed.
    pub fn step(&self, sim: &mut Sim<'static>, node: usize, now_ms: u64) -> Result<(), String> {
        if self.is_suspended.get() {
            self.missed_ms.set(self.missed_ms.get() + TICK.as_millis() as u64);
        } else if sim.is_host_running(name(node)) {
            let _span = tracing::info_span!("node", name = name(node).as_str()).entered();
            self.due_ms.set(Some(EPOCH_S * 1000 + now_ms - self.missed_ms.get()));
            sim.bounce(name(node));
        }
        self.failure.take().map_or(Ok(()), Err)
    }
}

impl Process {
    fn start(machine: Rc<Machine>) -> Process {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime starts");
        let tasks = LocalSet::new();
        Process { main: Some(tasks.spawn_local(machine.live())), runtime, tasks }
    }

    fn tick(&mut self) -> turmoil::Result {
        if self.main.is_some() {
            self.runtime.block_on(self.tasks.run_until(async { sleep(TICK).await }));
        }
        match self.main.take_if(|main| main.is_finished()) {
            Some(main) => self.runtime.block_on(main)?,
            None => Ok(()),
        }
    }
}

/// The host's software. If it is dropped while no tick is due, the host has crashed or restarts.
struct Placeholder(Rc<Machine>);

impl Drop for Placeholder {
    fn drop(&mut self) {
        let Processor { due_ms, process, failure, .. } = &self.0.processor;
        let Some(now_ms) = due_ms.take() else { return drop(process.take()) };
        OWN_RUNTIME_MS.set(Some(now_ms));
        let result = process.borrow_mut().get_or_insert_with(|| Process::start(self.0.clone())).tick();
        OWN_RUNTIME_MS.set(None);
        failure.set(result.err().map(|error| format!("a node did not start: {error}")));
    }
}
