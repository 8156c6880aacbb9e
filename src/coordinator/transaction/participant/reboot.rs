//! Detects a power failure, which may have taken the end of this node's log.
//!
//! Such a node is *unsure*: it may have lost writes, locks and votes that it had acknowledged. It stays unsure until a
//! round of [causal stability](crate::dynamo::stability) has compared all copies. That can take minutes, so it
//! [compares](super::comparing) each key on demand. A process that was merely killed has its whole log, and is not unsure.

use super::{Entry, Participant, QUEUE_WAIT};
use crate::coordinator::transaction::calls::{Calls, Respond};
use crate::coordinator::transaction::scope::Scope;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Request, Response, Write};
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::placement::Placement;
use crate::dynamo::transaction::reboot::BOOT_WAIT;
use crate::membership::view::View;
use crate::runtime::env::boot::boot_id;
use crate::storage::commit::store::Fsync;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::storage::open::Opened;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::{Instant, timeout};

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
        *self.boot.compared.lock() = Default::default();
        if let Some((id, _)) = self.boot.start.get() {
            self.log(BOOT_KEY, id.clone(), false, Response::Done, Box::new(drop));
        }
    }

    /// The time since this node started.
    pub(super) fn uptime(&self) -> Duration {
        self.boot.start.get().map_or(Duration::MAX, |(_, started)| started.elapsed())
    }

    /// Lets a recovery know if this node's promise does not prove that it never voted on the group.
    pub(super) fn qualify_promise(&self, group: &GroupHeader, respond: Respond) -> Respond {
        let is_durable = group.needs_fsync || self.replica.store().fsync() == Fsync::Always;
        if !self.is_unsure() || is_durable {
            return respond;
        }
        let unsure = Response::UnsurePromise(self.uptime() < BOOT_WAIT);
        Box::new(move |response| respond(if response == Response::Promised(None) { unsure } else { response }))
    }

    /// Whether this node is one of a minority that would refuse keys if another node stopped.
    pub fn depends_on_peers(&self) -> bool {
        self.is_unsure() && self.replica.store().fsync() != Fsync::Always && !self.boot.is_widespread.load(Relaxed)
    }

    /// Finds out whether most nodes have lost power together with this one.
    pub(super) async fn count_unsure_peers(self: &Arc<Self>) {
        if !self.is_unsure() {
            return;
        }
        let (view, mut unsure) = (self.peers.view(), 0);
        let mut calls = Calls::new(self, &view, self.peers.request_timeout());
        let nodes: Nodes = (0..view.nodes.len() as u16).collect();
        calls.send_to_all(&nodes, &Request::InspectUnlocked(Vec::new(), Vec::new()));
        while let Some((_, response)) = calls.next().await {
            unsure += usize::from(matches!(response, Response::UnsureCopies(_)));
        }
        self.boot.is_widespread.store(2 * unsure > nodes.len(), Relaxed);
    }

    /// A group, and the others that wait here for one of its keys. Waiting for them at another node would deadlock.
    pub(super) fn groups_in_line(&self, group: &GroupHeader, keys: &[StorageKey]) -> Vec<GroupId> {
        let (tokens, state) = (self.tokens(group, keys), self.state.lock());
        let waits = |entry: &&Entry| entry.held.locks.overlaps(&tokens);
        state.locking_groups().filter(waits).map(|entry| entry.header.id).chain([group.id]).collect()
    }

    /// Serves [`Request::InspectUnlocked`].
    pub(super) async fn inspect_unlocked(&self, keys: &[StorageKey], known: &[GroupId]) -> Response {
        // The requester may have accepted a draft that is still open here, and then lost it.
        for key in keys.iter().filter(|key| self.locks.drafts.is_open(key.token())) {
            if timeout(QUEUE_WAIT + self.peers.round_trip(), self.locks.drafts.closed(key.token())).await.is_err() {
                return Response::Queued;
            }
        }
        let is_rival = |entry: &Entry| {
            !known.contains(&entry.header.id) && keys.iter().any(|key| entry.held.holds_in_any_region(key))
        };
        let is_logged = |key| self.locks.drafts.lost_votes_on(key).iter().any(|vote| vote.is_offered_again);
        if self.state.lock().groups.values().any(is_rival) || keys.iter().any(is_logged) {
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
        let is_acceptor = |node: &u16| group.acceptors.contains(&view.node(*node).tag);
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
