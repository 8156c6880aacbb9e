//! Opens, releases and looks up the groups at a home node.

use super::notes::{ABSTAINS, Note, note_key};
use super::{Entry, Participant, State};
use crate::coordinator::transaction::calls::{Calls, homes_of};
use crate::coordinator::transaction::locks::LockSet;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::message::transaction::{Ending, GroupHeader, GroupId, Request, Response, encode};
use crate::dynamo::transaction::homes::Nodes;
use crate::membership::view::View;
use crate::repair::stability::StabilityDriver;
use crate::runtime::env::spawn_blocking;
use crate::runtime::memory_budget::Share;
use crate::runtime::memory_budget::policy::Lane;
use crate::runtime::offload;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::time::Instant;

/// The number of released groups that a node remembers.
const RELEASED_MAX: usize = 4096;

impl Participant {
    /// The entry of a group, which is opened if necessary.
    pub(super) fn open_group<'a>(&self, state: &'a mut State, group: &GroupHeader) -> &'a mut Entry {
        if state.groups.is_empty() {
            self.opened.notify_one();
        }
        let entry = state.groups.entry(group.id).or_insert_with(|| Entry {
            group: group.clone(),
            keys: Vec::new(),
            locks: LockSet::default(),
            memory: Vec::new(),
            opened: Instant::now(),
            notes: 0,
            drafts: None,
            heard: Instant::now(),
            waits_for_any: false,
            has_open_proposal: false,
            is_unlocking: false,
            is_unlocked: false,
            has_ended: false,
            is_being_resolved: false,
            is_being_recovered: false,
            missing_nodes: Vec::new(),
            _epoch: (!is_broken(Mutation::LockWithoutEpoch)).then(|| self.replica.in_flight.enter()),
        });
        entry.group.needs_fsync |= group.needs_fsync;
        entry
    }

    /// Takes over a group that its executor has left in doubt, so that it will be recovered.
    pub fn adopt(&self, group: &GroupHeader) {
        self.open_group(&mut self.state.lock(), group);
    }

    /// Charges memory that a group holds at this node, if it is large. The executor has already charged its own.
    pub(super) fn charge_group(&self, id: GroupId, bytes: usize) -> Option<Share> {
        (offload::is_large(0, bytes) && !self.own_groups.is_running(id))
            .then(|| self.memory.holder(Lane::Replica).take(bytes as u64))
    }

    pub(super) fn release(self: &Arc<Self>, group: &GroupHeader, ending: Ending) {
        let (view, mut state) = (self.peers.view(), self.state.lock());
        // An executor releases a group that it has proposed only after the commit.
        self.ledger.lock().end_group(group.id, ending != Ending::Recovered { is_committed: false });
        state.released.truncate(RELEASED_MAX - 1);
        state.released.push_front(group.id);
        let missed = match ending {
            Ending::Executed { missed } => missed,
            Ending::Recovered { is_committed } => {
                if group.acceptors.contains(&view.own().tag)
                    && state.votes.ended(group.id, self.replica.gc_watermark()).is_none()
                    && !is_broken(Mutation::OutcomeForgotten)
                {
                    state.votes.open.remove(&group.id);
                    state.votes.recovered.insert(group.id, is_committed);
                    let note = Note::Recovered(group.id, is_committed);
                    self.log(note_key(group.id, 0), encode(&note), group.needs_fsync, Response::Done, Box::new(drop));
                }
                view.nodes.iter().map(|node| node.tag).collect()
            }
        };
        let Some(entry) = state.groups.get_mut(&group.id) else { return };
        // Drafts carry this node's timestamps, so its watermark must not pass them before it has compared its copies
        // with the nodes that missed the writes.
        missed.iter().for_each(|node| self.replica.in_flight.miss(*node));
        entry.has_ended = true;
        if !missed.contains(&view.own().tag) || entry.keys.is_empty() || is_broken(Mutation::UnlocksWithoutCatchUp) {
            self.close_group(&mut state, group.id);
        } else if !entry.is_unlocking {
            entry.locks.fence();
            self.start_resolving(entry);
        }
    }

    /// Releases a group's locks and forgets it.
    pub(in crate::coordinator::transaction) fn close_group(&self, state: &mut State, id: GroupId) {
        let Some(entry) = state.groups.remove(&id) else { return };
        if entry.has_open_proposal {
            self.settled.notify_waiters();
        }
        let vote = state.votes.open.remove(&id);
        let first = u32::from(vote.is_none());
        self.forget_notes((first..=entry.notes).map(|number| note_key(id, number)));
        let Entry { keys, drafts, memory, .. } = entry;
        if !memory.is_empty() || offload::is_large(keys.iter().map(|keys| keys.len()).sum(), 0) {
            // Freeing a large group takes a while.
            spawn_blocking(move || drop((keys, drafts, vote, memory)));
        }
    }

    /// Discards the outcomes that no node can ask for any more, and stops abstaining once that is safe.
    pub(in crate::coordinator::transaction) fn tidy_up(&self, state: &mut State, stability: &StabilityDriver) {
        let old = state.votes.collect_garbage(self.replica.gc_watermark());
        self.forget_notes(old.into_iter().map(|id| note_key(id, 0)));
        if self.abstains.load(Relaxed) && !stability.status().in_round {
            self.abstains.store(false, Relaxed);
            self.forget_notes([ABSTAINS].into_iter());
        }
        if self.is_unsure() && !stability.status().in_round {
            self.become_sure();
        }
        self.first_homes.set_abstains(self.is_abstaining());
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
