//! A draft at its drafter, and what a [round](super::round) needs from the work that has produced it.

use super::gate::OpenKey;
use crate::coordinator::ledger::Ticket;
use crate::coordinator::request::waits::Cause;
use crate::coordinator::transaction::participant::Participant;
use crate::domain::causality::Hlc;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::StorageKey;
use crate::dynamo::draft::proposer::{Draft, Effects};
use crate::dynamo::message::data::Requests;
use crate::dynamo::message::offers::Terms;
use crate::dynamo::message::transaction::{GroupId, LoggedDraft, NewState, Write};
use crate::membership::view::View;
use crate::replica::Replica;
use crate::replica::gc::in_flight::EpochGuard;
use crate::replica::write::offer::Offered;
use crate::storage::commit::batch::Batch;
use smallvec::SmallVec;
use std::borrow::Cow;
use std::sync::Arc;

/// The plain writes of one key, or a group of transactions. It has the private copies, and replies to the clients.
pub trait Author: Send + Sized + 'static {
    const IS_TRANSACTION: bool;

    /// What the authors of a round share.
    type Context: Send + Sync;

    /// The work that they leave until the round's lock is released.
    type Actions: Default;

    /// Makes the writes of a committed draft visible. Returns false if the store has refused them.
    fn store(&mut self, setting: &Setting<Self>, draft: &LoggedDraft, batch: &mut Batch) -> bool;

    /// Follows a step of the draft's state machine.
    fn advance(proposal: &mut Proposal<Self>, setting: &Setting<Self>, effects: &Effects, actions: &mut Self::Actions);

    /// Does the work of one event. `causes` is what the clients have waited for.
    fn perform(_setting: &Setting<Self>, _actions: Self::Actions, _causes: &[Cause]) {}

    /// Whether a client is still waiting for this node as the first home node.
    fn is_awaited(proposal: &Proposal<Self>) -> bool;

    /// The writes with all their values, for a voter that may lack the bases. Returns `None` if they cannot be read.
    fn whole_writes(&self, _replica: &Replica, draft: &LoggedDraft) -> Option<Arc<[Write]>> {
        Some(draft.writes.clone())
    }

    /// The forwarded batches that have to be claimed before the draft commits without a voter. Returns `None` if it
    /// never may.
    fn claims(&self, _setting: &Setting<Self>, _key: &StorageKey) -> Option<Vec<Arc<Ticket>>> {
        None
    }
}

/// What the drafts of a round were computed under.
pub struct Setting<A: Author> {
    pub participant: Arc<Participant>,
    pub context: A::Context,
    pub view: Arc<View>,
    /// It was entered before any key was read or got a timestamp.
    pub epoch: EpochGuard,
    /// This node, and a timestamp below those of the drafts.
    pub id: GroupId,
    /// The watermark that is sent with the drafts, from before any key was read.
    pub gc_watermark: Hlc,
}

impl<A: Author<Context: Clone>> Clone for Setting<A> {
    fn clone(&self) -> Self {
        let Setting { participant, context, view, epoch, id, gc_watermark } = self;
        let (participant, context, view, epoch) = (participant.clone(), context.clone(), view.clone(), epoch.clone());
        Setting { participant, context, view, epoch, id: *id, gc_watermark: *gc_watermark }
    }
}

/// A draft that is offered to the other home nodes.
pub struct Proposal<A> {
    /// Its bases start with the written keys, in the order of the writes.
    pub draft: LoggedDraft,
    /// For each write, the form in which the first offers carry it.
    pub offered: SmallVec<[Offered; 1]>,
    /// Whether the note has the writes. Otherwise only the stored draft is durable here.
    pub logs_writes: bool,
    /// See [`Terms::may_acknowledge`].
    pub may_acknowledge: bool,
    /// Whether its policy asks for fsyncs, whatever `appendfsync` says.
    pub sync: bool,
    pub machine: Draft,
    /// The keys that it has opened. They are released with its outcome.
    pub keys: SmallVec<[OpenKey; 1]>,
    pub author: A,
}

impl<A: Author> Proposal<A> {
    /// The first key, which has the same home nodes as the others.
    pub fn key(&self) -> &StorageKey {
        &self.draft.bases[0].0
    }

    /// Whether the draft changes anything, and so has a note.
    pub fn writes(&self) -> bool {
        !self.draft.writes.is_empty()
    }

    /// The draft as its note has it.
    pub(super) fn noted(&self) -> Cow<'_, LoggedDraft> {
        let unlogged = |write: &Write| Write { state: NewState::unlogged(), ..write.clone() };
        match self.logs_writes {
            true => Cow::Borrowed(&self.draft),
            false => Cow::Owned(LoggedDraft {
                writes: self.draft.writes.iter().map(unlogged).collect(),
                ..self.draft.clone()
            }),
        }
    }

    /// Makes reads wait here if they could miss an acknowledged draft, or see part of one.
    pub(super) fn fence(&self) {
        if self.writes() && (self.may_acknowledge || A::IS_TRANSACTION) && !is_broken(Mutation::ReadsIgnoreLoggedDraft)
        {
            self.keys.iter().for_each(OpenKey::fence);
        }
    }

    /// Adds the first offer to a voter's frame, and returns its terms.
    pub(super) fn add_offer(&self, requests: &mut Requests) -> Terms {
        let Proposal { draft, offered, sync, .. } = self;
        let mut writes = draft.writes.iter().zip(offered);
        for (key, base) in &draft.bases {
            requests.read(key, *base);
            let Some((write, state)) = writes.next() else { continue };
            debug_assert_eq!(write.key, *key, "the written keys come first");
            match state {
                Offered::Object(object) => requests.write(key, object, *sync, None, write.gc_watermark),
                Offered::Changes(changes) => requests.write_changes(key, changes, *sync, None, write.gc_watermark),
                Offered::Metadata(head) => requests.write_head(key, head, *sync, None, write.gc_watermark),
            }
        }
        Terms {
            more_keys: draft.bases.len() as u32 - 1,
            cutoff_ms: Some(draft.cutoff_ms).filter(|at_ms| *at_ms < u64::MAX),
            records: draft.records.clone(),
            may_acknowledge: self.may_acknowledge,
        }
    }
}
