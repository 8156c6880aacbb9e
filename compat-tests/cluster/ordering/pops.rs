//! A blocking pop whose outcome was unknown puts its element back only if it has taken it.

use super::failures::heal;
use crate::harness::cluster::{Cluster, VIEW_SECONDS, spread};
use crate::harness::links::Links;
use crate::harness::table::{check, fits};
use crate::harness::wait;

/// Pops the only job of a queue at its first home node, whose links `cut` has just broken. Also returns the home nodes.
fn pop_in_doubt(cut: impl Fn(&Links, &[usize], &[usize])) -> (Cluster, Vec<usize>) {
    // The pop is in doubt only if it tries to commit in one round, which takes `everysec`. Otherwise it fails to get its
    // locks.
    let cluster = Cluster::start_linked(3, &spread(&[("appendfsync", "everysec")]), 2);
    let homes = cluster.homes(0, 0, "jobs");
    let mut worker = cluster.connect(homes[0]);
    wait::until("a pop is in doubt", 4 * VIEW_SECONDS, || {
        heal(&cluster);
        check(&mut worker, &[("DEL jobs", ":…"), ("RPUSH jobs job", ":1"), ("WAIT 2 10000", ":2")]);
        cut(cluster.links(), &homes[..1], &homes[1..]);
        fits(&worker.run("BLPOP jobs 0.1"), "-NOQUORUM …")
    });
    (cluster, homes)
}

#[test]
fn an_aborted_pop_does_not_put_back_a_job_that_another_worker_has_taken() {
    let (cluster, homes) = pop_in_doubt(Links::cut);
    let mut other = cluster.connect(homes[1]);
    check(&mut other, &[("BLPOP jobs 10", r#"["jobs", "job"]"#)]);
    heal(&cluster);
    wait::until("the group has ended", 2 * VIEW_SECONDS, || !other.run("DYN.STABLE 5000").is_error());
    check(&mut other, &[("BLPOP jobs 2", "nil")]);
    assert_eq!(cluster.info(homes[0], "pops_put_back"), 0);
}

#[test]
fn a_committed_pop_puts_back_the_job_that_it_could_not_deliver() {
    let (cluster, homes) = pop_in_doubt(|links, executor, others| links.cut_one_way(others, executor));
    let mut other = cluster.connect(homes[1]);
    wait::until("the other nodes commit the pop", VIEW_SECONDS, || fits(&other.run("LLEN jobs"), ":0"));
    heal(&cluster);
    check(&mut other, &[("BLPOP jobs 15", r#"["jobs", "job"]"#), ("LLEN jobs", ":0")]);
}
