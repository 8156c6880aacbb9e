//! The leases that a node has granted, and so the holders that its replies have to wait for.

use super::DURATION_MAX;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::DATABASES;
use crate::domain::key::slot_set::databases_in;
use std::collections::BTreeMap;
use std::time::Duration;

/// A node that is late again within this time of its last refusal goes without a lease for twice as long.
const PROBATION: Duration = Duration::from_secs(30);
const PENALTY_MIN: Duration = Duration::from_secs(1);
const PENALTY_MAX: Duration = Duration::from_secs(32);

const LATE_AFTER: Duration = Duration::from_millis(20);

/// When a holder is late: `LATE_AFTER` beyond twice its link's round trip and twice the `first` response of any node, but
/// at most after half of the lease.
pub fn late_after(first: Option<Duration>, round_trip: Duration, lease: Duration) -> Duration {
    first.map_or(Duration::MAX, |first| LATE_AFTER + 2 * first.max(round_trip)).min(lease / 2)
}

/// All times are those of this node's boot clock.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Grantor {
    grants: BTreeMap<NodeTag, Grant>,
    last_term: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Grant {
    /// When the lease on each database ends.
    until: [Duration; DATABASES as usize],
    /// Until then, the node may read under a lease that this one does not know of.
    assumed_until: Duration,
    /// The epoch of the latest lease.
    epoch: Option<u64>,
    term: u64,
    refused_until: Duration,
    /// For how long the node is refused after its next delay, or `None` if it has never been late.
    penalty: Option<Duration>,
}

impl Grant {
    fn end(&self, databases: u16) -> Duration {
        databases_in(databases)
            .map(|database| self.until[usize::from(database)])
            .fold(self.assumed_until, Duration::max)
    }
}

/// How long a grantor counts a lease, since the holder's clock may be slower than its own.
fn with_margin(duration: Duration) -> Duration {
    if is_broken(Mutation::LeaseWithoutMargin) { duration } else { duration + duration / 10 }
}

impl Grantor {
    /// The terms of different incarnations must differ, so `first_term` is random.
    pub fn new(first_term: u64) -> Grantor {
        Grantor { grants: BTreeMap::new(), last_term: first_term }
    }

    /// Sets the other nodes of the cluster. One that has gone remains a holder until its lease has ended.
    pub fn meet(&mut self, peers: &[NodeTag], now: Duration) {
        self.grants.retain(|node, grant| peers.contains(node) || grant.end(u16::MAX) > now);
        let assumed = if is_broken(Mutation::RestartForgetsLeases) { Duration::ZERO } else { DURATION_MAX };
        for peer in peers {
            self.grants.entry(*peer).or_insert(Grant { assumed_until: now + with_margin(assumed), ..Grant::default() });
        }
    }

    /// Handles a request from a node with the same epoch. Returns the term of the lease, or `None` if it is refused.
    pub fn grant(
        &mut self,
        node: NodeTag,
        (epoch, databases): (u64, u16),
        duration: Duration,
        now: Duration,
    ) -> Option<u64> {
        let grant =
            self.grants.get_mut(&node).filter(|grant| grant.refused_until <= now && duration <= DURATION_MAX)?;
        let mut has_lapsed = false;
        for database in databases_in(databases) {
            let until = &mut grant.until[usize::from(database)];
            has_lapsed |= *until <= now;
            *until = (now + with_margin(duration)).max(*until);
        }
        if has_lapsed {
            self.last_term = self.last_term.wrapping_add(1);
            grant.term = self.last_term;
        }
        grant.epoch = Some(epoch);
        Some(grant.term)
    }

    /// The databases with a lease that has not ended, apart from assumed ones.
    pub fn databases(&self, now: Duration) -> u16 {
        let is_leased = |database: &u8| self.grants.values().any(|grant| grant.until[usize::from(*database)] > now);
        (0..DATABASES).filter(is_leased).fold(0, |mask, database| mask | 1 << database)
    }

    /// The nodes that may read one of these databases alone, each with the epoch of its lease if that is known.
    pub fn holders(&self, databases: u16, now: Duration) -> impl Iterator<Item = (NodeTag, Option<u64>)> {
        let holds = move |(_, grant): &(&NodeTag, &Grant)| grant.end(databases) > now;
        self.grants.iter().filter(holds).map(|(node, grant)| (*node, grant.epoch))
    }

    pub fn refuses(&self, node: NodeTag, now: Duration) -> bool {
        self.grants.get(&node).is_some_and(|grant| grant.refused_until > now)
    }

    /// Stops renewing the lease of a holder that is late, and returns when it ends.
    pub fn stop_renewing(&mut self, node: NodeTag, now: Duration) -> Duration {
        let Some(grant) = self.grants.get_mut(&node) else { return now };
        let end = grant.end(u16::MAX);
        if grant.refused_until <= now && end > now && !is_broken(Mutation::LateHolderRenewed) {
            let penalty = grant.penalty.filter(|_| now < grant.refused_until + PROBATION).unwrap_or_default();
            grant.refused_until = end + penalty;
            grant.penalty = Some((2 * penalty).clamp(PENALTY_MIN, PENALTY_MAX));
        }
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeTag = NodeTag(1);
    const LEASE: Duration = Duration::from_millis(100);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn grantor() -> Grantor {
        let mut grantor = Grantor::new(0);
        grantor.meet(&[NODE], ms(0));
        grantor
    }

    #[test]
    fn a_lease_covers_only_its_databases_and_gets_a_new_term_after_any_of_them_has_lapsed() {
        let mut grantor = grantor();
        let mut term = |databases, at| grantor.grant(NODE, (7, databases), LEASE, ms(at));
        assert_eq!([term(1, 2000), term(1, 2109), term(3, 2110), term(2, 2200)], [1, 1, 2, 2].map(Some));
        let holders = |databases| Vec::from_iter(grantor.holders(databases, ms(2220)));
        assert_eq!((holders(1), holders(2), grantor.databases(ms(2220))), (vec![], vec![(NODE, Some(7))], 2));
    }

    #[test]
    fn a_node_that_keeps_being_late_is_refused_for_longer_each_time() {
        let (mut grantor, mut now) = (grantor(), ms(2000));
        let mut refused_ms = |quiet_ms| {
            now += ms(quiet_ms);
            assert!(grantor.grant(NODE, (7, 1), LEASE, now).is_some());
            let end = grantor.stop_renewing(NODE, now);
            assert_eq!(grantor.stop_renewing(NODE, now + ms(5)), end);
            while grantor.grant(NODE, (7, 0), LEASE, now).is_none() {
                now += ms(10);
            }
            (now - end).as_millis()
        };
        let quiet = [0, 0, 0, 29_000, 0, 0, 0, 0, 30_000];
        assert_eq!(quiet.map(&mut refused_ms), [0, 1000, 2000, 4000, 8000, 16_000, 32_000, 32_000, 0]);
    }
}
