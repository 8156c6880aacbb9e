//! Queries nodes about ranges of the ring, by driving [`crate::dynamo::scan::range_quorum`].

use crate::coordinator::request::placement::{among_voters, candidates_in, read_quorum, readable, typical_us, with_r};
use crate::domain::causality::Hlc;
use crate::domain::key::Slots;
use crate::domain::policy::Policy;
use crate::dynamo::message::operation::Failure;
use crate::dynamo::quorum::get::{Asks, Get, Wanted, quickest_first};
use crate::dynamo::scan::range_quorum::{RangeQuorum, RangeRequest};
use crate::dynamo::scan::slot_ranges::PartitionRange;
use crate::membership::view::View;
use crate::runtime::env::boxed;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::Instant;

/// The slots that a request covers.
pub fn slots(question: &RangeRequest, partition_ranges: &[PartitionRange]) -> Vec<Slots> {
    question.partition_ranges.iter().map(|at| partition_ranges[*at].slots).collect()
}

/// Pairs a database with its read policy. `r` overrides the database's R.
pub fn policy(view: &View, database: u8, r: Option<u8>) -> (u8, Policy) {
    (database, among_voters(view, with_r(view.policies[usize::from(database)], r)))
}

/// Queries each range of a database until R nodes have responded, including at least one home node. `ask` sends one
/// request with a timeout, and yields `None` if the node refuses or fails. Returns each response with its request.
///
/// `asks_all` adds the remaining home nodes that keep up. Until the nodes have compared their data after a restart, one
/// may have lost a key in a power failure while another has yet to receive it.
pub async fn survey<A, F>(
    (view, asks_all): (&View, bool),
    (database, policy): (u8, Policy),
    partition_ranges: &[PartitionRange],
    deadline: Instant,
    ask: impl Fn(RangeRequest, Duration) -> F,
) -> Result<Vec<(RangeRequest, A)>, Failure>
where
    A: Send + 'static,
    F: Future<Output = Option<A>> + Send + 'static,
{
    let mut survey = RangeQuorum::default();
    for partition_range in partition_ranges {
        let (mut get, mut asks) = start(view, (database, policy), partition_range)?;
        if asks_all
            && policy.quorums_overlap()
            && get
                .reachable_homes()
                .all(|node| !view.is_distant(node) && view.nodes[usize::from(node)].standing().keeps_up())
        {
            (policy.r..policy.n).for_each(|_| asks.extend(get.hedge()));
        }
        survey.add((get, asks));
    }
    let mut asked = JoinSet::new();
    let mut answers = Vec::new();
    loop {
        for question in survey.requests() {
            let left = deadline.saturating_duration_since(Instant::now());
            // Leave time to try another node, if there is one.
            let timeout = if question.has_spare { left * 2 / 5 } else { left };
            let answer = ask(question.clone(), timeout);
            asked.spawn(boxed(async move { (question, answer.await) }));
        }
        match asked.join_next().await {
            Some(Ok((question, Some(answer)))) => {
                survey.answered(&question);
                answers.push((question, answer));
            }
            Some(Ok((question, None))) => survey.failed(&question),
            // The task has panicked or was cancelled, so its request stays unanswered.
            Some(Err(_)) => {}
            None => break,
        }
    }
    match survey.missed() {
        Some((answered, needed)) => Err(Failure::ReadShort { answered, needed }),
        None => Ok(answers),
    }
}

fn start(
    view: &View,
    (database, policy): (u8, Policy),
    partition_range: &PartitionRange,
) -> Result<(Get, Asks), Failure> {
    let mut candidates = readable(view, candidates_in(view, (partition_range.partition, database), policy.n, &[]));
    if !candidates.iter().any(|candidate| candidate.home && candidate.reachable) {
        return Err(Failure::NoReplicas { reachable: 0, needed: policy.r });
    }
    let me = view.me as u16;
    quickest_first(&mut candidates, me, |node| typical_us(view, node), |_| false);
    // This machine merges no objects, so the GC watermark does not matter.
    let r = read_quorum(view, &candidates, policy);
    let wanted = Wanted { n: policy.n, r, sloppy: policy.sloppy, conflict: policy.conflict, gc_watermark: Hlc(0) };
    Get::start(me, candidates, wanted)
        .map_err(|few| Failure::NoReplicas { reachable: few.reachable, needed: few.needed })
}
