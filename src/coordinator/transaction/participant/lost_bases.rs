//! Lets a recovery apply changes to a large collection although part of their base no longer exists.
//!
//! A transaction can build on a write that only one node has. If that node then loses power or its disk, the committed
//! changes fit no copy, and their keys would stay locked forever.
//!
//! # Contract
//! The changes cover the missing writes, which would count as deleted if they turned up later. A write therefore counts as
//! lost only if every node, including the fallback nodes, lacks it and has no draft or other group that could bring it.

use super::Participant;
use crate::coordinator::transaction::calls::Calls;
use crate::domain::causality::Context;
use crate::domain::key::StorageKey;
use crate::domain::object::changes::rebase_changes;
use crate::dynamo::message::transaction::{GroupHeader, NewState, Request, Response, Write};
use crate::dynamo::transaction::homes::Nodes;
use crate::membership::view::View;
use std::sync::Arc;

/// A hint that is handed off during one sweep can be missed at both of its nodes, but the next sweep finds it.
const SWEEPS: usize = 2;

impl Participant {
    /// A group's writes, based on only what still exists. Returns `None` unless something is known to be lost.
    pub async fn rebased_writes(
        self: &Arc<Self>,
        view: &View,
        group: &GroupHeader,
        writes: &[Write],
    ) -> Option<Arc<[Write]>> {
        let has_base = |write: &Write| matches!(write.state, NewState::Changes(_));
        let keys = Vec::from_iter(writes.iter().filter(|write| has_base(write)).map(|write| write.key.clone()));
        if keys.is_empty() {
            return None;
        }
        let mut contexts = self.seen_anywhere(view, group, keys).await?.into_iter();
        let mut rebased = writes.to_vec();
        for write in &mut rebased {
            if let NewState::Changes(changes) = &mut write.state {
                *changes = rebase_changes(changes, &contexts.next()?).ok()?;
            }
        }
        (rebased != writes).then(|| rebased.into())
    }

    /// For each key, the writes that some node has seen. Returns `None` if any node cannot say.
    async fn seen_anywhere(
        self: &Arc<Self>,
        view: &View,
        group: &GroupHeader,
        keys: Vec<StorageKey>,
    ) -> Option<Vec<Context>> {
        let living = (0..).zip(&view.nodes).filter(|(_, node)| !node.is_dead);
        let nodes = living.map(|(at, node)| node.is_reachable().then_some(at)).collect::<Option<Nodes>>()?;
        let mut contexts = vec![Context::new(); keys.len()];
        let request = Request::InspectUnlocked(keys, vec![group.id]);
        for _ in 0..SWEEPS {
            let mut calls = Calls::new(self, view, self.peers.request_timeout());
            calls.send_to_all(&nodes, &request);
            for _ in 0..nodes.len() {
                let (Response::Copies(copies) | Response::UnsureCopies(copies)) = calls.next().await?.1 else {
                    return None;
                };
                for (context, summary) in contexts.iter_mut().zip(copies.summaries) {
                    context.join(&summary?.seen);
                }
            }
        }
        Some(contexts)
    }
}
