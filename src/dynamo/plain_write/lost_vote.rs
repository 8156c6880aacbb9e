//! The vote of a node that no longer has its own draft, because it has restarted or has abandoned the draft.
//!
//! A voter may have accepted that draft, which is then chosen. If its node helped the third one to choose another write
//! on the same base, repair would later hide one of the two. The node therefore logs each draft's key, base and voters
//! before it sends an offer. If it loses the draft, it takes part in no write of that key until it has withdrawn the
//! offers and merged the voters' copies, which it may do one voter at a time. No timeout ends this wait.
//!
//! # Layout
//! ```text
//! 16 bytes  the digest of the base
//! u64       the timestamp
//! u8        1 if reads wait too
//! u8, u64…  the number of voters, and their tags
//! u16, …    the length of the storage key, and that key
//! ```

use crate::domain::causality::{Hlc, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::domain::object::digest::Digest;
use crate::domain::object::summary::Summary;
use crate::dynamo::quorum::draft::Vote;
use bytes::{Buf, Bytes};
use smallvec::SmallVec;

/// A write to a longer storage key runs as a transaction, because its vote would not fit into one page of the log.
pub const KEY_BYTES_MAX: usize = 4000;

/// What a node remembers of a draft.
#[derive(Clone, Debug, PartialEq, Hash)]
pub struct LostVote {
    pub key: StorageKey,
    /// The copy from which it was computed.
    pub base: Digest,
    /// No timestamp in the draft is higher. Once the GC watermark reaches it, all home nodes agree about the draft.
    pub timestamp: Hlc,
    /// Whether reads wait too. They might find a key expired whose deadline the draft extends, or miss a logged draft.
    pub holds_reads: bool,
    /// Whether this node has logged the draft's writes, and [recovers](recovery) it from them.
    pub is_offered_again: bool,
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
        (&self.key, self.base, self.timestamp) == (&other.key, other.base, other.timestamp)
    }

    pub fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.base.0.to_le_bytes());
        out.extend_from_slice(&self.timestamp.0.to_le_bytes());
        out.extend_from_slice(&[self.holds_reads.into(), self.voters.len() as u8]);
        self.voters.iter().for_each(|voter| out.extend_from_slice(&voter.0.to_le_bytes()));
        out.extend_from_slice(&(self.key.as_bytes().len() as u16).to_le_bytes());
        out.extend_from_slice(self.key.as_bytes());
    }

    /// Removes one vote from the start of some bytes.
    pub fn read(bytes: &mut Bytes) -> Option<LostVote> {
        let (base, timestamp) = (Digest(bytes.try_get_u128_le().ok()?), Hlc(bytes.try_get_u64_le().ok()?));
        let (holds_reads, count) = (bytes.try_get_u8().ok()? == 1, bytes.try_get_u8().ok()?);
        let voters = (0..count).map(|_| bytes.try_get_u64_le().ok().map(NodeTag)).collect::<Option<_>>()?;
        let length = bytes.try_get_u16_le().ok().map(usize::from).filter(|length| *length <= bytes.len())?;
        let key = StorageKey::from_bytes(bytes.split_to(length))?;
        Some(LostVote { key, base, timestamp, holds_reads, is_offered_again: false, voters })
    }
}

/// What a node does with a lost draft whose writes it has logged.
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
    /// A forwarded draft waits instead, because its origin may have acknowledged it. Two such rivals need an operator.
    Yield,
    /// Offer it again later.
    Wait,
}

/// Decides from the `votes` on one offer. Of all `voters`, some have lost their data and cast no vote.
pub fn recovery(votes: &[Vote], (voters, without_data): (usize, usize), has_insisted: bool) -> Recovery {
    let all_refuse = !votes.is_empty() && votes.iter().all(|vote| *vote == Vote::Refused);
    let is_one_silent = votes.len() + without_data < voters;
    let are_all_heard = !is_one_silent && !votes.contains(&Vote::Unknown);
    // A voter may be deferring to a lost draft of its own. If all copies are at hand, nothing depends on its vote.
    let are_at_hand = are_all_heard && without_data == 0;
    match () {
        _ if votes.contains(&Vote::Accepted) => Recovery::Store,
        _ if votes.contains(&Vote::Superseded) => Recovery::Discard,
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
        LostVote { key, base: Digest(7), timestamp: Hlc(20), holds_reads: true, is_offered_again: false, voters }
    }

    #[test]
    fn a_vote_is_read_whole_or_not_at_all() {
        let mut encoded = Vec::new();
        vote().encode(&mut encoded);
        for length in 0..=encoded.len() {
            let read = LostVote::read(&mut Bytes::copy_from_slice(&encoded[..length]));
            assert_eq!(read, (length == encoded.len()).then(vote));
        }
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
        let next = |vote, without_data, has_insisted| recovery(&[vote], (2, without_data), has_insisted);
        assert_eq!(next(Vote::Refused, 0, false), Recovery::WithdrawIfChanged);
        let withdrawn = Obstacles { is_withdrawn: true, ..Obstacles::default() }.objection(true).unwrap();
        assert_eq!([next(withdrawn, 1, false), next(withdrawn, 1, true)], [Recovery::Insist, Recovery::Withdraw]);
        assert_eq!([0, 1].map(|lost| next(Vote::Deferred, lost, false)), [Recovery::Wait, Recovery::Yield]);
    }
}
