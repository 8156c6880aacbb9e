//! One simulation run: executes a fault plan, heals all faults, and checks the guarantees against the final state.

use crate::checker;
use crate::clients::{self, History};
use crate::clock::{EPOCH_S, TICK};
use crate::connection::{Connection, split};
use crate::faults::{CLIENTS, End, Fault, Plan};
use crate::harness::resp::Value;
use crate::machine::{Machine, PORT, Processor, name};
use crate::moves::{self, Move};
use crate::operator::{self, Asked};
use crate::records::Outcome;
use crate::{availability, counting, field_expiry, gathering, panics};
use dynamis::domain::fault_injection::{Mutation, mutate};
use dynamis::domain::key::StorageKey;
use dynamis::peer::handshake::PROTOCOL_LEVEL;
use dynamis::peer::link::Link;
use dynamis::runtime::env::simulation;
use dynamis::storage::engine::Engine;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::Rc;
use std::time::{Duration, SystemTime};
use turmoil::Sim;

/// The time within which all replicas must converge after the faults have healed.
const HEALED_MS_MAX: u64 = 60_000;

/// How long the run continues after convergence before it is checked again.
const QUIET_MS: u64 = 3_000;

/// The name of the machine that the clients run on.
const CLIENTS_NAME: &str = "clients";

/// The number of network timings to try for a history, because some mutations have to win a race.
pub const TIMINGS_MAX: u64 = 20;

thread_local! {
    /// An offset to the network's seed, which gives the same scripted history different message latencies.
    pub static TIMING: Cell<u64> = const { Cell::new(0) };
}

/// The statistics of a run.
#[derive(Debug, PartialEq)]
pub struct Summary {
    /// A hash of everything the clients saw and everything that was left.
    pub digest: u64,
    /// Writes that were acknowledged.
    pub acknowledged: usize,
    /// Writes whose outcome is unknown.
    pub unsure: usize,
    /// The number of replies to probes of the permanent keys.
    pub probes: usize,
    /// The number of writes that had to succeed during a network partition.
    pub partitioned_writes: usize,
    /// Reads that were answered.
    pub reads: u64,
    /// Tombstones that nodes running at the end have deleted.
    pub reaped: u64,
    /// The simulated milliseconds from the end of the faults until all replicas converged.
    pub healed_ms: u64,
}

/// Runs a plan. An error describes the guarantee that was violated.
pub fn run(plan: Plan, mutation: Option<Mutation>) -> Result<Summary, String> {
    mutate(mutation);
    simulation::double_one_in(plan.doubled);
    let result = panics::forbid(|| Run::new(plan).and_then(Run::execute));
    simulation::leave();
    result
}

/// A running simulation.
pub struct Run {
    plan: Rc<Plan>,
    sim: Sim<'static>,
    /// The simulation's machines.
    pub machines: Vec<Rc<Machine>>,
    history: Rc<History>,
    random: StdRng,
    now_ms: u64,
    has_clients: bool,
    /// The current network fault. A plan has only one at a time.
    network: Option<Fault>,
    /// The number of requests that [`Run::send_all`] has sent.
    commands: usize,
    /// The requests of the simulated operators.
    asked: Vec<Asked>,
}

/// The reply to a command, once it has arrived.
pub type Awaited = Rc<RefCell<Option<Value>>>;

impl Run {
    /// Starts the nodes and waits until they have formed a cluster.
    pub fn new(plan: Plan) -> Result<Run, String> {
        dynamis::util::simulated::simulate();
        let epoch = SystemTime::UNIX_EPOCH + Duration::from_secs(EPOCH_S);
        let mut sim = turmoil::Builder::new()
            .rng_seed(plan.seed + TIMING.get())
            .epoch(epoch)
            .tick_duration(TICK)
            .tcp_capacity(1 << 14)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(Duration::from_millis(8))
            .simulation_duration(Duration::from_secs(3_600))
            .enable_random_order()
            .build();
        let machines: Vec<Rc<Machine>> =
            (0..plan.nodes + plan.newcomers).map(|node| Machine::new(node, &plan)).collect();
        for (node, machine) in machines.iter().enumerate() {
            let machine = machine.clone();
            match plan.suspendable == Some(node) {
                true => Processor::register(&mut sim, node, machine),
                false => sim.host(name(node), move || machine.clone().live()),
            }
        }
        let random = StdRng::seed_from_u64(plan.seed ^ 0x5eed_0002);
        let history = Rc::new(History::default());
        let mut run = Run {
            plan: Rc::new(plan),
            sim,
            machines,
            history,
            random,
            now_ms: 0,
            has_clients: false,
            network: None,
            commands: 0,
            asked: Vec::new(),
        };
        run.until(30_000, "the nodes do not form a cluster", |run| {
            let formed = |machine: &Rc<Machine>| {
                machine.node.borrow().as_ref().is_some_and(|node| {
                    let view = node.view();
                    view.nodes.len() == run.plan.nodes && view.nodes.iter().all(|node| node.is_reachable())
                })
            };
            run.machines[..run.plan.nodes].iter().all(formed).then_some(()).ok_or_else(String::new)
        })?;
        Ok(run)
    }

    /// Stores the permanent keys on the disks of all their home nodes.
    pub fn store_permanent_keys(&mut self) -> Result<(), String> {
        availability::PERMANENT.iter().try_for_each(|command| self.ask(0, command).map(drop))?;
        self.sync_disks()
    }

    /// Creates the checked hashes. A hash gets a permanent field, because recreating an expired hash
    /// removes the fields that the other side of a network partition has extended.
    fn store_redis_8_keys(&mut self) -> Result<(), String> {
        let hashes = field_expiry::KEYS.into_iter().take(2).map(|key| format!("HSET {key} permanent 1"));
        let stored = self.send_all(0, hashes.map(|line| split(&line)).collect());
        self.reply(&stored)?;
        self.sync_disks()
    }

    /// Lets the latest writes reach all their home nodes, and fsyncs them.
    pub fn sync_disks(&mut self) -> Result<(), String> {
        self.pass(50)?;
        self.machines.iter().try_for_each(|machine| machine.disk.sync().map_err(|error| error.to_string()))
    }

    /// The machines of all nodes in a key's preference list. The first N are its home nodes.
    pub fn preference_list(&self, key: &str) -> Vec<usize> {
        let view = self.machines[0].node.borrow().as_ref().expect("the node is running").view();
        let token = StorageKey::new(0, key.as_bytes()).expect("a short name").token();
        let machine = |at: &u16| (0..self.machines.len()).find(|node| name(*node) == view.nodes[usize::from(*at)].host);
        view.ring.preference(view.ring.partitions().of(token)).iter().filter_map(machine).collect()
    }

    fn execute(mut self) -> Result<Summary, String> {
        if self.plan.probing > 0 {
            self.store_permanent_keys()?;
        }
        if self.plan.redis_8 > 0 {
            self.store_redis_8_keys()?;
        }
        let (plan, history) = (self.plan.clone(), self.history.clone());
        history.machines.replace(self.machines.clone());
        self.start_clients(clients::run(plan.clone(), history.clone()));
        let start_ms = self.now_ms;
        let mut events: Vec<(u64, usize, bool)> = Vec::new();
        for (at, planned) in plan.faults.iter().enumerate() {
            events.push((planned.at_ms, at, true));
            events.push((planned.until_ms, at, false));
        }
        events.sort_unstable();
        let mut moves = plan.moves.clone();
        for (at_ms, at, begins) in events {
            while self.now_ms - start_ms < at_ms.min(plan.load_ms) {
                self.step()?;
                self.make(&mut moves, start_ms);
            }
            let fault = plan.faults[at].fault.clone();
            if begins { self.begin(&fault) } else { self.end(&fault) }
        }
        while self.now_ms - start_ms < plan.load_ms || !moves.is_empty() {
            self.step()?;
            self.make(&mut moves, start_ms);
            if self.now_ms - start_ms > plan.load_ms + HEALED_MS_MAX {
                return Err(format!("could not request {moves:?}"));
            }
        }
        self.history.stop();
        self.heal();
        self.until(HEALED_MS_MAX, "the ring changes were not accepted", |run| {
            run.are_moves_granted().then_some(()).ok_or_else(String::new)
        })?;
        self.until(10_000, "the clients did not stop", |run| {
            run.history.is_over().then_some(()).ok_or_else(String::new)
        })?;
        let (keys, counters) = (self.keys(), self.counters());
        let all: Vec<StorageKey> =
            keys.iter().chain(&counters).chain(&self.sets()).cloned().chain(self.redis_8_keys()).collect();
        let healed_at_ms = self.now_ms;
        self.until(HEALED_MS_MAX, "the replicas did not converge", |run| {
            checker::unsettled(&run.machines, &all).map_or(Ok(()), Err)
        })?;
        let healed_ms = self.now_ms - healed_at_ms;
        self.check(&keys, &counters)?;
        let quiet_until_ms = self.now_ms + QUIET_MS;
        while self.now_ms < quiet_until_ms {
            self.step()?;
        }
        // A duplicated frame may have created another hint.
        self.until(HEALED_MS_MAX, "the replicas diverged again and did not converge", |run| {
            checker::unsettled(&run.machines, &all).map_or(Ok(()), Err)
        })?;
        self.check(&keys, &counters)?;
        if plan.redis_8 > 0 {
            self.check_redis_8()?;
        }
        Ok(self.summary(&all, healed_ms))
    }

    /// Starts the next ring change that is due, if it can be requested now.
    pub fn make(&mut self, moves: &mut Vec<moves::Planned>, start_ms: u64) {
        let now_ms = self.now_ms - start_ms;
        let Some(at) = moves.iter().position(|(at_ms, _)| *at_ms <= now_ms) else { return };
        let (_, what) = moves[at];
        if let Move::Join(machine) = what {
            self.machines[machine].waits.set(false);
            moves.remove(at);
            return;
        }
        let Some(words) = operator::words(&self.machines, what) else { return };
        moves.remove(at);
        let nodes = match what {
            Move::Weigh(machine, _) => vec![machine],
            Move::Burn(burnt) => (0..self.plan.nodes).filter(|node| *node != burnt).collect(),
            _ => (0..self.plan.nodes).collect(),
        };
        if let Move::Burn(machine) = what {
            self.kill(machine, End::Stopped);
            self.machines[machine].gone.set(true);
        }
        let asked = operator::ask(&mut self.sim, self.asked.len(), nodes, words);
        self.asked.push(asked);
    }

    fn keys(&self) -> Vec<StorageKey> {
        let names = (0..self.plan.keys).flat_map(|key| [format!("k{key}"), format!("ttl-k{key}")]);
        names.map(|name| StorageKey::new(0, name.as_bytes()).expect("a short name")).collect()
    }

    fn counters(&self) -> Vec<StorageKey> {
        let names = counting::names().filter(|_| self.plan.counting > 0);
        names.map(|name| StorageKey::new(0, name.as_bytes()).expect("a short name")).collect()
    }

    fn sets(&self) -> Vec<StorageKey> {
        let probed = gathering::ADDITIONS.iter().filter(|_| self.plan.probing > 0).map(|command| command[1].to_owned());
        let names = gathering::names().filter(|_| self.plan.gathering > 0).chain(probed);
        names.map(|name| StorageKey::new(0, name.as_bytes()).expect("a short name")).collect()
    }

    fn redis_8_keys(&self) -> Vec<StorageKey> {
        let filters = self.history.filters.borrow();
        let names = field_expiry::KEYS.map(str::to_owned).into_iter().chain(filters.0.keys().cloned());
        let names = names.filter(|_| self.plan.redis_8 > 0);
        names.map(|name| StorageKey::new(0, name.as_bytes()).expect("a short name")).collect()
    }

    /// Advances the simulated time.
    pub fn pass(&mut self, ms: u64) -> Result<(), String> {
        let until_ms = self.now_ms + ms;
        while self.now_ms < until_ms {
            self.step()?;
        }
        Ok(())
    }

    /// Sends a command from a new client, without waiting for the reply.
    pub fn send(&mut self, node: usize, words: &[&str]) -> Awaited {
        self.send_all(node, vec![words.iter().map(|word| (*word).to_owned()).collect()])
    }

    /// Sends a pipeline from a new client. The result receives the reply to the last command.
    pub fn send_all(&mut self, node: usize, commands: Vec<Vec<String>>) -> Awaited {
        self.commands += 1;
        let reply = Awaited::default();
        let slot = reply.clone();
        self.sim.client(format!("client{}", self.commands), async move {
            let asked = async { Connection::open((name(node), PORT)).await?.ask_all(&commands).await };
            *slot.borrow_mut() = Some(asked.await.unwrap_or_else(|error| Value::Error(format!("no reply: {error}"))));
            Ok(())
        });
        reply
    }

    /// Runs a task on the machine [`CLIENTS`], to which a killed node sends nothing more.
    pub fn start_clients(&mut self, task: impl Future<Output = turmoil::Result> + 'static) {
        self.sim.client(CLIENTS_NAME, task);
        self.has_clients = true;
    }

    /// The simulated time.
    pub fn now(&self) -> Duration {
        Duration::from_millis(self.now_ms)
    }

    /// Whether the nodes have accepted every ring change that was requested.
    pub fn are_moves_granted(&self) -> bool {
        self.asked.iter().all(Asked::is_granted)
    }

    /// Runs a task on a new client machine.
    pub fn spawn_client(&mut self, task: impl Future<Output = turmoil::Result> + 'static) {
        self.commands += 1;
        self.sim.client(format!("client{}", self.commands), task);
    }

    /// Sends a command and waits for its reply. Returns `None` if there is none within `ms_max`.
    pub fn attempt(&mut self, node: usize, words: &[&str], ms_max: u64) -> Result<Option<Value>, String> {
        let awaited = self.send(node, words);
        self.wait(ms_max, |_| awaited.borrow().is_some())?;
        Ok(awaited.borrow_mut().take())
    }

    /// Polls a condition every millisecond for at most `ms_max`, and returns whether it became true.
    pub fn wait(&mut self, ms_max: u64, holds: impl Fn(&Run) -> bool) -> Result<bool, String> {
        let until_ms = self.now_ms + ms_max;
        while !holds(self) {
            if self.now_ms >= until_ms {
                return Ok(false);
            }
            self.step()?;
        }
        Ok(true)
    }

    /// Waits for a reply.
    pub fn reply(&mut self, awaited: &Awaited) -> Result<Value, String> {
        self.until(100_000, "no reply", |_| awaited.borrow().is_some().then_some(()).ok_or_else(String::new))?;
        Ok(awaited.borrow_mut().take().expect("the reply has arrived"))
    }

    /// Sends a command and waits for its reply.
    pub fn ask(&mut self, node: usize, words: &[&str]) -> Result<Value, String> {
        let awaited = self.send(node, words);
        match self.reply(&awaited)? {
            Value::Error(line) => Err(format!("{words:?} at n{node}: {line}")),
            reply => Ok(reply),
        }
    }

    /// Sets a database's `FIRST-HOMES` or `READS`, and waits until every node that is running has ended the ring change.
    pub fn set_option(&mut self, database: &str, name: &str, value: &str) -> Result<(), String> {
        let nodes = |run: &Run| Vec::from_iter(run.machines.iter().filter_map(|machine| machine.node.borrow().clone()));
        // A new cluster needs a moment to confirm its release.
        self.wait(10_000, |run| nodes(run).iter().all(|node| node.membership().all_support(PROTOCOL_LEVEL)))?;
        self.ask(0, &["DYN.DATABASE", database, name, value])?;
        let is_stable = self.wait(30_000, |run| nodes(run).iter().all(|node| node.view().other.is_none()))?;
        is_stable.then_some(()).ok_or_else(|| format!("the change of {name} did not end"))
    }

    fn step(&mut self) -> Result<(), String> {
        self.now_ms += TICK.as_millis() as u64;
        while let Some(node) = self.machines.iter().position(|machine| machine.restarts.take()) {
            self.start(node);
        }
        self.sim.step().map_err(|error| format!("a node did not start, or a client failed: {error}"))?;
        let Some(node) = self.plan.suspendable else { return Ok(()) };
        self.machines[node].processor.step(&mut self.sim, node, self.now_ms)
    }

    /// Polls a condition every 50 ms, and fails if it is not met within `ms_max`.
    fn until(
        &mut self,
        ms_max: u64,
        otherwise: &str,
        holds: impl Fn(&Run) -> Result<(), String>,
    ) -> Result<(), String> {
        let limit_ms = self.now_ms + ms_max;
        loop {
            for _ in 0..50 {
                self.step()?;
            }
            match holds(self) {
                Ok(()) => return Ok(()),
                Err(why) if self.now_ms > limit_ms => return Err(format!("{otherwise} within {ms_max} ms: {why}")),
                Err(_) => {}
            }
        }
    }

    /// Injects a fault.
    pub fn begin(&mut self, fault: &Fault) {
        if !matches!(fault, Fault::Down(..) | Fault::Jump(..)) {
            self.network = Some(fault.clone());
        }
        match fault {
            Fault::Cut(a, b) => self.sim.partition(machine(*a), machine(*b)),
            Fault::CutOneWay(a, b) => self.sim.partition_oneway(machine(*a), machine(*b)),
            Fault::Split(group) => self.across(group, |sim, a, b| sim.partition(a, b)),
            Fault::Hold(a, b) => self.sim.hold(machine(*a), machine(*b)),
            Fault::Slow(a, b, ms) => {
                self.sim.set_link_latency(machine(*a), machine(*b), Duration::from_millis(*ms));
            }
            Fault::Down(node, End::Stopped) => self.machines[*node].stop(),
            Fault::Down(node, end) => self.kill(*node, *end),
            Fault::Jump(node, ms) => self.machines[*node].host.set_skew_ms(*ms),
        }
    }

    /// Heals a fault.
    pub fn end(&mut self, fault: &Fault) {
        if !matches!(fault, Fault::Down(..) | Fault::Jump(..)) {
            self.network = None;
        }
        match fault {
            Fault::Cut(a, b) => {
                self.sim.repair(machine(*a), machine(*b));
                self.break_links(|from, to| from.min(to) == *a.min(b) && from.max(to) == *a.max(b));
            }
            Fault::CutOneWay(a, b) => {
                self.sim.repair_oneway(machine(*a), machine(*b));
                self.break_links(|from, to| from.min(to) == *a.min(b) && from.max(to) == *a.max(b));
            }
            Fault::Split(group) => {
                self.across(group, |sim, a, b| sim.repair(a, b));
                self.break_links(|from, to| group.contains(&from) != group.contains(&to));
            }
            Fault::Hold(a, b) => self.sim.release(machine(*a), machine(*b)),
            Fault::Slow(a, b, _) => self.sim.set_link_latency(machine(*a), machine(*b), Duration::from_millis(2)),
            Fault::Down(node, _) => self.start(*node),
            Fault::Jump(..) => {}
        }
    }

    fn across(&self, group: &[usize], act: impl Fn(&Sim<'static>, String, String)) {
        for a in group {
            for b in (0..self.machines.len()).filter(|node| !group.contains(node)) {
                act(&self.sim, machine(*a), machine(b));
            }
        }
    }

    /// Resets the connections that crossed a network partition. Simulated connections never retransmit, so they would
    /// otherwise hang forever, whereas a kernel would retransmit or time out.
    fn break_links(&self, crosses: impl Fn(usize, usize) -> bool) {
        self.for_links(crosses, Link::break_off);
    }

    /// Acts on the links of running nodes that `crosses` selects by the numbers of their machines.
    pub fn for_links(&self, crosses: impl Fn(usize, usize) -> bool, act: fn(&Link)) {
        for (from, machine) in self.machines.iter().enumerate() {
            let Some(node) = machine.node.borrow().clone() else { continue };
            for to in &node.view().nodes {
                let number = (0..self.machines.len()).find(|number| name(*number) == to.host);
                if let Some(link) = to.link.as_ref().filter(|_| number.is_some_and(|number| crosses(from, number))) {
                    act(link);
                }
            }
        }
    }

    fn kill(&mut self, node: usize, end: End) {
        self.while_disconnected(node, |run| {
            let (machine, sim) = (&run.machines[node], &mut run.sim);
            machine.kill(|| sim.crash(name(node)));
        });
        let machine = &self.machines[node];
        match end {
            End::Stopped => {}
            End::Crashed(share) => {
                let unsynced = (machine.disk.unsynced() as f64 * share) as usize;
                let lost = if unsynced == 0 { 0 } else { self.random.random_range(0..=unsynced) };
                machine.disk.lose_unsynced(lost);
                if share > 0.0 {
                    machine.reboot();
                }
            }
            End::Wiped => machine.disk.wipe(),
            End::Truncated(commits) => machine.disk.truncate(commits),
        }
    }

    /// Starts a machine's node. If the previous process is still shutting down, it is killed first.
    fn start(&mut self, node: usize) {
        if self.machines[node].is_up() || self.machines[node].gone.get() {
            return;
        }
        self.while_disconnected(node, |run| {
            let (machine, sim) = (&run.machines[node], &mut run.sim);
            // Unlike `crash`, `bounce` also ends the tasks that a cleanly stopped node has left behind.
            machine.kill(|| sim.bounce(name(node)));
        });
    }

    /// Disconnects a machine while `act` ends its tasks, so that it sends nothing more, as in a power failure. The seed
    /// does not control the order in which Tokio drops tasks, so that order must have no visible effect.
    fn while_disconnected(&mut self, node: usize, act: impl FnOnce(&mut Run)) {
        let others = (0..self.machines.len()).filter(|other| *other != node).map(machine);
        let others: Vec<String> = others.chain(self.has_clients.then(|| machine(CLIENTS))).collect();
        others.iter().for_each(|other| self.sim.partition(name(node), other.as_str()));
        act(self);
        others.iter().for_each(|other| self.sim.repair(name(node), other.as_str()));
        if let Some(fault) = self.network.clone() {
            self.begin(&fault);
        }
    }

    fn heal(&mut self) {
        if let Some(fault) = self.network.clone() {
            self.end(&fault);
        }
        for a in 0..self.machines.len() {
            for b in a + 1..self.machines.len() {
                self.sim.release(name(a), name(b));
                self.sim.repair(name(a), name(b));
                self.sim.set_link_latency(name(a), name(b), Duration::from_millis(2));
            }
            self.sim.repair(name(a), CLIENTS_NAME);
            self.machines[a].host.set_skew_ms(0);
            if !self.sim.is_host_running(name(a)) {
                self.start(a);
            }
        }
    }

    fn check(&self, keys: &[StorageKey], counters: &[StorageKey]) -> Result<(), String> {
        let mut faults = checker::faults(&checker::copies(&self.machines, keys), &self.history);
        let counted = checker::copies(&self.machines, counters);
        faults.extend(counting::faults(&counted, &self.history.additions.borrow()));
        let sets = checker::copies(&self.machines, &self.sets());
        faults.extend(gathering::faults(&sets, &self.history.gathered.borrow()));
        faults.extend(self.history.probes.borrow().iter().find_map(|checked| checked.clone().err()));
        faults.extend(availability::faults(&self.plan, &self.history.merging_writes.borrow()));
        faults.extend(checker::wrong_sums(&self.machines));
        if faults.is_empty() { Ok(()) } else { Err(faults.join("\n\n")) }
    }

    /// Reads the hashes and filters as a client does, and compares them with the clients' records.
    fn check_redis_8(&mut self) -> Result<(), String> {
        let node = self.machines.iter().position(|machine| !machine.gone.get()).expect("some node is left");
        let fields = self.history.fields.borrow().clone();
        let filters = self.history.filters.borrow().clone();
        let found = Rc::new(RefCell::new(None::<Vec<String>>));
        let slot = found.clone();
        self.spawn_client(async move {
            let mut connection = Connection::open((name(node), PORT)).await?;
            let mut faults = filters.faults(&mut connection).await?;
            faults.extend(fields.faults(&mut connection).await?);
            *slot.borrow_mut() = Some(faults);
            Ok(())
        });
        self.wait(HEALED_MS_MAX, |_| found.borrow().is_some())?;
        let faults = found.take().ok_or("the final reads did not finish")?;
        if faults.is_empty() { Ok(()) } else { Err(faults.join("\n\n")) }
    }

    fn reaped(&self) -> u64 {
        let nodes = self.machines.iter().filter_map(|machine| machine.node.borrow().clone());
        nodes.map(|node| node.replica().stats.tombstones_reaped.load(std::sync::atomic::Ordering::Relaxed)).sum()
    }

    fn summary(&self, keys: &[StorageKey], healed_ms: u64) -> Summary {
        let mut hash = DefaultHasher::new();
        for (key, copy) in checker::copies(&self.machines, keys) {
            copy.digest(&key).0.hash(&mut hash);
        }
        let writes = self.history.writes.borrow();
        writes.iter().for_each(|write| format!("{write:?}").hash(&mut hash));
        self.history.seen.borrow().hash(&mut hash);
        let additions = self.history.additions.borrow();
        additions.iter().for_each(|addition| format!("{addition:?}").hash(&mut hash));
        self.history.gathered.borrow().iter().for_each(|one| format!("{one:?}").hash(&mut hash));
        let all = || writes.iter().map(|write| &write.outcome).chain(additions.iter().map(|added| &added.outcome));
        let ended = |wanted: fn(&Outcome) -> bool| all().filter(|outcome| wanted(outcome)).count();
        let merging = self.history.merging_writes.borrow();
        Summary {
            digest: hash.finish(),
            acknowledged: ended(|outcome| matches!(outcome, Outcome::Acknowledged(_))),
            unsure: ended(|outcome| matches!(outcome, Outcome::Unsure(_))),
            probes: self.history.probes.borrow().len(),
            partitioned_writes: merging.iter().filter(|write| availability::must_succeed(&self.plan, write)).count(),
            reads: self.history.reads.get(),
            reaped: self.reaped(),
            healed_ms,
        }
    }
}

fn machine(number: usize) -> String {
    if number == CLIENTS { CLIENTS_NAME.to_owned() } else { name(number) }
}
