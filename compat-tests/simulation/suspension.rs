//! A machine that can be suspended. Its tasks, its timers and both its clocks then stand still, while the messages to it
//! wait in its sockets.
//!
//! Turmoil advances the runtime of every host in every step, so this machine's node runs on a runtime of its own.
//! Runtimes cannot be nested, and Turmoil lends a host's sockets outside its runtime only while it drops that host's
//! software. Each step therefore restarts the host, and a [`Placeholder`] runs the node when it is dropped.

use crate::faults::Plan;
use crate::histories::History;
use crate::machine::{Machine, name};
use crate::resp::Value;
use crate::run::{EPOCH_S, Run, TICK, TIMING};
use dynamis::domain::fault_injection::Mutation;
use dynamis::runtime::env::simulation::OWN_RUNTIME_MS;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, LocalSet};
use tokio::time::sleep;
use turmoil::Sim;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::JumpUnnoticed, a_machine_resumes_and_grants_locks),
    (Mutation::LostContactUnnoticed, a_machine_resumes_with_both_clocks_behind),
];

/// Runs the node of the machine that a plan names as [suspendable](Plan::suspendable).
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

/// The machine's wall clock is right when it resumes, but its monotonic clock has missed more than a lock's lifetime. The
/// suspension is so short that its connections stay open.
fn a_machine_resumes_and_grants_locks() -> Result<(), String> {
    locks_are_granted_once(3_500, |run| {
        run.machines[0].processor.missed_ms.set(0);
        Ok(())
    })
}

/// Only the connections that the others have closed show the node that it has stood still.
fn a_machine_resumes_with_both_clocks_behind() -> Result<(), String> {
    locks_are_granted_once(12_000, |run| run.pass(30))
}

fn locks_are_granted_once(suspended_ms: u64, after_resuming: fn(&mut Run) -> Result<(), String>) -> Result<(), String> {
    let defaults = Plan { appendfsync: "everysec", sloppy: true, doubled: 0, settings: Vec::new(), ..Plan::draw(0) };
    let mut run = Run::new(Plan { nodes: 3 + 2 * (TIMING.get() as usize % 2), suspendable: Some(0), ..defaults })?;
    let machine = run.machines[0].clone();
    run.pass(2_000 + 130 * TIMING.get())?;
    machine.processor.is_suspended.set(true);
    run.pass(suspended_ms)?;
    let view = machine.latest_node().expect("the node is running").view();
    assert!(view.nodes.iter().all(|node| node.is_reachable()), "a timer has fired during the suspension");
    machine.processor.is_suspended.set(false);
    after_resuming(&mut run)?;
    let mut granted = 0;
    for lock in (0..10).map(|number| format!("lock{number}")) {
        let acquire = ["SET", &lock, "held", "NX", "EX", "2"];
        if matches!(run.attempt(0, &acquire, 5_000)?, Some(Value::Simple(_))) {
            granted += 1;
            if run.ask(1, &acquire)? != Value::Nil {
                return Err(format!("two clients hold {lock}"));
            }
        }
    }
    (granted >= 8).then_some(()).ok_or(format!("the resumed node granted only {granted} of 10 locks"))
}
