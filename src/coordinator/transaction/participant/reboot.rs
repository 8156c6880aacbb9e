//! Detects a power failure, which may have taken the end of this node's log.
//!
//! Such a node is *unsure*: it may have lost writes, locks and votes that it had acknowledged. It stays unsure until a
//! round of [causal stability](crate::dynamo::stability) has compared all copies. That can take minutes, so it
//! [compares](super::comparing) each key on demand. A process that was merely killed has its whole log, and is not unsure.
//!
//! What the failure can have taken depends on the `appendfsync` under which the node wrote, not on its present setting.
//! The log therefore holds a note while every write that the node has ever acknowledged is on its disk.

use super::{Entry, Participant, QUEUE_WAIT};
use crate::coordinator::transaction::calls::{Calls, Respond};
use crate::coordinator::transaction::scope::Scope;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{GroupHeader, GroupId, Request, Response, Write};
use crate::dynamo::transaction::homes::{Homes, Nodes};
use crate::dynamo::transaction::placement::Placement;
use crate::membership::view::View;
use crate::runtime::env::boot::boot_id;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Fsync;
use crate::storage::engine::Keyspace;
use crate::storage::error::StorageError;
use crate::storage::open::Opened;
use bytes::Bytes;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::timeout;

/// The key in the `Meta` keyspace that holds the last start's [`boot_id`], or [`UNSURE`].
const BOOT_KEY: Bytes = Bytes::from_static(b"boot");

const UNSURE: &[u8] = b"unsure";

/// The key in the `Meta` keyspace that holds the number of the incarnation which fsyncs before it acknowledges, as a
/// big-endian `u64`. Any later start outdates it, even one of release 0.8, which does not know it.
const FSYNCS_KEY: Bytes = Bytes::from_static(b"fsyncs");

impl Participant {
    /// Finds out whether this node is unsure. Call it before peers are served.
    pub fn detect_reboot(&self, opened: &Opened) -> Result<(), StorageError> {
        let (id, last) = (boot_id(opened.data_dir.dir()), self.replica.store().get_other(Keyspace::Meta, &BOOT_KEY)?);
        let is_intact = opened.clean || opened.fresh || last.as_deref() == Some(&id[..]);
        let is_unsure = (!is_intact || last.as_deref() == Some(UNSURE)) && !is_broken(Mutation::VotesAfterReboot);
        let store = self.replica.store();
        let fsynced_by = store.get_other(Keyspace::Meta, &FSYNCS_KEY)?;
        let has_fsynced = fsynced_by.is_some_and(|number| number[..] == (opened.start_number - 1).to_be_bytes())
            || (is_broken(Mutation::TrustsPresentFsyncMode) && store.fsync() == Fsync::Always);
        self.boot.is_unsure.store(is_unsure, Relaxed);
        self.boot.may_lack_writes.store(is_unsure && !has_fsynced, Relaxed);
        self.boot.start.get_or_init(|| (id.clone(), opened.start_number));
        self.boot.fsync.lock().0 = Some(store.fsync());
        let mut batch = self.fsyncs_note(store.fsync());
        self.put_note(&mut batch, BOOT_KEY, Some(if is_unsure { UNSURE.into() } else { id.into() }));
        // Under `always`, this also fsyncs the replayed log before any reply shows it. If the disk fails, the store
        // recovers by itself, and the next start assumes the worst.
        let _ = store.wait_for_commit(|done| store.submit(batch, store.fsync() == Fsync::Always, done));
        Ok(())
    }

    /// A batch that records whether every acknowledged write is on disk under this mode. The note follows all earlier
    /// writes in the log, so it survives only if they do.
    fn fsyncs_note(&self, fsync: Fsync) -> Batch {
        let start = self.boot.start.get().filter(|_| fsync == Fsync::Always && !self.may_lack_writes());
        let mut batch = Batch::new();
        self.put_note(&mut batch, FSYNCS_KEY, start.map(|(_, number)| Bytes::copy_from_slice(&number.to_be_bytes())));
        batch
    }

    /// Applies a change of `appendfsync`. A weaker mode takes effect only after the fsync that records it.
    pub fn set_fsync(self: &Arc<Self>, fsync: Fsync) {
        let mut chosen = self.boot.fsync.lock();
        if chosen.0.replace(fsync) == Some(fsync) {
            return;
        }
        chosen.1 += 1;
        let (participant, change, store) = (self.clone(), chosen.1, self.replica.store());
        let has_to_wait = store.fsync() == Fsync::Always && fsync != Fsync::Always;
        if !has_to_wait {
            store.set_fsync(fsync);
        }
        self.replica.submit(self.fsyncs_note(fsync), has_to_wait, move |logged| {
            let mut chosen = participant.boot.fsync.lock();
            match logged {
                _ if chosen.1 != change => {}
                Ok(_) => participant.replica.store().set_fsync(fsync),
                Err(error) => {
                    chosen.0 = None;
                    tracing::error!(%error, "could not record the change of appendfsync; the stricter mode applies \
                        meanwhile; check this node's disk, and repeat the change");
                }
            }
        });
    }

    /// Whether this node has lost power, and not all copies have been compared since.
    pub fn is_unsure(&self) -> bool {
        self.boot.is_unsure.load(Relaxed)
    }

    /// Whether that power failure may have taken writes that this node had acknowledged.
    pub fn may_lack_writes(&self) -> bool {
        self.boot.may_lack_writes.load(Relaxed)
    }

    /// Records that all copies have been compared since the reboot.
    pub(super) fn become_sure(&self) {
        self.boot.is_unsure.store(false, Relaxed);
        self.boot.may_lack_writes.store(false, Relaxed);
        *self.boot.compared.lock() = Default::default();
        let chosen = self.boot.fsync.lock();
        if let Some((id, _)) = self.boot.start.get() {
            let mut batch = self.fsyncs_note(chosen.0.unwrap_or(Fsync::No));
            self.put_note(&mut batch, BOOT_KEY, Some(id.clone().into()));
            self.replica.submit(batch, false, drop);
        }
    }

    /// Lets a recovery know if this node's promise does not prove that it never voted on the group.
    pub(super) fn qualify_promise(&self, group: &GroupHeader, respond: Respond) -> Respond {
        if !self.may_lack_writes() || group.needs_fsync {
            return respond;
        }
        let unsure = Response::UnsurePromise(true);
        Box::new(move |response| respond(if response == Response::Promised(None) { unsure } else { response }))
    }

    /// Whether this node is one of a minority that would refuse keys if another node stopped.
    pub fn depends_on_peers(&self) -> bool {
        self.may_lack_writes() && !self.boot.is_widespread.load(Relaxed)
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
        let is_logged = |key| self.locks.drafts.lost_votes_on(key).iter().any(|vote| vote.holds_reads);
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
