//! Serves the transaction requests of executors and recoveries. A caller on another node receives progress reports
//! until the response is ready.

use super::calls::{Respond, frame_body, spawn_work};
use super::participant::tokens;
use crate::coordinator::Coordinator;
use crate::dynamo::message::change::Ballot;
use crate::dynamo::message::transaction::{Decision, Request, Response, decode, encode};
use crate::peer::listener::Responder;
use crate::runtime::env::{spawn, spawn_blocking};
use crate::runtime::offload;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::oneshot;

impl Coordinator {
    /// Serves a request of an executor or of a recovering node.
    pub(in crate::coordinator) fn serve_transaction(self: &Arc<Self>, request: Request, respond: Respond) {
        let coordinator = self.clone();
        match request {
            Request::Vote(group, ..) | Request::Propose(group, _) if self.abstains_from(group.id) => {
                respond(Response::Abstained)
            }
            Request::Lock(group, keys, _) | Request::LockAndFetch(group, keys, ..) if self.abstains_from(group.id) => {
                // This node may become the first home of the keys while the group is still running.
                let tokens = tokens(&keys);
                let locks =
                    self.open_group(&mut self.participant.state.lock(), &group).locks.request(&self.locks, &tokens);
                locks.iter().for_each(|lock| lock.fence(0));
                respond(Response::Abstained)
            }
            Request::ListGroups => respond(self.list_groups()),
            Request::Lock(group, keys, may_wait) => self.lock(group, keys, may_wait, Vec::new(), respond),
            Request::LockAndFetch(group, keys, may_wait, fetched) => self.lock(group, keys, may_wait, fetched, respond),
            Request::Vote(group, ballot, decision) => self.vote(group, ballot, decision, false, respond),
            Request::Propose(group, writes) => {
                self.vote(group, Ballot::default(), Some(Decision::Commit(writes)), true, respond)
            }
            Request::ApplyVote { id, positions, unlocks } => {
                spawn_work(async move { respond(coordinator.apply_vote(id, &positions, unlocks).await) })
            }
            Request::AwaitProposals => spawn_work(async move {
                respond(if coordinator.await_proposals().await { Response::Done } else { Response::Queued })
            }),
            Request::ListMissed(first, last) => {
                spawn_work(async move { respond(coordinator.list_missed(first..=last).await) })
            }
            Request::Release(group, ending) => self.release(&group, ending),
            Request::IsRunning(id) => {
                let is_recovering =
                    self.participant.state.lock().groups.get(&id).is_some_and(|entry| entry.is_being_recovered);
                respond(if is_recovering || self.executor.is_running(id) { Response::Done } else { Response::Refused })
            }
            Request::FindHolder(key) => {
                respond(self.holder_here(key.token()).map_or(Response::Refused, Response::Holder))
            }
            Request::Run(id, step) => spawn_work(async move { respond(coordinator.run_step(id, step).await) }),
            Request::Inspect(keys) => {
                spawn_work(async move { respond(Response::Copies(coordinator.inspect(&keys).await)) })
            }
            Request::Fetch(keys) => spawn_work(async move { respond(coordinator.lend(&keys).await) }),
            Request::CatchUp(sources) => spawn_work(async move { respond(coordinator.catch_up_with(sources).await) }),
            Request::Apply(writes, sync) => {
                spawn_work(async move { respond(coordinator.merge_writes(writes, sync).await) })
            }
        }
    }

    /// Serves an encoded request. A small one starts before this returns, and so before the link's next frame.
    pub(in crate::coordinator) fn serve_transaction_call(self: &Arc<Self>, body: Bytes, mut responder: Responder) {
        let (coordinator, is_large) = (self.clone(), offload::is_large(0, body.len()));
        let (respond, mut responded) = oneshot::channel::<Response>();
        let start = move || {
            let Some(request) = decode(&body) else {
                return tracing::warn!(
                    "ignored an unreadable step of a transaction; check whether a node runs another release"
                );
            };
            drop(body);
            coordinator.serve_transaction(request, Box::new(move |response| drop(respond.send(response))));
        };
        if is_large {
            drop(spawn_blocking(start))
        } else {
            start()
        }
        if let Ok(response) = responded.try_recv() {
            return send(responder, response);
        }
        if !responded.is_terminated() {
            spawn(async move {
                if let Ok(response) = responder.with_progress(responded).await {
                    send(responder, response);
                }
            });
        }
    }
}

fn send(responder: Responder, response: Response) {
    let is_large = offload::is_large(0, response.bytes());
    offload::run_if(is_large, move || responder.send(frame_body(encode(&response))));
}
