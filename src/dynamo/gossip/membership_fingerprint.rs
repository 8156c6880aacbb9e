//! A fingerprint of the membership: the nodes, their incarnations, and the replication factor of each database.
//! [`crate::dynamo::stability`] uses it to detect changes.

use crate::dynamo::gossip::state::{ClusterState, MemberState};
use xxhash_rust::xxh3::Xxh3;

impl ClusterState {
    /// A nonzero hash that changes when a node joins, leaves or restarts, a policy is set, or the configuration
    /// changes.
    pub fn membership_fingerprint(&self) -> u64 {
        self.fingerprint(true)
    }

    /// Like [`ClusterState::membership_fingerprint`], but a restart does not change it.
    pub fn ring_fingerprint(&self) -> u64 {
        self.fingerprint(false)
    }

    fn fingerprint(&self, includes_incarnations: bool) -> u64 {
        let mut hash = Xxh3::new();
        for (id, member) in &self.members {
            hash.update(&id.0);
            hash.update(&[u8::from(member.state == MemberState::Up)]);
            if includes_incarnations {
                hash.update(&member.start_number.to_le_bytes());
            }
        }
        for (index, entry) in &self.policies {
            hash.update(&[*index, entry.policy.n]);
            hash.update(&entry.version.to_le_bytes());
            hash.update(&entry.by.0.to_le_bytes());
        }
        if let Some(configuration) = &self.configuration {
            hash.update(&configuration.digest().to_le_bytes());
        }
        hash.digest().max(1)
    }
}

#[cfg(test)]
mod tests {
    use crate::domain::causality::{NodeId, NodeTag};
    use crate::domain::policy::Policy;
    use crate::dynamo::gossip::state::tests::state_of;

    #[test]
    fn fingerprint_covers_incarnations_members_and_policies_but_not_addresses() {
        let state = state_of(&[1, 2]);
        let tag = state.membership_fingerprint();
        let mut moved = state.clone();
        moved.members.get_mut(&NodeId([1; 20])).unwrap().port += 1;
        assert_eq!(moved.membership_fingerprint(), tag);
        let mut restarted = state.clone();
        restarted.members.get_mut(&NodeId([1; 20])).unwrap().start_number += 1;
        assert_ne!(restarted.membership_fingerprint(), tag);
        assert_ne!(state_of(&[1, 2, 3]).membership_fingerprint(), tag);
        let mut there_and_back = state.clone();
        let before = state.policy(0);
        there_and_back.set_policy(0, Policy { n: 1, r: 1, w: 1, ..before }, 5, NodeTag(1));
        there_and_back.set_policy(0, before, 5, NodeTag(1));
        assert_ne!(
            there_and_back.membership_fingerprint(),
            tag,
            "reverting a policy must not restore the old fingerprint"
        );
    }
}
