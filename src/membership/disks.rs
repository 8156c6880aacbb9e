//! Exchanges the [states of the nodes' disks](crate::dynamo::disk_watch). Only a node whose disk is overdue or
//! unwritable asks.

use super::Membership;
use super::view::{Node, View};
use crate::domain::causality::NodeId;
use crate::domain::key::Partition;
use crate::dynamo::message::control::{Control, DiskState};
use crate::dynamo::transaction::homes::{majority, voters};
use futures_util::future::join_all;
use std::time::Duration;

/// How long a peer may take to respond, in addition to two round trips.
const TIMEOUT: Duration = Duration::from_millis(500);

impl Membership {
    pub(super) fn disk(&self) -> DiskState {
        *self.disk.lock()
    }

    /// Sets the state that this node reports for its disk.
    pub fn set_disk(&self, state: DiskState) {
        *self.disk.lock() = state;
        if state == DiskState::Responsive {
            self.sound_disks.lock().clear();
        }
    }

    /// Whether a peer's disk was responsive and writable at the latest comparison. A node whose own disk is sound makes
    /// no comparisons, so this is then false.
    pub fn has_sound_disk(&self, peer: NodeId) -> bool {
        self.sound_disks.lock().contains(&peer)
    }

    /// Reports this node's disk to its peers. Returns whether those with responsive disks can do without this node.
    pub async fn compare_disks(&self) -> bool {
        let view = self.view();
        let is_responsive = join_all(view.nodes.iter().map(|node| self.is_responsive_peer(node))).await;
        let sound = view.nodes.iter().zip(&is_responsive).filter(|(_, is_responsive)| **is_responsive);
        *self.sound_disks.lock() = sound.map(|(node, _)| node.id).collect();
        peers_suffice(&view, |at| view.nodes[at].is_reachable(), |at| is_responsive[at])
    }

    async fn is_responsive_peer(&self, node: &Node) -> bool {
        let Some(link) = node.link.as_ref().filter(|_| node.is_reachable()) else { return false };
        let response = link.ask(Control::Disk(self.disk()).encode_probe(), TIMEOUT + 2 * link.round_trip()).await;
        response.is_ok_and(|body| Control::decode(&body) == Ok(Control::Disk(DiskState::Responsive)))
    }

    /// Records a peer's report, and returns the response.
    pub(super) fn heard_disk(&self, from: NodeId, state: DiskState) -> Control {
        let view = self.glance();
        if let Some(node) = view.node_of(&from) {
            node.health.set_stalled(state == DiskState::Stalled);
        }
        Control::Disk(self.disk())
    }
}

/// Whether the peers with responsive disks make up a majority and a write quorum of database 0 for the partitions that
/// this node stores. One that needs this node only because another is down does not count, so that it cannot make the
/// keys with a single fault wait too.
fn peers_suffice(view: &View, is_reachable: impl Fn(usize) -> bool, is_responsive: impl Fn(usize) -> bool) -> bool {
    let policy = view.main_policy();
    let count = policy.within_region().filter(|_| view.has_regions()).unwrap_or(policy).n;
    let has_quorum = |homes: &[u16], counts: &dyn Fn(usize) -> bool| {
        let homes = voters(homes, count, Some(view.me as u16), |node| &view.node(node).region);
        homes.iter().filter(|at| counts(usize::from(**at))).count() >= majority(homes.len()).max(policy.w.into())
    };
    let mut partitions = (0..view.ring.partitions().count())
        .map(|partition| view.ring.homes(Partition(partition as u16), policy.n.into()))
        .filter(|homes| homes.contains(&(view.me as u16)))
        .peekable();
    let stores_none = partitions.peek().is_none();
    let mut counted = partitions.filter(|homes| has_quorum(homes, &|at| at != view.me && is_reachable(at))).peekable();
    stores_none || (counted.peek().is_some() && counted.all(|homes| has_quorum(homes, &is_responsive)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::ring_config::regions::DatabaseKind;

    fn suffice(view: &View, down: &[usize], stalled: &[usize]) -> bool {
        peers_suffice(
            view,
            |at| !down.contains(&at),
            |at| at != view.me && !down.contains(&at) && !stalled.contains(&at),
        )
    }

    #[test]
    fn a_second_stalled_disk_makes_this_node_necessary_but_a_node_that_is_down_does_not() {
        let view = View::five();
        let mut lists = (0..16).map(|partition| view.ring.homes(Partition(partition), 3));
        let peer = usize::from(lists.find(|homes| homes[0] == 0).unwrap()[1]);
        assert!(suffice(&view, &[], &[]));
        assert!(suffice(&view, &[peer], &[]));
        assert!(!suffice(&view, &[], &[peer]));
    }

    #[test]
    fn this_node_is_necessary_if_none_of_its_partitions_has_a_quorum_without_it() {
        let mut view = View::five();
        assert!(!suffice(&view, &[1, 2, 3], &[]));
        view.policies[0].w = 3;
        assert!(!suffice(&view, &[], &[]));
    }

    #[test]
    fn a_node_without_partitions_is_never_necessary() {
        let mut list = View::five().configuration.ring.clone();
        list.positions.remove(0);
        assert!(suffice(&View::five().with_list(list), &[1, 2], &[3, 4]));
    }

    #[test]
    fn only_the_voters_of_the_own_region_count_in_a_regional_database() {
        for (kind, is_regional) in [(DatabaseKind::Regional, true), (DatabaseKind::Exact, false)] {
            let view = View::two_regions(kind, 0);
            assert_eq!((suffice(&view, &[], &[3, 4]), suffice(&view, &[], &[1])), (is_regional, !is_regional));
        }
    }
}
