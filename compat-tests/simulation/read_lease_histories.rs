//! Scripted histories of read leases: what they save, what a failure costs, and the rules that only their driver upholds.

use crate::faults::{End, Fault, Plan};
use crate::harness::resp::Value;
use crate::histories::{History, run_history, three, with_defaults};
use crate::moves::Move;
use crate::round_trips::{self, count};
use crate::run::Run;
use dynamis::domain::fault_injection::Mutation;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::HoldersNotAwaited, || a_holder_misses(&["SET", "k", "new"])),
    (Mutation::TransactionKeepsTrust, || a_holder_misses(SCRIPT)),
    (Mutation::LockedLeafCompared, a_holder_compares_while_a_transaction_waits_for_another),
    (Mutation::LeaseIgnoresExpiry, a_holder_misses_a_renewal),
];

const SCRIPT: &[&str] = &["EVAL", "return redis.call('SET', KEYS[1], 'new')", "1", "k"];

fn info(run: &mut Run, node: usize, name: &str) -> Result<u64, String> {
    let text = run.ask(node, &["INFO", "everything"])?.text();
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.parse().ok());
    value.ok_or_else(|| format!("INFO has no {name}"))
}

/// Reads at these nodes until each has answered by itself, and has had the time to compare all its leaves.
fn become_holders(run: &mut Run, nodes: &[usize]) -> Result<(), String> {
    for _ in 0..60 {
        nodes.iter().try_for_each(|node| run.ask(*node, &["GET", "other"]).map(drop))?;
        run.pass(500)?;
        if nodes.iter().all(|node| info(run, *node, "lease_held") == Ok(1)) {
            nodes.iter().try_for_each(|node| run.ask(*node, &["GET", "other"]).map(drop))?;
            return run.pass(1_500);
        }
    }
    Err("a node got no lease".to_owned())
}

/// Three holders that trust `k`, with 2 ms between them. Also returns the key's home nodes in order.
fn three_holders() -> Result<(Run, [usize; 3]), String> {
    let mut run = with_defaults(3)?;
    [(0, 1), (0, 2), (1, 2)].into_iter().for_each(|(a, b)| run.begin(&Fault::Slow(a, b, 1)));
    run.set_option("0", "READS", "leased")?;
    become_holders(&mut run, &[0, 1, 2])?;
    run.ask(0, &["SET", "k", "old"])?;
    run.pass(200)?;
    let homes = run.preference_list("k");
    Ok((run, [homes[0], homes[1], homes[2]]))
}

/// Reads `k` at a node whose links are held. They are released 30 ms later, so that a quorum read can succeed.
fn read_behind(run: &mut Run, node: usize, holds: &[Fault]) -> Result<Value, String> {
    let read = run.send(node, &["GET", "k"]);
    run.pass(30)?;
    holds.iter().for_each(|hold| run.end(hold));
    run.reply(&read)
}

fn expect(read: Value, expected: &str) -> Result<(), String> {
    if read == Value::Bulk(expected.into()) {
        Ok(())
    } else {
        Err(format!("a holder read {read:?} instead of {expected}"))
    }
}

fn a_holder_misses(write: &[&str]) -> Result<(), String> {
    let (mut run, [first, second, holder]) = three_holders()?;
    let holds = [Fault::Hold(first, holder), Fault::Hold(second, holder)];
    holds.iter().for_each(|hold| run.begin(hold));
    run.ask(first, write)?;
    expect(read_behind(&mut run, holder, &holds)?, "new")
}

fn a_holder_compares_while_a_transaction_waits_for_another() -> Result<(), String> {
    let (mut run, [first, second, holder]) = three_holders()?;
    run.begin(&Fault::Hold(first, second));
    let write = run.send(first, SCRIPT);
    run.pass(65)?;
    let holds = [Fault::Hold(first, holder), Fault::Hold(second, holder)];
    holds.iter().for_each(|hold| run.begin(hold));
    run.end(&Fault::Hold(first, second));
    run.reply(&write)?;
    expect(read_behind(&mut run, holder, &holds)?, "new")
}

fn a_holder_misses_a_renewal() -> Result<(), String> {
    let (mut run, [first, second, holder]) = three_holders()?;
    let at_ms = run.now().as_millis() as u64 + 500;
    run.ask(first, &["PEXPIREAT", "k", &(crate::clock::EPOCH_S * 1000 + at_ms).to_string()])?;
    run.pass(at_ms - 40 - run.now().as_millis() as u64)?;
    let holds = [Fault::Hold(first, holder), Fault::Hold(second, holder)];
    holds.iter().for_each(|hold| run.begin(hold));
    let renewal = run.send(first, &["PERSIST", "k"]);
    run.pass(40)?;
    let read = read_behind(&mut run, holder, &holds)?;
    if run.reply(&renewal)? == Value::Integer(1) { expect(read, "old") } else { Ok(()) }
}

#[test]
fn a_home_node_reads_without_a_round_trip_and_a_write_takes_one_more() {
    fn history(nodes: usize) -> Result<(), String> {
        let mut run = round_trips::cluster(nodes)?;
        run.set_option("0", "READS", "leased")?;
        let members = Vec::from_iter((0..1_000).map(|number| format!("member{number}"))).join(" ");
        let writes = ["SET {k}s v EX 600", "HSET {k}h f v", "RPUSH {k}l a", "ZADD {k}z 1 a", "XADD {k}x 1-1 f v"];
        count(&mut run, 0, &[&writes[..], &["JSON.SET {k}j $ 1", &format!("SADD {{k}}paged {members}")]].concat())?;
        let (all, homes) = (Vec::from_iter(0..nodes), run.preference_list("k"));
        let singles =
            ["GET {k}s", "GET {k}none", "TTL {k}s", "HGETALL {k}h", "LLEN {k}l", "ZSCORE {k}z a", "XLEN {k}x"];
        for read in [&singles[..], &["JSON.GET {k}j", "SCARD {k}paged", "TYPE {k}h"]].concat() {
            become_holders(&mut run, &all)?;
            round_trips::check(&mut run, "k", &[read], (0, 0, 1))?;
        }
        let script = ["EVAL_RO return(redis.call('GET',KEYS[1])) 1 {k}s"];
        for reads in [&["MGET {k}s {k}none"][..], &["MULTI", "GET {k}s", "HGET {k}h f", "EXEC"], &script] {
            become_holders(&mut run, &all)?;
            for home in &homes[..3] {
                assert_eq!(count(&mut run, *home, reads)?.0, 0, "{reads:?}");
            }
        }
        become_holders(&mut run, &all)?;
        assert_eq!(count(&mut run, homes[0], &["EVAL return(redis.call('GET',KEYS[1])) 1 {k}s"])?.0, 0);
        let check_write = |run: &mut Run, expected| {
            // The role of a first home node lapses after two seconds without a write, and the next write renews it.
            count(run, homes[0], &["INCR {k}n"])?;
            round_trips::check(run, "k", &["INCR {k}n"], expected).map(drop)
        };
        become_holders(&mut run, &all)?;
        check_write(&mut run, (2, 2, 3))?;
        run.pass(6_000)?;
        check_write(&mut run, (1, 1, 2))?;
        become_holders(&mut run, &all)?;
        run.set_option("0", "READS", "quorum")?;
        run.pass(1_000)?;
        round_trips::check(&mut run, "k", &["GET {k}s"], (1, 1, 1))?;
        check_write(&mut run, (1, 1, 2))
    }
    run_history(|| history(3), None).unwrap();
    run_history(|| history(5), None).unwrap();
}

/// The time that each of some writes takes, in milliseconds.
fn write_times(run: &mut Run, node: usize, count: usize) -> Result<Vec<u128>, String> {
    let mut write = |_| {
        let begun = run.now();
        run.ask(node, &["INCR", "k2"])?;
        Ok((run.now() - begun).as_millis())
    };
    (0..count).map(&mut write).collect()
}

#[test]
fn writes_pause_once_when_a_holder_fails_and_a_flush_reaches_the_holders() {
    fn history(fault: fn(usize, usize) -> Fault) -> Result<(), String> {
        let (mut run, _) = three_holders()?;
        let (first, holder) = (run.preference_list("k2")[0], run.preference_list("k2")[2]);
        write_times(&mut run, first, 3)?;
        run.begin(&fault(first, holder));
        let times = write_times(&mut run, first, 30)?;
        let pauses = Vec::from_iter(times.iter().filter(|ms| **ms > 60));
        assert!(matches!(pauses[..], [70..=200]), "{times:?}");
        assert!(info(&mut run, first, "lease_wait_us")? > 70_000);
        run.end(&fault(first, holder));
        run.pass(5_000)?;
        become_holders(&mut run, &[0, 1, 2])?;
        let before = info(&mut run, holder, "leased_reads")?;
        assert_eq!(run.ask(holder, &["GET", "k"])?, Value::Bulk("old".into()));
        assert_eq!(info(&mut run, holder, "leased_reads")?, before + 1);
        run.ask(first, &["FLUSHDB"])?;
        assert_eq!(run.ask(holder, &["GET", "k"])?, Value::Nil);
        Ok(())
    }
    run_history(|| history(|_, holder| Fault::Down(holder, End::Crashed(0.0))), None).unwrap();
    run_history(|| history(Fault::Cut), None).unwrap();
}

#[test]
fn a_holder_that_is_often_late_stops_delaying_writes() {
    fn history() -> Result<(), String> {
        let (mut run, _) = three_holders()?;
        let (first, holder) = (run.preference_list("k2")[0], run.preference_list("k2")[2]);
        let mut delayed = Vec::new();
        for _ in 0..40 {
            run.ask(holder, &["GET", "k"])?;
            run.begin(&Fault::Hold(first, holder));
            let write = run.send(first, &["INCR", "k2"]);
            delayed.push(!run.wait(50, |_| write.borrow().is_some())?);
            run.end(&Fault::Hold(first, holder));
            run.pass(400)?;
        }
        assert!(delayed[0] && delayed.iter().filter(|was| **was).count() <= 6, "{delayed:?}");
        Ok(())
    }
    run_history(history, None).unwrap();
}

#[test]
fn the_setting_applies_until_an_operator_chooses_otherwise() {
    fn history() -> Result<(), String> {
        let mut run = three(&[("reads", "leased")])?;
        become_holders(&mut run, &[0, 1, 2])?;
        let is_leased = |run: &mut Run, database| {
            run.ask(1, &["DYN.DATABASE", database]).map(|policy| policy.items().contains(&Value::Bulk("leased".into())))
        };
        run.pass(5_000)?;
        run.set_option("15", "READS", "quorum")?;
        run.begin(&Fault::Down(0, End::Crashed(0.0)));
        run.pass(100)?;
        run.end(&Fault::Down(0, End::Crashed(0.0)));
        run.pass(10_000)?;
        assert_eq!((is_leased(&mut run, "14")?, is_leased(&mut run, "15")?), (true, false));
        run.ask(1, &["DYN.DATABASE", "15", "R", "1"])?;
        let refusal = run.ask(1, &["DYN.DATABASE", "15", "READS", "leased"]).unwrap_err();
        assert!(refusal.contains("majorities"), "{refusal}");
        Ok(())
    }
    run_history(history, None).unwrap();
}

#[test]
fn a_tenth_node_ends_the_leases() {
    fn history() -> Result<(), String> {
        let mut run = Run::new(Plan { nodes: 9, newcomers: 1, doubled: 0, faults: Vec::new(), ..Plan::draw(0) })?;
        run.set_option("0", "READS", "leased")?;
        become_holders(&mut run, &[0])?;
        run.make(&mut vec![(0, Move::Join(9))], 0);
        let has_grown = |run: &Run| run.machines[0].latest_node().is_some_and(|node| node.view().nodes.len() == 10);
        assert!(run.wait(30_000, has_grown)?);
        assert_eq!(run.ask(0, &["GET", "k"])?, Value::Nil);
        assert_eq!((info(&mut run, 0, "lease_held")?, info(&mut run, 0, "leases_impossible")?), (0, 1));
        let refusal = run.ask(0, &["DYN.DATABASE", "1", "READS", "leased"]).unwrap_err();
        assert!(refusal.contains("at most nine nodes"), "{refusal}");
        Ok(())
    }
    run_history(history, None).unwrap();
}
