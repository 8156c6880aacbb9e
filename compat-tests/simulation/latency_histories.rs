//! Scripted histories with slow nodes and long links. Simulated time is exact, so they can assert durations.

use crate::connection::{Connection, split};
use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::histories::{History, run_history, three, with_defaults};
use crate::machine::{PORT, name};
use crate::run::Run;
use dynamis::coordinator::Coordinator;
use dynamis::domain::fault_injection::Mutation;
use dynamis::domain::key::StorageKey;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[(Mutation::LeaseRenewedWithoutReply, an_idle_first_home_is_taken_over)];

/// The longest time that a new client's connection, request and reply spend in the network.
const CLIENT_MS_MAX: u64 = 32;

fn check(history: History) {
    assert_eq!(run_history(history, None), Ok(()));
}

fn node(run: &Run, node: usize) -> Arc<Coordinator> {
    run.machines[node].node.borrow().clone().expect("the node is running")
}

fn others(run: &Run, node: usize) -> Vec<usize> {
    (0..run.machines.len()).filter(|other| *other != node).collect()
}

/// Sets the round-trip time of all links of these nodes.
fn set_round_trip(run: &mut Run, nodes: &[usize], ms: u64) {
    for node in nodes {
        others(run, *node).into_iter().for_each(|other| run.begin(&Fault::Slow(*node, other, ms / 2)));
    }
}

fn cluster(nodes: usize, round_trip_ms: u64) -> Result<Run, String> {
    let mut run = with_defaults(nodes)?;
    set_round_trip(&mut run, &Vec::from_iter(0..nodes), round_trip_ms);
    run.ask(0, &["SET", "k", "0"])?;
    run.pass(2_000)?;
    Ok(run)
}

/// Runs a command, which must succeed, and returns how many milliseconds it took.
fn time(run: &mut Run, node: usize, command: &[&str]) -> Result<u64, String> {
    let reply = run.send(node, command);
    for ms in 0..60_000 {
        match reply.take() {
            Some(Value::Error(error)) => return Err(error),
            Some(_) => return Ok(ms),
            None => run.pass(1)?,
        }
    }
    Err(format!("{} got no reply", command[0]))
}

fn stepped_back(run: &Run) -> Vec<usize> {
    (0..run.machines.len()).filter(|at| node(run, *at).first_homes.has_stepped_back()).collect()
}

/// The state that the clients of [`keep_appending`] share.
#[derive(Default)]
struct Appends {
    /// The length of the value after each append.
    lengths: RefCell<Vec<i64>>,
    should_stop: Cell<bool>,
}

/// Appends to `k`, alternating between plain commands and transactions.
async fn keep_appending(node: usize, appends: Rc<Appends>) -> turmoil::Result {
    let mut connection = Connection::open((name(node), PORT)).await?;
    let transaction: [Vec<String>; 3] =
        ["MULTI", "APPEND k x", "EXEC"].map(|line| line.split(' ').map(String::from).collect());
    while !appends.should_stop.get() {
        let plain = connection.ask(&transaction[1]).await?;
        let isolated = connection.ask_all(&transaction).await?;
        appends.lengths.borrow_mut().extend([plain.integer(), isolated.items()[0].integer()]);
    }
    Ok(())
}

/// Writes `k` through every node until exactly these nodes have stepped back, and checks that the writes had one order.
fn write_until_stepped_back(run: &mut Run, expected: &[usize], ms_max: u64) -> Result<(), String> {
    let (before, appends) = (run.ask(0, &["STRLEN", "k"])?.integer(), Rc::new(Appends::default()));
    (0..run.machines.len()).for_each(|at| run.spawn_client(keep_appending(at, appends.clone())));
    run.wait(ms_max, |run| stepped_back(run) == expected)?;
    assert_eq!(stepped_back(run), expected);
    run.pass(1_000)?;
    appends.should_stop.set(true);
    assert!(run.wait(10_000, |_| Rc::strong_count(&appends) == 1)?, "the clients did not stop");
    let mut lengths = appends.lengths.take();
    lengths.sort_unstable();
    assert_eq!(lengths, Vec::from_iter(before + 1..=run.ask(0, &["STRLEN", "k"])?.integer()));
    Ok(())
}

/// The second home node stops responding to the first home node's lease renewals, and takes over.
fn an_idle_first_home_is_taken_over() -> Result<(), String> {
    let mut run = three(&[("request-timeout-ms", "10000")])?;
    let homes = run.preference_list("k");
    run.ask(homes[0], &["INCR", "k"])?;
    run.pass(2_000)?;
    let hold = Fault::Hold(homes[0], homes[1]);
    run.begin(&hold);
    // Like a node that is paused, the first home does not conclude that its peer has failed.
    node(&run, homes[0]).first_homes.set_timeout_ms(60_000);
    run.pass(400)?;
    // This key has the same home nodes. With `k` itself, the third node would refuse the first home's outdated draft.
    run.ask(homes[1], &["INCR", "{k}other"])?;
    let reply = run.send(homes[0], &["INCR", "k"]);
    if run.wait(400, |_| reply.borrow().is_some())? {
        return Err("two nodes acted as the first home".to_owned());
    }
    run.end(&hold);
    match run.reply(&reply)? {
        Value::Integer(2) => Ok(()),
        reply => Err(format!("the second increment returned {reply:?}")),
    }
}

#[test]
fn a_write_after_a_pause_waits_for_leases_only_until_the_pauses_recur() {
    check(|| {
        let mut run = cluster(3, 100)?;
        for at in 0..3 {
            run.ask(at, &["INCR", "k"])?;
            let busy = time(&mut run, at, &["INCR", "k"])?;
            for extra_ms in [200, 200, 0] {
                run.pass(5_000)?;
                let idle = time(&mut run, at, &["INCR", "k"])?;
                assert!(idle <= busy + extra_ms + CLIENT_MS_MAX, "{idle} ms instead of {busy} ms");
            }
        }
        Ok(())
    });
}

#[test]
fn a_distant_first_home_steps_back_and_returns_without_losing_a_write() {
    check(|| {
        let mut run = cluster(5, 4)?;
        let far = run.preference_list("k")[0];
        set_round_trip(&mut run, &[far], 80);
        write_until_stepped_back(&mut run, &[far], 9_000)?;
        for at in others(&run, far) {
            let ms = time(&mut run, at, &["SET", "k", "0"])?;
            assert!(ms < 80, "a write through n{at} took {ms} ms");
        }
        set_round_trip(&mut run, &[far], 4);
        run.pass(25_000)?;
        assert_eq!(stepped_back(&run), [far]);
        write_until_stepped_back(&mut run, &[], 7_000)?;
        assert!((0..5).all(|at| node(&run, at).first_homes.takeovers.load(Ordering::Relaxed) == 0));
        Ok(())
    });
}

/// Keeps the leases of all nodes in use, because only their probes find a slow node.
fn keep_writing(run: &mut Run) {
    let nodes = run.machines.len();
    run.spawn_client(async move {
        let (writes, mut connections) =
            (Vec::from_iter((0..12).map(|key| split(&format!("SET busy{key} v")))), Vec::new());
        for node in 0..nodes {
            connections.push(Connection::open((name(node), PORT)).await?);
        }
        loop {
            for connection in &mut connections {
                connection.ask_all(&writes).await?;
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        }
    });
}

#[test]
fn a_node_that_is_silent_for_a_quarter_of_the_time_steps_back() {
    check(|| {
        let mut run = cluster(5, 2)?;
        keep_writing(&mut run);
        let holds: Vec<Fault> = others(&run, 3).into_iter().map(|other| Fault::Hold(3, other)).collect();
        for _ in 0..50 {
            holds.iter().for_each(|hold| run.begin(hold));
            run.pass(50)?;
            holds.iter().for_each(|hold| run.end(hold));
            run.pass(150)?;
        }
        assert_eq!(stepped_back(&run), [3]);
        Ok(())
    });
}

#[test]
fn a_majority_never_steps_back() {
    check(|| {
        let mut run = cluster(5, 2)?;
        keep_writing(&mut run);
        set_round_trip(&mut run, &[0, 1], 80);
        run.pass(10_000)?;
        assert_eq!(stepped_back(&run), [0, 1]);
        set_round_trip(&mut run, &[0, 1], 2);
        set_round_trip(&mut run, &[2], 80);
        assert!(!run.wait(12_000, |run| stepped_back(run).len() > 2)?);
        Ok(())
    });
}

#[test]
fn no_write_waits_for_a_timeout_while_a_node_joins() {
    check(|| {
        let plan = Plan { nodes: 5, newcomers: 1, sloppy: true, doubled: 0, faults: Vec::new(), ..Plan::draw(0) };
        let mut run = Run::new(plan)?;
        set_round_trip(&mut run, &[0, 1, 2, 3, 4], 2);
        run.pass(3_000)?;
        let (version, latencies_ms) = (node(&run, 0).view().version, Rc::new(RefCell::new(Vec::<u128>::new())));
        let recorded = latencies_ms.clone();
        run.spawn_client(async move {
            let mut connection = Connection::open((name(0), PORT)).await?;
            for key in (0..32).cycle() {
                let sent = tokio::time::Instant::now();
                let reply = connection.ask(&["INCR".to_owned(), format!("k{key}")]).await?;
                assert!(!reply.is_error(), "{reply:?}");
                recorded.borrow_mut().push(sent.elapsed().as_millis());
            }
            Ok(())
        });
        // A node joins an empty cluster without a ring change.
        run.pass(200)?;
        run.machines[5].waits.set(false);
        let has_joined = |run: &Run| node(run, 0).view().version > version && node(run, 0).view().other.is_none();
        assert!(run.wait(30_000, has_joined)?);
        run.pass(1_000)?;
        assert!(latencies_ms.borrow().iter().max().is_some_and(|ms| *ms < 80), "{latencies_ms:?}");
        Ok(())
    });
}

#[test]
fn the_window_for_a_large_value_grows_on_a_long_link() {
    check(|| {
        let mut run = cluster(3, 150)?;
        let first = run.preference_list("k")[0];
        // The smallest window would need 64 round trips.
        let value = "v".repeat(256 * dynamis::peer::chunks::chunk_bytes());
        let ms = time(&mut run, first, &["SET", "k", &value])?;
        assert!(ms < 12 * 150, "{ms} ms");
        Ok(())
    });
}

#[test]
fn anti_entropy_overlaps_its_round_trips_on_a_long_link() {
    check(|| {
        let mut run = three(&[])?;
        let (down, names) = (Fault::Down(2, End::Stopped), Vec::from_iter((0..4_000).map(|key| format!("k{key}"))));
        run.begin(&down);
        run.pass(3_000)?;
        let written = run.send_all(0, names.iter().map(|name| vec!["SET".into(), name.clone(), "v".into()]).collect());
        run.reply(&written)?;
        run.end(&down);
        set_round_trip(&mut run, &[2], 80);
        let count = |run: &Run| {
            let keys = names.iter().step_by(40).map(|name| StorageKey::new(0, name.as_bytes()).expect("a short name"));
            keys.filter(|key| node(run, 2).local(key).is_ok_and(|copy| !copy.is_empty())).count()
        };
        assert!(run.wait(20_000, |run| run.machines[2].is_up() && count(run) > 0)?);
        // One step at a time would need more than 30 round trips for the 16 batches of keys and their listings.
        run.pass(20 * 80)?;
        assert_eq!(count(&run), 100);
        Ok(())
    });
}

#[test]
fn nodes_that_send_each_other_large_values_slowly_are_not_marked_as_down() {
    check(|| {
        let mut run = cluster(3, 10)?;
        for at in 0..3 {
            let key = (0..).map(|number| format!("k{number}")).find(|key| run.preference_list(key)[0] == at);
            run.send(at, &["SETRANGE", &key.expect("a key"), "2000000", "v"]);
        }
        run.pass(8_000)?;
        assert_eq!([0, 1, 2].map(|at| node(&run, at).membership().stats().downs), [0; 3]);
        Ok(())
    });
}
