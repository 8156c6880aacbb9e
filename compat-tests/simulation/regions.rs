//! Clusters with regions. Simulated time is exact, so a pause below the round trip shows that a command has stayed local.

pub mod local;
mod collecting;
mod expiry;
mod merging;

use crate::counter_load::{Load, Rules, verify};
use crate::environment::{mutation, with_logging};
use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::machine::name;
use crate::one_fault::{Failure, check_seeds, inflict};
use crate::run::Run;
use dynamis::domain::fault_injection::mutate;
use dynamis::domain::ring_config::Phase;
use dynamis::runtime::env::simulation;
use dynamis::util::simulated::HAS_REAL_FRAMES;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::rc::Rc;
use std::time::Duration;

const NAMES: [&str; 3] = ["eu", "us", "asia"];
const TAG: &str = "{k}";

/// The sizes of the regions, and the round trip between them.
type Layout = (&'static [usize], u64);
const LAYOUTS: [Layout; 4] = [(&[2, 2], 250), (&[3, 2], 70), (&[2, 2, 2], 70), (&[2, 3, 2], 250)];

/// A local command takes less than the shortest of those round trips, including its client's own link.
const LOCAL_MAX: Duration = Duration::from_millis(69);

/// Stands for the kind of a regional database from release 0.5, which has two copies in each of two regions.
const TWO_COPIES: &str = "N 4";

struct World {
    run: Run,
    /// The nodes of each region.
    regions: Vec<Vec<usize>>,
    round_trip_ms: u64,
    seed: u64,
}

impl World {
    /// Database 0 gets the `kind`. If a region is `doomed`, as many new nodes wait to take its place.
    fn new((sizes, round_trip_ms): Layout, kind: &str, doomed: Option<usize>, seed: u64) -> Result<World, String> {
        HAS_REAL_FRAMES.set(true);
        let (nodes, newcomers) = (sizes.iter().sum(), doomed.map_or(0, |region| sizes[region]));
        let settings = vec![("zone", NAMES[doomed.unwrap_or(0)])];
        let defaults = Plan { appendfsync: "everysec", sloppy: true, exchange_ms: 10_000, doubled: 0, ..Plan::draw(0) };
        let run = Run::new(Plan { seed, nodes, newcomers, settings, faults: Vec::new(), ..defaults })?;
        let mut numbers = 0..;
        let regions: Vec<Vec<usize>> = sizes.iter().map(|size| numbers.by_ref().take(*size).collect()).collect();
        let mut world = World { run, regions: regions.clone(), round_trip_ms, seed };
        for (name, region) in NAMES.iter().zip(regions) {
            for node in region {
                world.run.begin(&Fault::Jump(node, [0, 150, -100][node % 3]));
                world.ask(node, &format!("CONFIG SET zone {name}"))?;
            }
        }
        world.run.pass(1_000)?;
        world.ask(0, &format!("DYN.REGIONS {}", NAMES[..sizes.len()].join(" ")))?;
        let options = if kind == TWO_COPIES { kind.to_owned() } else { format!("KIND {kind}") };
        world.ask(0, &format!("DYN.DATABASE 0 {options}"))?;
        world.delay_links();
        world.run.pass(4_000)?;
        Ok(world)
    }

    fn delay_links(&mut self) {
        for (a, b) in self.nodes().into_iter().flat_map(|a| (0..a).map(move |b| (a, b))) {
            let is_local = self.regions.iter().any(|region| region.contains(&a) && region.contains(&b));
            self.run.begin(&Fault::Slow(a, b, if is_local { 1 } else { self.round_trip_ms / 2 + (a + b) as u64 % 3 }));
        }
    }

    fn nodes(&self) -> Vec<usize> {
        self.regions.concat()
    }

    fn ask(&mut self, node: usize, line: &str) -> Result<Value, String> {
        self.run.ask(node, &line.split(' ').collect::<Vec<_>>())
    }

    fn load(&mut self, nodes: &[usize], rules: Rules) -> Rc<Load> {
        let seed = self.seed * 10 + nodes[0] as u64;
        Load::start(&mut self.run, Rules { tag: TAG.to_owned(), ..rules }, nodes.to_vec(), seed)
    }

    fn wait_until_stable(&mut self) -> Result<(), String> {
        let nodes = self.nodes();
        let is_stable = |run: &Run, node: usize| {
            let view = run.machines[node].node.borrow().as_ref().map(|node| node.view());
            view.is_some_and(|view| view.phase == Phase::Stable && view.ring.width() == nodes.len())
        };
        match self.run.wait(180_000, |run| nodes.iter().all(|node| is_stable(run, *node)))? {
            true => Ok(()),
            false => Err(format!("the ring is not stable: {:?}", self.ask(nodes[0], "DYN.RING")?)),
        }
    }

    /// Stops the loads, waits for repair, and checks the final counts in every region.
    fn finish(&mut self, loads: &[Rc<Load>]) -> Result<(), String> {
        loads.iter().try_for_each(|load| load.stop(&mut self.run))?;
        self.converge()?;
        self.regions.iter().flat_map(|region| region.first()).try_for_each(|node| verify(&mut self.run, loads, *node))
    }

    /// Waits until every home node has every write.
    fn converge(&mut self) -> Result<(), String> {
        // Simulated connections have no keepalive, and one that a cut has left half open would hold the watermark back.
        for node in self.run.machines.iter().filter_map(|machine| machine.node.borrow().clone()) {
            node.view().nodes.iter().flat_map(|peer| &peer.link).for_each(|link| link.close_incoming());
        }
        self.run.pass(2_000)?;
        // Comparing all pairs of seven nodes takes more than a minute on the longest link.
        let mut wait = || self.ask(self.nodes()[0], "DYN.STABLE 60000").map(drop);
        wait().or_else(|_| wait())
    }
}

fn check<T: std::fmt::Debug + Copy>(cases: &[T], history: impl Fn(T) -> Result<(), String>) {
    let failure = |case: &T| {
        mutate(mutation());
        let result = with_logging(|| crate::panics::forbid(|| history(*case)));
        simulation::leave();
        result.err().map(|why| format!("{case:?}: {why}"))
    };
    let failures: Vec<String> = cases.iter().filter_map(failure).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// For clients whose commands may cross the regions many times.
fn patient() -> Rules {
    Rules { pause_max: Duration::from_secs(11), ..Rules::default() }
}

#[test]
fn regional_commands_stay_local_and_ordered_through_a_cut_and_merge_afterwards() {
    check(&LAYOUTS, |layout| {
        let mut world = World::new(layout, "regional", None, 1)?;
        let rules = Rules { pause_max: LOCAL_MAX, is_plain: true, must_merge: true, ..Rules::default() };
        let loads: Vec<_> = world.regions.clone().iter().map(|nodes| world.load(nodes, rules.clone())).collect();
        let cut = Fault::Split(world.regions[1].clone());
        world.run.pass(2_000)?;
        world.run.begin(&cut);
        world.run.pass(6_000)?;
        world.run.end(&cut);
        world.run.pass(4_000)?;
        world.finish(&loads)
    });
}

#[test]
fn transactions_and_plain_commands_of_one_region_share_its_order() {
    check(&LAYOUTS[1..3], |layout| {
        let mut world = World::new(layout, "regional", None, 2)?;
        let load = world.load(&world.regions[1].repeat(3), patient());
        world.run.pass(6_000)?;
        world.finish(&[load])
    });
}

#[test]
fn the_first_of_two_regions_serves_an_exact_database_locally_through_a_cut() {
    check(&LAYOUTS[..2], |layout| {
        let mut world = World::new(layout, "exact", None, 3)?;
        // The first write at each first home waits for the other region.
        for key in [TAG, "{elsewhere}"] {
            world.ask(0, &format!("SET {key}warm 1"))?;
        }
        let rules = Rules { pause_max: LOCAL_MAX, is_plain: true, ..Rules::default() };
        let (load, cut) = (world.load(&world.regions[0].repeat(2), rules), Fault::Split(world.regions[1].clone()));
        world.run.pass(1_000)?;
        world.run.begin(&cut);
        world.run.pass(4_000)?;
        assert!(world.ask(world.regions[1][0], "SET lock 1 NX").is_err());
        world.run.end(&cut);
        world.run.pass(3_000)?;
        world.finish(&[load])
    });
}

#[test]
fn contended_transactions_stay_in_the_first_of_two_regions() {
    check(&[(&[3, 2][..], 500)], |layout| {
        let mut world = World::new(layout, "exact", None, 6)?;
        for key in [TAG, "{elsewhere}"] {
            world.ask(0, &format!("SET {key}warm 1"))?;
        }
        let rules = Rules { pause_max: Duration::from_millis(400), ..Rules::default() };
        let load = world.load(&world.regions[0].repeat(3), rules);
        world.run.pass(4_000)?;
        world.finish(&[load])
    });
}

#[test]
fn an_exact_database_keeps_one_order_while_the_regions_are_reordered() {
    check(&LAYOUTS, |layout| {
        let mut world = World::new(layout, "exact", None, 4)?;
        let (load, mut names) = (world.load(&world.nodes(), patient()), NAMES[..layout.0.len()].to_vec());
        names.rotate_left(1);
        world.run.pass(1_000)?;
        // The command gives up waiting after 30 seconds, but the change continues.
        drop(world.ask(0, &format!("DYN.REGIONS {}", names.join(" "))));
        world.wait_until_stable()?;
        assert!(world.regions[1].contains(&world.run.preference_list(TAG)[0]));
        world.run.pass(1_000)?;
        world.finish(&[load])
    });
}

#[test]
fn a_region_is_destroyed_under_transactions_forgotten_and_added_again() {
    let [two, uneven, three, _] = LAYOUTS;
    let exact = [(uneven, 0), (two, 1), (three, 0), (three, 1), (three, 2)].map(|(of, doomed)| (of, doomed, "exact"));
    check(&[&exact[..], &[(uneven, 1, "regional"), (three, 0, "regional")]].concat(), |(layout, doomed, kind)| {
        let mut world = World::new(layout, kind, Some(doomed), 5)?;
        let (all, dead) = (world.nodes(), std::mem::take(&mut world.regions[doomed]));
        let survivor = world.nodes()[0];
        let keeps_all = kind == "exact" && (doomed > 0 || layout.0.len() > 2);
        let mut load = world.load(&all, Rules { excused: all.clone(), ..patient() });
        world.run.pass(2_000)?;
        dead.iter().for_each(|node| world.run.begin(&Fault::Down(*node, End::Crashed(0.0))));
        world.run.pass(5_000)?;
        world.ask(survivor, &format!("CLUSTER FORGET REGION {} FORCE", NAMES[doomed]))?;
        world.wait_until_stable()?;
        if !keeps_all {
            // The region has taken its last writes with it. The same keys must be usable again, from zero.
            load.stop(&mut world.run)?;
            world.ask(survivor, "DYN.STABLE 60000")?;
            world.ask(survivor, "FLUSHDB")?;
            load = world.load(&[survivor, survivor + 1], patient());
        }
        world.regions[doomed] = (all.len()..all.len() + dead.len()).collect();
        world.delay_links();
        world.regions[doomed].iter().for_each(|node| world.run.machines[*node].waits.set(false));
        world.wait_until_stable()?;
        world.finish(&[load])
    });
}

/// One of the local home nodes of most keys fails, or a link of it.
fn survives(seed: u64, failure: Failure, kind: &str, is_shared: bool) -> Result<Duration, String> {
    survives_with(seed, kind, is_shared, |run, nodes, random| inflict(run, failure, nodes, random))
}

/// `fail` gets the failing node, the other local home node, and then the remaining nodes.
fn survives_with(
    seed: u64,
    kind: &str,
    is_shared: bool,
    fail: impl FnOnce(&mut Run, &[usize], &mut StdRng) -> Result<(), String>,
) -> Result<Duration, String> {
    let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::new(LAYOUTS[1], kind, None, seed)?);
    let (mut nodes, region) = (world.run.preference_list(TAG), world.regions[0].clone());
    // The first region's voters come first.
    nodes.swap(1, 2);
    if !["exact", TWO_COPIES].contains(&kind) {
        nodes.swap(2, 4);
    }
    nodes.swap(0, usize::from(random.random_bool(0.5)));
    // If the other region writes the key too, a write that was forwarded to a failing node can end in doubt.
    let excused = if is_shared { world.nodes() } else { vec![nodes[0]] };
    let pause_max = Duration::from_secs(4);
    let rules = Rules {
        excused,
        pause_max,
        is_plain: ["regional", TWO_COPIES].contains(&kind),
        must_merge: is_shared,
        ..Rules::default()
    };
    let clients = if kind == "exact" { world.nodes() } else { region.repeat(3) };
    let mut loads = vec![world.load(&clients, rules.clone())];
    if is_shared {
        loads.push(world.load(&world.regions[1].clone(), Rules { excused: Vec::new(), ..rules }));
    }
    world.run.pass(random.random_range(1_000..1_200))?;
    fail(&mut world.run, &nodes, &mut random)?;
    world.run.pass(2_000)?;
    world.finish(&loads).map_err(|why| format!("with the nodes {nodes:?}:\n  {why}"))?;
    Ok(loads.iter().map(|load| load.longest_pause.get()).max().unwrap_or_default())
}

#[test]
fn one_fault_is_invisible_in_an_exact_database() {
    check_seeds(7, |seed, failure| survives(seed, failure, "exact", false));
}

#[test]
fn one_fault_is_invisible_for_the_keys_that_one_region_writes() {
    check_seeds(7, |seed, failure| survives(seed, failure, "regional", false));
    check_seeds(7, |seed, failure| survives(seed, failure, TWO_COPIES, false));
}

/// An overloaded first home regains its leases between its pauses, although writes that it has refused run elsewhere.
#[test]
fn a_write_that_skips_an_overloaded_first_home_repeats_no_reply() {
    check(&Vec::from_iter((52..=101).step_by(7)), |seed| {
        survives(seed, Failure::Overload, "regional", false).map(drop)
    });
}

/// The returning node reaches the distant voter before its neighbour, which still takes it for lost.
#[test]
fn a_node_that_reconnects_link_by_link_repeats_no_reply() {
    let reconnect = |run: &mut Run, nodes: &[usize], random: &mut StdRng| {
        let (victim, neighbour, voter) = (nodes[0], nodes[1], nodes[2]);
        let is_lost_at = |run: &Run, observer: usize| {
            let view = run.machines[observer].latest_node().expect("the node is running").view();
            view.nodes.iter().any(|node| node.host == name(victim) && node.standing().is_lost())
        };
        let cuts = Vec::from_iter(nodes[1..].iter().map(|other| Fault::CutOneWay(victim, *other)));
        cuts.iter().for_each(|cut| run.begin(cut));
        run.pass(3_000)?;
        assert!(is_lost_at(run, voter), "the cut went unnoticed");
        cuts[1..].iter().for_each(|cut| run.end(cut));
        let has_returned = run.wait(3_000, |run| !is_lost_at(run, voter))?;
        assert!(has_returned && is_lost_at(run, neighbour), "the node has not reached the distant voter first");
        run.pass(random.random_range(100..400))?;
        run.end(&cuts[0]);
        Ok(())
    };
    check(&[0, 1], |seed| survives_with(seed, TWO_COPIES, false, reconnect).map(drop));
}

#[test]
fn one_fault_keeps_the_order_of_the_keys_that_both_regions_write() {
    check_seeds(7, |seed, failure| survives(seed, failure, "regional", true));
    check_seeds(7, |seed, failure| survives(seed, failure, TWO_COPIES, true));
}
