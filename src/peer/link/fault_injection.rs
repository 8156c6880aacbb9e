//! Fault injection for simulations: duplicated messages, broken connections, killed nodes. A server never calls it.

mod disconnect;

use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::peer::frame::Kind;
use crate::peer::outbox::{Outbox, OutgoingFrame};
use crate::runtime::env::simulation::sent_again_after;
use crate::runtime::env::spawn;
use crate::util::codec::body::Body;
use std::sync::Arc;

/// An id that no call has, so that the response is ignored.
const NOBODY: u64 = u64::MAX;

/// Randomly sends a replica request a second time, after a delay and on the same connection. Only idempotent requests
/// are repeated, so a forwarded request never is.
pub(super) fn send_again(outbox: Option<Arc<Outbox>>, body: &Body) {
    let begins = |start: &[u8]| {
        [RequestKind::Replicate, RequestKind::Put, RequestKind::Transaction]
            .iter()
            .any(|of| start.starts_with(&[DATA, *of as u8]))
    };
    let is_copies = body.parts().next().is_some_and(begins);
    let (Some(outbox), true) = (outbox, is_copies) else { return };
    let Some(after) = sent_again_after() else { return };
    let body = body.clone();
    spawn(async move {
        tokio::time::sleep(after).await;
        // The duplicate is dropped if the connection has closed by then.
        let _ = outbox.push(OutgoingFrame::new(Kind::Call, NOBODY, body));
    });
}
