//! Databases of the kind `local`, in which each region runs its own transactions.

use super::collecting::collects_every_count;
use super::{Layout, TAG, World, check, patient};
use crate::connection::Connection;
use crate::counter_load::{Load, Rules};
use crate::faults::{End, Fault};
use crate::harness::resp::Value;
use crate::histories::History;
use crate::machine::{PORT, name};
use crate::one_fault::{Failure, check_seeds, inflict};
use crate::round_trips::commands;
use dynamis::domain::fault_injection::Mutation;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// The link is so long that even a contended local transaction takes less than one round trip.
const FAR: Layout = (&[3, 2], 400);
const LOCAL_MAX: Duration = Duration::from_millis(350);

pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::RegionsShareActor, || runs_through_a_cut(FAR)),
    (Mutation::StreamsStayLocal, || orders_a_stream((&[3, 2], 70))),
    (Mutation::RemovalDiscardsUnseen, || collects_every_count(0)),
    (Mutation::SparesShareLocks, serves_beside_a_region_that_needs_its_spare),
    (Mutation::RelaysNotAwaited, orders_messages_without_waiting_for_a_distant_subscriber),
];

impl World {
    /// Starts a load in each region. They share their keys, of which the hash is large enough to be sent as changes.
    fn load_each_region(&mut self, rules: Rules) -> Result<Vec<Rc<Load>>, String> {
        let fields: String = (0..200).map(|field| format!(" {field} {field:060}")).collect();
        self.ask(0, &format!("HSET {TAG}hash{fields}"))?;
        self.run.pass(self.round_trip_ms)?;
        let rules = Rules { must_merge: true, ..rules };
        Ok(self.regions.clone().iter().map(|nodes| self.load(&nodes.repeat(2), rules.clone())).collect())
    }

    fn cut_second_region(&mut self, ms: u64) -> Result<(), String> {
        let cut = Fault::Split(self.regions[1].clone());
        self.run.pass(2_000)?;
        self.run.begin(&cut);
        self.run.pass(ms)?;
        self.run.end(&cut);
        self.run.pass(3_000)
    }
}

fn runs_through_a_cut(layout: Layout) -> Result<(), String> {
    let mut world = World::new(layout, "local", None, 1)?;
    let loads = world.load_each_region(Rules { pause_max: LOCAL_MAX, ..Rules::default() })?;
    world.cut_second_region(5_000)?;
    world.finish(&loads)
}

#[test]
fn transactions_stay_local_and_ordered_through_a_cut_and_merge_afterwards() {
    check(&[(&[4, 3][..], 400), (&[2, 2], 400), (&[2, 2, 2], 400)], runs_through_a_cut);
}

/// The second region has lost one of its two nodes, and then loses its link while it holds locks in the first.
fn serves_beside_a_region_that_needs_its_spare() -> Result<(), String> {
    let mut world = World::new((&[2, 2], 400), "local", None, 6)?;
    let (healthy, degraded) = (world.regions[0].clone(), world.regions[1].clone());
    let down = Fault::Down(degraded[1], End::Crashed(0.0));
    world.run.begin(&down);
    world.run.pass(4_000)?;
    let loads = [
        world.load(&healthy.repeat(2), Rules { pause_max: LOCAL_MAX, must_merge: true, ..Rules::default() }),
        world.load(&[degraded[0]; 3], Rules { excused: degraded, must_merge: true, ..patient() }),
    ];
    world.run.pass(3_000)?;
    world.cut_second_region(5_000)?;
    world.run.end(&down);
    world.run.pass(3_000)?;
    world.finish(&loads)
}

/// Each node of the first region publishes the numbers that it draws, while one of their links after another is slow.
fn orders_messages_without_waiting_for_a_distant_subscriber() -> Result<(), String> {
    const ROUNDS: usize = 30;
    let mut world = World::new(FAR, "local", None, 7)?;
    let (received, times) = (Rc::new(RefCell::new(Vec::new())), Rc::new(RefCell::new(Vec::new())));
    let (subscriber, numbers) = (world.regions[1][0], received.clone());
    world.run.spawn_client(async move {
        let mut connection = Connection::open((name(subscriber), PORT)).await?;
        connection.run("SUBSCRIBE numbers").await?;
        loop {
            let message = connection.receive().await?;
            numbers.borrow_mut().push(message.items()[2].text().parse::<usize>()?);
        }
    });
    world.run.pass(2_000)?;
    for node in world.regions[0].clone() {
        let times = times.clone();
        world.run.spawn_client(async move {
            let mut connection = Connection::open((name(node), PORT)).await?;
            // `SELECT` keeps an `EXEC` on its client's node.
            let script = "EVAL redis.call('PUBLISH','numbers',redis.call('INCR',KEYS[1])) 1 number";
            for _ in 0..ROUNDS {
                let sent = tokio::time::Instant::now();
                connection.ask_all(&commands(&["MULTI", "SELECT 0", script, "EXEC"])).await?;
                times.borrow_mut().push(sent.elapsed());
            }
            Ok(())
        });
    }
    for (a, b) in [(0, 1), (1, 2), (0, 2)].into_iter().cycle().take(60) {
        world.run.begin(&Fault::Slow(a, b, 25));
        world.run.wait(300, |_| received.borrow().len() == 3 * ROUNDS)?;
        world.run.begin(&Fault::Slow(a, b, 1));
    }
    let (received, slowest) = (received.take(), times.take().into_iter().max().unwrap_or_default());
    match received.iter().copied().eq(1..=3 * ROUNDS) && slowest < Duration::from_millis(world.round_trip_ms) {
        true => Ok(()),
        false => Err(format!("the slowest write took {slowest:?}, and the subscriber received {received:?}")),
    }
}

#[test]
fn a_local_transaction_does_not_share_the_rounds_of_a_global_one() {
    check(&[FAR], |layout| {
        let mut world = World::new(layout, "local", None, 5)?;
        // Database 1 has no kind, so its majority is in the first region. `SELECT` keeps an `EXEC` on its client's node.
        let mut send = |database: u8, key: u8| {
            let (select, write) = (format!("SELECT {database}"), format!("INCR {database}:{key}"));
            world.run.send_all(world.regions[1][0], commands(&["MULTI", &select, &write, "EXEC"]))
        };
        let replies: Vec<_> = (0..20).map(|key| (send(1, key), send(0, key))).collect();
        world.run.pass(LOCAL_MAX.as_millis() as u64)?;
        assert!(replies.iter().all(|(global, local)| global.borrow().is_none() && local.borrow().is_some()));
        Ok(())
    });
}

/// The second region's clients get errors during the cut, but must not leave the first region's keys locked.
fn orders_a_stream(layout: Layout) -> Result<(), String> {
    let mut world = World::new(layout, "local", None, 2)?;
    let loads = world.load_each_region(Rules { has_stream: true, excused: world.regions[1].clone(), ..patient() })?;
    world.cut_second_region(7_000)?;
    world.finish(&loads)
}

#[test]
fn a_stream_has_one_order_and_the_first_region_keeps_it_in_a_cut() {
    check(&[(&[3, 3][..], 70), (&[2, 2], 70)], orders_a_stream);
}

#[test]
fn the_kind_changes_under_load() {
    check(&[(&[3, 2][..], 70), (&[2, 2], 70)], |layout| {
        let mut world = World::new(layout, "regional", None, 3)?;
        let loads = world.load_each_region(Rules { has_stream: true, ..patient() })?;
        for kind in ["local", "regional", "local", "exact", "local"] {
            world.run.pass(1_000)?;
            // The command gives up waiting after 30 seconds, but the change continues.
            drop(world.ask(0, &format!("DYN.DATABASE 0 KIND {kind}")));
            world.wait_until_stable()?;
        }
        world.finish(&loads)
    });
}

/// A home node in the second region fails, while both regions write the same keys.
fn survives(seed: u64, failure: Failure, layout: Layout, is_cut: bool) -> Result<Duration, String> {
    let (mut random, mut world) = (StdRng::seed_from_u64(seed), World::new(layout, "local", None, seed)?);
    let mut nodes = world.run.preference_list(TAG);
    nodes.sort_by_key(|node| !world.regions[1].contains(node));
    nodes.swap(0, usize::from(random.random_bool(0.3)));
    let rules = Rules { excused: vec![nodes[0]], pause_max: Duration::from_secs(6), ..Rules::default() };
    let (loads, cut) = (world.load_each_region(rules)?, Fault::Split(world.regions[1].clone()));
    world.run.pass(random.random_range(1_000..1_200))?;
    if is_cut {
        // With an even seed, the node fails before the others have noticed the cut.
        world.run.begin(&cut);
        world.run.pass(if seed.is_multiple_of(2) { 100 } else { 4_000 })?;
        nodes.truncate(3);
    }
    inflict(&mut world.run, failure, &nodes, &mut random)?;
    world.run.pass(2_000)?;
    world.run.end(&cut);
    world.finish(&loads).map_err(|why| format!("with the nodes {nodes:?}:\n  {why}"))?;
    Ok(loads.iter().map(|load| load.longest_pause.get()).max().unwrap_or_default())
}

#[test]
fn one_fault_is_invisible_in_a_region_of_two_nodes() {
    check_seeds(7, |seed, failure| survives(seed, failure, (&[3, 2], 70), false));
}

/// A draft stays in doubt while its node cannot send. If its only voter then refuses it, the spare voter has to decide.
#[test]
fn a_draft_in_doubt_frees_its_keys_soon_after_a_one_way_fault() {
    check(&Vec::from_iter((25..=116).step_by(7)), |seed| {
        let pause = survives(seed, Failure::NoSending, (&[3, 2], 70), false)?;
        if pause.as_millis() < 1_800 { Ok(()) } else { Err(format!("a request took {pause:?}")) }
    });
}

#[test]
fn one_fault_is_invisible_in_a_region_of_three_nodes_that_is_cut_off() {
    check_seeds(7, |seed, failure| survives(seed, failure, (&[2, 3], 70), true));
}

#[test]
fn wait_counts_other_regions_only_once_they_have_the_transaction() {
    check(&[FAR], |layout| {
        let mut world = World::new(layout, "local", None, 4)?;
        let replicas = |world: &mut World, key: &str, wait: &str| {
            let pipeline = [format!("SET {key} 1 NX"), wait.to_owned()];
            let awaited = world.run.send_all(0, commands(&pipeline));
            world.run.reply(&awaited)
        };
        assert_eq!(replicas(&mut world, "a", "WAIT 4 100")?, Value::Integer(1));
        assert_eq!(replicas(&mut world, "b", "WAIT 4 2000")?, Value::Integer(4));
        world.regions[1].iter().for_each(|node| world.run.begin(&Fault::Down(*node, End::Crashed(0.0))));
        assert_eq!(replicas(&mut world, "c", "WAIT 4 3000")?, Value::Integer(2));
        Ok(())
    });
}
