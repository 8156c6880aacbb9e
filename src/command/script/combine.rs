//! Lets the scripts that different clients send to a single node at the same time share one transaction. They lock and
//! commit once, and a key that several of them change is loaded and stored once.
//!
//! Contract: a shared transaction never waits for a lock, and runs only inline. If one of its scripts cannot finish,
//! none has had an effect and each runs by itself, so a slow script does not hold up other clients.

use super::invocation::Invocation;
use super::queue::Queue;
use super::run::Supervisor;
use crate::command::{Server, failure};
use crate::resp::reply::Reply;
use crate::runtime::env::{catch_panic, spawn, yield_to_ready};
use crate::runtime::offload;
use crate::session::Session;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use tokio::sync::oneshot;

/// Queues a script. If no reply is returned, the script has had no effect.
pub fn submit(server: &Arc<Server>, session: &Session, invocation: &Invocation) -> Option<oneshot::Receiver<Reply>> {
    if session.client.no_touch.load(Relaxed) || !invocation.may_run_inline() {
        return None;
    }
    let mut queue = server.scripts.queue.lock();
    let is_first = queue.is_none();
    let reply = queue.get_or_insert_with(|| Queue::new(session)).join(session, invocation);
    drop(queue);
    if is_first {
        spawn(run_queue(server.clone()));
    }
    reply
}

async fn run_queue(server: Arc<Server>) {
    // The connections that are ready now join the queue first.
    yield_to_ready().await;
    let queue = server.scripts.queue.lock().take();
    let Some(Queue { session, invocations, clients }) = queue else { return };
    let supervisor = Supervisor { server: &server, session: &session, invocations: &invocations };
    let (replies, replicas) = match catch_panic(offload::scope(pin!(supervisor.run_without_waiting()))).await {
        Ok(ran) => ran.unwrap_or_default(),
        // The scripts may have committed, so they must not run again.
        Err(_) => (vec![failure::out_of_step(); clients.len()], None),
    };
    for ((caller, report), reply) in clients.into_iter().zip(replies) {
        replicas.into_iter().for_each(|count| caller.acks.note_ended(count));
        // The connection may have closed, but what it wrote remains in effect.
        let _ = report.send(reply);
    }
}
