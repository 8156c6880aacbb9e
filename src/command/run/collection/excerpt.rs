//! Excerpts of large collections: the few members that a multi-key command needs, read on a node that stores the key.
//!
//! An excerpt request has an empty first argument, which is not a valid command name. The [`AccessPattern`] and the
//! member names that it refers to follow. The response is an [`Excerpt`]. The pattern and the response are encoded with
//! postcard.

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
    /// Those that were asked for.
    pub held: Held,
    /// How many others there are.
    pub beside: usize,
}

impl Excerpt {
    /// What is told to who [asks](ask).
    pub(super) fn told(selection: &Selection) -> Bytes {
        encoded(&Excerpt { held: selection.held.clone(), beside: selection.beside })
    }

    /// What a read came to that may have been one of an excerpt.
    pub fn of(outcome: Outcome, now_ms: u64) -> Result<Excerpt, Reply> {
        match outcome {
            Outcome::Edited(edited) => Excerpt::read(&edited),
            outcome => got(outcome).map(|object| Excerpt { held: object.held(now_ms), beside: 0 }),
        }
    }

    /// The members that it has.
    pub fn members(&self) -> &[Member] {
        if let Held::Collection(collection) = &self.held { &collection.members } else { &[] }
    }

    /// How many the whole has.
    pub fn length(&self) -> usize {
        self.members().len() + self.beside
    }

    /// Reads what was told.
    pub fn read(edited: &Edited) -> Result<Excerpt, Reply> {
        match edited.told.first() {
            Some(Ok(told)) => postcard::from_bytes(told).map_err(|_| failure::out_of_step()),
            Some(Err(line)) => Err(Reply::Error(line.clone())),
            None => Err(failure::out_of_step()),
        }
    }
}

/// The read of an excerpt. Of a key that has no index it gets all.
pub fn ask(needs: AccessPattern, names: impl IntoIterator<Item = Bytes>) -> OperationKind {
    let arguments = [Bytes::new(), encoded(&needs)].into_iter().chain(names).collect();
    OperationKind::Ask(Box::new(Request {
        arguments,
        resp3: false,
        seed: 0,
        frees_space: false,
        needs,
        reserved: 0,
        allowance: Default::default(),
    }))
}

/// Reads a key for who is content with so many members of a long collection: the first in the order of its index, which for all but lists is by chance.
pub fn sample(coordinator: &Coordinator, target: Target, count: usize) -> Operation {
    let may_be_long = coordinator.asks(target.key());
    target.operation(if may_be_long { ask(AccessPattern::First(count), []) } else { OperationKind::Get })
}

/// What a request with these words asks for; `None` if it is a command.
pub fn needs(arguments: &[Bytes]) -> Option<AccessPattern> {
    match arguments {
        [first, needs, ..] if first.is_empty() => postcard::from_bytes(needs).ok(),
        _ => None,
    }
}

fn encoded(what: &impl Serialize) -> Bytes {
    postcard::to_allocvec(what).unwrap_or_default().into()
}
