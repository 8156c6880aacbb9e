//! Replies of many members, encoded as they are read and not built whole.

use super::encode::{Protocol, put_length};
use super::reply::Reply;
use crate::domain::collection::{Member, score};
use crate::domain::object::indexed::listing::Listing;
use crate::util::codec::body::Body;

/// So many members are read at a time.
const READ_AT_ONCE: usize = 256;

/// What is told of each member, and in which shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    /// A map of names and values.
    Map,
    /// An array of names.
    Names,
    /// A set of names.
    Set,
    /// An array of values.
    Values,
    /// Names with scores.
    Scores,
}

/// See the module.
#[derive(Clone, Debug)]
pub struct Listed {
    /// The members.
    pub listing: Listing,
    /// What is told of them.
    pub shape: Shape,
}

impl PartialEq for Listed {
    fn eq(&self, other: &Listed) -> bool {
        let all = |listed: &Listed| listed.listing.members(0, usize::MAX);
        self.shape == other.shape && all(self) == all(other)
    }
}

impl Listed {
    /// Writes what stands before the members.
    pub(super) fn encode_head(&self, protocol: Protocol, out: &mut Body) {
        let length = self.listing.len();
        match (self.shape, protocol) {
            (Shape::Map, Protocol::Resp3) => put_length(b'%', length, out),
            (Shape::Set, Protocol::Resp3) => put_length(b'~', length, out),
            (Shape::Map | Shape::Scores, Protocol::Resp2) => put_length(b'*', 2 * length, out),
            _ => put_length(b'*', length, out),
        }
    }

    /// Writes members from a place on until there are so many bytes. Gives the place of the next one.
    pub(super) fn encode_from(
        &self,
        mut from: usize,
        bytes_max: usize,
        protocol: Protocol,
        out: &mut Body,
    ) -> Option<usize> {
        while from < self.listing.len() {
            if out.len() >= bytes_max {
                return Some(from);
            }
            let Some(members) = self.listing.members(from, READ_AT_ONCE) else {
                out.break_off();
                break;
            };
            members.into_iter().for_each(|member| self.encode_member(member, protocol, out));
            from += READ_AT_ONCE;
        }
        None
    }

    fn encode_member(&self, Member { name, value }: Member, protocol: Protocol, out: &mut Body) {
        match self.shape {
            Shape::Names | Shape::Set => Reply::Bulk(name).encode(protocol, out),
            Shape::Values => Reply::Bulk(value).encode(protocol, out),
            Shape::Map => {
                Reply::Bulk(name).encode(protocol, out);
                Reply::Bulk(value).encode(protocol, out);
            }
            Shape::Scores => {
                if protocol == Protocol::Resp3 {
                    put_length(b'*', 2, out);
                }
                Reply::Bulk(name).encode(protocol, out);
                Reply::Double(score(&value).unwrap_or_default()).encode(protocol, out);
            }
        }
    }
}
