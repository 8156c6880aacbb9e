//! Draws the cluster, the workload and the faults of a seed.
//!
//! The faults are a random walk: each step begins a fault or ends one, so they overlap in every order. A seed uses only
//! a few kinds of them, which makes each combination of those likely. Some seeds begin with a late boot or a change of
//! the majority, which the walk would rarely produce. A few have a large cluster instead, in which some node is always down.

use crate::faults::{Fault, Plan};
use crate::harness::random::Random;
use crate::linearizable::commands::Kind;
use crate::linearizable::workload::Mix;
use crate::moves::Move;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fmt;
use std::ops::Range;

/// The faults end before a rebooted node stops waiting for absent ones, after which the manual lets it hide writes.
const OUTAGE_MS_MAX: u64 = 24_000;

const HOUR_MS: i64 = 3_600_000;

/// One in this many seeds has a large cluster, which takes much longer to simulate.
const LARGE_EVERY: u64 = 60;

/// A kind of key, and the dump from which its keys are created.
pub type Sample = (Kind, Vec<u8>);

/// How a node goes down.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Crash {
    Stop,
    Kill,
    PowerCut,
    /// A power cut that all machines suffer at once.
    Blackout,
    /// The node returns with an empty store.
    Wipe,
}

/// A fault that lasts from one step to a later one.
#[derive(Clone, Debug, PartialEq)]
pub enum Trouble {
    Down(usize, Crash),
    /// A machine's clock is ahead by this many milliseconds.
    WrongClock(usize, i64),
    FullDisk(usize),
    /// The messages to and from a node arrive only when the fault ends.
    Pause(usize),
    /// A machine stands still, and so do its clocks. Its wall clock is corrected this many milliseconds after it resumes.
    Suspended(usize, u64),
    Network(Fault),
}

impl Trouble {
    /// The faulty nodes. A broken link counts against its first end.
    pub fn nodes(&self) -> &[usize] {
        match self {
            Trouble::Down(node, _)
            | Trouble::WrongClock(node, _)
            | Trouble::FullDisk(node)
            | Trouble::Pause(node)
            | Trouble::Suspended(node, _)
            | Trouble::Network(Fault::Cut(node, _) | Fault::CutOneWay(node, _)) => std::slice::from_ref(node),
            Trouble::Network(Fault::Split(nodes)) => nodes,
            Trouble::Network(_) => &[],
        }
    }
}

#[derive(Clone, Debug)]
pub enum Step {
    Begin(Trouble),
    End(Trouble),
    Operator(Move),
    /// This many milliseconds pass.
    Wait(u64),
    /// Waits briefly until a node other than this one has logged a write, so that a crash falls into that write's round.
    AwaitWrite(usize),
    /// Waits briefly until this node alone has fsynced its latest writes, and has had time to acknowledge them.
    AwaitLoneFsync(usize),
    /// Waits until this many nodes have taken part in the first vote on a ring change, and fails if they are other ones.
    AwaitVoters(Vec<usize>),
}

/// A way to begin faults.
#[derive(Clone, Copy, PartialEq)]
enum Cause {
    Down(Crash),
    CrashLoop,
    /// After a blackout, one machine boots much later than the others.
    LateBoot,
    /// The two nodes that serve are killed in the middle of their writes, and one returns beside a node that was away.
    ChangeOfMajority,
    BootWithWrongClock,
    FullDisk,
    AllDisksFull,
    Pause,
    Suspension,
    Isolation,
    BrokenLink,
    RegionCut,
}

#[derive(Debug)]
pub struct Setup {
    pub nodes: usize,
    pub sloppy: bool,
    pub dw: usize,
    pub appendfsync: &'static str,
    pub self_healing: bool,
    /// Whether repair stands still until the faults have ended.
    pub lagging_repair: bool,
    /// The nodes of each region, if the cluster has regions.
    pub regions: Vec<Range<usize>>,
    /// The kind of the databases, which is `exact` without regions.
    pub kind: &'static str,
    /// Whether the databases have `FIRST-HOMES shared`.
    pub shares_first_homes: bool,
    /// Whether they keep the default, which shares them among three nodes. With neither option, they are spread.
    pub has_default_first_homes: bool,
    /// If they have `READS leased`, the milliseconds that each machine's boot clock counts in a second.
    pub lease_clocks: Option<Vec<u64>>,
}

/// From this seed on, most runs have the default `appendfsync` and first homes. The fixed seeds below it keep their scenarios.
const MOSTLY_DURABLE_FROM: u64 = 954_800_000;

impl Setup {
    /// A cluster with the default settings.
    pub fn with_defaults(nodes: usize) -> Setup {
        Setup {
            nodes,
            sloppy: true,
            dw: 0,
            appendfsync: "always",
            self_healing: false,
            lagging_repair: true,
            regions: Vec::new(),
            kind: "exact",
            shares_first_homes: false,
            has_default_first_homes: false,
            lease_clocks: None,
        }
    }

    fn draw(seed: u64, random: &mut Random) -> Setup {
        let regions = match random.below(30) {
            0 => vec![0..3, 3..6],
            1 => vec![0..3, 3..5],
            2 => vec![0..2, 2..4, 4..6],
            _ => Vec::new(),
        };
        let nodes = regions.last().map_or(*random.pick(&[3, 3, 3, 3, 4, 5]), |last| last.end);
        let sloppy = if nodes == 3 { !random.one_in(4) } else { random.one_in(3) };
        let dw = *random.pick(&[0, 0, 0, 0, 0, 1, 1, 2]);
        Setup {
            nodes,
            sloppy,
            dw,
            appendfsync: if random.one_in(12) || (seed >= MOSTLY_DURABLE_FROM && seed % 5 < 3) {
                "always"
            } else {
                "everysec"
            },
            self_healing: regions.is_empty() && random.one_in(if dw == 1 { 2 } else { 4 }),
            lagging_repair: !random.one_in(3),
            kind: match !regions.is_empty() && random.one_in(2) {
                false => "exact",
                true if seed % 3 == 2 => "regional",
                true => "local",
            },
            regions,
            shares_first_homes: false,
            has_default_first_homes: false,
            lease_clocks: None,
        }
    }

    pub fn is_large(&self) -> bool {
        self.nodes >= 9
    }

    /// Whether an acknowledged write survives a power failure of all machines.
    pub fn is_durable(&self) -> bool {
        self.dw > 0 || self.appendfsync == "always"
    }
}

pub struct Scenario {
    pub seed: u64,
    pub setup: Setup,
    pub mix: Mix,
    pub kinds: Vec<Sample>,
    pub steps: Vec<Step>,
}

impl Scenario {
    pub fn draw(seed: u64, kinds: &[Sample]) -> Scenario {
        let random = &mut Random::new(StdRng::seed_from_u64(seed).random());
        let (mut setup, mut mix) = (Setup::draw(seed, random), Mix::draw(random));
        if seed % 3 == 1 {
            setup = Setup { lagging_repair: setup.lagging_repair, ..Setup::with_defaults(5) };
        } else if seed % 12 == 5 {
            setup = Setup { lagging_repair: setup.lagging_repair, ..Setup::with_defaults(3) };
        } else if seed % LARGE_EVERY == 23 {
            setup = Setup {
                nodes: 9 + random.below(4),
                self_healing: false,
                lagging_repair: false,
                regions: Vec::new(),
                kind: "exact",
                ..setup
            };
        }
        // The options have their own generator, so that they do not change what else a seed draws.
        let options = &mut StdRng::seed_from_u64(!seed);
        setup.shares_first_homes = options.random_ratio(1, 4) && setup.regions.is_empty();
        // With the seeds that cannot have leases, this makes a third of all.
        setup.lease_clocks = (options.random_ratio(3, 8) && setup.regions.is_empty() && setup.nodes <= 9)
            .then(|| (0..setup.nodes).map(|_| [1000, 1025, 1050][options.random_range(0..3)]).collect());
        setup.has_default_first_homes = seed % 12 == 5 || (seed >= MOSTLY_DURABLE_FROM && options.random_ratio(2, 3));
        let steps =
            Walk { setup: &setup, random, steps: Vec::new(), active: Vec::new(), left_ms: OUTAGE_MS_MAX }.draw();
        mix.expiries = !steps.iter().any(|step| matches!(step, Step::Begin(Trouble::WrongClock(..))));
        mix.deadlines &=
            mix.expiries && !steps.iter().any(|step| matches!(step, Step::Begin(Trouble::Suspended(_, 1..))));
        if setup.kind == "regional" {
            mix.restrict_to_regional();
        }
        // The idle times and idempotency IDs of streams follow the clock.
        let kinds = kinds.iter().filter(|(kind, _)| mix.expiries || !kind.fill.contains("XADD")).collect();
        let count = *random.pick(&[2, 6, 24]);
        let kinds = random.subset(kinds, count).into_iter().cloned().collect();
        Scenario { seed, setup, mix, kinds, steps }
    }

    /// A scenario with given faults, whose clients use every feature.
    pub fn scripted(setup: Setup, steps: Vec<Step>, kinds: &[Sample]) -> Scenario {
        let mix = Mix { transaction_percent: 50, ..Mix::default() };
        Scenario { seed: 0, setup, mix, kinds: kinds.to_vec(), steps }
    }

    pub fn moves(&self) -> impl Iterator<Item = Move> {
        self.steps.iter().filter_map(|step| if let Step::Operator(what) = step { Some(*what) } else { None })
    }

    /// The machines and their settings.
    pub fn plan(&self) -> Plan {
        let Setup { nodes, sloppy, dw, appendfsync, self_healing, .. } = self.setup;
        let mut settings = vec![("dw", ["0", "1", "2"][dw])];
        if self.setup.has_default_first_homes {
            settings.push(("first-homes", "auto"));
        }
        if self_healing {
            settings.extend([("auto-forget-after-ms", "2000"), ("auto-forget-below-n", "yes")]);
        }
        let newcomers = self.moves().filter(|what| matches!(what, Move::Join(_))).count();
        let (seed, suspendable) = (self.seed, first_suspension(&self.steps).map(|trouble| trouble.nodes()[0]));
        Plan { seed, nodes, newcomers, sloppy, appendfsync, settings, suspendable, exchange_ms: 1_000, ..Plan::draw(0) }
    }
}

fn first_suspension(steps: &[Step]) -> Option<&Trouble> {
    steps
        .iter()
        .find_map(|step| if let Step::Begin(first @ Trouble::Suspended(..)) = step { Some(first) } else { None })
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "seed {}\n  {:?}\n  {:?}", self.seed, self.setup, self.mix)
    }
}

struct Walk<'a> {
    setup: &'a Setup,
    random: &'a mut Random,
    steps: Vec<Step>,
    active: Vec<Trouble>,
    left_ms: u64,
}

impl Walk<'_> {
    fn draw(mut self) -> Vec<Step> {
        if self.setup.is_large() {
            return self.overlapping_restarts();
        }
        let mut causes = self.causes();
        // The walk would rarely take so many particular steps in a row.
        if self.setup.regions.is_empty() && !causes.contains(&Cause::Down(Crash::Wipe)) {
            if self.setup.is_durable() && self.setup.self_healing {
                self.begin(Cause::LateBoot);
            } else if self.setup.nodes == 3 && self.random.one_in(3) {
                self.begin(Cause::ChangeOfMajority);
            }
        }
        let count = 4 + self.random.below(12);
        let move_at = (self.setup.regions.is_empty() && self.random.one_in(6)).then(|| self.random.below(count));
        for step in 0..count {
            if move_at == Some(step) {
                self.change_ring();
            }
            if self.random.below(10) < [0, 2, 6, 9][self.active.len().min(3)] {
                self.end_one();
            } else {
                let cause = *self.random.pick(&causes);
                // A second empty disk could take the last copy of a write.
                causes.retain(|other| *other != cause || cause != Cause::Down(Crash::Wipe));
                self.begin(cause);
            }
            self.pause();
        }
        while !self.active.is_empty() {
            self.end_one();
            self.pause();
        }
        self.steps
    }

    /// Each node returns only when the next one is down. A round of causal stability takes about ten of these restarts.
    fn overlapping_restarts(mut self) -> Vec<Step> {
        let mut node = 0;
        for _ in 0..15 {
            node = (node + 1 + self.random.below(3)) % self.setup.nodes;
            let (returning, crash) = (self.active.pop(), *self.random.pick(&[Crash::Stop, Crash::Kill]));
            self.add(Trouble::Down(node, crash));
            self.steps.extend(returning.map(Step::End));
            self.steps.push(Step::Wait(4_000));
        }
        self.end_one();
        self.steps
    }

    fn causes(&mut self) -> Vec<Cause> {
        use Cause::*;
        let power = [Down(Crash::PowerCut), Down(Crash::Blackout), CrashLoop];
        let others =
            [Down(Crash::Kill), BootWithWrongClock, FullDisk, AllDisksFull, Pause, Suspension, Isolation, BrokenLink];
        let count = self.random.below(4);
        let mut causes = self.random.subset([&power[..], &others[..]].concat(), count);
        causes.push(Down(*self.random.pick(&[Crash::Stop, Crash::Stop, Crash::Kill])));
        causes.push(Down(*self.random.pick(&[Crash::PowerCut, Crash::PowerCut, Crash::Kill])));
        causes.extend((self.setup.is_durable() && self.random.one_in(2)).then_some(Down(Crash::Blackout)));
        causes.extend((!self.setup.regions.is_empty()).then_some(RegionCut));
        // After a power cut or a removal, the disk that is wiped could have the last copy of a write.
        if !self.setup.self_healing && !causes.iter().any(|cause| power.contains(cause)) && self.random.one_in(3) {
            causes.push(Down(Crash::Wipe));
        }
        causes
    }

    fn change_ring(&mut self) {
        let node = self.random.below(self.setup.nodes);
        self.steps.push(Step::Operator(match self.random.below(3) {
            0 => Move::Weigh(node, 3),
            _ if self.setup.nodes > 3 && !self.setup.self_healing => Move::Leave(node),
            _ => Move::Join(self.setup.nodes),
        }));
    }

    fn begin(&mut self, cause: Cause) {
        let nodes = self.setup.nodes;
        let is_down =
            |node: &usize| self.active.iter().any(|trouble| matches!(trouble, Trouble::Down(down, _) if down == node));
        let up = Vec::from_iter((0..nodes).filter(|node| !is_down(node)));
        if up.is_empty() {
            return self.end_one();
        }
        let node = *self.random.pick(&up);
        let other = (node + 1 + self.random.below(nodes - 1)) % nodes;
        match cause {
            Cause::Down(Crash::Blackout) => {
                up.into_iter().for_each(|node| self.add(Trouble::Down(node, Crash::Blackout)))
            }
            Cause::Down(crash) => {
                self.steps.extend(self.random.one_in(2).then_some(Step::AwaitWrite(node)));
                self.add(Trouble::Down(node, crash));
            }
            Cause::CrashLoop => {
                for _ in 0..2 + self.random.below(3) {
                    let down = Trouble::Down(node, *self.random.pick(&[Crash::Kill, Crash::PowerCut]));
                    self.steps.push(Step::Begin(down.clone()));
                    self.wait(5..100);
                    self.steps.push(Step::End(down));
                    self.wait(5..700);
                }
            }
            Cause::LateBoot => {
                self.steps.push(Step::AwaitLoneFsync(node));
                self.begin(Cause::Down(Crash::Blackout));
                self.wait(5..500);
                let early = self.active.extract_if(.., |down| down.nodes() != [node]);
                self.steps.extend(early.map(Step::End));
                self.wait(7_000..10_000);
            }
            Cause::ChangeOfMajority => {
                let third = (0..nodes).find(|third| ![node, other].contains(third)).expect("there are three nodes");
                let [away, killed, voter] = [third, node, other].map(|node| Trouble::Down(node, Crash::Kill));
                let lost_replies = Trouble::Network(Fault::CutOneWay(other, node));
                self.steps.push(Step::Begin(away.clone()));
                self.wait(1_500..2_500);
                self.steps.push(Step::Begin(lost_replies.clone()));
                self.wait(30..150);
                self.steps.push(Step::Begin(killed.clone()));
                self.add(voter);
                self.wait(5..100);
                self.steps.extend([lost_replies, away, killed].map(Step::End));
                (0..4).for_each(|_| self.wait(1_000..1_500));
            }
            // Two wrong clocks could agree, and would then be the majority.
            Cause::BootWithWrongClock
                if self.active.iter().any(|trouble| matches!(trouble, Trouble::WrongClock(..))) =>
            {
                self.wait(6_000..9_000);
            }
            Cause::BootWithWrongClock => {
                let down = Trouble::Down(node, *self.random.pick(&[Crash::Stop, Crash::Kill]));
                let ahead_ms = *self.random.pick(&[2, 2, 2, -2, 720, -720]) * HOUR_MS;
                self.steps.push(Step::Begin(down.clone()));
                self.wait(200..800);
                self.add(Trouble::WrongClock(node, ahead_ms));
                self.steps.push(Step::End(down));
            }
            Cause::FullDisk => self.add(Trouble::FullDisk(node)),
            Cause::AllDisksFull => (0..nodes).for_each(|node| self.add(Trouble::FullDisk(node))),
            Cause::Pause => self.add(Trouble::Pause(node)),
            // Only one machine can be suspended, because two wrong clocks could be the majority.
            Cause::Suspension => {
                let drawn = Trouble::Suspended(node, *self.random.pick(&[0, 2_000]));
                let suspension = first_suspension(&self.steps).cloned().unwrap_or(drawn);
                if up.contains(&suspension.nodes()[0]) {
                    self.add(suspension);
                }
            }
            // Two nodes that are cut off together are a majority for some keys, and could be a sloppy quorum for all.
            Cause::Isolation if nodes == 5 && self.setup.regions.is_empty() && (node + other) % 2 == 1 => {
                self.add(Trouble::Network(Fault::Split(vec![node, other])))
            }
            Cause::Isolation => self.add(Trouble::Network(Fault::Split(vec![node]))),
            Cause::BrokenLink => {
                let fault = if self.random.one_in(2) { Fault::Cut(node, other) } else { Fault::CutOneWay(node, other) };
                self.add(Trouble::Network(fault));
            }
            Cause::RegionCut => {
                let region = self.random.pick(&self.setup.regions).clone();
                self.add(Trouble::Network(Fault::Split(region.collect())));
            }
        }
    }

    fn add(&mut self, trouble: Trouble) {
        if !self.active.contains(&trouble) {
            self.active.push(trouble.clone());
            self.steps.push(Step::Begin(trouble));
        }
    }

    fn end_one(&mut self) {
        let at = self.random.below(self.active.len());
        self.steps.push(Step::End(self.active.remove(at)));
    }

    /// The longest pauses outlast the patience of self-healing and of expiry.
    fn pause(&mut self) {
        match self.random.below(10) {
            0..3 => self.wait(1..200),
            9 if !self.active.is_empty() => self.wait(5_000..8_000),
            _ => self.wait(300..1_800),
        }
    }

    fn wait(&mut self, range_ms: Range<usize>) {
        let ms = (self.random.milliseconds(range_ms).as_millis() as u64).min(self.left_ms / 2 + 1);
        self.left_ms = self.left_ms.saturating_sub(ms);
        self.steps.push(Step::Wait(ms));
    }
}
