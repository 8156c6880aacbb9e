//! Lets a node take part in transactions after a power failure, which may have taken the end of its log.
//!
//! Such a node is *unsure*: it may have lost writes, locks and votes that it had acknowledged. It stays unsure until a
//! round of [causal stability](crate::dynamo::stability) has compared all copies. That can take minutes, so it compares
//! each key when it is asked for the key's lock.
//!
//! # Contract
//! - An unsure node accepts no drafts. It grants a lock only after it has caught up with every reachable home node, and
//!   only if none of them holds the key for a group that it has forgotten.
//! - If all of those are unsure too, it may have to [wait](crate::dynamo::transaction::reboot) for an absent one.
//! - A process that was merely killed has lost nothing, and is not unsure.

use super::{Entry, Participant, tokens};
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::scope::Scope;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Request, Response, Source, Write};
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::placement::Placement;
use crate::dynamo::transaction::reboot::Comparison;
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_MAX;
use crate::runtime::env::boot::boot_id;
use crate::storage::commit::store::Fsync;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::storage::open::Opened;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::Instant;

/// The key in the `Meta` keyspace that holds the last start's [`boot_id`], or [`UNSURE`].
const BOOT_KEY: Bytes = Bytes::from_static(b"boot");

const UNSURE: &[u8] = b"unsure";

impl Participant {
    /// Finds out whether this node is unsure. Call it before peers are served.
    pub fn detect_reboot(&self, opened: &Opened) -> Result<(), StorageError> {
        let (id, last) = (boot_id(opened.data_dir.dir()), self.replica.store().get_other(Keyspace::Meta, &BOOT_KEY)?);
        let is_intact = opened.clean || opened.fresh || last.as_deref() == Some(&id[..]);
        let is_unsure = (!is_intact || last.as_deref() == Some(UNSURE)) && !is_broken(Mutation::VotesAfterReboot);
        self.boot.is_unsure.store(is_unsure, Relaxed);
        let note = if is_unsure { UNSURE } else { &id[..] };
        if last.as_deref() != Some(note) {
            self.log(BOOT_KEY, note.to_vec(), false, Response::Done, Box::new(drop));
        }
        self.boot.start.get_or_init(|| (id, Instant::now()));
        Ok(())
    }

    /// Whether this node may lack acknowledged writes because of a power failure.
    pub fn is_unsure(&self) -> bool {
        self.boot.is_unsure.load(Relaxed)
    }

    /// Records that all copies have been compared since the reboot.
    pub(super) fn become_sure(&self) {
        self.boot.is_unsure.store(false, Relaxed);
        if let Some((id, _)) = self.boot.start.get() {
            self.log(BOOT_KEY, id.clone(), false, Response::Done, Box::new(drop));
        }
    }

    /// Catches up with the other home nodes of keys that a group has locked here. An error is the response to the group.
    pub(super) async fn compare_with_homes(
        self: &Arc<Self>,
        group: &GroupHeader,
        keys: &[StorageKey],
    ) -> Result<(), Response> {
        let (view, mut placement, known) =
            (self.peers.view(), Placement::default(), self.groups_in_line(group.id, keys));
        let sets: Vec<usize> =
            (0..).zip(keys).map(|(at, key)| placement.add(at, Scope::of(group).homes(&view, key))).collect();
        let keys_of = |node: u16| placement.share(node).iter().map(|at| keys[*at as usize].clone());
        let is_other = |node: &u16| usize::from(*node) != view.me && !view.nodes[usize::from(*node)].is_dead;
        let mut absent: Nodes = placement.shares.keys().copied().filter(is_other).collect();
        // The executor has to get its response even if another node is silent.
        let mut calls = Calls::new(self, &view, self.peers.request_timeout() / 2).extended(PROGRESS_MAX);
        for &node in &absent {
            calls.send(node, Request::InspectUnlocked(keys_of(node).collect(), known.clone()));
        }
        let (mut sources, mut sure) = (Vec::new(), Nodes::new());
        while let Some((from, response)) = calls.next().await {
            sure.extend(matches!(response, Response::Copies(_)).then_some(from));
            let copies = match response {
                Response::Copies(copies) | Response::UnsureCopies(copies) => copies,
                Response::Queued => return Err(Response::Queued),
                _ => continue,
            };
            absent.retain(|node| *node != from);
            let node = view.nodes[usize::from(from)].tag;
            let summaries = keys_of(from).zip(copies.summaries);
            sources.extend(summaries.filter_map(|(key, summary)| Some(Source { key, node, summary: summary? })));
        }
        let fsyncs_always = self.replica.store().fsync() == Fsync::Always;
        let uptime = self.boot.start.get().map_or(Duration::MAX, |(_, started)| started.elapsed());
        let must_wait = keys.iter().zip(sets).any(|(key, set)| {
            let (homes, dw) = (&placement.homes[set], view.policies[usize::from(key.database())].dw);
            let [sure, absent] = [&sure, &absent].map(|nodes| homes.count(|node| nodes.contains(&node)));
            Comparison { sure, absent, dw, fsyncs_always, uptime }.must_wait()
        });
        if must_wait || self.catch_up_with(sources).await != Response::Done { Err(Response::Abstained) } else { Ok(()) }
    }

    /// A group, and the others that wait here for one of its keys. Waiting for them at another node would deadlock.
    fn groups_in_line(&self, id: GroupId, keys: &[StorageKey]) -> Vec<GroupId> {
        let (tokens, state) = (tokens(keys), self.state.lock());
        let waits = |entry: &&Entry| entry.held.locks.overlaps(&tokens);
        state.locking_groups().filter(waits).map(|entry| entry.header.id).chain([id]).collect()
    }

    /// Serves [`Request::InspectUnlocked`].
    pub(super) async fn inspect_unlocked(&self, keys: &[StorageKey], known: &[GroupId]) -> Response {
        let is_rival =
            |entry: &Entry| !known.contains(&entry.header.id) && keys.iter().any(|key| entry.held.holds(key.token()));
        if self.state.lock().groups.values().any(is_rival) {
            return Response::Queued;
        }
        let is_unsure = self.is_unsure() || self.replica.is_rebuilding();
        let copies = self.inspect(keys).await;
        if is_unsure { Response::UnsureCopies(copies) } else { Response::Copies(copies) }
    }

    /// The writes of a recovered group, without those whose home nodes have lost the group's locks in a power failure.
    ///
    /// Those nodes may have lost earlier transactions too, and the writes would bring back parts of them. Only whole
    /// transactions are dropped, because one with several sets of home nodes has fsynced its locks.
    pub async fn surviving_writes(
        self: &Arc<Self>,
        view: &View,
        group: &GroupHeader,
        writes: &[Write],
    ) -> Arc<[Write]> {
        let is_acceptor = |node: &u16| group.acceptors.contains(&view.nodes[usize::from(*node)].tag);
        let mut doubtful = Placement::default();
        for (at, write) in writes.iter().enumerate().filter(|_| !is_broken(Mutation::RecoversForgottenWrites)) {
            let homes = Scope::of(group).homes(view, &write.key);
            if !homes.read.iter().all(is_acceptor) {
                doubtful.add(at, homes);
            }
        }
        let (mut calls, mut forgetful) = (Calls::new(self, view, self.peers.request_timeout()), Nodes::new());
        doubtful.shares.keys().for_each(|node| calls.send(*node, Request::Remembers(group.id)));
        while !doubtful.homes.is_empty()
            && let Some((from, response)) = calls.next().await
        {
            match response {
                Response::Done => doubtful.homes.retain(|homes| !homes.read.contains(&from)),
                Response::Abstained => forgetful.push(from),
                _ => {}
            }
        }
        let is_lost =
            |homes: Homes| doubtful.homes.contains(&homes) && homes.has_majority(|node| forgetful.contains(&node));
        writes.iter().filter(|write| !is_lost(Scope::of(group).homes(view, &write.key))).cloned().collect()
    }
}
