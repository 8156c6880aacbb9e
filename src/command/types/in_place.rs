//! Builds the replies of `LRANGE`, `LPOS` and `HGETALL` directly from the stored members, without copying them into a
//! collection first.

use super::held::places;
use super::list::search::lpos_among;
use crate::domain::collection::{Elements, Request};
use crate::resp::encode::{Protocol, array_of_bulks, map_of_bulks};
use crate::resp::reply::Reply;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;

/// Encodes the reply from the stored members. It returns `None` to leave the request to the evaluator, which also
/// reports all errors.
pub type InPlace = fn(&Request, &dyn Elements, Protocol) -> Option<Bytes>;

/// `LRANGE key start stop`
pub fn lrange(request: &Request, elements: &dyn Elements, _protocol: Protocol) -> Option<Bytes> {
    let [_, _, start, end] = &request.arguments[..] else { return None };
    let elements = elements.borrow(places(parse_integer(start)?, parse_integer(end)?, elements.length()?))?;
    let bytes = elements.iter().map(|element| element.len() + size_of::<Reply>()).sum();
    Some(request.allowance.claim(bytes).ok()?.cover(array_of_bulks(&elements)))
}

/// `LPOS key element [RANK rank] [COUNT count] [MAXLEN length]`
pub fn lpos(request: &Request, elements: &dyn Elements, protocol: Protocol) -> Option<Bytes> {
    Some(lpos_among(&request.arguments, elements)?.encoded(protocol))
}

/// `HGETALL key`
pub fn hgetall(request: &Request, elements: &dyn Elements, protocol: Protocol) -> Option<Bytes> {
    let reply = map_of_bulks(&elements.fields()?, protocol);
    Some(request.allowance.claim(reply.len()).ok()?.cover(reply))
}
