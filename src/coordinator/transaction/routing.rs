//! Chooses the executor of a transaction, and carries the transaction there.
//!
//! A transaction executes at the first home of its lowest declared key. All transactions on a busy key then meet in one
//! queue, and share their rounds. A later home node of that key is preferred if it stores all the keys and the earlier
//! ones do not. A [detour](crate::dynamo::transaction::detours) overrides both rules. The choice is only a hint,
//! because majority locks isolate a transaction on any node. A home node that is already running transactions therefore
//! does not forward those whose keys are not locked.

pub mod state;

use crate::coordinator::Coordinator;
use crate::domain::key::Token;
use crate::domain::policy::Policy;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::transaction::encode;
use crate::dynamo::transaction::homes::majority;
use crate::membership::view::View;
use crate::peer::frame::PROGRESS_INTERVAL;
use crate::peer::link::{CallError, Link};
use crate::peer::listener::Responder;
use crate::runtime::env::spawn;
use crate::runtime::offload;
use crate::util::codec::body::Body;
use bytes::Bytes;
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

fn homes(view: &View, key: Token, policy: Policy) -> &[u16] {
    view.ring.homes(view.ring.partitions().of(key), usize::from(policy.n))
}

impl Coordinator {
    /// The policy of a stored database under a connection's R and W.
    pub fn session_policy(&self, database: u8, (r, w): (Option<u8>, Option<u8>)) -> Policy {
        let policy = self.glance().policies[usize::from(database)];
        Policy { r: r.unwrap_or(policy.r).min(policy.n), w: w.unwrap_or(policy.w).min(policy.n), ..policy }
    }

    /// Whether this node reaches enough home nodes to commit writes to these keys.
    pub fn can_execute(&self, keys: &[Token], policy: Policy) -> bool {
        let view = self.glance();
        keys.iter().all(|key| {
            let homes = homes(&view, *key, policy);
            let reachable = homes.iter().filter(|home| view.nodes[usize::from(**home)].is_reachable());
            reachable.count() >= majority(homes.len()).max(policy.w.into())
        })
    }

    /// The link to the executor for these keys, or `None` if the transaction runs on this node.
    pub async fn choose_executor(&self, keys: &[Token], policy: Policy) -> Option<Arc<Link>> {
        let (routing, lowest, view) = (&self.routing, *keys.iter().min()?, self.view());
        if routing.is_disabled.load(Relaxed) || !self.can_execute(keys, policy) {
            return None;
        }
        let detour = routing.origin.get().and_then(|origin| routing.detours.lock().executor(keys, origin.elapsed()));
        let detour = detour.and_then(|executor| view.index_of_tag(executor)).map(|at| at as u16);
        if detour.is_none() && self.is_cheaper_here(&view, keys, policy) {
            return None;
        }
        let mut candidates = SmallVec::<[u16; 8]>::from_slice(homes(&view, lowest, policy));
        if keys.len() > 1 {
            // Each command on a large key of which the executor has no copy would cost a round trip.
            candidates.sort_by_key(|node| !keys.iter().all(|key| homes(&view, *key, policy).contains(node)));
        }
        candidates.insert_many(0, detour);
        let executor = self.first_homes.executor(&view, &candidates, self.request_timeout() / 2).await?;
        if executor == view.me {
            self.detect_collisions(keys, policy);
        }
        view.nodes[executor].link.clone()
    }

    /// Whether this node is running other transactions, stores all the keys, and sees no lock on them. Forwarding would
    /// then avoid no collision, and would scatter transactions that can share a group over several smaller ones.
    fn is_cheaper_here(&self, view: &View, keys: &[Token], policy: Policy) -> bool {
        let is_busy = !self.executor.queue.lock().is_idle();
        is_busy
            && keys
                .iter()
                .all(|key| homes(view, *key, policy).contains(&(view.me as u16)) && !self.locks.is_locked(*key))
    }

    /// Checks whether other executors hold keys of a transaction that is about to run here, and announces a detour
    /// for each key on which that keeps happening.
    pub fn detect_collisions(&self, keys: &[Token], policy: Policy) {
        for key in keys.iter().copied().filter(|key| self.locks.is_locked(*key)) {
            let view = self.glance();
            let me = view.own().tag;
            let holder = {
                let state = self.participant.state.lock();
                state.groups.iter().find(|(id, entry)| id.executor != me && entry.holds(key)).map(|(id, _)| *id)
            };
            let Some(holder) = holder else { continue };
            if !self.routing.detours.lock().collided(key, holder, self.routing.now()) {
                continue;
            }
            // A node without a copy would pay a round trip for each command on a large collection.
            let has_copy =
                homes(&view, key, policy).iter().any(|at| view.nodes[usize::from(*at)].tag == holder.executor);
            let executor = if has_copy { me.min(holder.executor) } else { me };
            self.routing.add_detour(key, executor);
            let body = [vec![DATA, RequestKind::Detour as u8], encode(&(key.0, executor))].concat();
            for link in view.nodes.iter().filter_map(|node| node.link.as_ref()) {
                link.tell(body.clone());
            }
        }
    }

    /// Sends a transaction to its executor, and waits for as long as that node reports progress.
    pub async fn forward_transaction(&self, executor: &Link, body: Vec<u8>) -> Result<Bytes, CallError> {
        self.stats.forwarded.fetch_add(1, Relaxed);
        executor.ask(Body::from(body).unordered(), self.request_timeout() + PROGRESS_INTERVAL).await
    }

    /// Executes another node's transaction. A node that is stopping waits for it.
    pub(in crate::coordinator) fn serve_forwarded_transaction(&self, body: Bytes, mut responder: Responder) {
        let Some(execute) = self.routing.execute.get() else { return responder.send(Vec::new()) };
        self.stats.forwarded_in.fetch_add(1, Relaxed);
        let (epoch, running) = (self.replica.in_flight.enter(), execute(body));
        // A large transaction can block its own task for seconds, so another task reports the progress.
        spawn(async move {
            let _epoch = epoch;
            // After a panic, the call times out.
            let Ok(response) = responder.with_progress(running).await else { return };
            if offload::is_large(0, response.len()) {
                responder.send_copies(response).await
            } else {
                responder.send(response)
            }
        });
    }
}
