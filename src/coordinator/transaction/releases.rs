//! Delays the releases that nothing waits for, so that they share a packet and a log write with the next group.

use super::participant::Participant;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::transaction::{Ending, GroupHeader, Request};
use crate::membership::view::View;
use crate::runtime::env::spawn;
use std::sync::Arc;
use std::time::Duration;

/// The longest delay. A snapshot waits for the open votes for only a little longer.
const DELAY_MAX: Duration = Duration::from_millis(5);

impl Participant {
    /// Releases a group whose writes all these nodes have applied, within [`DELAY_MAX`].
    pub(super) fn release_later(
        self: &Arc<Self>,
        view: &View,
        nodes: impl IntoIterator<Item = u16>,
        group: &GroupHeader,
    ) {
        let late = &mut *self.own_groups.late_releases.lock();
        late.waiting.extend(nodes.into_iter().map(|node| (view.nodes[usize::from(node)].tag, group.clone())));
        if !std::mem::replace(&mut late.has_timer, true) {
            let participant = self.clone();
            spawn(async move {
                tokio::time::sleep(DELAY_MAX).await;
                participant.own_groups.late_releases.lock().has_timer = false;
                participant.send_releases(&participant.peers.view(), |_| true);
            });
        }
    }

    /// Sends the delayed releases for some nodes.
    pub(super) fn send_releases(self: &Arc<Self>, view: &View, is_due: impl Fn(NodeTag) -> bool) {
        let due: Vec<_> =
            self.own_groups.late_releases.lock().waiting.extract_if(.., |(node, _)| is_due(*node)).collect();
        for (node, group) in due {
            let release = Request::Release(group, Ending::Executed { missed: Vec::new() });
            self.send_one_way(view, view.index_of_tag(node).map(|at| at as u16).into_iter(), &release);
        }
    }
}
