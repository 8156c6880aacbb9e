//! The vote on a group's outcome: one instance of [Paxos](crate::dynamo::paxos) for each group.
//!
//! The executor proposes its writes under the lowest ballot, which needs no prepare phase. Every other proposer is
//! recovering the group, and proposes to abort.
//!
//! # Contract
//! - When the executor ends a group by itself, the acceptors forget it. A late recovery then either applies the same
//!   writes again or aborts a group that has nothing left to do, and both are harmless.
//! - When a recovery ends a group, the executor's proposal may still be on its way. The acceptors therefore remember
//!   the outcome until their GC watermark passes the group, and refuse all votes below that watermark.

use super::homes::majority;
use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, GroupId, Response, Write};
use crate::dynamo::paxos::{Acceptor, Choice};
use std::collections::BTreeMap;
use std::sync::Arc;

/// One node's votes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Votes {
    /// The groups that have not ended, as far as this node knows.
    pub open: BTreeMap<GroupId, Acceptor<Decision>>,
    /// The groups that a recovery has ended, and whether each was committed. None of them is in `open`.
    pub recovered: BTreeMap<GroupId, bool>,
}

impl Votes {
    /// The outcome of a group that is known to have ended. Below the GC watermark no node needs the true outcome any
    /// more.
    pub fn ended(&self, id: GroupId, gc_watermark: Hlc) -> Option<bool> {
        self.recovered.get(&id).copied().or((id.timestamp <= gc_watermark).then_some(false))
    }

    /// Votes on a group that has not [ended](Votes::ended). Its entry in `open` must be logged before the response is
    /// sent.
    pub fn vote(&mut self, id: GroupId, ballot: Ballot, decision: Option<Decision>) -> Response {
        let (acceptor, is_prepare) = (self.open.entry(id).or_default(), decision.is_none());
        if is_prepare && ballot == acceptor.promised {
            // A proposer does not remember its ballots, and must not use one for two decisions.
            return Response::Outbid(Ballot { round: ballot.round + 1, ..ballot });
        }
        match acceptor.vote(ballot, decision) {
            Ok(()) if is_prepare => Response::Promised(acceptor.accepted.clone()),
            Ok(()) => Response::Done,
            Err(promised) => Response::Outbid(promised),
        }
    }

    /// The writes that this node has accepted from a group's executor, unless a recovery has replaced them.
    pub fn proposed_writes(&self, id: GroupId) -> Option<&Arc<[Write]>> {
        match &self.open.get(&id)?.accepted {
            Some((ballot, Decision::Commit(writes))) if *ballot == Ballot::default() => Some(writes),
            _ => None,
        }
    }

    /// Forgets the outcomes at or below the GC watermark, and returns their groups.
    pub fn collect_garbage(&mut self, gc_watermark: Hlc) -> Vec<GroupId> {
        let is_old = |(id, _): (&GroupId, &bool)| id.timestamp <= gc_watermark;
        let mut forgotten = Vec::new();
        while self.recovered.first_key_value().is_some_and(is_old) {
            forgotten.extend(self.recovered.pop_first().map(|(id, _)| id));
        }
        forgotten
    }
}

/// The result of one phase.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tally {
    /// Enough acceptors have agreed. After a prepare phase, this is the decision to propose.
    Agreed(Decision),
    /// The group has already ended, and was committed if this is true.
    Ended(bool),
    /// Too few acceptors have agreed. This is the highest ballot that one of them has named.
    Failed(Ballot),
}

/// Counts the responses to one phase. Each acceptor must be counted at most once.
#[derive(Debug)]
pub struct Poll {
    acceptors: usize,
    agreed: usize,
    /// The acceptors among those that may have lost their votes.
    unsure: usize,
    abstained: usize,
    failed: usize,
    /// Whether the executor is proposing its writes.
    is_first_ballot: bool,
    choice: Choice<Decision>,
    highest: Ballot,
}

impl Poll {
    /// Starts a phase. For a prepare phase, `decision` is what the proposer would like to propose.
    pub fn new(acceptors: usize, ballot: Ballot, decision: Decision) -> Poll {
        let (is_first_ballot, choice) = (ballot == Ballot::default(), Choice::new(decision));
        Poll { acceptors, agreed: 0, unsure: 0, abstained: 0, failed: 0, is_first_ballot, choice, highest: ballot }
    }

    /// Counts a response. Returns the result as soon as it is certain, and at the latest for the last acceptor.
    pub fn count(&mut self, response: Response) -> Option<Tally> {
        match response {
            Response::Ended(is_committed) => return Some(Tally::Ended(is_committed)),
            Response::Promised(accepted) => {
                self.agreed += 1;
                self.choice.promised(accepted.filter(|_| !is_broken(Mutation::RecoveryIgnoresWrites)));
            }
            Response::UnsurePromise(_) => (self.agreed, self.unsure) = (self.agreed + 1, self.unsure + 1),
            Response::Done => self.agreed += 1,
            Response::Abstained if !self.is_first_ballot => self.abstained += 1,
            Response::Outbid(ballot) => (self.failed, self.highest) = (self.failed + 1, self.highest.max(ballot)),
            _ => self.failed += 1,
        }
        // If data loss has left fewer than a majority of the acceptors, all the remaining ones decide. The keys would
        // otherwise stay locked forever.
        let needed = majority(self.acceptors).min(self.acceptors - self.abstained);
        let is_complete = self.agreed + self.abstained + self.failed == self.acceptors;
        // Any other acceptor may be the only one that still has the vote for an acknowledged commit.
        let may_hide_commit = self.choice.value == Decision::Abort && self.failed > 0;
        if self.agreed >= needed + if is_complete && !may_hide_commit { 0 } else { self.unsure } {
            return Some(Tally::Agreed(self.choice.value.clone()));
        }
        (is_complete || self.failed >= majority(self.acceptors)).then(|| self.failure())
    }

    /// The result if no more responses are counted.
    pub fn failure(&self) -> Tally {
        Tally::Failed(self.highest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::causality::NodeTag;
    use proptest::prelude::*;

    const ID: GroupId = GroupId { timestamp: Hlc(10), executor: NodeTag(1) };

    fn commit() -> Decision {
        Decision::Commit([].into())
    }

    #[test]
    fn an_acceptor_that_has_lost_power_cannot_outvote_the_last_copy_of_a_commit() {
        let ballot = Ballot { round: 1, by: NodeTag(2) };
        let prepare = |last| {
            let mut poll = Poll::new(3, ballot, Decision::Abort);
            let responses = [Response::UnsurePromise(true), Response::Promised(None), last];
            responses.into_iter().find_map(|response| poll.count(response)).unwrap()
        };
        assert_eq!(prepare(Response::Promised(Some((Ballot::default(), commit())))), Tally::Agreed(commit()));
        assert_eq!(prepare(Response::UnsurePromise(true)), Tally::Agreed(Decision::Abort));
        assert_eq!(prepare(Response::Refused), Tally::Failed(ballot));
    }

    /// Runs one phase, in which only the acceptors in the bit set `reached` receive the request.
    fn phase(acceptors: &mut [Votes], reached: u8, ballot: Ballot, decision: Option<Decision>) -> Option<Decision> {
        let mut poll = Poll::new(acceptors.len(), ballot, decision.clone().unwrap_or(Decision::Abort));
        let vote = |(at, votes): (usize, &mut Votes)| match reached >> at & 1 {
            1 => votes.vote(ID, ballot, decision.clone()),
            _ => Response::Refused,
        };
        let responses: Vec<Response> = acceptors.iter_mut().enumerate().map(vote).collect();
        match responses.into_iter().find_map(|response| poll.count(response)).unwrap() {
            Tally::Agreed(decision) => Some(decision),
            _ => None,
        }
    }

    proptest! {
        #[test]
        fn all_proposers_reach_one_decision(
            count in 1..6usize, phases in prop::collection::vec((0..4usize, any::<u8>()), 1..20)
        ) {
            let mut acceptors: Vec<Votes> = (0..count).map(|_| Votes::default()).collect();
            let (mut proposals, mut decided) = ([Some(commit()), None, None, None], Vec::new());
            for (proposer, reached) in phases {
                let ballot = Ballot { round: proposer as u64, by: NodeTag(0) };
                match proposals[proposer].clone() {
                    None => proposals[proposer] = phase(&mut acceptors, reached, ballot, None),
                    decision => decided.extend(phase(&mut acceptors, reached, ballot, decision)),
                }
            }
            prop_assert!(decided.windows(2).all(|pair| pair[0] == pair[1]), "{decided:?}");
        }
    }

    #[test]
    fn only_a_recovery_decides_without_a_majority_and_only_if_the_others_have_lost_their_data() {
        let tally = |round, responses: [Response; 3]| {
            let mut poll = Poll::new(3, Ballot { round, by: NodeTag(0) }, commit());
            matches!(responses.into_iter().find_map(|response| poll.count(response)), Some(Tally::Agreed(_)))
        };
        assert!(tally(1, [Response::Done, Response::Abstained, Response::Abstained]));
        assert!(!tally(0, [Response::Done, Response::Abstained, Response::Abstained]));
        assert!(!tally(1, [Response::Done, Response::Abstained, Response::Refused]));
    }

    #[test]
    fn a_recovered_group_stays_ended_after_its_outcome_is_forgotten() {
        let mut votes = Votes::default();
        votes.recovered.insert(ID, true);
        assert_eq!((votes.collect_garbage(Hlc(9)), votes.ended(ID, Hlc(9))), (Vec::new(), Some(true)));
        assert_eq!(votes.collect_garbage(Hlc(10)), [ID]);
        assert!(votes.recovered.is_empty() && votes.ended(ID, Hlc(10)).is_some());
    }
}
