//! Confirms the replicas of a connection's transactions for `WAIT`, and makes its writes durable for `WAITAOF`.
//!
//! A connection records how many replicas have acknowledged its writes, but not which. The coordinator therefore asks
//! every node to fsync, and assumes that every node that fails to confirm the fsync was one of those replicas. The
//! result is a lower bound.

use super::Coordinator;
use super::request::acks::AckLog;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::transaction::{Request, Response};
use bytes::Bytes;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

/// A node that was disconnected this long before a write ended cannot have acknowledged it.
const ABSENT_MS: u64 = 2000;

impl Coordinator {
    /// Asks the executors of a connection's transactions how many replicas have applied them. An executor is not asked
    /// if `wanted` replicas besides the first have already confirmed its transactions. Returns the remaining time.
    pub async fn confirm_receipts(&self, acks: &AckLog, wanted: usize, limit: Option<Duration>) -> Option<Duration> {
        let (view, started) = (self.view(), Instant::now());
        let confirm = async {
            for receipt in acks.receipts() {
                if receipt.replicas_at_reply() >= wanted {
                    continue;
                }
                let request = Request::ListMissed(receipt.first, receipt.last);
                let response = match view.index_of_tag(receipt.executor) {
                    Some(node) => self.participant.call(&view, node as u16, request, 2 * self.request_timeout()).await,
                    None => Response::Refused,
                };
                let missed = if let Response::Missed(missed) = &response { missed } else { &receipt.homes };
                acks.settle_receipt(&receipt, receipt.replicas_without(missed));
            }
        };
        match limit {
            Some(limit) => _ = timeout(limit, confirm).await,
            None => confirm.await,
        }
        limit.map(|limit| limit.saturating_sub(started.elapsed()))
    }

    /// Waits up to `patience` until `wanted` copies of each of the connection's writes exist, and has them fsynced.
    /// Returns the number of fsynced copies; `all` if the connection has never written.
    pub async fn fsync_writes(&self, acks: &AckLog, wanted: usize, patience: Duration, all: usize) -> usize {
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
