//! Opens, releases and looks up the groups at a home node.

use super::notes::{ABSTAINS, note_key};
use super::{Held, Participant, State};
use crate::coordinator::transaction::calls::Calls;
use crate::coordinator::transaction::locks::LockSet;
use crate::coordinator::transaction::scope::homes_of;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{Ending, GroupHeader, GroupId, Request, Response, encode};
use crate::dynamo::transaction::abstention::Abstention;
use crate::dynamo::transaction::homes::Nodes;
use crate::dynamo::transaction::voter::{Closed, Next};
use crate::membership::view::View;
use crate::repair::stability::StabilityDriver;
use crate::runtime::env::spawn_blocking;
use crate::runtime::memory_budget::Share;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload;
use std::sync::Arc;
use tokio::time::Instant;

/// Recording more of a group's keys for repair would hold the voter's lock for too long.
const MISSED_KEYS_MAX: usize = 4096;

impl Participant {
    /// The function that creates the resources of a group when the voter opens it.
    pub(super) fn hold(&self) -> impl FnOnce(bool) -> Held {
        move |is_first| {
            if is_first {
                self.opened.notify_one();
            }
            Held {
                keys: Vec::new(),
                locks: LockSet::default(),
                expansions: Default::default(),
                memory: Vec::new(),
                opened: Instant::now(),
                drafts: None,
                heard: Instant::now(),
                is_being_resolved: false,
                is_being_recovered: false,
                missing_nodes: Vec::new(),
                _epoch: (!is_broken(Mutation::LockWithoutEpoch)).then(|| self.replica.in_flight.enter()),
            }
        }
    }

    /// Takes over a group that its executor has left in doubt, so that it will be recovered.
    pub fn adopt(&self, group: &GroupHeader) {
        self.state.lock().open(group, self.hold());
    }

    /// Whether an [adopted](Participant::adopt) group is known to have been aborted, or `None` while it is undecided.
    pub fn was_aborted(&self, id: GroupId) -> Option<bool> {
        let is_open = self.own_groups.is_running(id)
            || self.is_lost_draft(id)
            || self.state.lock().groups.get(&id).is_some_and(|entry| !entry.has_ended());
        (!is_open).then(|| self.own_groups.is_aborted(id))
    }

    /// Charges memory that a group holds at this node, if it is large. The executor has already charged its own.
    pub(super) fn charge_group(&self, id: GroupId, bytes: usize) -> Option<Share> {
        (offload::is_large(0, bytes) && !self.own_groups.is_running(id))
            .then(|| self.memory.holder(Lane::Replica).take(bytes as u64))
    }

    pub(super) fn release(self: &Arc<Self>, group: &GroupHeader, ending: Ending) {
        let (view, mut state) = (self.peers.view(), self.state.lock());
        // Below their GC watermark, the acceptors report every group as aborted.
        if matches!(ending, Ending::Recovered { is_committed: false })
            && group.id.executor == view.own().tag
            && group.id.timestamp > self.replica.gc_watermark_max()
            && state.groups.get(&group.id).is_some_and(|entry| !entry.has_ended())
        {
            self.own_groups.note_aborted(group.id);
        }
        let (next, outcome) =
            state.release((group, &ending), view.own().tag, self.replica.gc_watermark(), &mut &*self.ledger);
        if let Some(note) = outcome {
            self.log(note_key(group.id, 0), encode(&note), state.needs_fsync(group), Response::Done, Box::new(drop));
        }
        // Drafts carry this node's timestamps, so its watermark must not pass them before it has compared its copies
        // with the nodes that missed the writes.
        match ending {
            _ if !state.groups.contains_key(&group.id) => {}
            Ending::Executed { missed } => {
                for node in missed {
                    let writes = state.accepted_writes(group.id).iter().take(MISSED_KEYS_MAX);
                    writes.for_each(|write| self.replica.missed_keys.add(node, &write.key));
                    self.replica.in_flight.miss(node);
                }
            }
            Ending::Recovered { .. } => view.nodes.iter().for_each(|node| self.replica.in_flight.miss(node.tag)),
        }
        self.proceed(&mut state, group.id, next);
    }

    /// Takes the step that the voter has chosen for a group.
    pub(super) fn proceed(self: &Arc<Self>, state: &mut State, id: GroupId, next: Next) {
        let Some(entry) = state.groups.get_mut(&id) else { return };
        match next {
            Next::Wait => {}
            Next::Unlock => {
                (entry.held.locks, entry.held.keys) = (LockSet::default(), Vec::new());
                self.settled.notify_waiters();
            }
            Next::CatchUp => {
                entry.held.locks.fence();
                self.start_resolving(entry);
            }
            Next::Close => self.close_group(state, id),
        }
    }

    /// Releases a group's locks and forgets it.
    pub(in crate::coordinator::transaction) fn close_group(&self, state: &mut State, id: GroupId) {
        let Some(Closed { group, vote, notes }) = state.close(id) else { return };
        if group.has_open_proposal() {
            self.settled.notify_waiters();
        }
        self.forget_notes(notes.map(|number| note_key(id, number)));
        let Held { keys, drafts, expansions, memory, .. } = group.held;
        if !memory.is_empty() || offload::is_large(keys.iter().map(|keys| keys.len()).sum(), 0) {
            // Freeing a large group takes a while.
            spawn_blocking(move || drop((keys, drafts, expansions, vote, memory)));
        }
    }

    /// Discards the outcomes that no node can ask for any more, and stops abstaining once that is safe.
    pub(in crate::coordinator::transaction) fn tidy_up(&self, state: &mut State, stability: &StabilityDriver) {
        let old = state.collect_garbage(self.replica.gc_watermark());
        self.forget_notes(old.into_iter().map(|id| note_key(id, 0)));
        if state.abstention.is_active() && !stability.status().in_round {
            state.abstention = Abstention::None;
            self.forget_notes([ABSTAINS].into_iter());
        }
        if self.is_unsure() && !stability.status().in_round {
            self.become_sure();
        }
        self.first_homes.set_abstains(state.abstention.is_total(self.replica.is_rebuilding()));
    }

    /// The node whose transaction holds a key at any of its home nodes.
    pub async fn lock_holder(self: &Arc<Self>, view: &View, key: &StorageKey) -> Option<NodeTag> {
        if view.nodes.len() == 1 {
            return self.locks.is_locked(key.token()).then_some(view.own().tag);
        }
        let mut calls = Calls::new(self, view, self.peers.straggler_wait());
        let homes: Nodes = homes_of(view, key).all().filter(|_| key.is_storable()).collect();
        calls.send_to_all(&homes, &Request::FindHolder(key.clone()));
        loop {
            if let (_, Response::Holder(id)) = calls.next().await? {
                return Some(id.executor);
            }
        }
    }
}
