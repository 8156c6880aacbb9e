//! Builds replies from the members of a large collection as they are [read sequentially](Listing).

use super::held::wrong_type;
use crate::command::arguments::has_option;
use crate::command::failure;
use crate::command::table::Command;
use crate::domain::object::indexed::listing::Listing;
use crate::resp::listed::{Listed, Shape};
use crate::resp::reply::Reply;
use bytes::Bytes;

/// Builds a reply that streams the members in `listing`.
pub fn listed(command: &Command, arguments: &[Bytes], listing: Listing) -> Result<Reply, Reply> {
    let shape = match command.streams.ok_or_else(failure::out_of_step)? {
        Shape::Scores if !has_option(arguments, 4, "WITHSCORES") => Shape::Names,
        shape => shape,
    };
    if command.group.kind() != Some(listing.kind()) {
        return Err(wrong_type());
    }
    Ok(Reply::Listed(Box::new(Listed { listing, shape })))
}
