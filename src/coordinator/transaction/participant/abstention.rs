//! Decides when a node that has lost data may take part in transactions again.
//!
//! The node may have lost locks and votes, so it abstains until every group from before the loss has ended. A round of
//! [causal stability](crate::dynamo::stability) proves that they have, but needs every node to stay up until the
//! rebuild has finished. The node therefore also asks the others directly. For that, they only have to be up shortly
//! after it starts, and may fail afterwards.
//!
//! Until the round completes, the node still abstains from the earlier groups, whose messages may be in transit.

use super::Participant;
use crate::coordinator::transaction::calls::Calls;
use crate::domain::causality::{Hlc, NodeTag};
use crate::dynamo::message::transaction::{GroupId, Request, Response};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A group can move from a node that has not been asked yet to one that has, so one survey is not enough.
const CLEAN_SURVEYS: usize = 2;

impl Participant {
    /// For each executor, the timestamp after which this node takes part in that executor's groups. Returns `None`
    /// until the earlier groups have ended and this node has rebuilt its lost data.
    pub(super) fn horizons(&self) -> Option<&BTreeMap<NodeTag, Hlc>> {
        self.horizons.get().filter(|_| !self.replica.is_rebuilding())
    }

    pub(super) fn abstains_from(&self, id: GroupId) -> bool {
        self.abstains.load(Relaxed) && !self.horizons().is_some_and(|horizons| id.is_after(horizons))
    }

    pub(super) fn list_groups(&self) -> Response {
        let Ok(now) = self.replica.clock.timestamp(self.replica.clock.now_ms(), Hlc(0)) else {
            return Response::Refused;
        };
        // The running groups must be read first, because an executor adds a group that is in doubt to its participant
        // state before it removes the group from `running`.
        let mut groups: Vec<GroupId> = self.own_groups.running.lock().iter().copied().collect();
        groups.extend(self.state.lock().groups.keys());
        groups.sort_unstable();
        Response::Groups(now, groups)
    }

    /// Waits until the groups from before this node lost its data have ended, and records that.
    pub async fn await_earlier_groups(self: &Arc<Self>) {
        let (mut horizons, mut clean_surveys) = (BTreeMap::new(), 0);
        while self.abstains.load(Relaxed) {
            clean_surveys = if self.survey_groups(&mut horizons).await { clean_surveys + 1 } else { 0 };
            if clean_surveys == CLEAN_SURVEYS {
                self.horizons.get_or_init(|| horizons);
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether every node has responded, and none has a group that is older than its executor's first response.
    async fn survey_groups(self: &Arc<Self>, horizons: &mut BTreeMap<NodeTag, Hlc>) -> bool {
        let view = self.peers.view();
        let nodes = || (0..).zip(&view.nodes).filter(|(_, node)| !node.is_dead);
        if view.cluster_id == 0 || !nodes().all(|(_, node)| node.is_reachable()) {
            return false;
        }
        let (mut calls, mut open) = (Calls::new(self, &view, self.peers.request_timeout()), Vec::<GroupId>::new());
        nodes().for_each(|(at, _)| calls.send(at, Request::ListGroups));
        while !calls.pending.is_empty() {
            let Some((from, Response::Groups(now, groups))) = calls.next().await else { return false };
            horizons.entry(view.nodes[usize::from(from)].tag).or_insert(now);
            open.extend(groups);
        }
        open.iter().all(|id| id.is_after(horizons))
    }
}
