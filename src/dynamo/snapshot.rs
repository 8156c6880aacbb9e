//! The rules of a cluster snapshot, which captures all keys at one point in time.
//!
//! One node runs three rounds with all nodes that it can reach:
//!
//! 1. **Pause.** Each node holds back new writes and new commits, and responds once its open commits have finished.
//! 2. **Capture.** Each node takes a snapshot of its store.
//! 3. **Resume.** Each node lets the writers continue, and confirms that its pause was not interrupted.
//!
//! A reader then merges the snapshots of all available home nodes of a key, which must be a majority.
//!
//! # Why the result is consistent
//! - No commit runs between the first capture and the last, so each transaction is either on a majority of the home
//!   nodes of all its keys, or on none. A commit that a failed node has left unfinished has open votes on a majority of
//!   its acceptors, and those nodes refuse to capture.
//! - A transaction that has not begun to commit has changed only its workspace. A long script therefore delays nothing.
//! - Every write in the snapshot began before the first capture. Any write that was acknowledged before it began is
//!   therefore in the snapshot too.
//! - A plain write that is still in flight changes one key and has no reply yet, so it may be in or out. The pause waits
//!   for such writes only briefly, because they may be waiting for the locks of a paused transaction.

use crate::domain::key::Partition;
use crate::domain::policy::Policy;
use crate::domain::ring::Ring;
use crate::dynamo::message::snapshot::{Layout, Obstacle, Response};
use crate::dynamo::transaction::homes::majority;
use std::collections::BTreeSet;

/// Whether `nodes` include a majority of the home nodes of every key.
pub fn covers_all_keys(ring: &Ring, policies: &[Policy], nodes: &[u16]) -> bool {
    let sizes: BTreeSet<usize> = policies.iter().map(|policy| policy.n.into()).collect();
    let is_covered = |homes: &[u16]| homes.iter().filter(|home| nodes.contains(home)).count() >= majority(homes.len());
    (0..ring.partitions().count())
        .all(|partition| sizes.iter().all(|n| is_covered(ring.homes(Partition(partition as _), *n))))
}

/// Evaluates a pause or resume round, in which every node must succeed.
pub fn check_all_done(responses: Vec<(u16, Response)>) -> Result<(), Obstacle> {
    responses.into_iter().try_for_each(|(_, response)| match response {
        Response::Done => Ok(()),
        Response::Failed(obstacle) => Err(obstacle),
        _ => Err(Obstacle::Silent),
    })
}

/// Evaluates a capture round. A node whose store cannot take a snapshot is left out if `is_enough` accepts the others.
pub fn check_captures(
    responses: Vec<(u16, Response)>,
    expected: &Layout,
    is_enough: impl Fn(&[u16]) -> bool,
) -> Result<(), Obstacle> {
    let (mut holders, mut cause) = (Vec::new(), Obstacle::NoMajority);
    for (node, response) in responses {
        match response {
            Response::Holds(layout) if *layout == *expected => holders.push(node),
            Response::Failed(obstacle @ (Obstacle::DiskSpace | Obstacle::Storage(_))) => cause = obstacle,
            Response::Failed(obstacle) => return Err(obstacle),
            _ => return Err(Obstacle::Changing),
        }
    }
    if is_enough(&holders) { Ok(()) } else { Err(cause) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(responses: [Response; 3]) -> Result<(), Obstacle> {
        check_captures((0..).zip(responses).collect(), &Layout::default(), |holders| holders.len() >= 2)
    }

    fn holds() -> Response {
        Response::Holds(Box::default())
    }

    #[test]
    fn only_a_minority_may_lack_disk_space() {
        let full = || Response::Failed(Obstacle::DiskSpace);
        assert_eq!(check([holds(), full(), holds()]), Ok(()));
        assert_eq!(check([holds(), full(), full()]), Err(Obstacle::DiskSpace));
    }

    #[test]
    fn one_node_that_may_know_of_an_open_commit_fails_the_round() {
        for obstacle in [Obstacle::OpenCommit, Obstacle::Silent] {
            assert_eq!(check([holds(), holds(), Response::Failed(obstacle.clone())]), Err(obstacle));
        }
    }

    #[test]
    fn a_flush_that_has_reached_only_one_node_fails_the_round() {
        let flushed = Response::Holds(Box::new(Layout { flushes: [1; _], ..Layout::default() }));
        assert_eq!(check([holds(), holds(), flushed]), Err(Obstacle::Changing));
    }
}
