//! Builds replies from the members of a large collection as they are [read sequentially](Listing).

use super::held::wrong_type;
use super::sorted_set::range::tells_scores;
use crate::command::failure;
use crate::domain::collection::{Kind, Request};
use crate::domain::object::indexed::listing::Listing;
use crate::resp::listed::{Listed, Shape};
use crate::resp::reply::Reply;

/// The reply to a request whose members these are.
pub fn listed(Request { arguments, .. }: &Request, listing: Listing) -> Result<Reply, Reply> {
    let name = arguments.first().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
    let (kind, shape) = match &name[..] {
        b"hgetall" => (Kind::Hash, Shape::Map),
        b"hkeys" => (Kind::Hash, Shape::Names),
        b"hvals" => (Kind::Hash, Shape::Values),
        b"smembers" => (Kind::Set, Shape::Set),
        b"lrange" => (Kind::List, Shape::Values),
        _ => match tells_scores(arguments) {
            Some(with_scores) => (Kind::SortedSet, if with_scores? { Shape::Scores } else { Shape::Names }),
            None => return Err(failure::out_of_step()),
        },
    };
    if listing.kind() == kind { Ok(Reply::Listed(Box::new(Listed { listing, shape }))) } else { Err(wrong_type()) }
}
