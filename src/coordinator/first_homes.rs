//! The driver of the [first home leases](crate::dynamo::first_home): assigns the keys of a batch to their first homes,
//! and sends and answers probes.
//!
//! # Contract
//! - [`FirstHomes::assign`] waits for at most half of the batch's remaining time.
//! - A batch that writes here holds a [`Turn`] until those writes have their outcomes. It must not keep the turn for
//!   operations that it has forwarded, because their first home may be waiting for it.

use super::request::route::{homes, other_homes, policy};
use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::{StorageKey, Token};
use crate::domain::ring_config::Configuration;
use crate::dynamo::first_home::{Choice, Generation, Home, Leases, TICK};
use crate::dynamo::message::operation::Operation;
use crate::dynamo::message::probe::{Probe, ProbeReply, Status};
use crate::membership::Membership;
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::env::spawn;
use foldhash::HashMap;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// How long the link keeps a probe. A peer counts as silent much earlier, unless `first-home-timeout-ms` is very high.
const PROBE_TIME_MAX: Duration = Duration::from_secs(60);

/// This node's part in choosing first homes.
pub struct FirstHomes {
    membership: Arc<Membership>,
    replica: Arc<Replica>,
    state: Mutex<State>,
    /// Notified when a probe ends or a peer becomes silent.
    changed: Notify,
    origin: Instant,
}

struct State {
    leases: Leases,
    configuration: Arc<Configuration>,
    /// The digest of `configuration`.
    ring: u64,
}

/// The first home of a key in one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FirstHome {
    /// The batch has a write that depends on the key's state. All its operations on the key run at this node, which
    /// keeps them in order.
    Runs(u16),
    /// The batch has a read that a write will depend on. It must include this node's copy.
    IsRead(u16),
}

/// The first homes of the keys of a batch.
#[derive(Default)]
pub struct Assignment {
    /// Each key's first home, and whether the batch writes there.
    keys: HashMap<(Token, u8), (NodeTag, bool)>,
    /// Present if some of the writes run here.
    pub turn: Option<Turn>,
}

/// Keeps other nodes from taking over while writes run here.
pub struct Turn {
    first_homes: Arc<FirstHomes>,
    generation: Generation,
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.first_homes.state.lock().leases.leave(self.generation);
    }
}

impl Assignment {
    /// The first home of a key, if the batch needs one and one responds.
    pub fn of(&self, key: &StorageKey, view: &View) -> Option<FirstHome> {
        let (tag, writes) = *self.keys.get(&(key.token(), key.database()))?;
        let node = view.index_of_tag(tag)? as u16;
        Some(if writes { FirstHome::Runs(node) } else { FirstHome::IsRead(node) })
    }
}

impl FirstHomes {
    /// Starts without leases. Call [`FirstHomes::set_timeout_ms`] next.
    pub(super) fn new(membership: Arc<Membership>, replica: Arc<Replica>) -> Arc<FirstHomes> {
        let view = membership.view();
        let leases = Leases::new(view.own().tag, view.own().incarnation, Duration::ZERO);
        let state = State { leases, configuration: view.configuration.clone(), ring: view.configuration.digest() };
        Arc::new(FirstHomes {
            membership,
            replica,
            state: Mutex::new(state),
            changed: Notify::new(),
            origin: Instant::now(),
        })
    }

    /// Sets `first-home-timeout-ms`.
    pub fn set_timeout_ms(&self, timeout_ms: u64) {
        self.state.lock().leases.set_timeout(Duration::from_millis(timeout_ms));
    }

    /// Finds the first homes that the operations need. `avoid` lists the nodes that have just refused them.
    pub(super) async fn assign(
        self: &Arc<Self>,
        operations: &[Operation],
        avoid: &[u16],
        deadline: Instant,
    ) -> Assignment {
        if !operations.iter().any(Operation::needs_first_home) || self.membership.glance().nodes.len() == 1 {
            return Assignment::default();
        }
        let started = Instant::now();
        let mut now = started;
        loop {
            let changed = self.changed.notified();
            let cannot_wait = now - started >= deadline.saturating_duration_since(started) / 2;
            if let Some(assignment) = self.try_assign(operations, avoid, now, cannot_wait) {
                return assignment;
            }
            // The timeout repeats refused probes, and notices changes in the membership.
            let _ = Box::pin(timeout(TICK, changed)).await;
            now = Instant::now();
        }
    }

    fn try_assign(
        self: &Arc<Self>,
        operations: &[Operation],
        avoid: &[u16],
        now: Instant,
        cannot_wait: bool,
    ) -> Option<Assignment> {
        let mut state = self.state.lock();
        let view = self.observe(&mut state);
        let home = |at: u16| {
            let node = &view.nodes[usize::from(at)];
            Home {
                tag: node.tag,
                is_reachable: node.is_reachable() && !avoid.contains(&at),
                is_connecting: node.health.link_since_ms() == 0,
                is_leaving: node.is_leaving(),
            }
        };
        let (mut assignment, mut is_complete, mut writes_here) = (Assignment::default(), true, false);
        for operation in operations.iter().filter(|operation| operation.needs_first_home()) {
            let (key, policy) = (&operation.key, policy(&view, operation));
            if !policy.quorums_overlap() {
                continue;
            }
            let homes: SmallVec<[Home; 5]> = homes(&view, key, policy.n).map(home).collect();
            let others = other_homes(&view, view.ring.partitions().of(key.token()), key.database());
            let others: SmallVec<[Home; 5]> = others.unwrap_or_default().iter().copied().map(home).collect();
            match state.leases.choose(&homes, &others, now - self.origin, cannot_wait) {
                Choice::At(node) => {
                    let writes = !operation.kind.is_read();
                    assignment.keys.entry((key.token(), key.database())).or_insert((node, false)).1 |= writes;
                    writes_here |= writes && node == view.own().tag;
                }
                Choice::Anywhere => {}
                Choice::Wait => is_complete = false,
            }
        }
        if is_complete && writes_here {
            assignment.turn = Some(Turn { first_homes: self.clone(), generation: state.leases.enter() });
        }
        let probes = state.leases.take_probes();
        drop(state);
        self.send(probes);
        is_complete.then_some(assignment)
    }

    /// Answers a peer's probe.
    pub(super) fn probed(self: &Arc<Self>, from: NodeId, probe: &Probe) -> ProbeReply {
        let mut state = self.state.lock();
        let view = self.observe(&mut state);
        let is_reachable = view.index_of(&from).is_some_and(|at| view.nodes[at].is_reachable());
        let reply = state.leases.probed(from.tag(), is_reachable, probe, self.origin.elapsed());
        let probes = state.leases.take_probes();
        drop(state);
        self.send(probes);
        reply
    }

    /// Updates this node's status. The view is loaded under the lock, so that the status never returns to an older ring.
    fn observe(&self, state: &mut State) -> Arc<View> {
        let view = self.membership.view();
        if !Arc::ptr_eq(&state.configuration, &view.configuration) {
            (state.configuration, state.ring) = (view.configuration.clone(), view.configuration.digest());
            state.leases.retain(|tag| view.index_of_tag(tag).is_some());
        }
        let is_able = self.replica.is_writable() && !self.replica.is_rebuilding();
        state.leases.observe(state.ring, is_able && !self.membership.is_leaving());
        view
    }

    fn send(self: &Arc<Self>, probes: Vec<(NodeTag, Probe)>) {
        for (to, probe) in probes {
            let first_homes = self.clone();
            spawn(async move {
                let reply = first_homes.ask(to, probe).await;
                first_homes.state.lock().leases.answered(to, reply, first_homes.origin.elapsed());
                first_homes.changed.notify_waiters();
            });
        }
    }

    async fn ask(&self, to: NodeTag, probe: Probe) -> Option<ProbeReply> {
        let view = self.membership.view();
        let node = &view.nodes[view.index_of_tag(to)?];
        let link = node.link.as_ref()?;
        if !link.hello()?.is_current() {
            // Release 36286b7 runs whatever it is sent, so it needs no lease and cannot grant one.
            let status = Status { ring: probe.status.ring, is_available: node.is_in_service(), ..Status::default() };
            return Some(ProbeReply { status, is_granted: true });
        }
        let mut call = pin!(link.ask(probe.body(), PROBE_TIME_MAX));
        loop {
            let since = Instant::now();
            if let Ok(response) = timeout(TICK, &mut call).await {
                return ProbeReply::read(&response.ok()?);
            }
            // A much longer tick means that this node was not running, which says nothing about the peer.
            if self.state.lock().leases.waited(to, since.elapsed().min(2 * TICK)) {
                self.changed.notify_waiters();
            }
        }
    }
}
