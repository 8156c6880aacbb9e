//! Draws the settings of a seed. A new dimension needs a field here, and its effect in [`super::run`].

use super::regions::{DatabaseKind, Regions, Terms};
use crate::cluster::linearizable::clients::TEAMS;
use crate::cluster::linearizable::commands::Kind;
use crate::cluster::linearizable::faults::{FAULTS, Fault};
use crate::cluster::linearizable::workload::Mix;
use crate::cluster::linearizable::{DISTANCES_MS, kinds, sizes};
use crate::harness::random::Random;
use std::fmt;

/// The first steps of consecutive seeds take the faults in turn, so that a few seeds cover them all. Power cuts
/// and starvation come in the later steps.
const ROTATING_STEPS: usize = 3;

/// The multiples of this number have regions. It shares no factor with the periods of the other dimensions.
const REGIONS_PERIOD: u64 = 7;

/// Returns the numbers that an environment variable lists, if it is set.
pub fn numbers(variable: &str) -> Option<Vec<u64>> {
    let parse =
        |number: &str| number.parse().unwrap_or_else(|_| panic!("{variable} contains {number}, which is no number"));
    Some(std::env::var(variable).ok()?.split(',').map(parse).collect())
}

/// Returns the items that an environment variable lists, if it is set.
fn chosen<T: Clone>(variable: &str, all: &[T], name_of: impl Fn(&T) -> &str) -> Option<Vec<T>> {
    let names: Vec<&str> = all.iter().map(name_of).collect();
    let find = |name: &str| match names.iter().position(|known| *known == name) {
        Some(at) => all[at].clone(),
        None => panic!("{variable} contains {name}, which is not one of {names:?}"),
    };
    Some(std::env::var(variable).ok()?.split(',').map(find).collect())
}

fn step_count(default: usize) -> usize {
    numbers("SWARM_STEPS").map_or(default, |steps| steps[0] as usize)
}

/// What else happens during a fault.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Event {
    Join,
    /// The last node leaves.
    Leave,
    Backup,
    /// A client keeps appending to a long stream, of which the victim is a replica.
    BusyStream,
    /// Some keys may have both the victim and the node that is down as home nodes.
    LostMajority,
    /// The victim's region is cut off from the others.
    RegionCut,
    /// The databases change to this kind.
    NewKind(DatabaseKind),
}

#[derive(Clone, Copy)]
pub struct Step {
    pub fault: Fault,
    pub event: Option<Event>,
}

/// The cluster of a scenario.
#[derive(Debug)]
pub struct Setup {
    pub nodes: usize,
    /// The node that is down during all steps. It is always the last one.
    pub down: Option<usize>,
    pub io_threads: usize,
    /// The round-trip time between two nodes is the sum of their entries.
    pub distances_ms: [u64; 6],
    pub wrong_clocks: bool,
    pub appendfsync: &'static str,
    /// How long an fsync takes on the nodes with correct clocks. The others already have a preloaded library.
    pub fsync_ms: Option<u64>,
    /// Whether keyspace events are enabled and have subscribers.
    pub subscribers: bool,
    pub regions: Option<Regions>,
    /// Whether `maxmemory` has its smallest supported value. The data is so small that every node must stay below that anyway.
    pub has_memory_limit: bool,
}

impl Setup {
    /// The cluster of the scenarios that are not drawn.
    const FIXED: Setup = Setup {
        nodes: 3,
        down: None,
        io_threads: 1,
        distances_ms: DISTANCES_MS,
        wrong_clocks: true,
        appendfsync: "always",
        fsync_ms: None,
        subscribers: false,
        regions: None,
        has_memory_limit: false,
    };

    fn with_regions(self, regions: Regions) -> Setup {
        // The nodes of one region are close to each other.
        let distances_ms = self.distances_ms.map(|ms| ms.div_ceil(5));
        Setup { nodes: regions.sizes.iter().sum(), down: None, distances_ms, regions: Some(regions), ..self }
    }
}

pub struct Scenario {
    pub seed: u64,
    pub setup: Setup,
    pub mix: Mix,
    pub steps: Vec<Step>,
    kinds: Vec<Kind>,
    /// A kind of which each step has only one pair.
    costly: Option<Kind>,
}

impl Scenario {
    pub fn draw(seed: u64) -> Scenario {
        let random = &mut Random::new(seed);
        let mix = Mix::draw(random);
        let (nodes, down) = *random.pick(&[(3, None), (5, None), (5, Some(4))]);
        let (appendfsync, fsync_ms) = match random.below(6) {
            0 => ("always", Some(10)),
            1 => ("everysec", Some(100)),
            2 => ("everysec", None),
            _ => ("always", None),
        };
        let farthest_ms = *random.pick(&[0, 5, 15, 25]);
        let mut setup = Setup {
            nodes,
            down,
            io_threads: *random.pick(&[1, 1, 2, 4]),
            distances_ms: std::array::from_fn(|_| random.below(farthest_ms + 1) as u64),
            // Nodes whose clocks differ see a key expire at different moments.
            wrong_clocks: !mix.deadlines && random.one_in(2),
            appendfsync,
            fsync_ms,
            subscribers: numbers("SWARM_SUBSCRIBERS").map_or(seed.is_multiple_of(4), |chosen| chosen[0] > 0),
            regions: None,
            has_memory_limit: false,
        };
        let database_kinds = chosen("SWARM_REGIONS", &DatabaseKind::ALL, |kind| kind.name());
        if database_kinds.is_some() || seed.is_multiple_of(REGIONS_PERIOD) {
            setup = setup.with_regions(Regions::draw(database_kinds.as_deref().unwrap_or(&DatabaseKind::ALL), random));
        }
        let (mut drawn, costly) = draw_kinds(random);
        let mut steps = draw_steps(seed, &setup, random);
        if let Some(regions) = &setup.regions {
            add_region_events(&mut steps, regions, random);
        }
        if steps.iter().any(|step| step.event == Some(Event::LostMajority)) {
            drawn.extend(kinds().into_iter().find(|kind| kind.name == "counter"));
        }
        Scenario { seed, steps, setup, mix, kinds: drawn, costly }
    }

    /// One of three disks fills up again and again. A read of a paged collection is the most likely to need that disk.
    pub fn full_disk() -> Scenario {
        let (paged, others): (Vec<Kind>, Vec<Kind>) =
            kinds().into_iter().partition(|kind| kind.name.starts_with("large"));
        let kinds = paged.into_iter().cycle().zip(others).flat_map(<[Kind; 2]>::from).collect();
        let steps = vec![Step { fault: Fault::FullDisk, event: None }; step_count(2)];
        Scenario { seed: 0, setup: Setup::FIXED, mix: Mix::default(), steps, kinds, costly: None }
    }

    /// A node with little memory falls behind a busy stream.
    pub fn starved_node() -> Scenario {
        let steps = vec![Step { fault: Fault::Starvation, event: Some(Event::BusyStream) }; step_count(1)];
        let setup = Setup { nodes: 5, has_memory_limit: true, ..Setup::FIXED };
        Scenario { seed: 0, setup, mix: Mix::default(), steps, kinds: kinds(), costly: None }
    }

    /// Two regions are cut apart under each kind of database, and the kind changes under load in between.
    pub fn every_kind_of_database() -> Scenario {
        let setup =
            Setup::FIXED.with_regions(Regions { sizes: &[3, 2], round_trip_ms: 15, kind: DatabaseKind::Regional });
        let steps = [
            (Fault::Nothing, Event::RegionCut),
            (Fault::Nothing, Event::NewKind(DatabaseKind::Local)),
            (Fault::Kill, Event::RegionCut),
            (Fault::Nothing, Event::NewKind(DatabaseKind::Exact)),
            (Fault::Nothing, Event::RegionCut),
        ];
        let steps = steps.map(|(fault, event)| Step { fault, event: Some(event) }).into();
        Scenario { seed: 0, setup, mix: Mix::default(), steps, kinds: kinds(), costly: None }
    }

    /// Returns `None` if the cluster has no regions.
    pub fn terms(&self, step: usize) -> Option<Terms<'_>> {
        let (regions, Step { fault, event }) = (self.setup.regions.as_ref()?, self.steps[step]);
        let next = |kind, step: &Step| if let Some(Event::NewKind(new)) = step.event { new } else { kind };
        let kinds = [step, step + 1].map(|done| self.steps[..done].iter().fold(regions.kind, next));
        Some(Terms { regions, kinds, is_cut: event == Some(Event::RegionCut), has_fault: fault != Fault::Nothing })
    }

    pub fn kinds(&self) -> impl Iterator<Item = &Kind> {
        self.costly.iter().chain(&self.kinds)
    }

    /// One kind for each team, with names that no other step uses.
    pub fn kinds_of_step(&self, step: usize) -> Vec<Kind> {
        // Only writes that merge take the routes of a key without its majority, and most writes of counters do.
        let loses_majority = self.steps[step].event == Some(Event::LostMajority);
        let counters =
            self.kinds.iter().filter(|kind| kind.name == "counter").cycle().take(2).filter(|_| loses_majority);
        let kinds = self.costly.iter().chain(counters).chain(self.kinds.iter().cycle().skip(step * TEAMS)).take(TEAMS);
        kinds
            .enumerate()
            .map(|(team, kind)| Kind { name: format!("{step}.{team}:{}", kind.name), ..kind.clone() })
            .collect()
    }

    pub fn has_kind(&self, name: &str) -> bool {
        self.kinds().any(|kind| kind.name == name)
    }

    /// Whether a [crowd](super::crowd) runs. Its keys lie anywhere, so they need a cluster with only one fault.
    pub fn has_crowd(&self) -> bool {
        self.seed % 2 == 1 && !self.setup.subscribers && self.setup.down.is_none() && !self.kinds().any(Kind::is_huge)
    }

    pub fn has_event(&self, event: Event) -> bool {
        self.steps.iter().any(|step| step.event == Some(event))
    }
}

fn draw_kinds(random: &mut Random) -> (Vec<Kind>, Option<Kind>) {
    let all = [kinds(), sizes::kinds()].concat();
    let chosen = chosen("SWARM_KINDS", &all, |kind| &kind.name);
    let (costly, cheap): (Vec<Kind>, Vec<Kind>) = all.into_iter().partition(Kind::is_costly);
    let (large, small): (Vec<Kind>, Vec<Kind>) = cheap.into_iter().partition(Kind::is_large);
    let (large_count, small_count) = *random.pick(&[(0, 3), (0, 24), (1, 1), (3, 3), (6, 18)]);
    let drawn = [random.subset(large, large_count), random.subset(small, small_count)].concat();
    let drawn = (random.subset(drawn, usize::MAX), random.one_in(3).then(|| random.pick(&costly).clone()));
    chosen.map_or(drawn, |kinds| (kinds, None))
}

fn draw_steps(seed: u64, setup: &Setup, random: &mut Random) -> Vec<Step> {
    let (chosen, all) = (chosen("SWARM_FAULTS", &FAULTS, |(name, _)| name), &FAULTS[1..FAULTS.len() - 2]);
    let mut has_ring_changed = false;
    let draw = |step: usize| {
        let breaks_link = setup.down.is_some() && !random.one_in(3);
        let fault = match &chosen {
            Some(faults) => faults[step % faults.len()].1,
            None if step < ROTATING_STEPS => {
                all[(seed as usize + step * all.len().div_ceil(ROTATING_STEPS)) % all.len()].1
            }
            // With a node down, a rebooted one would stay unsure, and so remain a fault in every later step.
            None if setup.down.is_none() && !seed.is_multiple_of(3) => Fault::PowerCut,
            None if setup.down.is_none() && seed.is_multiple_of(2) => Fault::Starvation,
            // In these faults, two nodes are most likely to write a key at once.
            None if breaks_link => Fault::BrokenLink,
            None => Fault::ShortCut,
        };
        // A node that is down blocks a ring change.
        let event = match random.below(8) {
            0 => Some(Event::Backup),
            1 | 2 if setup.down.is_some() => Some(Event::LostMajority),
            1 if !has_ring_changed => Some(Event::Join),
            2 if !has_ring_changed && setup.nodes > 3 => Some(Event::Leave),
            _ => None,
        };
        has_ring_changed |= matches!(event, Some(Event::Join | Event::Leave));
        Step { fault, event }
    };
    (0..step_count(ROTATING_STEPS + 1)).map(draw).collect()
}

/// Of every four steps, the first is a cut between regions, the third adds a cut to its fault, and the last may change the
/// kind.
fn add_region_events(steps: &mut [Step], regions: &Regions, random: &mut Random) {
    let mut kind = regions.kind;
    for (number, step) in steps.iter_mut().enumerate() {
        match number % 4 {
            0 => *step = Step { fault: Fault::Nothing, event: Some(Event::RegionCut) },
            // In a cut, a region of two nodes needs both.
            2 if regions.sizes[0] >= 3 => step.event = Some(Event::RegionCut),
            3 if random.one_in(2) => {
                kind = *random.pick(&Vec::from_iter(DatabaseKind::ALL.into_iter().filter(|other| *other != kind)));
                step.event = Some(Event::NewKind(kind));
            }
            _ if step.event == Some(Event::Leave) && regions.sizes.ends_with(&[2]) => step.event = Some(Event::Join),
            _ => {}
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, _) = FAULTS.iter().find(|(_, fault)| *fault == self.fault).expect("every fault has a name");
        write!(f, "{name}{}", self.event.map_or(String::new(), |event| format!(" with {event:?}")))
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds: Vec<&str> = self.kinds().map(|kind| kind.name.as_str()).collect();
        write!(f, "seed {}\n  {:?}\n  {:?}\n  kinds: {}", self.seed, self.setup, self.mix, kinds.join(","))
    }
}
