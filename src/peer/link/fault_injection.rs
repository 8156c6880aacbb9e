//! Fault injection for simulations: duplicated messages, broken connections, killed nodes. Not part of a server.

use super::Link;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::peer::frame::Kind;
use crate::peer::outbox::{Outbox, OutgoingFrame};
use crate::runtime::env::simulation::sent_again_after;
use crate::util::codec::body::Body;
use std::sync::Arc;

/// Ids that no call has: the answers are of no use to anybody.
const NOBODY: u64 = u64::MAX;

impl Link {
    /// The kernel has given up on the connection: what was sent was not acknowledged for too long.
    pub fn break_off(&self) {
        let outbox = self.state.lock().outbox.clone();
        if let Some(outbox) = outbox {
            outbox.close();
        }
    }

    /// Its node was killed: nobody waits for anything any more. Calls that wait hold their round, which holds the links; a
    /// process that dies does not mind, but here it would stay in memory, and its directory locked.
    pub fn forget(&self) {
        let pending = std::mem::take(&mut self.state.lock().pending);
        drop(pending);
    }
}

/// Perhaps sends copies for a replica once more, later, while the connection stands. Only what may be repeated: a
/// forwarded request is never sent twice.
pub(super) fn send_again(outbox: Option<Arc<Outbox>>, body: &Body) {
    let begins = |start: &[u8]| {
        [RequestKind::Replicate, RequestKind::Put].iter().any(|of| start.starts_with(&[DATA, *of as u8]))
    };
    let is_copies = body.parts().next().is_some_and(begins);
    let (Some(outbox), true) = (outbox, is_copies) else { return };
    let Some(after) = sent_again_after() else { return };
    let body = body.clone();
    tokio::spawn(async move {
        tokio::time::sleep(after).await;
        // Refused when the connection is gone by then.
        let _ = outbox.push(OutgoingFrame::new(Kind::Call, NOBODY, body));
    });
}
