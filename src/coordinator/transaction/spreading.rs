//! Completes the replication of writes whose coordinator has failed after another node had stored them.

use super::calls::Calls;
use super::participant::Participant;
use super::scope::homes_of;
use crate::domain::causality::NodeTag;
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{Request, Response, Source};
use crate::dynamo::transaction::homes::Nodes;
use crate::dynamo::transaction::placement::Placement;
use crate::membership::view::View;
use std::sync::Arc;

impl Participant {
    /// Makes the keys' home nodes catch up with those among the `holders`. Returns whether a majority and at least `w`
    /// of them have done so, and have fsynced their copies if `sync` is set.
    pub(in crate::coordinator) async fn spread(
        self: &Arc<Self>,
        view: &View,
        keys: &[StorageKey],
        holders: &[NodeTag],
        (w, sync): (u8, bool),
    ) -> bool {
        let mut placement = Placement::default();
        for (at, key) in keys.iter().enumerate() {
            placement.add(at, homes_of(view, key));
        }
        let (tag, time) = (|node: u16| view.nodes[usize::from(node)].tag, self.peers.request_timeout());
        let (mut calls, mut sources) = (Calls::new(self, view, time), vec![Vec::new(); keys.len()]);
        for (node, share) in placement.shares.iter().filter(|(node, _)| holders.contains(&tag(**node))) {
            calls.send(*node, Request::Inspect(share.iter().map(|at| keys[*at as usize].clone()).collect()));
        }
        while !calls.pending.is_empty() {
            let Some((node, Response::Copies(copies))) = calls.next().await else { return false };
            for (at, summary) in placement.share(node).iter().zip(copies.summaries) {
                let Some(summary) = summary else { return false };
                sources[*at as usize].push(Source { key: keys[*at as usize].clone(), node: tag(node), summary });
            }
        }
        let (mut calls, mut syncing, mut done) = (Calls::new(self, view, 2 * time), Nodes::new(), Nodes::new());
        for (node, share) in &placement.shares {
            calls.send(*node, Request::CatchUp(share.iter().flat_map(|at| sources[*at as usize].clone()).collect()));
        }
        while !placement.has_quorums(w, |node| done.contains(&node)) {
            match calls.next().await {
                Some((node, Response::Done)) if sync && !syncing.contains(&node) => {
                    syncing.push(node);
                    calls.send(node, Request::Apply(Vec::new(), true));
                }
                Some((node, Response::Done)) => done.push(node),
                Some(_) => {}
                None => return false,
            }
        }
        true
    }
}
