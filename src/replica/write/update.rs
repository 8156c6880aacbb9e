//! Evaluates [updates](crate::domain::update) on this node's copy of a key.
//!
//! # Contract
//! - A large string is read from its blob file only if a command needs its bytes.
//! - The members of a paged collection are never read. The update becomes an edit that works on the index.

use super::{NotStored, Stored};
use crate::domain::allowance::Refused;
use crate::domain::causality::Context;
use crate::domain::collection::{self, EncodedReply, Write};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::value::{Held, Value};
use crate::domain::update::{Content, Evaluated, KeyState, Request, RunPatch, Update, evaluate_all_with};
use crate::dynamo::message::operation::{Edit, EditResult, Edited, Failure, NewExpiry, Work};
use crate::replica::Replica;
use crate::runtime::offload::{self, SLOW_COPY_BYTES};
use crate::storage::commit::batch::Batch;

/// The edit that applies an update; `None` if the update changes nothing.
pub fn work_for(update: Update) -> Option<Work> {
    Some(match update {
        Update::Keep => return None,
        Update::Put(value, expiry) => {
            Work::Write { writes: vec![Write::Replace(collection::Held::String(value))], expiry, if_absent: false }
        }
        Update::Patch(_) => unreachable!("evaluate_all turns patches into a put"),
        Update::Delete => Work::deletion(),
        Update::CreateAndDelete => Work::Write { writes: Work::tombstone(), expiry: None, if_absent: false },
        Update::Expire(at) => Work::Expire(at.map_or(NewExpiry::Never, NewExpiry::At)),
    })
}

/// The result of commands that changed nothing. An empty context marks this case.
pub(super) fn unchanged(replies: Vec<EncodedReply>) -> NotStored {
    NotStored::Unchanged(Box::new(Edited {
        result: EditResult::Replies(replies),
        context: Context::new(),
        entry: None,
    }))
}

impl Replica {
    /// Evaluates commands on a decoded copy.
    pub fn evaluate_updates(
        &self,
        (key, object): (&StorageKey, &Object<Held>),
        requests: &[Request],
        now_ms: u64,
    ) -> Result<Evaluated, Failure> {
        let mut evaluated = self.evaluate_as_of((key, object), requests, (now_ms, now_ms))?;
        if evaluated.update == Update::Keep && self.may_be_revived(object, now_ms) {
            for request in requests.iter().filter(|request| request.frees_space) {
                // A command that would have deleted the value before it expired still does.
                let if_live = self.evaluate_as_of((key, object), std::slice::from_ref(request), (0, now_ms))?;
                if if_live.update == Update::Delete {
                    evaluated.update = Update::Delete;
                    break;
                }
            }
        }
        Ok(evaluated)
    }

    /// Evaluates commands on the value that a copy shows at `shown_ms`.
    fn evaluate_as_of(
        &self,
        (key, object): (&StorageKey, &Object<Held>),
        requests: &[Request],
        (shown_ms, now_ms): (u64, u64),
    ) -> Result<Evaluated, Failure> {
        let reader = requests.iter().find(|request| request.needs_value);
        let mut _claim = None;
        let content = match (object.shown(shown_ms).map(|shown| (shown.kind(), &shown.value)), reader) {
            (None, _) => Content::Absent,
            (Some((Some(_), _)), _) => Content::Collection,
            (Some((None, Some(value @ Held::BlobRef(blob)))), Some(reader)) => {
                _claim = Some(reader.allowance.claim(value.bytes()).map_err(no_memory)?);
                let value = self.store.value(blob).map_err(|error| Failure::Storage(error.to_string()))?;
                Content::String(value.ok_or_else(|| {
                    self.damaged_values.add(key);
                    Failure::Damaged
                })?)
            }
            _ => match object.held(shown_ms) {
                collection::Held::String(value) => Content::String(value),
                _ => Content::Absent,
            },
        };
        self.evaluate_on(KeyState { content, expiry: object.expiry(shown_ms) }, requests, now_ms)
    }

    pub(super) fn evaluate_on(&self, state: KeyState, requests: &[Request], now_ms: u64) -> Result<Evaluated, Failure> {
        let evaluator = self.evaluator.get().ok_or(Failure::NotHome)?;
        let run_patch: RunPatch = |bytes, patch| offload::run_if(bytes >= SLOW_COPY_BYTES, patch);
        evaluate_all_with(evaluator.update, requests, state, now_ms, run_patch).ok_or(Failure::Deferred)
    }

    /// Updates a paged collection. Returns `None` if the whole record is needed, and nothing was changed.
    pub(super) fn update_indexed(
        &self,
        batch: &mut Batch,
        key: &StorageKey,
        requests: &[Request],
        now_ms: u64,
    ) -> Option<Result<Stored, NotStored>> {
        if !self.has_index(key) {
            return None;
        }
        // The commands depend only on the expiry, so other threads may change members until the edit takes the key's
        // lock.
        let _only_update =
            crate::runtime::offload::lock(&self.paged_updates[key.token().0 as usize % self.paged_updates.len()]);
        let state = KeyState { content: Content::Collection, expiry: self.probe_indexed(key)?.expiry(now_ms) };
        // Read the clock again. With an earlier time, a repeated `EXPIRE` could shorten the expiry, which rewrites
        // every member.
        let Evaluated { replies, update, .. } = match self.evaluate_on(state, requests, self.clock.now_ms()) {
            Ok(evaluated) => evaluated,
            Err(failure) => return Some(Err(failure.into())),
        };
        let Some(work) = work_for(update) else { return Some(Err(unchanged(replies))) };
        let edit = Edit { work, seen: None, is_atomic: true };
        Some(self.edit_indexed(batch, key, &edit, true, now_ms)?.map(|mut stored| {
            if let Some(edited) = &mut stored.edited {
                edited.result = EditResult::Replies(replies);
            }
            stored
        }))
    }
}

fn no_memory(refused: Refused) -> Failure {
    if refused == Refused::Deferred { Failure::Deferred } else { Failure::NoMemory }
}
