//! Finds the writes that have to wait until their home nodes have saved the same ring.
//!
//! Around the switch of a ring change, a moving key can have a first home in each ring. Most of its writes are then
//! transactions, which need a majority of both rings and are safe on any node. Only the leases order the others.

use crate::coordinator::request::placement::{has_learners, homes, is_switching, other_homes, policy};
use crate::coordinator::request::plan::is_unconditional_write;
use crate::dynamo::message::operation::Operation;
use crate::dynamo::transaction::homes::Homes;
use crate::membership::view::View;

/// The key's home nodes in the other ring, if one of them could run a conflicting write. `holds_locks` says that the
/// write belongs to a transaction that writes in place.
pub(super) fn rivals<'a>(view: &'a View, operation: &Operation, holds_locks: bool) -> Option<&'a [u16]> {
    let (other, key) = (view.other.as_ref()?, &operation.key);
    let (policy, database) = (policy(view, operation), usize::from(key.database()));
    let others = other_homes(view, view.ring.partitions().of(key.token()), key.database())?;
    // A forward without a record would travel back and forth between the two first homes.
    let is_recorded_transaction = || {
        is_unconditional_write(&operation.kind)
            && !holds_locks
            && !operation.local.is_direct
            && policy.uses_majorities()
            && policy.tolerates_a_failure()
            && !has_learners(view, key, policy)
            && other.policies[database] == view.policies[database]
            && Homes::new(homes(view, key, policy.n).collect(), others.into())
                .has_majority(|node| !view.nodes[usize::from(node)].standing().is_lost())
    };
    let changes_regions = view.configuration.other.as_ref()?.regions != view.configuration.ring.regions;
    let has_rivals = changes_regions || (is_switching(view, key) && !is_recorded_transaction());
    has_rivals.then_some(others)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::key::StorageKey;
    use crate::domain::ring_config::Phase;
    use crate::dynamo::message::operation::OperationKind;
    use std::sync::Arc;

    /// A view in which the last of five nodes is leaving.
    fn shrinking(phase: Phase) -> View {
        let view = View::five();
        let mut list = view.configuration.ring.clone();
        list.positions[4].left = Some(2);
        view.changing_to(&View::five().with_list(list), phase)
    }

    /// A write to a key that gets other home nodes, or to one that does not.
    fn write(is_moving: bool) -> Operation {
        let view = shrinking(Phase::Transfer);
        let mut keys = (0..=u8::MAX).map(|at| StorageKey::new(0, &[at]).unwrap());
        let key = keys.find(|key| is_switching(&view, key) == is_moving).unwrap();
        Operation::new(key, OperationKind::Increment([1].into_iter().collect()))
    }

    #[test]
    fn only_a_moving_key_has_rivals_and_only_around_the_switch() {
        assert_eq!(rivals(&View::five(), &write(true), true), None);
        assert_eq!(rivals(&shrinking(Phase::PreCopy), &write(true), true), None);
        for view in [Phase::Transfer, Phase::Switched].map(shrinking) {
            assert_eq!(rivals(&view, &write(false), true), None);
            assert!(rivals(&view, &write(true), true).is_some_and(|nodes| nodes.len() == 3 && !nodes.contains(&4)));
        }
    }

    #[test]
    fn a_write_has_rivals_unless_it_can_run_as_a_recorded_transaction() {
        let has_rivals = |change: fn(&mut View, &mut Operation)| {
            let (mut view, mut operation) = (shrinking(Phase::Transfer), write(true));
            change(&mut view, &mut operation);
            rivals(&view, &operation, false).is_some()
        };
        assert!(!has_rivals(|_, _| {}));
        assert!(!has_rivals(|view, _| view.nodes[4].is_dead = true));
        assert!(has_rivals(|view, _| view.nodes[1..].iter_mut().for_each(|node| node.is_dead = true)));
        assert!(has_rivals(|view, _| view.other.as_mut().unwrap().policies[0].w = 3));
        assert!(has_rivals(|_, operation| operation.w = Some(1)));
        assert!(has_rivals(|_, operation| operation.w = Some(3)));
        assert!(has_rivals(|_, operation| operation.local.is_direct = true));
    }

    #[test]
    fn every_key_has_rivals_while_the_regions_change() {
        let mut view = shrinking(Phase::PreCopy);
        Arc::make_mut(&mut view.configuration).other.as_mut().unwrap().regions.0.push("a".to_owned());
        assert!(rivals(&view, &write(false), false).is_some());
    }
}
