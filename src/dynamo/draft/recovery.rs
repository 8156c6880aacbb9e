//! Decides what a node does with a *lost* [draft](super): one whose note it holds, but whose outcome it does not know,
//! because it has restarted or has stopped waiting for the votes.
//!
//! Another node may have voted for that draft, which is then chosen. If this node helped the third one to choose another
//! write on the same base, repair would later hide one of the two. It therefore takes part in no write of the draft's keys,
//! and offers the draft again until a node accepts it or proves that it has lost. Failing that, it withdraws the offers and
//! merges the other copies, which it may do one node at a time. No timeout ends this wait.

use super::votes::Vote;
use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::summary::Summary;
use smallvec::SmallVec;

/// This node's vote for one key of a lost draft.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct LostVote {
    pub key: StorageKey,
    /// The copy from which it was computed.
    pub base: Digest,
    /// No timestamp in the draft is higher. Once the GC watermark reaches it, all home nodes agree about the draft.
    pub timestamp: Hlc,
    /// The draft's drafter.
    pub drafter: NodeTag,
    /// Whether the draft writes the key, so that reads wait too.
    pub holds_reads: bool,
    /// Whether the nodes that respond have failed to settle the draft, so that requests are refused instead of waiting.
    pub is_stuck: bool,
    /// The nodes that may have accepted it, apart from those whose copies this node has merged since.
    pub voters: SmallVec<[NodeTag; 2]>,
}

impl LostVote {
    /// Whether `own` contains the draft if any node ever will. This node has merged the copies of the `compared` nodes
    /// into `own`, after they promised to refuse the draft. The `absent` ones have not responded.
    pub fn is_settled(&self, own: &Summary, (compared, absent): (usize, &[NodeTag]), collected: Hlc) -> bool {
        // Garbage collection changes a digest too, but only if the whole object is below the watermark.
        let is_recent = own.newest.0 > collected || own.seen.entries().iter().any(|(_, hlc)| *hlc > collected);
        // Any other write was chosen by both voters, so it has either seen the draft or ruled it out.
        let has_moved_on = compared > 0 && own.digest != self.base && is_recent;
        has_moved_on || !self.voters.iter().any(|voter| absent.contains(voter))
    }

    /// Whether both votes are for one draft. Their voters may differ.
    pub fn has_same_draft(&self, other: &LostVote) -> bool {
        (&self.key, self.base, self.timestamp, self.drafter) == (&other.key, other.base, other.timestamp, other.drafter)
    }
}

/// What a node does with a lost draft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Store all its writes.
    Store,
    /// Forget it, because no node has stored it.
    Discard,
    /// Offer it without its records and the keys that it has only read. A voter that has lost its data may have
    /// acknowledged it, and this node may have the only copy that is left.
    Insist,
    /// Withdraw it, and merge the voters' copies.
    Withdraw,
    /// Merge the copies of the voters that respond, and withdraw it only if a key has changed. Otherwise that would settle
    /// nothing, and would rule out insisting if the silent voter returns without its data.
    WithdrawIfChanged,
    /// Merge the voters' copies, and store it unless a key has changed. Like [`Recovery::Insist`], but no voter can vote.
    StoreIfUnchanged,
    /// Withdraw it, because one voter has lost its data and the other may have a lost draft that waits for this one.
    /// A draft that may have been acknowledged waits instead. Two such rivals need an operator.
    Yield,
    /// Offer it again later.
    Wait,
}

/// What a node knows about its offer of a lost draft, apart from the votes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Attempt {
    /// The number of other nodes that may have voted for the draft.
    pub voters: usize,
    /// How many of them have lost their data, and cast no vote.
    pub without_data: usize,
    /// Whether this node is not the drafter, and so has [checked](super::voting::SecondOffer::is_checked) the draft.
    pub is_checked: bool,
    /// Whether this node has already [insisted](Recovery::Insist).
    pub has_insisted: bool,
}

/// Decides from the `votes` on one offer.
pub fn recovery(votes: &[Vote], Attempt { voters, without_data, is_checked, has_insisted }: Attempt) -> Recovery {
    let all_refuse = !votes.is_empty() && votes.iter().all(|vote| *vote == Vote::Refused);
    let is_one_silent = votes.len() + without_data < voters;
    let are_all_heard = !is_one_silent && !votes.contains(&Vote::Unknown);
    // A voter may be deferring to a lost draft of its own. If all copies are at hand, nothing depends on its vote.
    let are_at_hand = are_all_heard && without_data == 0;
    match () {
        _ if votes.contains(&Vote::Accepted) => Recovery::Store,
        _ if votes.contains(&Vote::Superseded) => Recovery::Discard,
        // The drafter may still count this node's vote.
        _ if is_checked
            && votes.iter().any(|vote| *vote != Vote::Refused)
            && !is_broken(Mutation::VoterTakesVoteBack) =>
        {
            Recovery::Wait
        }
        _ if all_refuse && without_data > 0 && !has_insisted && !is_broken(Mutation::NeverInsists) => Recovery::Insist,
        _ if all_refuse && is_one_silent && !is_broken(Mutation::WithdrawsUnchanged) => Recovery::WithdrawIfChanged,
        _ if without_data == voters && !is_broken(Mutation::NeverInsists) => Recovery::StoreIfUnchanged,
        _ if all_refuse || are_at_hand || without_data == voters => Recovery::Withdraw,
        _ if are_all_heard && !is_broken(Mutation::RivalDraftsWait) => Recovery::Yield,
        _ => Recovery::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vote() -> LostVote {
        let (key, voters) = (StorageKey::any(3, b"key"), [NodeTag(1), NodeTag(2)].into());
        let (base, timestamp, drafter) = (Digest(7), Hlc(20), NodeTag(9));
        LostVote { key, base, timestamp, drafter, holds_reads: true, is_stuck: false, voters }
    }

    #[test]
    fn an_absent_voter_is_awaited_unless_a_write_has_replaced_the_base() {
        let is_settled = |digest, written, absent| {
            let own = Summary { digest: Digest(digest), newest: (Hlc(written), None), ..Summary::default() };
            vote().is_settled(&own, (1, &[NodeTag(absent)]), Hlc(10))
        };
        assert!(is_settled(7, 15, 3), "that node got no offer");
        assert!(!is_settled(7, 15, 2));
        assert!(is_settled(8, 15, 2));
        assert!(!is_settled(8, 5, 2), "only garbage was collected");
    }

    #[test]
    fn a_draft_stays_on_offer_while_a_silent_voter_may_have_acknowledged_it() {
        use super::super::voting::Obstacles;
        let next = |vote, without_data, has_insisted| {
            recovery(&[vote], Attempt { voters: 2, without_data, has_insisted, is_checked: false })
        };
        assert_eq!(next(Vote::Refused, 0, false), Recovery::WithdrawIfChanged);
        let withdrawn = Obstacles { is_withdrawn: true, ..Obstacles::default() }.objection(true).unwrap();
        assert_eq!([next(withdrawn, 1, false), next(withdrawn, 1, true)], [Recovery::Insist, Recovery::Withdraw]);
        assert_eq!([0, 1].map(|lost| next(Vote::Deferred, lost, false)), [Recovery::Wait, Recovery::Yield]);
    }
}
