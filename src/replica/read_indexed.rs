//! Reads of a long collection by its [index](crate::domain::object::indexed): they see the members they need, and no others.
//!
//! # Contract
//! - They tell what a read of the whole would. Where something has expired or was flushed they tell nothing, and it is left to that.
//! - Homes need not send each other their copies, so that R are read: they say whether they know more ([`Replica::compare`]).

use super::Replica;
use crate::domain::collection::{Judge, Judgement, Needs, Request, Told};
use crate::domain::key::StorageKey;
use crate::domain::object::Object;
use crate::domain::object::indexed::Indexed;
use crate::domain::object::indexed::listing::Listing;
use crate::domain::object::summary::Summary;
use crate::domain::object::value::{Head, Value};
use crate::dynamo::message::data::{Answer, Refusal};
use crate::dynamo::message::operation::{Act, Edit, Outcome, Work};
use std::collections::BTreeSet;

/// Many times as long as a change takes to reach all homes: a copy that has had none for so long is seldom behind.
const QUIET_MS: u64 = 100;

impl Replica {
    /// Whether a key holds a long collection that may have an index.
    pub fn has_index(&self, key: &StorageKey) -> bool {
        self.store.has_index(key.as_bytes())
    }

    /// What a command that changes nothing is told of what this node holds. `None` if it has to be judged by the whole.
    pub fn answer_indexed(&self, key: &StorageKey, request: &Request, now_ms: u64) -> Option<Told> {
        let judge = *self.judge.get()?;
        if matches!(request.needs, Needs::All | Needs::Each) {
            return None;
        }
        self.read_indexed(key, now_ms, |indexed| answer(indexed, key, request, judge, now_ms))?
    }

    /// What an operation comes to by this node's copy, and that copy summed up. `None` unless it changes nothing, and nothing was written for [`QUIET_MS`].
    pub fn judge_quiet(&self, key: &StorageKey, act: &Act, now_ms: u64) -> Option<(Outcome, Summary)> {
        let judge = *self.judge.get()?;
        self.read_indexed(key, now_ms, |indexed| {
            if indexed.highest().ms() + QUIET_MS > now_ms {
                return None;
            }
            let unchanging = |request| {
                let Judgement { told, writes } = (judge.judge)(request, &indexed.select(request)?, now_ms);
                writes.is_empty().then_some(told)
            };
            let outcome = match act {
                Act::GetString => Outcome::Got(one_for_all(indexed)?),
                Act::Probe => Outcome::Looked(Box::new(indexed.part(&[])?.into_head())),
                Act::Ask(request) => Outcome::told(vec![answer(indexed, key, request, judge, now_ms)?]),
                Act::Edit(edit) => {
                    let Edit { work: Work::Run(requests), seen: None, .. } = &**edit else { return None };
                    Outcome::told(requests.iter().map(unchanging).collect::<Option<_>>()?)
                }
                _ => return None,
            };
            Some((outcome, indexed.summary(key)))
        })?
    }

    /// What a command that changes nothing is told one after the other. `None` if that is short, or has to be judged by the whole.
    pub fn list_indexed(&self, key: &StorageKey, request: &Request, now_ms: u64) -> Option<Listing> {
        self.read_indexed(key, now_ms, |indexed| indexed.listing(request))?
    }

    /// Whether [`Replica::list_indexed`] has something to tell.
    pub fn is_listed(&self, key: &StorageKey, request: &Request, now_ms: u64) -> bool {
        matches!(request.needs, Needs::Ranks { .. } | Needs::Span { .. })
            && self.read_indexed(key, now_ms, |indexed| indexed.is_listed(request)).unwrap_or_default()
    }

    /// What this node holds of a long collection, summed up. `None` if it has no index.
    pub fn summary_indexed(&self, key: &StorageKey, now_ms: u64) -> Option<Summary> {
        self.read_indexed(key, now_ms, |indexed| indexed.summary(key))
    }

    /// A head in which one member stands for all of a long collection. `None` if it has no index.
    pub fn probe_indexed(&self, key: &StorageKey) -> Option<Head> {
        self.read_indexed(key, self.clock.now_ms(), |indexed| indexed.part(&[]))?.map(Object::into_head)
    }

    /// The same with its value.
    pub fn sample_indexed(&self, key: &StorageKey) -> Option<Object> {
        self.read_indexed(key, self.clock.now_ms(), one_for_all)?
    }

    /// A long collection as it is now, whatever becomes of it. `None` if it has no index.
    pub fn snapshot_indexed(&self, key: &StorageKey) -> Option<Indexed> {
        self.read_indexed(key, self.clock.now_ms(), Indexed::snapshot)
    }

    /// What to do for one who has read a copy, or is about to write on it: nothing, or to read this node's as well.
    pub fn compare(&self, key: &StorageKey, known: &Summary) -> Answer {
        if self.is_incomplete(key) {
            return Answer::Refused(Refusal::Rebuilding);
        }
        let own = match self.summary_indexed(key, self.clock.now_ms()) {
            Some(own) => own,
            None => match self.peek_as_home(key) {
                Ok(copy) => Summary::of(&copy.into_head(), key),
                Err(refusal) => return Answer::Refused(refusal),
            },
        };
        if known.includes(&own) { Answer::Same } else { Answer::Refused(Refusal::Ahead) }
    }

    fn read_indexed<T>(&self, key: &StorageKey, now_ms: u64, read: impl FnOnce(&Indexed) -> T) -> Option<T> {
        if self.is_incomplete(key) || !self.has_index(key) {
            return None;
        }
        let read = |indexed: &Indexed| self.is_current(key, indexed, now_ms).then(|| read(indexed));
        self.store.read_indexed(key.as_bytes(), read).ok().flatten().flatten()
    }

    /// Whether nothing in it has expired or was flushed.
    pub(super) fn is_current(&self, key: &StorageKey, indexed: &Indexed, now_ms: u64) -> bool {
        !indexed.is_over(now_ms) && self.flushes.spares(key.database(), indexed.lowest())
    }
}

fn answer(indexed: &Indexed, key: &StorageKey, request: &Request, judge: Judge, now_ms: u64) -> Option<Told> {
    match request.needs {
        Needs::Version => Some(Ok(indexed.watch_version(key).encoded())),
        Needs::Siblings => {
            let mut told = Vec::new();
            indexed.part_with(BTreeSet::from([&request.words.get(2)?[..]]))?.encode(&mut told);
            Some(Ok(told.into()))
        }
        needs => {
            let told = indexed.elements(needs).and_then(|elements| (judge.tell)(request, &elements));
            told.map(Ok).or_else(|| Some((judge.judge)(request, &indexed.select(request)?, now_ms).told))
        }
    }
}

fn one_for_all(indexed: &Indexed) -> Option<Object> {
    indexed.part(&[])?.with(|value| value.shared().ok_or(())).ok()
}
