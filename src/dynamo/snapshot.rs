//! The rules of a cluster snapshot, which captures all keys at one point in time.
//!
//! One node runs three rounds with all nodes that it can reach:
//!
//! 1. **Pause.** Each node holds back new writes and new commits, and responds once its open commits have finished.
//! 2. **Capture.** Each node takes a snapshot of its store.
//! 3. **Resume.** Each node lets the writers continue, and confirms that its pause was not interrupted.
//!
//! A reader then merges the snapshots of all available home nodes of a key, which must meet its [`Coverage`].
//!
//! # Why a full snapshot is consistent
//! - No commit runs between the first capture and the last, so each transaction is either on a majority of the home
//!   nodes of all its keys, or on none. A commit that a failed node has left unfinished has open votes on a majority of
//!   its acceptors, and those nodes refuse to capture.
//! - A transaction that has not begun to commit has changed only its workspace. A long script therefore delays nothing.
//! - Every write in the snapshot began before the first capture. Any write that was acknowledged before it began is
//!   therefore in the snapshot too.
//! - A plain write that is still in flight changes one key and has no reply yet, so it may be in or out. The pause waits
//!   for such writes only briefly, because they may be waiting for the locks of a paused transaction.

use crate::dynamo::message::snapshot::{Layout, Obstacle, Response};
use crate::dynamo::transaction::homes::majority;

/// The home nodes that a snapshot needs for each key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// They overlap every quorum that can commit a transaction.
    Full,
    /// They are a majority of the home nodes in at least one region. Such a snapshot lacks the writes that only the
    /// missing nodes have, and does not wait for transactions that cannot be recovered without those nodes.
    Partial,
}

impl Coverage {
    /// Whether enough of a key's `homes` have a copy. If each region commits its own transactions, `local_voters` is
    /// the number of nodes that vote on them: the region's own home nodes, followed by the first distant ones.
    pub fn is_met<R: PartialEq>(
        self,
        homes: &[u16],
        local_voters: Option<usize>,
        region: impl Fn(u16) -> R,
        has_copy: impl Fn(u16) -> bool,
    ) -> bool {
        let has_majority =
            |nodes: &[u16]| nodes.iter().filter(|node| has_copy(**node)).count() >= majority(nodes.len());
        let mut sides = homes
            .iter()
            .map(|home| -> (Vec<u16>, Vec<u16>) { homes.iter().partition(|other| region(**other) == region(*home)) });
        match (self, local_voters) {
            (Coverage::Full, None) => has_majority(homes),
            (Coverage::Full, Some(count)) => {
                has_majority(homes)
                    && sides.all(|(near, distant)| {
                        has_majority(&Vec::from_iter(near.into_iter().chain(distant).take(count)))
                    })
            }
            (Coverage::Partial, _) => sides.any(|(near, _)| has_majority(&near)),
        }
    }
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
    fn a_local_database_needs_every_region_unless_the_snapshot_is_partial() {
        // The even nodes are one region, and the odd nodes the other.
        let met = |n: u16, holders: &[u16]| {
            [(Coverage::Full, None), (Coverage::Full, Some(3)), (Coverage::Partial, Some(3))].map(
                |(coverage, voters)| {
                    coverage.is_met(&Vec::from_iter(0..n), voters, |node| node % 2, |node| holders.contains(&node))
                },
            )
        };
        assert_eq!(met(6, &[0, 1, 2, 3]), [true, true, true]);
        assert_eq!(met(6, &[0, 1, 2, 4]), [true, false, true]);
        assert_eq!(met(5, &[2, 3, 4]), [true, false, true], "nodes 0 and 1 are a quorum of the smaller region");
        assert_eq!(met(5, &[1, 3]), [false, false, true]);
        assert_eq!(met(6, &[0, 1]), [false, false, false]);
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
