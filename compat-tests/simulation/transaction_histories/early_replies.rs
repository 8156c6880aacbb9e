//! Commands that arrive after a transaction was acknowledged, but before its writes are applied.

use super::script::{A, B, C, NOTICED_MS, ONE, Script};
use crate::environment::with_logging;
use crate::faults::Fault;
use crate::harness::resp::Value;
use crate::histories::run_history;

/// A has acknowledged a write of `text0` and died, so that B and C have only their votes.
fn acknowledged_but_not_applied() -> Result<Script, String> {
    let mut script = Script::new(3, &[("request-timeout-ms", "5000")])?;
    script.slow_down_all(60)?;
    script.commit(A, ONE)?;
    script.lose_messages(A);
    script.kill(A);
    if [B, C].iter().any(|node| script.stored(*node, ONE[0]).is_some()) {
        return Err("the reply has waited until the write was applied".to_owned());
    }
    Ok(script)
}

pub fn a_read_follows_the_death_of_the_executor() -> Result<(), String> {
    let mut script = acknowledged_but_not_applied()?;
    script.expect(B, &["STRLEN", ONE[0]], &Value::Integer(3))?;
    script.check(false)
}

pub fn a_scan_follows_the_death_of_the_executor() -> Result<(), String> {
    let keys = acknowledged_but_not_applied()?.run.ask(B, &["KEYS", "*"])?;
    if keys.items().len() == 1 { Ok(()) } else { Err(format!("KEYS returned {keys:?}")) }
}

pub fn a_key_count_follows_the_death_of_the_executor() -> Result<(), String> {
    acknowledged_but_not_applied()?.expect(B, &["DBSIZE"], &Value::Integer(1))
}

pub fn a_flush_follows_the_death_of_the_executor() -> Result<(), String> {
    let mut script = acknowledged_but_not_applied()?;
    script.run.ask(B, &["FLUSHALL"])?;
    script.pass(NOTICED_MS)?;
    script.expect(C, &["GET", ONE[0]], &Value::Nil)
}

/// The acceptors decide long before the proposal reaches two home nodes of the second key, which form a read quorum.
pub fn reads_at_distant_witnesses() -> Result<(), String> {
    let mut script = Script::new(5, &[])?;
    let names: Vec<&'static str> = (0..40).map(|number| &*format!("text{number}").leak()).collect();
    let is_spread = |keys: &[&str; 2]| {
        let [first, second] = keys.map(|key| script.run.preference_list(key));
        first[3..].iter().all(|node| second[..3].contains(node))
    };
    let mut pairs = names.iter().flat_map(|first| names.iter().map(move |second| [*first, *second]));
    let keys = pairs.find(is_spread).ok_or("setup failed: all keys share two home nodes")?;
    let nodes = script.run.preference_list(keys[0]);
    for acceptor in &nodes[..3] {
        script.slow_down(&[(*acceptor, nodes[3]), (*acceptor, nodes[4])], 100);
    }
    script.pass(NOTICED_MS)?;
    for _ in 0..5 {
        script.commit(nodes[0], &keys)?;
        script.pass(1)?;
        nodes[3..].iter().for_each(|witness| script.send(*witness, &keys[1..], (true, false)));
        script.pass(600)?;
    }
    script.check(true)
}

#[test]
fn wait_counts_the_replicas_that_apply_a_transaction_after_its_reply() {
    let history = || {
        let mut script = Script::new(3, &[])?;
        script.slow_down_all(20)?;
        let nodes = script.run.preference_list("key");
        for replicas in [2, 1] {
            for node in &nodes[..2] {
                let lines = ["MULTI", "INCR key", "INCR key", "EXEC", "WAIT 2 2000"];
                let commands = lines.map(|line| line.split(' ').map(str::to_owned).collect::<Vec<_>>());
                let awaited = script.run.send_all(*node, commands.to_vec());
                assert_eq!(script.run.reply(&awaited)?, Value::Integer(replicas));
            }
            script.run.begin(&Fault::Split(vec![nodes[2]]));
        }
        Ok(())
    };
    assert_eq!(with_logging(|| run_history(history, None)), Ok(()));
}
