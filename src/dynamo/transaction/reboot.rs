//! Decides when a node's copy of a key counts after a power failure, which may have taken the end of its log.
//!
//! Such a node is *unsure*. Like one that has lost its disk, it first merges [enough complete
//! copies](crate::dynamo::completeness). If that takes a node that is absent, it waits for [`BOOT_WAIT`] or, if writes
//! were promised to be durable, until the other node returns or is removed.

use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::policy::Policy;
use crate::dynamo::completeness::{Source, Verdict, verdict};
use std::time::Duration;

/// How long a node waits after its start for the other home nodes of a key without DW.
pub const BOOT_WAIT: Duration = Duration::from_secs(30);

/// Whether a copy counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// It has every acknowledged write that still exists.
    Proven,
    /// A node is absent, but every acknowledged write was fsynced by one that is not.
    Durable,
    /// An absent node may have the only copy of a write, but the wait for it has run out.
    Assumed,
    /// It does not count yet.
    Withheld,
}

/// What an unsure node knows after it has asked the other home nodes of a key for their copies.
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'a> {
    pub policy: Policy,
    pub others: &'a [Source],
    /// Whether this node fsyncs every write before it responds.
    pub fsyncs_always: bool,
    /// The time since this node started.
    pub uptime: Duration,
}

impl Comparison<'_> {
    /// Whether this node's copy counts once it has merged the others.
    pub fn trust(self) -> Trust {
        let n = self.others.len() as u8 + 1;
        // A lock needs only a majority, however high W is.
        let among_voters = Policy { n, w: self.policy.w.min(n / 2 + 1), ..self.policy };
        let absent = self.others.iter().filter(|source| **source == Source::Down).count();
        match usize::from(self.policy.dw) {
            _ if verdict(among_voters, self.others) != Verdict::Undecided => Trust::Proven,
            _ if is_broken(Mutation::OnePeerVouches) && self.others.contains(&Source::Complete) => Trust::Proven,
            dw if self.fsyncs_always || absent < dw => Trust::Durable,
            0 if self.uptime >= BOOT_WAIT => Trust::Assumed,
            _ => Trust::Withheld,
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
        let one_absent =
            Comparison { policy: with(2, 0), others: &[Complete, Down], fsyncs_always: false, uptime: Duration::ZERO };
        for (comparison, trust) in [
            (one_absent, Trust::Withheld),
            (Comparison { policy: with(3, 0), ..one_absent }, Trust::Withheld),
            (Comparison { others: &[Incomplete, Incomplete], ..one_absent }, Trust::Proven),
            (
                Comparison { others: &[Complete, Complete, Complete, Down], policy: with(3, 0), ..one_absent },
                Trust::Proven,
            ),
            (Comparison { fsyncs_always: true, ..one_absent }, Trust::Durable),
            (Comparison { uptime: BOOT_WAIT, ..one_absent }, Trust::Assumed),
            (Comparison { uptime: BOOT_WAIT, policy: with(2, 1), ..one_absent }, Trust::Withheld),
            (Comparison { policy: with(2, 2), ..one_absent }, Trust::Durable),
        ] {
            assert_eq!(comparison.trust(), trust, "{comparison:?}");
        }
    }
}
