//! Scripted histories in which a machine is [suspended](crate::machine::Processor) and then resumes.

use crate::faults::Plan;
use crate::harness::resp::Value;
use crate::histories::History;
use crate::run::{Run, TIMING};
use dynamis::domain::fault_injection::Mutation;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::JumpUnnoticed, a_machine_resumes_and_grants_locks),
    (Mutation::LostContactUnnoticed, a_machine_resumes_with_both_clocks_behind),
];

/// The machine's wall clock is right when it resumes, but its monotonic clock has missed more than a lock's lifetime. The
/// suspension is so short that its connections stay open.
fn a_machine_resumes_and_grants_locks() -> Result<(), String> {
    locks_are_granted_once(3_500, |run| {
        run.machines[0].processor.missed_ms.set(0);
        Ok(())
    })
}

/// Only the connections that the others have closed show the node that it has stood still.
fn a_machine_resumes_with_both_clocks_behind() -> Result<(), String> {
    locks_are_granted_once(12_000, |run| run.pass(30))
}

fn locks_are_granted_once(suspended_ms: u64, after_resuming: fn(&mut Run) -> Result<(), String>) -> Result<(), String> {
    let defaults = Plan { appendfsync: "everysec", sloppy: true, doubled: 0, settings: Vec::new(), ..Plan::draw(0) };
    let mut run = Run::new(Plan { nodes: 3 + 2 * (TIMING.get() as usize % 2), suspendable: Some(0), ..defaults })?;
    let machine = run.machines[0].clone();
    run.pass(2_000 + 130 * TIMING.get())?;
    machine.processor.is_suspended.set(true);
    run.pass(suspended_ms)?;
    let view = machine.latest_node().expect("the node is running").view();
    assert!(view.nodes.iter().all(|node| node.is_reachable()), "a timer has fired during the suspension");
    machine.processor.is_suspended.set(false);
    after_resuming(&mut run)?;
    let mut granted = 0;
    for lock in (0..10).map(|number| format!("lock{number}")) {
        let acquire = ["SET", &lock, "held", "NX", "EX", "2"];
        if matches!(run.attempt(0, &acquire, 5_000)?, Some(Value::Simple(_))) {
            granted += 1;
            if run.ask(1, &acquire)? != Value::Nil {
                return Err(format!("two clients hold {lock}"));
            }
        }
    }
    (granted >= 8).then_some(()).ok_or(format!("the resumed node granted only {granted} of 10 locks"))
}
