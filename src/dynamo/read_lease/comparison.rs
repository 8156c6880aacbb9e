//! Counts the answers to one round of claims. It tells a holder which leaves to trust, and a grantor which to revoke.

use super::holder::Holder;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::read_lease::{Answer, Claim, Leaf};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Comparison {
    round: u64,
    counts: Vec<Count>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Count {
    claim: Claim,
    n: u8,
    r: u8,
    /// The home nodes that have the claimed sum, including this one.
    same: u8,
    /// Whether another node relies on that sum.
    is_relied_on: bool,
}

impl Comparison {
    /// Starts a comparison without claims.
    pub fn new(holder: &mut Holder) -> Comparison {
        Comparison { round: holder.next_round(), counts: Vec::new() }
    }

    /// Adds a leaf, or a slot with the sum of each of its leaves. There are no sums if this node is no home node of those keys,
    /// or if one of them is locked.
    pub fn add(&mut self, holder: &mut Holder, (leaf, is_slot): (Leaf, bool), sums: Option<&[u64]>, (n, r): (u8, u8)) {
        let sum = sums.map(|sums| sums.iter().copied().fold(0, u64::wrapping_add));
        let claim = Claim { leaf, is_slot, sum };
        claim.leaves().zip(sums.unwrap_or_default()).for_each(|(leaf, sum)| holder.claim(self.round, leaf, *sum));
        self.counts.push(Count { claim, n, r, same: sum.is_some().into(), is_relied_on: false });
    }

    pub fn claims(&self) -> Vec<Claim> {
        self.counts.iter().map(|count| count.claim).collect()
    }

    /// Counts the answers of one node, which must not be counted twice.
    pub fn answered(&mut self, holder: &mut Holder, answers: &[Answer]) {
        for (count, answer) in self.counts.iter_mut().zip(answers) {
            count.same += u8::from(answer.is_same);
            count.is_relied_on |= answer.relies;
            // A draft is locked at only one node, so a read quorum would not be enough.
            if count.same == if is_broken(Mutation::MajorityIsTrusted) { count.r } else { count.n } {
                holder.trust(self.round, &count.claim);
            }
        }
    }

    /// Whether further answers could spare a revocation.
    pub fn is_undecided(&self) -> bool {
        self.counts.iter().any(|count| count.claim.sum.is_some() && count.same < count.r)
    }

    /// Ends the comparison that precedes a reply, once every holder has answered or lost its lease. A sum that no read quorum
    /// has may be older than the reply, so this revokes it here, and returns the leaves to revoke at the other holders.
    pub fn conclude(&self, holder: &mut Holder) -> Vec<Leaf> {
        let unconfirmed = self.counts.iter().filter(|count| count.same < count.r);
        if is_broken(Mutation::UnconfirmedSumKept) {
            return Vec::new();
        }
        for count in unconfirmed.clone() {
            holder.revoke(count.claim.leaf);
            holder.doubt(count.claim.leaf);
        }
        unconfirmed.filter(|count| count.is_relied_on).map(|count| count.claim.leaf).collect()
    }
}
