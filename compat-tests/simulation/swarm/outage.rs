//! Inflicts the faults of a scenario, and then waits for the cluster to recover without an operator.

use super::clients::{Clients, Pair, Phase, storage_key};
use super::scenario::{Crash, Scenario, Setup, Step, Trouble};
use crate::checker;
use crate::faults::{End, Fault};
use crate::harness::regions::NAMES;
use crate::linearizable::history::Failure;
use crate::machine::name;
use crate::moves::{self, Move};
use crate::run::Run;
use dynamis::peer::link::Link;
use dynamis::storage::engine::Engine;
use dynamis::util::simulated::HAS_REAL_FRAMES;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

const RECOVERY_MS_MAX: u64 = 120_000;

/// The clients are busy for this long before each step, and for twice as long after it.
const BUSY_MS: u64 = 500;

/// A write in flight can reach its second disk this long after the first has lost it.
const IN_FLIGHT_MAX: Duration = Duration::from_secs(2);

/// How long a write takes from its fsync to its client.
const REPLY_TIME: Duration = Duration::from_millis(10);

/// The start of the error of a scenario that has not reached the vote that it waits for.
pub const OTHER_VOTERS: &str = "These nodes have voted instead: ";

/// What happened in a simulation.
pub struct Record {
    pub pairs: Vec<Pair>,
    pub failures: Vec<Failure>,
    pub events: Vec<String>,
    pub counts: BTreeMap<&'static str, u64>,
    pub recovery: Result<(), String>,
}

pub fn run(scenario: &Scenario) -> Result<Record, String> {
    HAS_REAL_FRAMES.set(true);
    let (setup, mut run) = (&scenario.setup, Run::new(scenario.plan())?);
    if !setup.regions.is_empty() {
        establish_regions(&mut run, setup)?;
    }
    if setup.appendfsync == "always" {
        // A power cut can then come between an offer and the fsyncs of its votes.
        let times = [2, 25, 8, 60].into_iter().cycle().skip((scenario.seed % 4) as usize);
        run.machines.iter().zip(times).for_each(|(machine, fsync_ms)| machine.host.set_fsync_ms(fsync_ms));
    }
    if setup.shares_first_homes {
        ["0", "1"].into_iter().try_for_each(|database| run.set_option(database, "FIRST-HOMES", "shared"))?;
    }
    if let Some(rates) = &setup.lease_clocks {
        run.machines.iter().zip(rates).for_each(|(machine, rate)| machine.host.set_boot_clock_rate(*rate));
        ["0", "1"].into_iter().try_for_each(|database| run.set_option(database, "READS", "leased"))?;
    }
    let clients = Clients::new(scenario, run.machines.clone());
    clients.terms.borrow_mut().has_local_quorums = setup.kind != "exact";
    clients.terms.borrow_mut().is_regional = setup.kind == "regional";
    clients.terms.borrow_mut().is_durable = setup.is_durable();
    run.start_clients(clients.clone().run());
    let mut outage = Outage {
        counted: vec![[0; 3]; run.machines.len()],
        run,
        scenario,
        clients,
        moves: Vec::new(),
        last_loss: None,
        clock_correction: None,
        events: Vec::new(),
        counts: BTreeMap::new(),
    };
    let recovery = outage.unfold().and_then(|()| outage.recover());
    let Outage { mut run, clients, events, mut counts, .. } = outage;
    counts.insert("simulated seconds", run.now().as_secs());
    counts.insert("returns after self-healing", run.machines.iter().map(|machine| machine.former_nodes() as u64).sum());
    counts.insert("starts on a full disk", run.machines.iter().map(|machine| machine.failed_starts.get()).sum());
    counts.insert("commits beside a full disk", clients.commits_beside_full_disks.get());
    // A node that is merely dropped stays in memory.
    (0..run.machines.len()).for_each(|node| run.begin(&Fault::Down(node, End::Crashed(0.0))));
    Ok(Record { pairs: clients.take_pairs(), failures: clients.failures.take(), events, counts, recovery })
}

fn establish_regions(run: &mut Run, setup: &Setup) -> Result<(), String> {
    for (region, name) in setup.regions.iter().zip(NAMES) {
        region.clone().try_for_each(|node| run.ask(node, &["CONFIG", "SET", "zone", name]).map(drop))?;
    }
    run.pass(1_000)?;
    run.ask(0, &[&["DYN.REGIONS"], &NAMES[..setup.regions.len()]].concat())?;
    for database in ["0", "1"] {
        run.ask(0, &["DYN.DATABASE", database, "KIND", setup.kind])?;
    }
    for region in &setup.regions {
        region.clone().for_each(|node| (0..region.start).for_each(|far| run.begin(&Fault::Slow(node, far, 20))));
    }
    run.pass(2_000)
}

struct Outage<'a> {
    run: Run,
    scenario: &'a Scenario,
    clients: Rc<Clients>,
    /// The ring changes that the operator has yet to request.
    moves: Vec<moves::Planned>,
    /// The last machine that lost writes in a power cut, and when.
    last_loss: Option<(usize, Duration)>,
    /// The machine that has resumed with a late wall clock, and when that clock will be corrected.
    clock_correction: Option<(usize, Duration)>,
    /// Each node's numbers of pops put back, and of reads with and without a lease, at the last tick.
    counted: Vec<[u64; 3]>,
    events: Vec<String>,
    counts: BTreeMap<&'static str, u64>,
}

impl Outage<'_> {
    fn unfold(&mut self) -> Result<(), String> {
        self.wait_for(Phase::Working)?;
        self.run.machines.iter().for_each(|machine| machine.lags.set(self.scenario.setup.lagging_repair));
        self.run.machines.iter().for_each(|machine| machine.disk.sync().expect("a simulated fsync succeeds"));
        self.clients.terms.borrow_mut().synced_at = self.run.now();
        self.announce(&self.scenario.steps, BUSY_MS);
        self.pass(BUSY_MS)?;
        for (at, step) in self.scenario.steps.iter().enumerate() {
            self.announce(&self.scenario.steps[at..], 0);
            if !matches!(step, Step::Wait(_) | Step::AwaitWrite(_) | Step::AwaitLoneFsync(_)) {
                self.note(&format!("{step:?}"));
            }
            match step {
                Step::Begin(trouble) => self.begin(trouble),
                Step::End(trouble) => self.end(trouble),
                Step::Operator(what) => {
                    self.clients.terms.borrow_mut().is_moving = true;
                    self.moves.push((0, *what));
                }
                Step::Wait(ms) if self.scenario.setup.is_large() => {
                    let watermark = |run: &Run| {
                        run.machines
                            .iter()
                            .filter_map(|machine| Some(machine.latest_node()?.replica().gc_watermark()))
                            .max()
                    };
                    let (before, is_first) = (watermark(&self.run), self.events.len() == 1);
                    self.pass(*ms)?;
                    *self.counts.entry("collections with a node down").or_default() +=
                        u64::from(!is_first && watermark(&self.run) > before);
                }
                Step::Wait(ms) => self.pass(*ms)?,
                Step::AwaitLoneFsync(node) => self.await_lone_fsync(*node)?,
                Step::AwaitVoters(nodes) => self.await_voters(nodes)?,
                Step::AwaitWrite(node) => {
                    let commits = |run: &Run| -> u64 {
                        let others = run.machines.iter().enumerate().filter(|(other, _)| other != node);
                        others.map(|(_, machine)| machine.disk.commits()).sum()
                    };
                    let (before, limit) = (commits(&self.run), self.run.now() + Duration::from_millis(100));
                    while commits(&self.run) == before && self.run.now() < limit {
                        self.tick()?;
                    }
                }
            }
        }
        self.announce(&[], 0);
        self.pass(2 * BUSY_MS)
    }

    /// Tells the clients about the faults of these steps, which begin after `delay_ms`.
    fn announce(&self, steps: &[Step], delay_ms: u64) {
        let (mut at, mut upcoming) = (self.run.now() + Duration::from_millis(delay_ms), Vec::new());
        for step in steps {
            match step {
                Step::Wait(ms) => at += Duration::from_millis(*ms),
                Step::Begin(trouble) => upcoming.push((at, trouble.clone())),
                _ => {}
            }
        }
        self.clients.terms.borrow_mut().upcoming = upcoming;
    }

    fn await_voters(&mut self, nodes: &[usize]) -> Result<(), String> {
        let voters =
            |run: &Run| Vec::from_iter((0..run.machines.len()).filter(|at| run.machines[*at].has_file("vote")));
        let limit = self.run.now() + Duration::from_secs(15);
        while voters(&self.run).len() < nodes.len() && self.run.now() < limit {
            self.tick()?;
        }
        let voters = voters(&self.run);
        (voters == nodes).then_some(()).ok_or(format!("{OTHER_VOTERS}{voters:?}"))
    }

    fn await_lone_fsync(&mut self, node: usize) -> Result<(), String> {
        let synced = |run: &Run| {
            Vec::from_iter(run.machines.iter().map(|machine| machine.disk.commits() - machine.disk.unsynced() as u64))
        };
        let (limit, mut since) = (self.run.now() + Duration::from_secs(2), None);
        while self.run.now() < limit && since.is_none_or(|since| self.run.now() < since + REPLY_TIME) {
            let before = synced(&self.run);
            self.tick()?;
            let after = synced(&self.run);
            since = match Vec::from_iter((0..after.len()).filter(|at| after[*at] != before[*at]))[..] {
                [] => since,
                [only] if only == node => since.or(Some(self.run.now())),
                _ => None,
            };
            let mut others =
                self.run.machines[..self.scenario.setup.nodes].iter().enumerate().filter(|(at, _)| *at != node);
            since = since.filter(|_| others.any(|(_, machine)| machine.disk.unsynced() > 0));
        }
        Ok(())
    }

    fn recover(&mut self) -> Result<(), String> {
        self.run.machines.iter().for_each(|machine| machine.lags.set(false));
        self.clients.phase.set(Phase::Stopping);
        self.wait_for(Phase::Stopped)?;
        self.until(Outage::obstacle)?;
        let node = self.run.machines.iter().position(|machine| machine.is_up()).expect("some node is up");
        let stable = self.run.send(node, &["DYN.STABLE", "60000"]);
        self.until(|_| stable.borrow().is_none().then(|| "DYN.STABLE got no reply".to_owned()))?;
        if let Some(error) = stable.take().filter(|reply| reply.is_error()) {
            return Err(format!("The replicas did not converge: {error}"));
        }
        self.until(Outage::obstacle)?;
        // The reads of the inspection could repair a replica.
        self.compare_replicas()?;
        self.note("the cluster has recovered");
        self.clients.terms.borrow_mut().note_recovery();
        self.clients.phase.set(Phase::Inspecting);
        self.wait_for(Phase::Done)?;
        self.compare_replicas()
    }

    /// Waits until the home nodes agree on every key of every pair. They collect tombstones at different moments.
    fn compare_replicas(&mut self) -> Result<(), String> {
        let keys =
            Vec::from_iter(self.clients.keys.borrow().iter().flat_map(|key| [0, 1].map(|at| storage_key(at, key))));
        self.until(|outage| checker::unsettled(&outage.run.machines, &keys))
    }

    /// Describes what keeps the cluster from being healthy.
    fn obstacle(&self) -> Option<String> {
        if !self.moves.is_empty() || !self.run.are_moves_granted() {
            return Some("the ring change was not accepted".to_owned());
        }
        for (number, machine) in self.run.machines.iter().enumerate() {
            if machine.gone.get() != self.scenario.moves().any(|what| what == Move::Leave(number)) {
                return Some(format!("n{number} has {}left the cluster", if machine.gone.get() { "" } else { "not " }));
            }
            if let Some(node) = &*machine.node.borrow()
                && !(node.replica().is_writable() && node.view().nodes.iter().all(|peer| peer.is_reachable()))
            {
                return Some(format!("n{number} refuses writes or misses a peer"));
            }
        }
        checker::unsettled(&self.run.machines, &[])
    }

    fn note(&mut self, event: &str) {
        self.events.push(format!("{} ms: {event}", self.run.now().as_millis()));
    }

    fn wait_for(&mut self, phase: Phase) -> Result<(), String> {
        self.until(|outage| (outage.clients.phase.get() != phase).then(|| format!("the clients are not {phase:?}")))
    }

    fn until(&mut self, obstacle: impl Fn(&Self) -> Option<String>) -> Result<(), String> {
        for _ in 0..RECOVERY_MS_MAX / 50 {
            if obstacle(self).is_none() {
                return Ok(());
            }
            self.pass(50)?;
        }
        obstacle(self).map_or(Ok(()), |why| Err(format!("The cluster did not recover: {why}")))
    }

    fn pass(&mut self, ms: u64) -> Result<(), String> {
        (0..ms).try_for_each(|passed| {
            let busy_ms = if self.scenario.setup.is_large() { BUSY_MS / 4 } else { BUSY_MS };
            self.clients.is_busy.set(passed < 2 * busy_ms || ms - passed < busy_ms);
            self.tick()
        })
    }

    fn tick(&mut self) -> Result<(), String> {
        self.run.make(&mut self.moves, 0);
        if let Some((node, _)) = self.clock_correction.take_if(|(_, at)| *at <= self.run.now()) {
            self.run.machines[node].processor.missed_ms.set(0);
        }
        self.run.pass(1)?;
        for node in 0..self.run.machines.len() {
            self.read_counters(node);
            self.note_removals(node);
            if self.run.machines[node].latest_node().is_some_and(|node| node.replica().is_rebuilding()) {
                self.clients.terms.borrow_mut().note_rebuild(node, self.run.now());
            }
            if self.run.machines[node].restarts.take() && !self.is_down(node) {
                self.note(&format!("n{node} restarts itself"));
                let restart = Trouble::Down(node, Crash::Kill);
                self.clients.terms.borrow_mut().begin(&restart, self.run.now());
                self.end(&restart);
            }
        }
        Ok(())
    }

    fn note_removals(&self, observer: usize) {
        let Some(observer) = self.run.machines[observer].latest_node() else { return };
        for dead in observer.view().nodes.iter().filter(|node| node.is_dead) {
            let node = (0..self.run.machines.len()).find(|node| name(*node) == dead.host).expect("it has a machine");
            self.clients.terms.borrow_mut().note_removal(node, self.run.now());
        }
    }

    fn read_counters(&mut self, node: usize) {
        let counters = self.run.machines[node].latest_node().map_or([0; 3], |node| {
            let leases = &node.participant.read_leases;
            [node.deliveries.put_back.load(Relaxed), leases.reads.sum(), leases.misses.sum()]
        });
        let [put_back, leased, missed] = std::mem::replace(&mut self.counted[node], counters);
        *self.counts.entry("leased reads").or_default() += counters[1].saturating_sub(leased);
        *self.counts.entry("leased reads that needed a quorum").or_default() += counters[2].saturating_sub(missed);
        if counters[0] > put_back {
            self.clients.terms.borrow_mut().put_back_at = Some(self.run.now());
        }
    }

    fn is_down(&self, node: usize) -> bool {
        self.clients.terms.borrow().active().any(|trouble| matches!(trouble, Trouble::Down(down, _) if *down == node))
    }

    fn begin(&mut self, trouble: &Trouble) {
        self.clients.terms.borrow_mut().begin(trouble, self.run.now());
        if let Trouble::Down(node, _) = *trouble
            && self.run.machines[node].processor.is_suspended.take()
        {
            self.clock_correction = Some((node, self.run.now()));
        }
        match *trouble {
            Trouble::Suspended(node, _) => {
                *self.counts.entry("suspensions").or_default() += 1;
                self.clock_correction = None;
                self.run.machines[node].processor.is_suspended.set(true);
            }
            Trouble::Down(node, Crash::Stop) => self.run.begin(&Fault::Down(node, End::Stopped)),
            Trouble::Down(node, Crash::Wipe) => self.run.begin(&Fault::Down(node, End::Wiped)),
            Trouble::Down(node, Crash::Kill) => {
                self.run.begin(&Fault::Down(node, End::Crashed(0.0)));
                self.reset_connections(|_, to| to == node);
            }
            Trouble::Down(node, crash) => self.cut_power(node, crash),
            Trouble::WrongClock(node, ahead_ms) => self.run.begin(&Fault::Jump(node, ahead_ms)),
            Trouble::FullDisk(node) => self.run.machines[node].host.set_disk_full(true),
            Trouble::Pause(_) | Trouble::Network(_) => {}
        }
        self.renew_network_faults();
    }

    /// Without DW, a write is gone if all its disks drop it. Except in a blackout, the other machines therefore happen to
    /// fsync just in time, so that every write still has to survive.
    fn cut_power(&mut self, node: usize, crash: Crash) {
        let now = self.run.now();
        match crash {
            _ if self.scenario.setup.is_durable() => {}
            Crash::Blackout => self.clients.terms.borrow_mut().note_blackout(now),
            _ => {
                let may_lose = self.last_loss.is_none_or(|(last, at)| last == node || at + IN_FLIGHT_MAX < now);
                let synced = self.run.machines.iter().enumerate().filter(|(other, _)| *other != node || !may_lose);
                synced.for_each(|(_, machine)| machine.disk.sync().expect("a simulated fsync succeeds"));
                if may_lose {
                    self.last_loss = Some((node, now));
                }
            }
        }
        // With twice the share, half of the cuts lose every unsynced commit.
        self.run.begin(&Fault::Down(node, End::Crashed(2.0)));
    }

    fn end(&mut self, trouble: &Trouble) {
        self.clients.terms.borrow_mut().end(trouble, self.run.now());
        self.network_faults(trouble).iter().for_each(|fault| self.run.end(fault));
        match *trouble {
            Trouble::Down(node, _) => {
                self.reset_connections(|_, to| to == node);
                self.run.end(&Fault::Down(node, End::Stopped));
            }
            Trouble::WrongClock(node, _) => self.run.begin(&Fault::Jump(node, 0)),
            Trouble::FullDisk(node) => self.run.machines[node].host.set_disk_full(false),
            Trouble::Pause(_) => {}
            Trouble::Suspended(node, late_ms) => {
                let machine = &self.run.machines[node];
                machine.processor.is_suspended.set(false);
                // Leases assume that one of the clocks shows a suspension, so each is the only one in some cases.
                machine.host.count_suspension(if late_ms > 0 { machine.processor.missed_ms.get() } else { 0 });
                self.clock_correction = Some((node, self.run.now() + Duration::from_millis(late_ms)));
            }
            Trouble::Network(Fault::Cut(a, b) | Fault::CutOneWay(a, b)) => {
                self.reset_connections(|from, to| [(a, b), (b, a)].contains(&(from, to)));
            }
            Trouble::Network(_) => {
                self.reset_connections(|from, to| trouble.nodes().contains(&from) != trouble.nodes().contains(&to));
            }
        }
        self.renew_network_faults();
    }

    /// Simulated connections have neither retransmission nor keepalive, so one that has lost a segment would hang.
    fn reset_connections(&self, crosses: impl Fn(usize, usize) -> bool) {
        self.run.for_links(&crosses, Link::break_off);
        self.run.for_links(&crosses, Link::close_incoming);
    }

    fn network_faults(&self, trouble: &Trouble) -> Vec<Fault> {
        match trouble {
            Trouble::Network(fault) => vec![fault.clone()],
            Trouble::Pause(node) => (0..self.run.machines.len())
                .filter(|other| other != node)
                .map(|other| Fault::Hold(*node, other))
                .collect(),
            _ => Vec::new(),
        }
    }

    /// A link has only one state, which a crash or the end of another fault resets.
    fn renew_network_faults(&mut self) {
        let faults =
            Vec::from_iter(self.clients.terms.borrow().active().flat_map(|trouble| self.network_faults(trouble)));
        faults.iter().for_each(|fault| self.run.begin(fault));
    }
}
