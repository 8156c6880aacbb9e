//! Transactions that edit a large string, and are therefore proposed as patches.

use super::script::{NOTICED_MS, Script, storage_key};
use crate::harness::resp::Value;
use crate::histories::run_history;
use crate::round_trips::commands;
use bytes::Bytes;
use dynamis::domain::causality::{Actor, Dot, Hlc, NodeTag};
use dynamis::domain::object::Sibling;
use dynamis::domain::policy::Conflict;
use dynamis::storage::commit::batch::Batch;
use dynamis::util::simulated::HAS_REAL_FRAMES;

const EDIT: &[&str] = &["MULTI", "APPEND key edited", "EXEC"];

/// Stores the string on three nodes with slow links, and returns them in the order of preference.
fn with_string(bytes: usize) -> Result<(Script, [usize; 3]), String> {
    HAS_REAL_FRAMES.set(true);
    let mut script = Script::new(3, &[("request-timeout-ms", "5000")])?;
    let [first, second, third] = script.run.preference_list("key")[..] else { unreachable!("three nodes") };
    script.run.ask(first, &["SET", "key", &"x".repeat(bytes)])?;
    script.slow_down_all(30)?;
    script.node(first).expect("the node is running").routing.set_enabled(false);
    Ok((script, [first, second, third]))
}

/// Overwrites the string as a write from another region does, which waits for no lock.
fn replace_base(script: &Script, nodes: &[usize]) {
    let (key, writer) = (storage_key("key"), NodeTag(7));
    for node in nodes.iter().filter_map(|node| script.node(*node)) {
        let (replica, mut batch) = (node.replica(), Batch::new());
        let mut copy = replica.read(&key).expect("the copy is sound");
        let hlc = Hlc(copy.context.highest().max(replica.gc_watermark()).0 + (3_000 << 16));
        let dot = Dot { hlc, actor: Actor { node: writer, actor_epoch: hlc } };
        copy.overwrite(Sibling::new(dot, writer, Some(Bytes::from("rival")), None));
        replica
            .merge(&mut batch, &key, copy, replica.gc_watermark(), Conflict::Siblings, None)
            .expect("the write is new");
        replica.submit(batch, true, drop);
    }
}

fn expect_both_writes(script: &mut Script, node: usize) -> Result<(), String> {
    script.pass(NOTICED_MS)?;
    let siblings = script.run.ask(node, &["DYN.GET", "key"])?.to_string();
    if siblings.contains("xedited") && siblings.contains("rival") {
        Ok(())
    } else {
        Err(format!("a write is lost: {siblings}"))
    }
}

pub fn the_base_is_replaced_and_the_voters_restart() -> Result<(), String> {
    let (mut script, [executor, voters @ ..]) = with_string(300)?;
    let edit = script.run.send_all(executor, commands(EDIT));
    script.until("the reply", |_| edit.borrow().is_some())?;
    assert_eq!(edit.take(), Some(Value::Array(vec![Value::Integer(306)])));
    script.lose_messages(executor);
    script.kill(executor);
    replace_base(&script, &voters);
    script.pass(20)?;
    voters.into_iter().for_each(|node| script.kill(node));
    voters.into_iter().for_each(|node| script.start(node));
    expect_both_writes(&mut script, voters[0])
}

/// With one such node, that node fetches the staged write. With two, the executor proposes the whole value.
#[test]
fn an_edit_commits_although_nodes_lose_its_base_under_the_lock() {
    let history = || {
        for count in [1, 2] {
            let (mut script, [executor, voters @ ..]) = with_string(300)?;
            let edit = script.run.send_all(executor, commands(EDIT));
            voters.into_iter().try_for_each(|node| script.until_logged(node, false))?;
            replace_base(&script, &voters[..count]);
            assert_eq!(script.run.reply(&edit)?.to_string(), "[:306]");
            script.kill(executor);
            expect_both_writes(&mut script, voters[0])?;
        }
        Ok(())
    };
    run_history(history, None).unwrap();
}

#[test]
fn a_small_reply_survives_the_executor_of_a_large_edit() {
    let history = || {
        let eval = ["EVAL return(redis.call('APPEND',KEYS[1],'edited')) 1 key"];
        for (edit, reply) in [(EDIT, "[:70006]"), (&eval[..], ":70006")] {
            let (mut script, [executor, origin, _]) = with_string(70_000)?;
            let edit = script.run.send_all(origin, commands(edit));
            script.until_logged(origin, true)?;
            script.kill(executor);
            assert_eq!(script.run.reply(&edit)?.to_string(), reply);
            script.expect(origin, &["STRLEN", "key"], &Value::Integer(70_006))?;
        }
        Ok(())
    };
    run_history(history, None).unwrap();
}
