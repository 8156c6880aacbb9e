//! Sends requests about a snapshot to several nodes at once, this node included.

use super::Snapshots;
use crate::dynamo::message::snapshot::{Obstacle, Request, Response, SnapshotId};
use crate::dynamo::message::transaction::decode;
use crate::membership::view::View;
use crate::runtime::env::spawn;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

impl Snapshots {
    /// Returns one response for each request, in order and within `limit`. The nodes are indexes into `view`.
    pub(super) async fn round(
        self: &Arc<Self>,
        (id, view): (SnapshotId, &View),
        requests: Vec<(u16, Request)>,
        limit: Duration,
    ) -> Vec<(u16, Response)> {
        let (current, deadline) = (self.peers.view(), Instant::now() + limit);
        // A node that is working reports its progress, which extends this timeout.
        let silence_max = self.peers.request_timeout();
        let start = |to: u16, request: Request| {
            if usize::from(to) == view.me {
                return Some(spawn(self.serve(id, request)));
            }
            // The links of an old view may have been replaced.
            let node = &current.nodes[current.index_of(&view.nodes[usize::from(to)].id)?];
            let link = node.link.clone().filter(|_| node.is_reachable())?;
            Some(spawn(async move {
                let body = match request {
                    Request::List(_) | Request::Inspect(_) | Request::Read(_) | Request::ReadSmall(_) => {
                        link.ask_bulk(request.body(id), silence_max).await
                    }
                    _ => link.ask(request.body(id), silence_max).await,
                };
                body.ok().and_then(|body| decode(&body)).unwrap_or(Response::Failed(Obstacle::Silent))
            }))
        };
        let calls: Vec<_> = requests.into_iter().map(|(to, request)| (to, start(to, request))).collect();
        let mut responses = Vec::with_capacity(calls.len());
        for (node, call) in calls {
            let response = async { timeout_at(deadline, call?).await.ok()?.ok() };
            responses.push((node, response.await.unwrap_or(Response::Failed(Obstacle::Silent))));
        }
        responses
    }

    /// Sends one request to all nodes of a view.
    pub(super) async fn broadcast(
        self: &Arc<Self>,
        id: SnapshotId,
        view: &View,
        request: Request,
    ) -> Vec<(u16, Response)> {
        let requests = (0..view.nodes.len() as u16).map(|node| (node, request.clone())).collect();
        self.round((id, view), requests, self.peers.request_timeout()).await
    }
}
