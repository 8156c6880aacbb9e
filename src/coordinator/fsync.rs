//! Makes a connection's writes durable, for `WAITAOF`.
//!
//! A connection records how many replicas have acknowledged its writes, but not which. The coordinator therefore asks
//! every node to fsync, and assumes that every node that fails to confirm the fsync was one of those replicas. The
//! result is a lower bound.

use super::Coordinator;
use super::request::acks::AckLog;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// A node that was disconnected this long before a write ended cannot have acknowledged it.
const ABSENT_MS: u64 = 2000;

impl Coordinator {
    /// Waits up to `patience` until `wanted` copies of each of the connection's writes exist, and has them fsynced.
    /// Returns the number of fsynced copies; `all` if the connection has never written.
    pub async fn fsync_writes(self: &Arc<Self>, acks: &AckLog, wanted: usize, patience: Duration, all: usize) -> usize {
        let Some(since_ms) = acks.begin_fsync() else { return all };
        let patience = self.confirm_receipts(acks, wanted.saturating_sub(1), Some(patience)).await.unwrap_or_default();
        let copies = acks.wait_unsynced(wanted.saturating_sub(1), patience, all.saturating_sub(1)).await + 1;
        let (view, mut responses) = (self.view(), Vec::new());
        let present =
            view.nodes.iter().filter(|node| !node.health.is_link_down_since(since_ms.saturating_sub(ABSENT_MS)));
        for (node, link) in present.filter_map(|node| Some((node, node.link.as_ref()?))) {
            let (report, response) = oneshot::channel();
            if node.is_reachable() {
                let done = move |response: Result<Bytes, _>| {
                    let _ = report.send(response.is_ok_and(|body| body[..] == [1]));
                };
                link.call(vec![DATA, RequestKind::Fsync as u8], self.request_timeout(), Box::new(done));
            }
            responses.push(response);
        }
        let mut unconfirmed =
            usize::from(timeout(self.request_timeout(), self.stability.fsync_now()).await != Ok(true));
        for response in responses {
            unconfirmed += usize::from(response.await != Ok(true));
        }
        copies.saturating_sub(unconfirmed)
    }
}
