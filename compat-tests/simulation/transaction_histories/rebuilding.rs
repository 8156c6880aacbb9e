//! A node loses a lock together with its store, while the executor is silent and shares no partition with it.

use super::script::{NOTICED_MS, ONE, Script, storage_key};
use crate::environment::with_logging;
use crate::faults::{End, Fault};
use crate::histories::run_history;
use dynamis::domain::causality::Hlc;
use dynamis::dynamo::message::transaction::{GroupHeader, GroupId, Request, Response};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The home nodes of `text0`, and an executor that shares no partition with the first of them.
fn start() -> Result<(Script, [usize; 3], usize), String> {
    let script = Script::new(6, &[("partitions", "4")])?;
    let homes = |key: &str| script.run.preference_list(key)[..3].to_vec();
    let [first, second, third] = homes(ONE[0])[..] else { unreachable!("three home nodes") };
    let lists: Vec<Vec<usize>> = (0..100).map(|number| homes(&format!("text{number}"))).collect();
    let is_unrelated = |node: &usize| !lists.iter().any(|homes| homes.contains(node) && homes.contains(&first));
    let executor = (0..6).find(is_unrelated).ok_or("setup failed: all nodes are neighbors")?;
    Ok((script, [first, second, third], executor))
}

fn rebuild(script: &mut Script, node: usize) -> Result<(), String> {
    script.run.begin(&Fault::Down(node, End::Wiped));
    script.start(node);
    script.pass(1_000)?;
    let votes = |script: &Script| script.node(node).is_some_and(|own| !own.participant.is_abstaining());
    script.until("the rebuilt node to vote again", votes)
}

/// Delivers the lock request of a group that the executor started before the loss, as if it had been delayed.
fn deliver_old_lock(script: &mut Script, header: &GroupHeader, node: usize) -> Result<(), String> {
    let (own, response) = (script.node(node).expect("the node is running"), Arc::new(OnceLock::new()));
    let (request, sent) = (Request::Lock(header.clone(), vec![storage_key(ONE[0])], false), response.clone());
    script.run.spawn_client(async move {
        own.participant.serve(request, Box::new(move |response| drop(sent.set(response))));
        drop(own);
        // The node may respond from a task of this machine.
        tokio::time::sleep(Duration::from_millis(200)).await;
        Ok(())
    });
    script.pass(300)?;
    match response.get() {
        Some(Response::Queued) => Ok(()),
        other => Err(format!("the lock of an old group got {other:?}")),
    }
}

/// A silent executor may have a group with the lost lock. One more grant would give that group a majority that overlaps
/// no other. The rule is asserted directly, because a client would notice only after several more faults.
fn an_old_lock_request_arrives(neighbor_restarts: bool) -> Result<(), String> {
    let (mut script, [rebuilt, neighbor, third], executor) = start()?;
    script.commit(executor, ONE)?;
    let partition = Fault::Split(vec![executor]);
    script.run.begin(&partition);
    script.pass(NOTICED_MS)?;
    let tag = |node: usize| script.node(node).expect("the node is running").view().own().tag;
    let now_ms = script.node(executor).expect("the node is running").now_ms();
    let id = GroupId { timestamp: Hlc::from_ms(now_ms), executor: tag(executor) };
    let header = GroupHeader {
        id,
        acceptors: [rebuilt, neighbor, third].map(tag).into(),
        needs_fsync: false,
        includes_first_region: false,
        is_within_region: false,
    };

    rebuild(&mut script, rebuilt)?;
    if neighbor_restarts {
        script.kill(neighbor);
        script.start(neighbor);
        script.pass(NOTICED_MS)?;
    }
    deliver_old_lock(&mut script, &header, neighbor)?;

    // Every majority now needs the rebuilt node, also for the executor once that has returned.
    script.kill(third);
    script.pass(NOTICED_MS)?;
    script.commit(neighbor, ONE)?;
    script.run.end(&partition);
    script.pass(NOTICED_MS)?;
    script.commit(executor, ONE)?;
    script.check(false)
}

pub fn an_old_lock_request_arrives_after_the_rebuild() -> Result<(), String> {
    an_old_lock_request_arrives(false)
}

pub fn an_old_lock_request_arrives_after_a_neighbor_has_restarted() -> Result<(), String> {
    an_old_lock_request_arrives(true)
}

/// The executor dies with locks at all home nodes. Its group cannot be recovered while the two that remember it are cut
/// off from each other, so the rebuilt node has to keep abstaining.
#[test]
fn a_rebuilt_node_waits_for_the_open_groups_of_a_silent_executor() {
    let history = || {
        let (mut script, homes @ [rebuilt, second, third], executor) = start()?;
        homes.iter().for_each(|home| script.slow_down(&[(executor, *home)], 100));
        script.pass(NOTICED_MS)?;
        script.write(executor, ONE);
        homes.iter().try_for_each(|home| script.until_logged(*home, false))?;
        script.run.begin(&Fault::Cut(second, third));
        script.kill(executor);
        script.run.begin(&Fault::Down(rebuilt, End::Wiped));
        script.start(rebuilt);
        script.pass(2 * NOTICED_MS)?;
        let state = |script: &Script| {
            script.node(rebuilt).map(|own| (own.replica().is_rebuilding(), own.participant.is_abstaining()))
        };
        assert_eq!(state(&script), Some((false, true)));
        script.run.end(&Fault::Cut(second, third));
        script.until("the rebuilt node to vote again", |script| state(script) == Some((false, false)))?;
        script.commit(rebuilt, ONE)?;
        script.check(false)
    };
    assert_eq!(with_logging(|| run_history(history, None)), Ok(()));
}
