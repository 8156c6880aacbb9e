//! The keyspace events of the commands that change the deadlines of hash fields.
//!
//! A reply does not always show what has changed. The length of the hash and the deadlines of the named fields are
//! therefore read before and after the command, in the same step.

use crate::command::arguments::is;
use crate::command::run::collection;
use crate::command::types::field_expiry::{CHANGED, NO_FIELD};
use crate::command::types::field_options::{AccessOptions, NewDeadline};
use crate::domain::collection::{EncodedReply, Request};
use crate::resp::decode::decode;
use crate::resp::reply::Reply;
use bytes::Bytes;

/// The position of the client's request among those that [`surround`] returns.
pub const OWN_REQUEST: usize = 2;

/// What a request does to its fields.
#[derive(Clone, Copy, Debug)]
pub enum Action {
    /// `HSETEX`
    Set {
        /// Whether it has an expiry time.
        expires: bool,
    },
    /// `HEXPIRE` or one of its variants.
    Expire,
    /// `HGETEX` with an expiry time.
    GetAndExpire,
    /// `HPERSIST`, or `HGETEX` without an expiry time.
    Persist,
}

/// Surrounds the request with reads of the hash's length and of the named fields' deadlines.
pub fn surround(request: &Request) -> Vec<Request> {
    let read = |command: &'static str, rest: Vec<Bytes>| {
        let arguments: Vec<Bytes> = [command.into(), request.arguments[1].clone()].into_iter().chain(rest).collect();
        let needs = collection::needs(&arguments);
        Request { merges: true, frees_space: true, ..Request::new(arguments, needs) }
    };
    let mut fields = vec![Bytes::from_static(b"FIELDS"), Bytes::new()];
    fields.extend(request.names().into_iter().flatten().cloned());
    fields[1] = (fields.len() - 2).to_string().into();
    let (length, deadlines) = (read("hlen", Vec::new()), read("hpexpiretime", fields));
    vec![length.clone(), deadlines.clone(), request.clone(), deadlines, length]
}

/// The integer in a reply, or those in an array.
fn integers(reply: &Bytes) -> Vec<i64> {
    let items = match decode(reply) {
        Some(Reply::Array(items)) => items,
        other => Vec::from_iter(other),
    };
    items.into_iter().filter_map(|item| if let Reply::Integer(number) = item { Some(number) } else { None }).collect()
}

impl Action {
    pub fn of(arguments: &[Bytes]) -> Action {
        let expires = |options| matches!(options, Ok(AccessOptions { deadline: NewDeadline::At(_), .. }));
        match &arguments[0] {
            name if is(name, "HSETEX") => Action::Set { expires: expires(AccessOptions::of_hsetex(arguments, 0)) },
            name if is(name, "HGETEX") && expires(AccessOptions::of_hgetex(arguments, 0)) => Action::GetAndExpire,
            name if is(name, "HGETEX") || is(name, "HPERSIST") => Action::Persist,
            _ => Action::Expire,
        }
    }

    /// The class and name of each event, given the replies to the requests of [`surround`].
    pub fn events(self, replies: &[EncodedReply]) -> Vec<(u8, &'static str)> {
        let [Ok(old_length), Ok(before), Ok(own), Ok(after), Ok(length)] = replies else { return Vec::new() };
        let has_fields = integers(after).iter().any(|deadline| *deadline != NO_FIELD);
        let names: &[&'static str] = match self {
            Action::Set { .. } if integers(own) == [0] => &[],
            Action::Set { expires: false } => &["hset"],
            Action::Set { .. } if has_fields => &["hset", "hexpire"],
            Action::Set { .. } => &["hset", "hdel"],
            _ if length != old_length => &["hdel"],
            Action::Expire if integers(own).contains(&CHANGED) => &["hexpire"],
            Action::GetAndExpire if has_fields => &["hexpire"],
            Action::Persist if before != after => &["hpersist"],
            _ => &[],
        };
        let if_empty = |length, event| (!names.is_empty() && integers(length) == [0]).then_some(event);
        let (new, deleted) = (if_empty(old_length, (b'n', "new")), if_empty(length, (b'g', "del")));
        new.into_iter().chain(names.iter().map(|name| (b'h', *name))).chain(deleted).collect()
    }
}
