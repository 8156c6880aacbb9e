//! Counts the sequential round trips between nodes that plain commands take. Simulated time makes the counts exact.

use crate::faults::Fault;
use crate::harness::resp::Value;
use crate::histories::{run_history, with_defaults};
use crate::run::Run;
use dynamis::util::simulated::HAS_REAL_FRAMES;

/// The round trip between any two nodes. A client's own latency is well below it.
pub const ROUND_TRIP_MS: u64 = 60;

/// Starts a cluster with default settings and equally long links, in which every node has recently written.
pub fn cluster(nodes: usize) -> Result<Run, String> {
    HAS_REAL_FRAMES.set(true);
    let mut run = with_defaults(nodes)?;
    for a in 0..nodes {
        (0..a).for_each(|b| run.begin(&Fault::Slow(a, b, ROUND_TRIP_MS / 2)));
    }
    // Leases are too short for these links until the nodes have measured them.
    let has_measured = |run: &Run, node: usize| {
        let view = run.machines[node].node.borrow().as_ref().expect("the node is running").view();
        view.nodes
            .iter()
            .filter_map(|peer| peer.link.as_ref())
            .all(|link| link.round_trip().as_millis() as u64 > ROUND_TRIP_MS / 2)
    };
    assert!(run.wait(60_000, |run| (0..nodes).all(|node| has_measured(run, node)))?);
    let writes: Vec<String> = (0..40).map(|key| format!("SET warm{key} v")).collect();
    (0..nodes).try_for_each(|node| count(&mut run, node, &writes).map(drop))?;
    Ok(run)
}

/// Splits each line into the arguments of a command.
pub fn commands(lines: &[impl AsRef<str>]) -> Vec<Vec<String>> {
    lines.iter().map(|line| line.as_ref().split(' ').map(str::to_owned).collect()).collect()
}

/// Sends a pipeline, and returns its round trips and its last reply. Afterwards all replicas are idle again.
pub fn count(run: &mut Run, node: usize, lines: &[impl AsRef<str>]) -> Result<(u64, Value), String> {
    let (awaited, mut round_trips) = (run.send_all(node, commands(lines)), 0);
    while !run.wait(ROUND_TRIP_MS, |_| awaited.borrow().is_some())? && round_trips < 1_000 {
        round_trips += 1;
    }
    run.pass(2 * ROUND_TRIP_MS)?;
    match run.reply(&awaited)? {
        Value::Error(line) => Err(format!("{} failed at n{node}: {line}", lines[0].as_ref())),
        reply => Ok((round_trips, reply)),
    }
}

/// Checks a pipeline's round trips at the first home of `key`, at another home node, and at the last node of the key's
/// preference list. Returns the last reply.
pub fn check(
    run: &mut Run,
    key: &str,
    lines: &[impl AsRef<str>],
    (at_first_home, at_other_home, elsewhere): (u64, u64, u64),
) -> Result<Value, String> {
    let (nodes, mut last) = (run.preference_list(key), Value::Nil);
    let at_last_node = if nodes.len() > 3 { elsewhere } else { at_other_home };
    for (place, expected) in [(0, at_first_home), (1, at_other_home), (nodes.len() - 1, at_last_node)] {
        let (counted, reply) = count(run, nodes[place], lines)?;
        if counted != expected {
            return Err(format!(
                "{} took {counted} round trips instead of {expected} at place {place}",
                lines[0].as_ref()
            ));
        }
        last = reply;
    }
    Ok(last)
}

fn check_single_commands(nodes: usize) -> Result<(), String> {
    let mut run = cluster(nodes)?;
    let paged = format!("RPUSH paged{}", " element".repeat(20));
    count(&mut run, 0, &[paged])?;
    let strings = ["SET s v", "APPEND s v", "EXPIRE s 100", "INCR n"];
    for line in strings.into_iter().chain(["HSET h f v", "LPUSH l v", "LPOP l", "LPUSH paged v", "LPOP paged"]) {
        check(&mut run, line.split(' ').nth(1).expect("a key"), &[line], (1, 1, 2))?;
    }
    check(&mut run, "s", &["SET s v", "DEL s"], (1, 1, 2))?;
    // A write that changes nothing is not logged, so its origin has to wait for the reply.
    check(&mut run, "s", &["DEL s"], (1, 2, 2))?;
    assert_eq!(check(&mut run, "n", &["GET n"], (1, 1, 1))?.text(), "3");
    Ok(())
}

#[test]
fn plain_write_takes_one_round_trip_at_its_home_nodes() {
    run_history(|| check_single_commands(3), None).unwrap();
    run_history(|| check_single_commands(5), None).unwrap();
}

#[test]
fn pipeline_takes_a_constant_number_of_round_trips() {
    let history = || {
        let mut run = cluster(5)?;
        let pipeline = |mix: &[&str], keys: usize| -> Vec<String> {
            (0..100).map(|at| mix[at % mix.len()].replace('#', &format!("k{}", at % keys))).collect()
        };
        let mix = [
            "DEL #",
            "LPUSH # v",
            "LLEN #",
            "SET # 1",
            "INCR #",
            "GET #",
            "EXPIRE # 99",
            "TTL #",
            "APPEND # 0",
            "INCR #",
        ];
        assert_eq!(check(&mut run, "k0", &pipeline(&mix, 1), (1, 1, 2))?, Value::Integer(21));
        // Writes of several keys are one transaction. It is forwarded, takes its locks, may need other nodes' copies, and is voted on.
        for mix in [&["SET # v", "GET #", "INCR #", "HSET # f v", "DEL #"][..], &["SET data:# v", "LPUSH jobs:# v"]] {
            for node in 0..5 {
                let (counted, _) = count(&mut run, node, &pipeline(mix, 100))?;
                assert!(counted <= 5, "{mix:?} took {counted} round trips at n{node}");
            }
        }
        Ok(())
    };
    run_history(history, None).unwrap();
}

/// Many libraries send the requests of all their threads through one connection.
#[test]
fn messages_and_tracking_do_not_split_a_pipeline() {
    let history = || {
        let mut run = cluster(3)?;
        let tracking = "CLIENT TRACKING ON OPTIN";
        for (first, each, most) in [
            ("PING", "SET a# v;PUBLISH changed #", 4),
            (tracking, "CLIENT CACHING YES;MULTI;PTTL a#;GET a#;EXEC", 6),
            (tracking, "CLIENT CACHING YES;GET a#", 4),
            (tracking, "INCR n;GET n", 4),
            (tracking, "EVAL return(redis.call('INCR',KEYS[1])) 1 b#", 6),
        ] {
            let rest = (0..20).flat_map(|at| each.split(';').map(move |line| line.replace('#', &at.to_string())));
            let (counted, _) = count(&mut run, 0, &[first.to_owned()].into_iter().chain(rest).collect::<Vec<_>>())?;
            assert!(counted <= most, "{each} took {counted} round trips");
        }
        Ok(())
    };
    run_history(history, None).unwrap();
}

#[test]
fn refused_sequence_runs_once_after_the_repair() {
    let history = || {
        let mut run = with_defaults(3)?;
        let homes = run.preference_list("k");
        run.begin(&Fault::Cut(homes[0], homes[1]));
        run.pass(4_000)?;
        run.ask(homes[1], &["SET", "k", "4"])?;
        let (_, last) = count(&mut run, homes[0], &["INCR k", "GET k", "APPEND k 0", "INCR k"])?;
        assert_eq!(last, Value::Integer(51));
        Ok(())
    };
    run_history(history, None).unwrap();
}

#[test]
fn clients_of_one_key_share_round_trips() {
    let history = || {
        let mut run = cluster(5)?;
        let mut replies = Vec::new();
        for client in 0..30 {
            replies.push(run.send(client % 5, &["INCR", "hot"]));
            run.pass(ROUND_TRIP_MS / 30)?;
        }
        assert!(run.wait(4 * ROUND_TRIP_MS, |_| replies.iter().all(|reply| reply.borrow().is_some()))?);
        assert!((1..=30).all(|number| replies.iter().any(|reply| *reply.borrow() == Some(Value::Integer(number)))));
        Ok(())
    };
    run_history(history, None).unwrap();
}
