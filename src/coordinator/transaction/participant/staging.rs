//! Lets a group propose a small edit of a large value as a [patch](crate::domain::object::value_patch).
//!
//! A lock does not preserve the patch's base: expiry, or a write from another region or from a network partition, can
//! replace it. A home node therefore *stages* the patch: it expands it from its own copy, and logs the whole write.
//!
//! # Contract
//! - No node votes for a patch before a majority of its key's home nodes has staged it.
//! - A node keeps a staged write until the group has ended, and sends it to any node that cannot expand the patch.
//! - If a majority has no such write and has lost nothing, the group has therefore ended, and catching up is enough.

use super::Participant;
use super::notes::note_key;
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::scope::Scope;
use crate::domain::object::value_patch::value_bytes_min;
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Request, Response, Write, encode};
use crate::dynamo::transaction::homes::{Nodes, enough_to_end};
use crate::dynamo::transaction::voter::Note;
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use crate::runtime::offload;
use std::sync::Arc;
use tokio::sync::oneshot;

/// What the home nodes know about a patch.
pub enum Expansion {
    /// It stands for this write.
    Found(Write),
    /// Its write is on a majority, unless a majority has lost data.
    Gone,
    /// Too few nodes have responded.
    Unknown,
}

impl Participant {
    /// Replaces the writes of drafts that this node has hosted with patches, where those are much smaller.
    pub fn make_patches(&self, id: GroupId, writes: &mut [Write]) {
        for write in writes.iter_mut().filter(|write| write.bytes() >= value_bytes_min()) {
            let is_replicated = self.peers.glance().policy_of(&write.key).n > 1;
            if is_replicated
                && let Some(patch) = self.replica.patch_write(write)
                && let Some(entry) = self.state.lock().groups.get_mut(&id)
            {
                entry.held.expansions.insert(patch.clone(), std::mem::replace(write, patch));
            }
        }
    }

    /// The write that a patch stands for, if this node has kept it or has its base.
    async fn expand_here(&self, patch: &Write) -> Option<Write> {
        offload::begin_if(offload::is_large(0, patch.bytes())).await;
        self.replica.load_index(&patch.key).await;
        let kept = self.state.lock().groups.values().find_map(|entry| entry.held.expansions.get(patch).cloned());
        kept.or_else(|| self.replica.expand_write(patch))
    }

    /// Stages the patches among some writes, and responds [`Response::Done`] once they are logged.
    pub async fn stage(&self, group: &GroupHeader, writes: &[Write]) -> Response {
        let mut reports = Vec::new();
        for patch in writes.iter().filter(|write| write.is_patch()) {
            let Some(whole) = self.expand_here(patch).await else { return Response::Declined };
            let note = encode(&Note::Staged(group.clone(), patch.clone(), whole.clone()));
            let (memory, (report, logged)) = (self.charge_group(group.id, note.len()), oneshot::channel());
            let mut state = self.state.lock();
            let Some((number, held)) = state.stage(group.id) else { return Response::Declined };
            held.expansions.insert(patch.clone(), whole);
            held.memory.extend(memory);
            let respond = Box::new(move |response| drop(report.send(response)));
            self.log(note_key(group.id, number), note, group.needs_fsync, Response::Done, respond);
            reports.push(logged);
        }
        for logged in reports {
            if logged.await != Ok(Response::Done) {
                return Response::Refused;
            }
        }
        Response::Done
    }

    /// Serves [`Request::Expand`].
    pub(super) async fn lend_expansion(&self, patch: &Write) -> Response {
        match self.expand_here(patch).await {
            Some(whole) => Response::Writes(vec![whole]),
            None if self.is_unsure() || self.state.lock().abstention.is_active() => Response::Abstained,
            None => Response::NoVote,
        }
    }

    /// Looks for the write that a patch stands for, first here and then at the key's home nodes.
    pub async fn expand(self: &Arc<Self>, view: &View, scope: Scope, patch: &Write) -> Expansion {
        if let Some(whole) = self.expand_here(patch).await {
            return Expansion::Found(whole);
        }
        let (homes, is_dead) = (scope.homes(view, &patch.key).read, |node: u16| view.node(node).is_dead);
        let asked: Nodes = homes.iter().copied().filter(|node| !is_dead(*node)).collect();
        let mut calls = Calls::new(self, view, self.peers.time_for(patch.bytes())).extended(PROGRESS_MAX);
        calls.send_to_all(&asked, &Request::Expand(patch.clone()));
        let (mut lacking, mut abstaining) = (0, 0);
        while let Some((_, response)) = calls.next().await {
            match response {
                Response::Writes(mut writes) => return writes.pop().map_or(Expansion::Unknown, Expansion::Found),
                Response::NoVote => lacking += 1,
                Response::Abstained => abstaining += 1,
                _ => {}
            }
        }
        let is_gone = lacking >= enough_to_end(&homes, is_dead) || lacking + abstaining == asked.len();
        if is_gone { Expansion::Gone } else { Expansion::Unknown }
    }

    /// The committed writes that this node still has to merge, with all patches expanded. Returns `None` if too few
    /// nodes have responded.
    pub(super) async fn expand_committed(
        self: &Arc<Self>,
        view: &View,
        scope: Scope,
        writes: &[Write],
    ) -> Option<Vec<Write>> {
        let (patches, mut whole): (Vec<Write>, Vec<Write>) = writes.iter().cloned().partition(Write::is_patch);
        for patch in patches {
            match self.expand(view, scope, &patch).await {
                Expansion::Found(write) => {
                    self.replica.store().expect_edit(write.key.as_bytes());
                    whole.push(write);
                }
                Expansion::Gone => self.catch_up_with_majority(view, scope, &[patch.key]).await.then_some(())?,
                Expansion::Unknown => return None,
            }
        }
        Some(whole)
    }
}
