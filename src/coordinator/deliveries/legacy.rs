//! Interprets the journal of release 0.6, in which the executor of a forwarded pop put the elements back.
//!
//! # Format
//! A record's name has 16 unique bytes after its prefix. That of a forwarded pop continues with its origin and request.

use super::journal::LEGACY;
use crate::coordinator::peers::Peers;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::failover::Request;
use crate::dynamo::message::transaction::{RequestId, decode};
use std::time::Duration;
use tokio::time::sleep;

const ASK_INTERVAL: Duration = Duration::from_millis(100);

/// Whether another node has taken care of a record's elements. One that is down or has restarted cannot confirm that.
pub(super) async fn is_settled(peers: &Peers, name: &[u8]) -> bool {
    let Some((origin, id)) = name.get(LEGACY.len() + 16..).and_then(decode::<(NodeTag, RequestId)>) else {
        return false;
    };
    loop {
        sleep(ASK_INTERVAL).await;
        let view = peers.view();
        let node = view.index_of_tag(origin).map(|at| &view.nodes[at]).filter(|node| !node.standing().is_lost());
        let Some(link) = node.and_then(|node| node.link.as_ref()) else { return false };
        let response = link.ask(Request::IsPopSettled(id).body(), peers.request_timeout()).await;
        if let Some(Some(is_settled)) = response.ok().and_then(|body| decode::<Option<bool>>(&body)) {
            return is_settled;
        }
    }
}
