//! Decides when a node's copy of a key counts after a power failure, which may have taken the end of its log.
//!
//! Such a node is *unsure*. If it had acknowledged writes without an fsync, it is like one that has lost its disk: it
//! first merges [enough complete copies](crate::dynamo::completeness). If that takes a node that is absent, it waits
//! until that node returns or is removed.

use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::policy::Policy;
use crate::dynamo::completeness::{Source, Verdict, verdict};

/// Whether a copy counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// It has every acknowledged write that still exists.
    Proven,
    /// A node is absent, but this one had fsynced every write that it acknowledged.
    Durable,
    /// It does not count yet.
    Withheld,
}

/// What an unsure node knows after it has asked the other home nodes of a key for their copies.
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'a> {
    pub policy: Policy,
    pub others: &'a [Source],
    /// Whether this node had acknowledged writes without an fsync before it lost power.
    pub may_lack_writes: bool,
}

impl Comparison<'_> {
    /// Whether this node's copy counts once it has merged the others.
    pub fn trust(self) -> Trust {
        let n = self.others.len() as u8 + 1;
        // A lock needs only a majority, however high W is.
        let among_voters = Policy { n, w: self.policy.w.min(n / 2 + 1), ..self.policy };
        if verdict(among_voters, self.others) != Verdict::Undecided
            || (is_broken(Mutation::OnePeerVouches) && self.others.contains(&Source::Complete))
        {
            Trust::Proven
        } else if !self.may_lack_writes || self.policy.dw > 0 {
            Trust::Durable
        } else {
            Trust::Withheld
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Source::{Complete, Down, Incomplete};
    use super::*;

    #[test]
    fn an_unsure_node_waits_only_while_an_absent_one_may_have_the_only_copy() {
        let with = |w, dw| Policy { w, dw, ..Policy::default() };
        let one_absent = Comparison { policy: with(2, 0), others: &[Complete, Down], may_lack_writes: true };
        for (comparison, trust) in [
            (one_absent, Trust::Withheld),
            (Comparison { policy: with(3, 0), ..one_absent }, Trust::Withheld),
            (Comparison { others: &[Incomplete, Incomplete], ..one_absent }, Trust::Proven),
            (
                Comparison { others: &[Complete, Complete, Complete, Down], policy: with(3, 0), ..one_absent },
                Trust::Proven,
            ),
            (Comparison { may_lack_writes: false, ..one_absent }, Trust::Durable),
            (Comparison { policy: with(2, 1), ..one_absent }, Trust::Durable),
        ] {
            assert_eq!(comparison.trust(), trust, "{comparison:?}");
        }
    }
}
