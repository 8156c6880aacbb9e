//! Excerpts of long collections: the few members that a command of several keys has to see, read where each key lies.
//!
//! A request for one has an empty first word, which is the name of no command; then the [`Needs`], and the names that these refer to. It is told an
//! [`Excerpt`]. Both are in postcard's format.

use crate::collection::{Held, Needs, Request, Selection};
use crate::command::failure;
use crate::message::operation::Edited;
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
    /// What a [request] is told.
    pub(super) fn told(selection: &Selection) -> Bytes {
        encoded(&Excerpt { held: selection.held.clone(), beside: selection.beside })
    }

    /// Reads that.
    pub fn read(edited: &Edited) -> Result<Excerpt, Reply> {
        match edited.told.first() {
            Some(Ok(told)) => postcard::from_bytes(told).map_err(|_| failure::out_of_step()),
            Some(Err(line)) => Err(Reply::Error(line.clone())),
            None => Err(failure::out_of_step()),
        }
    }
}

/// The request for an excerpt.
pub(super) fn request(needs: Needs, name: Option<&Bytes>) -> Request {
    let words = [Bytes::new(), encoded(&needs)].into_iter().chain(name.cloned()).collect();
    Request { words, resp3: false, seed: 0, makes_room: false, needs, reserved: 0 }
}

/// What a request with these words asks for; `None` if it is a command.
pub fn needs(words: &[Bytes]) -> Option<Needs> {
    match words {
        [first, needs, ..] if first.is_empty() => postcard::from_bytes(needs).ok(),
        _ => None,
    }
}

fn encoded(what: &impl Serialize) -> Bytes {
    postcard::to_allocvec(what).unwrap_or_default().into()
}
