//! Scripted histories in which a read with a strict quorum cannot repair a stale replica.

use crate::faults::Fault;
use crate::harness::resp::Value;
use crate::histories::{History, run_history, three};
use crate::round_trips::commands;
use crate::run::Run;
use dynamis::domain::fault_injection::Mutation;
use dynamis::util::simulated::HAS_REAL_FRAMES;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::FailedRepairIgnored, || only_one_home_node_can_store_a_write(SMALL)),
    (Mutation::FailedRepairIgnored, || only_one_home_node_can_store_a_write(PAGED)),
];

/// Numbers of members. Replicas compare a paged set by its summary, and do not read it.
const SMALL: i64 = 2;
const PAGED: i64 = 1_000;

/// Adds a member to a set at node 0 while these nodes have full disks.
fn miss_a_write(members: i64, full: &[usize]) -> Result<Run, String> {
    HAS_REAL_FRAMES.set(true);
    let mut run = three(&[])?;
    let members = Vec::from_iter((0..members).map(|number| format!("member{number}")));
    run.ask(0, &Vec::from_iter(["SADD", "k"].into_iter().chain(members.iter().map(String::as_str))))?;
    run.pass(2_000)?;
    full.iter().for_each(|node| run.machines[*node].host.set_disk_full(true));
    run.pass(3_000)?;
    let added = run.send_all(0, commands(&["DYN.QUORUM R 1 W 1", "SADD k new"]));
    assert_eq!(run.reply(&added)?, Value::Integer(1));
    run.pass(500)?;
    Ok(run)
}

fn only_one_home_node_can_store_a_write(members: i64) -> Result<(), String> {
    let mut run = miss_a_write(members, &[1, 2])?;
    let first = run.send(0, &["SCARD", "k"]);
    let first = run.reply(&first)?;
    run.begin(&Fault::Split(vec![0]));
    run.pass(4_000)?;
    match (first, run.ask(1, &["SCARD", "k"])?) {
        (Value::Integer(first), Value::Integer(second)) if second < first => Err(format!("SCARD fell to {second}")),
        _ => Ok(()),
    }
}

#[test]
fn an_acknowledged_write_stays_readable_when_all_disks_are_full() {
    fn history(members: i64) -> Result<(), String> {
        let mut run = miss_a_write(members, &[2])?;
        (0..2).for_each(|node| run.machines[node].host.set_disk_full(true));
        run.pass(3_000)?;
        for node in 0..3 {
            assert_eq!(run.ask(node, &["SCARD", "k"])?, Value::Integer(members + 1), "at n{node}");
        }
        Ok(())
    }
    run_history(|| history(SMALL), None).unwrap();
    run_history(|| history(PAGED), None).unwrap();
}
