//! Keeps the earlier groups of a silent executor from completing their locks, on behalf of a neighbor that has
//! [lost data](super::abstention).
//!
//! # Contract
//! - A bar is fsynced before it is confirmed, and restored after a restart.
//! - This node grants no lock to a barred executor until that executor has responded to a later request. It then grants
//!   the locks of groups that have started since, and lifts the bar once the executor has no earlier group left.
//! - This node reports a barred group as queued, so the executor soon restarts those transactions in a new group.

use super::Participant;
use super::abstention::{POLL_INTERVAL, nodes_where};
use super::notes::bar_key;
use crate::coordinator::transaction::calls::Respond;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::dynamo::message::transaction::{Response, encode};
use crate::dynamo::transaction::voter::notes::Note;
use crate::storage::commit::batch::Batch;
use crate::storage::engine::Keyspace;
use std::sync::Arc;
use tokio::time::sleep;

impl Participant {
    /// Serves [`Request::Bar`](crate::dynamo::message::transaction::Request::Bar).
    pub(super) fn bar(&self, executors: &[NodeTag], respond: Respond) {
        if executors.is_empty() {
            return respond(Response::Barred(Vec::new()));
        }
        let (mut state, mut batch) = (self.state.lock(), Batch::new());
        for &executor in executors {
            let note = (!is_broken(Mutation::BarsNotLogged)).then(|| encode(&Note::Barred(executor)).into());
            self.replica.store().put_meta(&mut batch, Keyspace::Meta, bar_key(executor), note);
        }
        let groups = state.bar(executors);
        self.replica.submit(batch, true, |logged| {
            respond(if logged.is_ok() { Response::Barred(groups) } else { Response::Refused })
        });
        self.barred.notify_one();
    }

    /// Lifts the bars of executors that have returned or have been removed, forever.
    pub async fn lift_bars(self: &Arc<Self>) {
        loop {
            while self.state.lock().bars.horizons.is_empty() {
                self.barred.notified().await;
            }
            sleep(POLL_INTERVAL).await;
            let view = self.peers.view();
            let (returned, serial) = {
                let bars = &self.state.lock().bars;
                (nodes_where(&view, |node| node.is_reachable() && bars.horizons.contains_key(&node.tag)), bars.serial)
            };
            let lists = self.groups_at(&view, &returned).await;
            let (view, mut state) = (self.peers.view(), self.state.lock());
            let is_removed = |executor: &NodeTag| view.cluster_id != 0 && view.index_of_tag(*executor).is_none();
            let mut lifted: Vec<NodeTag> = state.bars.horizons.keys().copied().filter(is_removed).collect();
            state.bars.horizons.retain(|executor, _| !is_removed(executor));
            for (executor, (now, groups)) in lists {
                lifted.extend(state.bars.listed(executor, serial, now, &groups).then_some(executor));
            }
            self.forget_notes(lifted.into_iter().map(bar_key));
        }
    }
}
