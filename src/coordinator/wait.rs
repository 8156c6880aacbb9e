//! Confirms the replicas of a connection's transactions for `WAIT`, and makes its writes durable for `WAITAOF`.
//!
//! A connection records how many replicas have acknowledged its writes, but not which. The coordinator asks their home
//! nodes to fsync, or all nodes if a fallback node may have been counted. It assumes that every node that fails to confirm
//! the fsync was one of those replicas, so the result is a lower bound.

use super::Coordinator;
use super::request::acks::AckLog;
use crate::domain::causality::NodeTag;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::transaction::{Request, Response};
use crate::membership::view::{Node, View};
use futures_util::StreamExt;
use futures_util::future::{Either, join_all, select};
use futures_util::stream::FuturesUnordered;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

/// How long the nodes have for their fsyncs before the coordinator looks for further copies.
const HEDGE_AFTER: Duration = Duration::from_millis(20);

/// How long `WAIT` lets the home nodes apply a transaction before it asks for their fsyncs, on a network without delay.
const HURRY_AFTER: Duration = Duration::from_millis(2);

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
                let ask = |node, request| self.ask_participant(&view, node, request);
                let mut call = Box::pin(ask(receipt.executor, request));
                let patience = HURRY_AFTER + 3 * self.peers.round_trip();
                let response = match timeout(patience, &mut call).await {
                    Ok(response) => response,
                    Err(_) => {
                        // Writes that need an fsync are waiting to share one, but a client now waits for them.
                        let is_spread = view.policies.iter().all(|policy| usize::from(policy.n) < receipt.homes.len());
                        let may_wait = is_spread || view.policies.iter().any(|policy| policy.dw > 0);
                        let homes = receipt.homes.iter().filter(|_| may_wait);
                        let fsyncs = join_all(homes.map(|node| ask(*node, Request::Apply(Vec::new(), true))));
                        match select(call, fsyncs).await {
                            Either::Left((response, _)) => response,
                            Either::Right((_, call)) => call.await,
                        }
                    }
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

    async fn ask_participant(&self, view: &View, node: NodeTag, request: Request) -> Response {
        let Some(node) = view.index_of_tag(node) else { return Response::Refused };
        self.participant.call(view, node as u16, request, 2 * self.request_timeout()).await
    }

    /// Waits up to `patience` until `wanted` copies of each of the connection's writes exist, and has them fsynced.
    /// Raises `fsynced` as the nodes respond, so that the caller can stop at any count. A connection that has never
    /// written has `all` copies.
    pub async fn fsync_writes(
        &self,
        acks: &AckLog,
        (wanted, all): (usize, usize),
        patience: Duration,
        fsynced: &watch::Sender<usize>,
    ) {
        let Some(since_ms) = acks.begin_fsync() else { return raise(fsynced, all) };
        let copies = self.count_copies(acks, (wanted, all), patience).await;
        // A slow node counts as one of the copies, so only a further copy can make up for it. That copy may be newer
        // than its node's first fsync.
        let hedge = async {
            if (wanted..all).contains(&copies) && !patience.is_zero() {
                sleep(HEDGE_AFTER).await;
                let more = self.count_copies(acks, (all, all), patience).await;
                if more > copies {
                    self.fsync_copies(acks, (more, all), since_ms, fsynced).await;
                }
            }
        };
        tokio::join!(self.fsync_copies(acks, (copies, all), since_ms, fsynced), hedge);
    }

    /// Waits up to `patience` for `wanted` copies of each write, and returns how many exist.
    async fn count_copies(&self, acks: &AckLog, (wanted, all): (usize, usize), patience: Duration) -> usize {
        let patience = self.confirm_receipts(acks, wanted.saturating_sub(1), Some(patience)).await.unwrap_or_default();
        acks.wait_unsynced(wanted.saturating_sub(1), patience, all.saturating_sub(1)).await + 1
    }

    /// Asks every node that may hold one of the copies to fsync.
    async fn fsync_copies(
        &self,
        acks: &AckLog,
        (copies, all): (usize, usize),
        since_ms: u64,
        fsynced: &watch::Sender<usize>,
    ) {
        let (view, mut responses) = (self.view(), FuturesUnordered::new());
        let replicas = match view.nodes.len() > all {
            true => timeout(HEDGE_AFTER + self.peers.round_trip(), acks.replicas()).await.ok().flatten(),
            false => None,
        };
        let may_hold = |node: &Node| replicas.as_ref().is_none_or(|replicas| replicas.contains(&node.tag));
        for (at, node) in view.nodes.iter().enumerate().filter(|(_, node)| may_hold(node)) {
            if at == view.me
                || (node.link.is_some() && !node.health.is_link_down_since(since_ms.saturating_sub(ABSENT_MS)))
            {
                responses.push(self.fsync_at(node));
            }
        }
        let mut unconfirmed = responses.len();
        while let Some(is_confirmed) = responses.next().await {
            unconfirmed -= usize::from(is_confirmed);
            raise(fsynced, copies.saturating_sub(unconfirmed));
        }
    }

    async fn fsync_at(&self, node: &Node) -> bool {
        let (request, limit) = (vec![DATA, RequestKind::Fsync as u8], self.request_timeout());
        match &node.link {
            Some(link) => node.is_reachable() && link.ask(request, limit).await.is_ok_and(|body| body[..] == [1]),
            None => timeout(limit, self.stability.fsync_now()).await == Ok(true),
        }
    }
}

fn raise(fsynced: &watch::Sender<usize>, count: usize) {
    fsynced.send_modify(|known| *known = count.max(*known));
}
