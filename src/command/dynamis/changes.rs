//! `DYN.CHANGES`: the names of the keys that have changed, with which a migration or a backup follows the cluster.

use crate::command::arguments::{is, syntax_error};
use crate::command::step::Step;
use crate::command::{CommandContext, done};
use crate::coordinator::interest::feed::{Extent, FEEDS_MAX, Feed};
use crate::domain::key::DATABASES;
use crate::resp::reply::Reply;
use bytes::Bytes;
use std::sync::Arc;

/// `DYN.CHANGES [COMPLETE]`: a status, and the database and name of each key that has changed since the last call.
pub fn changes(context: &mut CommandContext, arguments: &[Bytes]) -> Step {
    let catches_up = match &arguments[1..] {
        [] => false,
        [option] if is(option, "COMPLETE") => true,
        _ => return done(syntax_error()),
    };
    let coordinator = context.server.coordinator.clone();
    let Some(feed) = context.session.feed.clone().or_else(|| Feed::open(&coordinator.interests).map(Arc::new)) else {
        return done(Reply::error(format!(
            "ERR {FEEDS_MAX} connections to this node already use DYN.CHANGES; close one, or ask another node"
        )));
    };
    context.session.feed = Some(feed.clone());
    Step::Wait(Box::pin(async move {
        feed.registered().await;
        let extent = if catches_up { feed.catch_up().await } else { Extent::Partial };
        let (keys, databases, mut listed) = (feed.take(), coordinator.databases(), Vec::new());
        let status = match extent {
            _ if keys.is_none() => "missed",
            Extent::Complete => "complete",
            Extent::WithoutIsolated => "isolated",
            Extent::Partial => "partial",
        };
        for key in keys.into_iter().flatten() {
            if let Some(index) = (0..DATABASES).find(|index| databases.stored(*index) == key.database()) {
                listed.extend([Reply::Integer(index.into()), Reply::Bulk(Bytes::copy_from_slice(key.user_key()))]);
            }
        }
        Reply::Array(vec![Reply::text(status), Reply::Array(listed)])
    }))
}
