//! Runs one scenario on a cluster, and judges each of its steps.

use super::crowd::{self, Complaints};
use super::regions::{DatabaseKind, Regions};
use super::routes::{Counters, Routes, UNISOLATED};
use super::scenario::{Event, Scenario, Step};
use super::shared_keys::SharedKeys;
use super::stalls::Stalls;
use super::subscribers;
use crate::cluster::linearizable::clients::{ALL_NODES, Clients, Placement, Promise};
use crate::cluster::linearizable::faults::{Disks, Fault};
use crate::cluster::linearizable::{CLIENTS, delay_links, skew_clocks};
use crate::harness::cluster::{CHANGE_SECONDS, Cluster};
use crate::harness::disk::BadDisk;
use crate::harness::feed::Findings;
use crate::harness::random::Random;
use crate::harness::resp::{Connection, request};
use crate::harness::still_disk::StillDisk;
use crate::harness::{node, wait};
use std::any::Any;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::UNIX_EPOCH;

/// The node whose disk can hang.
const NODE_WITH_DISK: usize = 1;

/// The node that can lose power. Its clock is never wrong, which would need another preloaded library.
const NODE_WITH_POWER_CUTS: usize = 0;

/// The limit on every node's peak memory.
const MEMORY_MIB_MAX: u64 = 256;

/// A busy stream starts with this many batches of entries, which makes it large to load whole.
const STREAM_BATCHES: usize = 500;
const BATCH_ENTRIES: usize = 200;

/// Runs a scenario, and prints a line for each step. After a failure, it saves the histories and the nodes' logs, and
/// returns the findings.
pub fn run(scenario: &Scenario, routes: &mut Routes) -> Result<(), Vec<String>> {
    println!("\n{scenario}");
    let mut run = catch_unwind(|| Run::start(scenario)).map_err(|panic| vec![message_of(&*panic)])?;
    let finished = catch_unwind(AssertUnwindSafe(|| {
        scenario.steps.iter().enumerate().for_each(|(number, step)| run.suffer(number, *step, routes));
        run.converge();
    }));
    let (mut details, mut findings) = (std::mem::take(&mut run.details), std::mem::take(&mut run.findings));
    for (at, node) in run.cluster.nodes.iter().enumerate().filter(|(_, node)| node.log.exists()) {
        details.push(format!("== the log of node {at}\n{}", node.log()));
    }
    // Dropping a node checks its log for panics.
    let dropped = catch_unwind(AssertUnwindSafe(|| drop(run)));
    findings.extend([finished, dropped].into_iter().filter_map(Result::err).map(|panic| message_of(&*panic)));
    if !findings.is_empty() {
        let logs = Path::new(env!("CARGO_MANIFEST_DIR")).join("target/tests/logs");
        let file = logs.join(format!("swarm-{}.log", scenario.seed));
        std::fs::create_dir_all(logs)
            .and_then(|()| std::fs::write(&file, details.join("\n")))
            .expect("a log can be written");
        println!("Seed {} FAILED. Its histories and logs are in {}", scenario.seed, file.display());
        return Err(findings);
    }
    Ok(())
}

fn message_of(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
    text.unwrap_or("the test has panicked").to_owned()
}

/// What a pair with these home nodes is promised. `affected` holds the faulty node, or both ends of the broken link.
fn promise(homes: &[Vec<usize>; 2], affected: &[usize], down: Option<usize>) -> Promise {
    let weakened: Vec<_> = homes.iter().filter(|homes| down.is_some_and(|node| homes.contains(&node))).collect();
    if weakened.is_empty() || affected.is_empty() {
        Promise::Availability
    } else if weakened.iter().any(|homes| affected.iter().all(|node| homes.contains(node))) {
        Promise::Replies
    } else {
        Promise::Order
    }
}

struct Run<'a> {
    /// These are dropped first, because a node cannot exit while its disk hangs.
    disks: Disks,
    cluster: Cluster,
    _slow_disk: Option<BadDisk>,
    scenario: &'a Scenario,
    clients: Clients,
    shared_keys: SharedKeys,
    random: Random,
    /// The home nodes that each key had when it was created.
    homes: HashMap<String, Vec<usize>>,
    /// The home nodes of some hash tags in the current ring. Asking for them takes a round trip.
    tags: HashMap<usize, Vec<usize>>,
    details: Vec<String>,
    /// Each failed step, followed by what was wrong.
    findings: Vec<String>,
}

impl<'a> Run<'a> {
    fn start(scenario: &'a Scenario) -> Run<'a> {
        let (setup, threads) = (&scenario.setup, scenario.setup.io_threads.to_string());
        let mut cluster =
            Cluster::prepared_linked(setup.nodes, &[("io-threads", &threads), ("appendfsync", setup.appendfsync)]);
        if setup.has_memory_limit {
            cluster.nodes.iter_mut().for_each(|node| node.set("maxmemory", &format!("{MEMORY_MIB_MAX}mb")));
        }
        let has = |fault| scenario.steps.iter().any(|step| step.fault == fault);
        let hanging =
            has(Fault::HungDisk).then(|| StillDisk::mount(&cluster.nodes[NODE_WITH_DISK].dir, 2048)).flatten();
        let slow_disk = setup.fsync_ms.and_then(|_| BadDisk::new());
        if let Some(disk) = &slow_disk {
            cluster.nodes.iter_mut().for_each(|node| node.environment = disk.environment());
        }
        let volatile = has(Fault::PowerCut).then(BadDisk::new).flatten();
        if let Some(disk) = &volatile {
            cluster.nodes[NODE_WITH_POWER_CUTS].environment = disk.environment();
        }
        if setup.wrong_clocks {
            skew_clocks(&mut cluster);
        }
        if let Some(regions) = &setup.regions {
            cluster.nodes.iter_mut().enumerate().for_each(|(at, node)| regions.configure(at, node));
        }
        cluster.start_and_settle();
        if let Some(regions) = &setup.regions {
            cluster = regions.establish(cluster);
        }
        if setup.subscribers {
            cluster.connect(0).done("CONFIG SET notify-keyspace-events KA");
        }
        if let Some((disk, milliseconds)) = slow_disk.as_ref().zip(setup.fsync_ms) {
            disk.slow(milliseconds);
        }
        delay_links(&cluster, &setup.distances_ms);
        if let Some(regions) = &setup.regions {
            regions.delay_links(&cluster);
        }
        let kinds: Vec<_> = scenario.kinds().cloned().collect();
        let clients = Clients::without_keys(&kinds, Vec::new(), CLIENTS, scenario.seed);
        if let Some(down) = setup.down {
            cluster.nodes[down].kill9();
            wait_until_healed(&mut cluster, setup.down);
        }
        let began = UNIX_EPOCH.elapsed().expect("it is after 1970") - clients.start().elapsed();
        let details = vec![format!("{scenario}\n0 ms is second {:.3} in the logs", began.as_secs_f64() % 60.0)];
        let (random, homes) = (Random::new(!scenario.seed), HashMap::new());
        Run {
            disks: Disks { hanging, volatile },
            cluster,
            _slow_disk: slow_disk,
            scenario,
            clients,
            shared_keys: SharedKeys::default(),
            random,
            homes,
            tags: HashMap::new(),
            details,
            findings: Vec::new(),
        }
    }

    fn suffer(&mut self, number: usize, step: Step, routes: &mut Routes) {
        let (Step { fault, event }, down, start) = (step, self.scenario.setup.down, self.clients.start());
        let serving = self.cluster.nodes.len() - usize::from(down.is_some() || event == Some(Event::Leave));
        let fault = match fault {
            Fault::HungDisk if self.disks.hanging.is_none() => Fault::Nothing,
            Fault::PowerCut if self.disks.volatile.is_none() => Fault::Kill,
            fault => fault,
        };
        let terms = self.scenario.terms(number);
        let cut = terms.filter(|terms| terms.is_cut).map(|terms| terms.regions);
        let [victim, peer] = self.draw_victim_and_peer(fault, serving, cut);
        self.clients.set_outage(down.is_some() || cut.is_some() && fault != Fault::Nothing);
        let affected = match fault {
            Fault::Nothing => vec![],
            Fault::BrokenLink => vec![victim, peer],
            _ => vec![victim],
        };
        let faulty = fault.excuses_victim().then_some(victim);
        self.clients.use_nodes(&self.cluster.nodes[..serving]);
        if event == Some(Event::Join) {
            let seeds = self.cluster.nodes[peer].bus.to_string();
            let node = self.cluster.add(&seeds, &[]);
            if let Some(terms) = terms {
                terms.regions.configure(serving, node);
            }
        }
        let mut busy_stream = (event == Some(Event::BusyStream)).then(|| long_stream(&self.cluster, victim));
        let (mut periods_ms, mut unisolated) = (Vec::new(), 0);
        let nodes = self.addresses_except(None);
        let find_tag = || self.cluster.key_where("feed", |homes| down.is_none_or(|node| !homes.contains(&node)));
        let is_regional = terms.is_some_and(|terms| terms.has(DatabaseKind::Regional));
        let subscribed_tag = (self.scenario.setup.subscribers && !is_regional).then(find_tag);
        // Each region has its own order of messages.
        let subscribed = &nodes[..terms.map_or(serving, |terms| terms.regions.sizes[0])];
        let has_crowd = self.scenario.has_crowd() && terms.is_none_or(|terms| terms.promise() == Promise::Availability);
        let (mut messages, mut complaints) = (Findings::default(), Complaints::default());
        let crowded = (0..serving).filter(|at| has_crowd && faulty != Some(*at));
        let crowded = Vec::from_iter(crowded.map(|at| nodes[at]));
        let stalls = Stalls::during(&self.addresses_except(faulty), start, || {
            self.create_keys(number, victim, &affected);
            self.clients.set_faulty(faulty);
            let Run { cluster, clients, shared_keys, random, disks, .. } = &mut *self;
            let mut suffer = || {
                clients.run_steadily_during(|| {
                    let background = begin(event, cluster, peer);
                    let appending = busy_stream.take().map(keep_appending);
                    if let Some(regions) = cut {
                        thread::sleep(random.milliseconds(100..600));
                        regions.set_cut(cluster, victim, true);
                        // The fault may strike before or after the nodes have noticed the cut.
                        thread::sleep(random.milliseconds(0..4000));
                    }
                    for strike in 0..fault.strikes() {
                        // Between two strikes, the victim has time to become the first home node again.
                        thread::sleep(random.milliseconds(if strike == 0 { 3..300 } else { 500..1200 }));
                        let (before, began_ms) = (Counters::read(cluster), start.elapsed().as_millis());
                        fault.inflict(cluster, [victim, peer], disks, random);
                        if let Some(regions) = cut {
                            // The end of the fault has healed all links of the victim.
                            regions.set_cut(cluster, victim, strike + 1 < fault.strikes());
                        }
                        periods_ms.push(began_ms..start.elapsed().as_millis());
                        let counted = Counters::read(cluster).since(&before);
                        let healthy = (0..serving).filter(|node| faulty != Some(*node));
                        unisolated += healthy.map(|node| counted.of(&cluster.nodes[node], UNISOLATED)).sum::<u64>();
                        routes.add(&counted);
                    }
                    drop(appending);
                    if let Some(thread) = background {
                        thread.join().expect("the event ends");
                    }
                    if terms.is_some() && matches!(event, Some(Event::Join | Event::Leave)) {
                        // Every home node compares its data across the link, in each of two passes.
                        wait::until("the ring change ends", 4 * CHANGE_SECONDS, || {
                            cluster.connect(peer).done("INFO dynamo").text().contains("ring_phase:stable")
                        });
                    }
                    if event == Some(Event::Leave) {
                        cluster.nodes[serving].wait_until_ended();
                        cluster.nodes.pop();
                    }
                    wait_until_healed(cluster, down);
                })
            };
            let suffer = || match terms {
                Some(terms) => complaints = shared_keys.during(terms, &nodes[..serving], faulty, start, suffer),
                None => suffer(),
            };
            if let Some(tag) = &subscribed_tag {
                messages = subscribers::around(number, tag, subscribed, faulty, suffer);
            } else {
                let of_crowd = crowd::during(number, &crowded, suffer);
                complaints.add(of_crowd);
            }
        });
        if matches!(event, Some(Event::Join | Event::Leave | Event::NewKind(_))) {
            self.tags.clear();
        }
        // In a cut, only a local database has its majorities on both sides.
        let splits_majorities = terms.is_some_and(|terms| terms.is_cut && !terms.has(DatabaseKind::Local));
        let may_be_unisolated = event == Some(Event::LostMajority) || splits_majorities || stalls.has_outage();
        let title = format!("{step} at {affected:?} during {periods_ms:?} of {} ms", start.elapsed().as_millis());
        self.judge(&title, &stalls, if may_be_unisolated { 0 } else { unisolated }, (messages, complaints));
        self.clients.set_faulty(None);
    }

    /// Chooses among the first `serving` nodes. `cut` has the regions if the victim's is to be cut off.
    fn draw_victim_and_peer(&mut self, fault: Fault, serving: usize, cut: Option<&Regions>) -> [usize; 2] {
        let victim = match (fault, cut) {
            (Fault::HungDisk, _) => NODE_WITH_DISK,
            (Fault::PowerCut, _) => NODE_WITH_POWER_CUTS,
            (Fault::Nothing, _) | (_, None) => self.random.below(serving),
            (_, Some(regions)) => return regions.draw_neighbours(serving, &mut self.random),
        };
        [victim, (victim + 1 + self.random.below(serving - 1)) % serving]
    }

    fn addresses_except(&self, faulty: Option<usize>) -> Vec<SocketAddr> {
        let nodes = self.cluster.nodes.iter().enumerate();
        nodes.filter(|(at, _)| faulty != Some(*at)).map(|(_, node)| node.address).collect()
    }

    /// Gives each team a pair whose first key is stored on the victim, usually as its region's first home node.
    fn create_keys(&mut self, step: usize, victim: usize, affected: &[usize]) {
        let may_lose_majority = self.scenario.steps[step].event == Some(Event::LostMajority);
        let (terms, mut mix) = (self.scenario.terms(step), self.scenario.mix.clone());
        if let Some(terms) = terms {
            terms.restrict(&mut mix);
        }
        let is_near = |node: &&usize| terms.is_none_or(|terms| terms.regions.of(**node) == terms.regions.of(victim));
        self.clients.use_new_keys(self.scenario.kinds_of_step(step), &mix, |kind| {
            let (name, nodes) =
                (&kind.name, terms.map_or(ALL_NODES, |terms| terms.draw_nodes(kind, victim, &mut self.random)));
            let (places, shares_slot) = (*self.random.pick(&[1, 1, 3]), self.random.one_in(3));
            // A broken link rarely takes a majority by chance, so half of the pairs search for such home nodes.
            let attempts_to_lose = if may_lose_majority && self.random.one_in(2) { 300 } else { 0 };
            let place = |attempt: usize| {
                let [first, second] = [(); 2].map(|()| self.random.below(16 + attempt / 8));
                let tags = [first, if shares_slot { first } else { second }];
                let homes = tags.map(|tag| {
                    self.tags.entry(tag).or_insert_with(|| self.cluster.homes(0, 0, &tag.to_string())).clone()
                });
                let keys = [format!("{name}:a{{{}}}", tags[0]), format!("{name}:b{{{}}}", tags[1])];
                let has_victim = homes[0].iter().filter(is_near).take(places).any(|node| *node == victim);
                let promise =
                    terms.map_or_else(|| promise(&homes, affected, self.scenario.setup.down), |terms| terms.promise());
                self.homes.extend(keys.clone().into_iter().zip(homes));
                let is_wanted =
                    if promise == Promise::Replies { may_lose_majority } else { attempt >= attempts_to_lose };
                (has_victim && is_wanted).then(|| Placement { keys, promise, nodes: nodes.clone() })
            };
            (0..5000).find_map(place).expect("some pair keeps its majorities")
        });
    }

    /// Repair can spread a write that only the victim had stored, and so hide an acknowledged one long after the fault.
    fn converge(&mut self) {
        wait_until_healed(&mut self.cluster, None);
        wait::until("the replicas converge", CHANGE_SECONDS, || {
            !self.cluster.connect(0).run("DYN.STABLE 15000").is_error()
        });
        self.clients.use_nodes(&self.cluster.nodes);
        let stalls = Stalls::during(&self.addresses_except(None), self.clients.start(), || self.clients.inspect_all());
        let complaints = self.scenario.setup.regions.as_ref().map(|_| self.shared_keys.check(&self.cluster));
        self.judge(
            &format!("after repair at {} ms", self.clients.start().elapsed().as_millis()),
            &stalls,
            0,
            (Findings::default(), complaints.unwrap_or_default()),
        );
    }

    /// Checks the latest step. `unisolated` counts the transactions that gave up their isolation without a reason.
    fn judge(&mut self, title: &str, stalls: &Stalls, unisolated: u64, (messages, crowd): (Findings, Complaints)) {
        let mut report = self.clients.report();
        stalls.excuse(&mut report);
        // Only fallback nodes let a key accept writes without its majority.
        let may_be_split = stalls.has_outage() && self.cluster.nodes.len() > 3;
        if may_be_split {
            report.undecided.append(&mut report.violations);
        }
        let describe = |key: &str| format!("{key} (home nodes {:?})", self.homes[key]);
        let mut findings = report.summary(describe);
        findings.extend(
            (unisolated > 0)
                .then(|| format!("{unisolated} transactions ran unisolated, although every key had a majority")),
        );
        let running = self.cluster.nodes.iter().enumerate().filter(|(_, node)| node.runs());
        let (peak_mib, largest) = running.map(|(at, node)| (node.peak_kib() >> 10, at)).max().expect("some node runs");
        findings
            .extend((peak_mib > MEMORY_MIB_MAX).then(|| format!("node {largest} has used {peak_mib} MiB of memory")));
        findings.extend(messages.repeated);
        findings.extend(crowd.wrong.into_iter().filter(|_| !may_be_split));
        if stalls.is_empty() {
            findings.extend(crowd.errors);
            findings.extend(messages.disordered);
        } else {
            messages.disordered.iter().for_each(|finding| println!("excused by a stall: {finding}"));
        }
        let verdict = if findings.is_empty() { "passed" } else { "FAILED" };
        let line = format!("{verdict} {title}: {report}; peak {peak_mib} MiB");
        println!("{line}");
        findings.iter().for_each(|finding| println!("    {finding}"));
        if !findings.is_empty() {
            self.findings.extend([line.clone()].into_iter().chain(findings));
        }
        self.details.extend([format!("== {line}\n{stalls:?}"), report.details(describe)]);
        let is_used = |key: &&String| report.operations.iter().any(|operation| operation.action.uses(key));
        self.details.extend(self.clients.keys().filter(is_used).map(|key| describe(key)));
        self.details.push(report.history());
    }
}

/// Starts an event, and returns the thread that runs it, if it needs one. That thread uses the node `source`.
fn begin(event: Option<Event>, cluster: &mut Cluster, source: usize) -> Option<JoinHandle<()>> {
    let last = cluster.nodes.len() - 1;
    match event? {
        Event::Join => cluster.nodes[last].start(),
        Event::Leave => drop(cluster.connect(last).done("DYN.LEAVE")),
        Event::LostMajority | Event::RegionCut | Event::BusyStream => {}
        Event::NewKind(kind) => {
            let node = cluster.nodes[source].address;
            return Some(thread::spawn(move || kind.apply(node)));
        }
        Event::Backup => {
            let (mut command, node) = (node::command(None), &cluster.nodes[source]);
            command.args(["backup", "create"]).arg(node.dir.with_extension("backups"));
            command.args(["--from", &format!("redis://{}", node.address), "--timeout", "1"]);
            let mut backup = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("the backup starts");
            // The fault may degrade or fail the backup. Only its effect on the clients is judged.
            let has_ended = move || backup.try_wait().expect("a child can be polled").is_some();
            return Some(thread::spawn(|| wait::until("the backup ends", 2 * CHANGE_SECONDS, has_ended)));
        }
    }
    None
}

/// Fills a stream that has `replica` as a later home node. Returns a connection to its first one, and a batch of entries.
fn long_stream(cluster: &Cluster, replica: usize) -> (Connection, Vec<u8>) {
    let key = cluster.key_where("events", |homes| homes[1..].contains(&replica));
    let batch = request(&["XADD", &key, "*", "kind", "click"]).repeat(BATCH_ENTRIES);
    let mut connection = cluster.connect(cluster.homes(0, 0, &key)[0]);
    (0..STREAM_BATCHES).for_each(|_| append(&mut connection, &batch).expect("the stream is filled"));
    (connection, batch)
}

fn append(connection: &mut Connection, batch: &[u8]) -> std::io::Result<()> {
    connection.write(batch)?;
    (0..BATCH_ENTRIES).try_for_each(|_| connection.receive().map(drop))
}

/// Appends to a stream until the result is dropped.
fn keep_appending((mut connection, batch): (Connection, Vec<u8>)) -> Arc<()> {
    let running = Arc::new(());
    let watched = Arc::downgrade(&running);
    thread::spawn(move || while watched.strong_count() > 0 && append(&mut connection, &batch).is_ok() {});
    running
}

fn wait_until_healed(cluster: &mut Cluster, down: Option<usize>) {
    if down.is_none() {
        cluster.start_and_settle();
    }
    let up: Vec<usize> = (0..cluster.nodes.len()).filter(|node| down != Some(*node)).collect();
    for &node in &up {
        cluster.nodes[node].wait_until_serving();
        cluster.wait_until_reachable(node, &up);
        for (field, healthy) in [("disk_writable", 1), ("transactions_abstaining", 0)] {
            let what = format!("node {node} reports {field}:{healthy}");
            wait::until(&what, CHANGE_SECONDS, || cluster.info(node, field) == healthy);
        }
    }
}
