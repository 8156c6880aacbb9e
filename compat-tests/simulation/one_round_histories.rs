//! Scripted histories for the rules that make a transaction in one round safe.

use crate::faults::Fault;
use crate::histories::{History, run_history, with_defaults};
use crate::resp::Value;
use crate::round_trips::{cluster, commands, count};
use dynamis::domain::fault_injection::Mutation;

/// Mutations, each with a history that detects it.
pub const HISTORIES: &[(Mutation, History)] = &[
    (Mutation::ProposalBaseUnchecked, the_first_home_has_missed_a_lock),
    (Mutation::VotesWithoutAcceptance, the_first_home_has_missed_a_lock),
];

fn the_first_home_has_missed_a_lock() -> Result<(), String> {
    let mut run = with_defaults(3)?;
    let nodes = run.preference_list("lock");
    for node in 0..3 {
        run.ask(node, &["DYN.BACKGROUND", "PAUSE", "exchange"])?;
    }
    let cut = Fault::Split(vec![nodes[0]]);
    run.begin(&cut);
    run.pass(4_000)?;
    let first = run.ask(nodes[1], &["SETNX", "lock", "first"])?;
    run.end(&cut);
    run.pass(5_000)?;
    // This gives the first home node its leases.
    run.ask(nodes[0], &["SET", "{lock}other", "v"])?;
    match (first, run.ask(nodes[0], &["SETNX", "lock", "second"])?) {
        (Value::Integer(1), Value::Integer(0)) => Ok(()),
        (first, second) => Err(format!("two SETNX of one key returned {first} and {second}")),
    }
}

/// The transaction finds the key live, but its proposal reaches the other nodes only after they have reported it absent.
#[test]
fn key_that_was_seen_expired_is_not_extended_by_a_late_proposal() {
    let history = || {
        let mut run = cluster(3)?;
        let nodes = run.preference_list("k");
        count(&mut run, nodes[0], &["SET k v PX 1000"])?;
        let left = run.ask(nodes[0], &["PTTL", "k"])?.integer() as u64;
        run.pass(left - 100)?;
        let holds = [Fault::Hold(nodes[0], nodes[1]), Fault::Hold(nodes[0], nodes[2])];
        holds.iter().for_each(|hold| run.begin(hold));
        let extended = run.send_all(nodes[0], commands(&["MULTI", "PERSIST k", "EXEC"]));
        run.pass(110)?;
        let read = run.send(nodes[1], &["DYN.GET", "k"]);
        run.pass(80)?;
        holds.iter().for_each(|hold| run.end(hold));
        assert!(!run.reply(&read)?.to_string().contains(r#""v""#));
        assert_eq!(run.reply(&extended)?.to_string(), "[:0]");
        assert_eq!(run.ask(nodes[1], &["GET", "k"])?, Value::Nil);
        Ok(())
    };
    run_history(history, None).unwrap();
}
