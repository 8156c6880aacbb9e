//! Receives the transaction requests of other nodes, and reports progress to the caller until the response is ready.

use crate::coordinator::Coordinator;
use crate::coordinator::request::placement::homes;
use crate::coordinator::transaction::calls::{frame_body, spawn_work};
use crate::dynamo::message::transaction::{Request, Response, decode, encode};
use crate::dynamo::quorum::draft::Vote;
use crate::dynamo::transaction::receipt::{Receipt, Written};
use crate::peer::listener::Responder;
use crate::runtime::env::spawn;
use crate::runtime::offload;
use bytes::Bytes;
use std::sync::Arc;
use tokio::sync::oneshot;

/// Serves an encoded request. A small one starts before this returns, and so before the link's next frame.
pub(super) fn serve(coordinator: Arc<Coordinator>, body: Bytes, mut responder: Responder) {
    let if_large = offload::is_large(0, body.len()).then(|| coordinator.replica.clone());
    let (respond, mut responded) = oneshot::channel::<Response>();
    let start = move || {
        let Some(request) = decode(&body) else {
            return tracing::warn!(
                "ignored an unreadable step of a transaction; check whether a node runs another release"
            );
        };
        drop(body);
        let respond = move |response| drop(respond.send(response));
        match request {
            Request::Run(id, step) => spawn_work(async move { respond(coordinator.run_step(id, step).await) }),
            Request::Offer(ref draft, true) if !draft.records.is_empty() && !draft.bases.is_empty() => {
                let (forwards, id, records) = (coordinator.forwards.clone(), draft.id, draft.records.clone());
                let view = coordinator.glance();
                let homes = homes(&view, &draft.bases[0].0, 3).map(|node| view.nodes[usize::from(node)].tag).collect();
                let respond = move |response: Response| {
                    let is_accepted = response == Response::Voted(Vote::Accepted);
                    respond(response);
                    let receipt = Receipt::new(id, &[Written { homes, voters: 3, w: 2 }]);
                    forwards.take_records(id.executor, records.iter().filter(|_| is_accepted), receipt.as_ref());
                };
                coordinator.participant.serve(request, Box::new(respond));
            }
            request => coordinator.participant.serve(request, Box::new(respond)),
        }
    };
    match if_large {
        Some(replica) => drop(spawn(async move { replica.large_work.run(0, start).await })),
        None => start(),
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

fn send(responder: Responder, response: Response) {
    let is_large = offload::is_large(0, response.bytes());
    offload::run_if(is_large, move || responder.send(frame_body(encode(&response))));
}
