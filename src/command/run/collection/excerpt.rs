//! Excerpts of large collections: the few members that a multi-key command needs, read on a node that stores the key.
//!
//! The request is a [`Request::excerpt`], and the response is an [`Excerpt`] encoded with postcard.

use crate::command::arguments::target::{Target, got};
use crate::command::failure;
use crate::coordinator::Coordinator;
use crate::domain::collection::{AccessPattern, Held, Member, Request, Selection};
use crate::dynamo::message::operation::{Edited, Operation, OperationKind, Outcome};
use crate::resp::reply::Reply;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Some members of a collection.
#[derive(Serialize, Deserialize)]
pub struct Excerpt {
    /// The requested members.
    pub held: Held,
    /// The number of members that the excerpt omits.
    pub omitted: usize,
}

impl Excerpt {
    /// Encodes the response to an [excerpt request](ask).
    pub(super) fn encoded(selection: &Selection) -> Bytes {
        let excerpt = Excerpt { held: selection.held.clone(), omitted: selection.omitted() };
        postcard::to_allocvec(&excerpt).unwrap_or_default().into()
    }

    /// Converts the outcome of a read, which may have returned an excerpt or the whole value.
    pub fn of(outcome: Outcome, now_ms: u64) -> Result<Excerpt, Reply> {
        match outcome {
            Outcome::Edited(edited) => Excerpt::read(&edited),
            outcome => got(outcome).map(|object| Excerpt { held: object.held(now_ms), omitted: 0 }),
        }
    }

    pub fn members(&self) -> &[Member] {
        if let Held::Collection(collection) = &self.held { &collection.members } else { &[] }
    }

    /// The number of members in the whole collection.
    pub fn length(&self) -> usize {
        self.members().len() + self.omitted
    }

    /// Decodes a response.
    pub fn read(edited: &Edited) -> Result<Excerpt, Reply> {
        match edited.result.replies().first() {
            Some(Ok(encoded)) => postcard::from_bytes(encoded).map_err(|_| failure::out_of_step()),
            Some(Err(line)) => Err(Reply::Error(line.clone())),
            None => Err(failure::out_of_step()),
        }
    }
}

/// The operation that reads an excerpt. For a key without an index, it returns the whole value.
pub fn ask(needs: AccessPattern, names: impl IntoIterator<Item = Bytes>) -> OperationKind {
    OperationKind::Query(Box::new(Request::excerpt(needs, names)))
}

/// Reads a key, but only the first `count` members of a large collection. They come in index order, which is arbitrary
/// for unordered collections.
pub fn sample(coordinator: &Coordinator, target: Target, count: usize) -> Operation {
    let may_be_long = coordinator.asks(target.key());
    target.operation(if may_be_long { ask(AccessPattern::First(count), []) } else { OperationKind::Get })
}
