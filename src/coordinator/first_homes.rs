//! The driver of the [first home leases](crate::dynamo::first_home): assigns the keys of a batch to their first homes,
//! and sends and answers probes.
//!
//! # Contract
//! - [`FirstHomes::assign`] waits for at most half of the batch's remaining time.
//! - A batch holds a [`TakeoverGuard`] from the time it stores its writes on this node until they have their outcomes.
//!   It holds none while it reads, waits for a lock or waits for a forwarded operation, because another node may be
//!   waiting to take over. It [resumes](FirstHomes::resume) before it writes.

use super::request::placement::{
    has_full_link, has_learners, homes, is_switching, ordered_homes, other_homes, policy, unrelated_outages,
    voter_count,
};
use super::request::plan::is_unconditional_write;
use crate::domain::causality::{NodeId, NodeTag};
use crate::domain::key::{StorageKey, Token};
use crate::domain::ring_config::Configuration;
use crate::dynamo::first_home::{Choice, Contact, Generation, Home, Leases, TICK};
use crate::dynamo::ledger::Absent;
use crate::dynamo::message::operation::Operation;
use crate::dynamo::message::probe::{Probe, ProbeReply};
use crate::dynamo::standing::Standing;
use crate::dynamo::transaction::homes::{Homes, majority};
use crate::membership::Membership;
use crate::membership::view::{Node, View};
use crate::replica::Replica;
use crate::runtime::env::{random_u64, spawn};
use crate::util::codec::body::Body;
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};

/// How long the link keeps a probe. A peer counts as silent much earlier, unless `first-home-timeout-ms` is very high.
const PROBE_TIME_MAX: Duration = Duration::from_secs(60);

/// How long a restarted node waits before it acts as a first home, in addition to a few round trips. Until the other
/// nodes have reconnected, their transactions do not lock keys here.
const RETURN_DELAY: Duration = Duration::from_millis(300);

/// How often work that depends on another node checks whether that node still responds.
const REPLACEMENT_CHECK: Duration = Duration::from_millis(100);

/// This node's part in choosing first homes.
pub struct FirstHomes {
    membership: Arc<Membership>,
    replica: Arc<Replica>,
    state: Mutex<State>,
    /// Notified when a probe ends or a peer becomes silent.
    pub(super) changed: Notify,
    origin: Instant,
    /// How often this node has taken over the keys of a node that was unreachable or silent.
    pub takeovers: AtomicU64,
    /// How often a peer has fallen silent.
    pub(super) silences: AtomicU64,
    /// A copy of [`Leases::cannot_call`] that can be read without the lock.
    cannot_call: AtomicBool,
}

struct State {
    leases: Leases,
    table: RoutingTable,
    configuration: Arc<Configuration>,
    /// The digest of `configuration`.
    ring: u64,
    abstains: bool,
    has_returned: bool,
}

/// The first homes of the keys of a batch.
#[derive(Default)]
pub struct Assignment {
    /// The first home of each key that the batch writes. All operations on that key run there, which keeps them in
    /// order.
    keys: foldhash::HashMap<(Token, u8), NodeTag>,
    /// Present if some of the writes run here.
    pub turn: Option<TakeoverGuard>,
    me: Option<NodeTag>,
}

/// Keeps other nodes from taking over while writes run here.
pub struct TakeoverGuard {
    first_homes: Arc<FirstHomes>,
    /// The generation of the leases under which this node is the first home.
    pub generation: Generation,
}

impl Drop for TakeoverGuard {
    fn drop(&mut self) {
        self.first_homes.state.lock().leases.leave(self.generation);
    }
}

impl Assignment {
    /// Assigns a key unless it has a first home already, and returns whether `node` is this node.
    pub(super) fn add(&mut self, key: &StorageKey, node: NodeTag) -> bool {
        self.keys.entry((key.token(), key.database())).or_insert(node);
        Some(node) == self.me
    }

    /// The first home of a key. Returns `None` if the batch needs none for this key, or if no home node responds.
    pub fn of(&self, key: &StorageKey, view: &View) -> Option<u16> {
        Some(view.index_of_tag(*self.keys.get(&(key.token(), key.database()))?)? as u16)
    }

    /// Whether all these operations have a first home.
    pub fn covers(&self, operations: &[Operation]) -> bool {
        operations.iter().all(|Operation { key, .. }| self.keys.contains_key(&(key.token(), key.database())))
    }

    /// The operations that are not assigned to a first home on another node.
    pub fn running_here<'a>(&'a self, operations: &'a [Operation]) -> impl Iterator<Item = &'a Operation> + Clone {
        operations.iter().filter(|Operation { key, .. }| {
            self.keys.get(&(key.token(), key.database())).is_none_or(|first| Some(*first) == self.me)
        })
    }
}

impl FirstHomes {
    /// Starts without leases. Call [`FirstHomes::set_timeout_ms`] next.
    pub(super) fn new(membership: Arc<Membership>, replica: Arc<Replica>) -> Arc<FirstHomes> {
        let view = membership.view();
        let mut leases = Leases::new(view.own().tag, view.own().incarnation, Duration::ZERO);
        leases.set_ring_voted(view.version > 0);
        let state = State {
            leases,
            table: RoutingTable::default(),
            configuration: view.configuration.clone(),
            ring: view.configuration.digest(),
            abstains: false,
            has_returned: view.own().incarnation <= 1,
        };
        Arc::new(FirstHomes {
            membership,
            replica,
            state: Mutex::new(state),
            changed: Notify::new(),
            origin: Instant::now(),
            takeovers: AtomicU64::new(0),
            silences: AtomicU64::new(0),
            cannot_call: AtomicBool::new(false),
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
        avoid: &[NodeTag],
        holds_locks: bool,
        deadline: Instant,
    ) -> Assignment {
        if !operations.iter().any(|operation| operation.kind.needs_first_home())
            || self.membership.glance().nodes.len() == 1
        {
            return Assignment::default();
        }
        let started = Instant::now();
        let mut now = started;
        loop {
            let changed = self.changed.notified();
            let cannot_wait = now - started >= deadline.saturating_duration_since(started) / 2;
            if let Some(assignment) = self.try_assign(operations, avoid, holds_locks, now, cannot_wait) {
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
        avoid: &[NodeTag],
        holds_locks: bool,
        now: Instant,
        cannot_wait: bool,
    ) -> Option<Assignment> {
        let (now, mut state) = (now - self.origin, self.state.lock());
        let view = self.observe(&mut state);
        let home = |at| home(&view, at, avoid);
        let (mut assignment, mut is_complete, mut writes_here) =
            (Assignment { me: Some(view.own().tag), ..Assignment::default() }, true, false);
        let generation = state.leases.generation();
        state.table.refresh(&view, generation, now);
        let uses_table = avoid.is_empty() && view.other.is_none();
        assignment.keys.reserve(operations.len());
        for operation in operations.iter().filter(|operation| operation.kind.needs_first_home()) {
            let (key, policy) = (&operation.key, policy(&view, operation));
            if !policy.quorums_overlap() {
                continue;
            }
            let listed = <[u16; 3]>::try_from(ordered_homes(&view, view.partition_of(key), key.database()))
                .ok()
                .filter(|_| uses_table && policy.uses_majorities() && !has_learners(&view, key, policy));
            if let Some(node) = listed.and_then(|homes| state.table.get(homes)) {
                writes_here |= assignment.add(key, node);
                continue;
            }
            let mut homes: SmallVec<[Home; 5]> = homes(&view, key, policy.n).map(home).collect();
            let mut others =
                rivals(&view, operation, holds_locks).map(|nodes| Vec::from_iter(nodes.iter().copied().map(home)));
            if has_learners(&view, key, policy) {
                // Each region has its own first home. Without one, the write is forwarded to another region.
                homes.retain(|home| !home.is_distant);
                others.iter_mut().for_each(|others| others.retain(|home| !home.is_distant));
            }
            if !policy.uses_majorities() {
                // Only the leases order such writes.
                homes.iter_mut().for_each(|home| home.is_lagging = false);
            }
            match state.leases.choose(&homes, others.as_deref(), now, cannot_wait) {
                Choice::At(node) => {
                    listed.inspect(|homes| state.table.insert(*homes, node));
                    writes_here |= assignment.add(key, node);
                }
                Choice::Anywhere => {}
                Choice::Wait => is_complete = false,
            }
        }
        if is_complete && writes_here {
            assignment.turn = Some(TakeoverGuard { first_homes: self.clone(), generation: state.leases.enter() });
        }
        let (probes, takeovers) = (state.leases.take_probes(now), state.leases.take_takeovers());
        drop(state);
        self.send(probes);
        for node in takeovers.into_iter().filter_map(|tag| view.node_of_tag(tag)) {
            self.takeovers.fetch_add(1, Relaxed);
            if node.is_reachable() {
                tracing::warn!(
                    address = node.address(),
                    "taking over the writes of a node that has not responded in time; check that node's load and \
                     network, or raise first-home-timeout-ms"
                );
            } else {
                tracing::info!(address = node.address(), "taking over the writes of an unreachable node");
            }
        }
        is_complete.then_some(assignment)
    }

    /// Takes a guard for the draft of a transaction, which needs no lease in order to be safe.
    pub(super) fn hold(self: &Arc<Self>) -> TakeoverGuard {
        TakeoverGuard { first_homes: self.clone(), generation: self.state.lock().leases.enter() }
    }

    /// Takes a guard again after a wait. Returns `None` if the keys have to be assigned again.
    pub(super) fn resume(self: &Arc<Self>, generation: Generation) -> Option<TakeoverGuard> {
        let generation = self.state.lock().leases.reenter(generation, self.origin.elapsed())?;
        Some(TakeoverGuard { first_homes: self.clone(), generation })
    }

    /// Whether a node may be running the plain writes of the keys that have these home nodes, in either ring.
    pub(super) fn may_be_first(self: &Arc<Self>, view: &View, homes: &Homes, node: u16) -> bool {
        homes.rings().filter(|ring| ring.contains(&node)).any(|ring| {
            let region = |at: u16| &view.node(at).region;
            let is_per_region = may_be_regional(view, ring.len());
            let rivals = ring.iter().filter(|at| !is_per_region || region(**at) == region(node));
            let homes: SmallVec<[Home; 5]> = rivals.map(|at| home(view, *at, &[])).collect();
            self.with_leases(|leases, now| leases.may_be_first(view.node(node).tag, &homes, now))
        })
    }

    /// How recently a node has answered a probe. Each call may start one, whose result only a later call sees.
    pub(super) fn contact(self: &Arc<Self>, view: &View, node: u16) -> Contact {
        self.with_leases(|leases, now| leases.contact(&home(view, node, &[]), now))
    }

    /// How well a node can vote. A silent node gets no offer, because its missing vote would leave a draft in doubt whenever
    /// the other node refuses it.
    pub(super) fn voter_contact(self: &Arc<Self>, view: &View, node: u16) -> Contact {
        let peer = view.node(node);
        match peer.standing() {
            _ if peer.link.is_none() => Contact::Skipped,
            Standing::Stalled | Standing::Unreachable | Standing::Lost => Contact::Skipped,
            Standing::Lagging if has_full_link(view, node) => self.contact(view, node).min(Contact::Overdue),
            _ => self.contact(view, node),
        }
    }

    /// Whether this node cannot call several peers that can call it. It then leaves its groups to their recoveries.
    pub(super) fn cannot_call(&self) -> bool {
        self.cannot_call.load(Relaxed)
    }

    /// Whether a majority of each key's home nodes can call this node, but not the other way round. This node could not
    /// recover a group that holds those keys, and that majority does not need it.
    pub(super) fn cannot_call_homes<'a>(&self, keys: impl IntoIterator<Item = &'a StorageKey>) -> bool {
        self.cannot_call() && {
            let (view, state) = (self.membership.glance(), self.state.lock());
            let is_one_way = |node: &u16| state.leases.is_one_way(view.node(*node).tag);
            keys.into_iter().all(|key| {
                let n = voter_count(&view, key.database());
                homes(&view, key, n).filter(is_one_way).count() >= majority(n.into())
            })
        }
    }

    /// Whether a node has stopped working while all others work, apart from those whose absence does not matter.
    pub(super) fn is_replaceable(&self, target: NodeTag, absent: &Absent) -> bool {
        let view = self.membership.glance();
        let matters = |node: &&Node| node.tag != target && !node.is_dead && !absent.contains(&node.tag);
        view.node_of_tag(target).is_some_and(|node| !node.standing().is_working())
            && view.nodes.iter().filter(matters).all(|node| node.standing().is_working())
    }

    /// The unheard nodes that store none of these keys.
    pub(super) fn absent_for<'a>(&self, keys: impl IntoIterator<Item = &'a StorageKey>) -> Absent {
        unrelated_outages(&self.membership.glance(), keys.into_iter().map(|key| (key.token(), key.database())))
    }

    /// Runs work that depends on particular nodes, and cancels it if one of them becomes replaceable. Work that holds a
    /// lock would otherwise delay the other nodes until its calls time out.
    pub(super) async fn unless_replaced<T>(
        &self,
        nodes: &[NodeTag],
        absent: Absent,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let mut work = Box::pin(work);
        loop {
            match timeout(REPLACEMENT_CHECK, &mut work).await {
                Err(_) if !nodes.iter().any(|node| self.is_replaceable(*node, &absent)) => {}
                result => return result.ok(),
            }
        }
    }

    /// Sets whether this node abstains from transactions. Transactions do not read the copies of an abstaining node, so
    /// it must not be a first home.
    pub(super) fn set_abstains(&self, abstains: bool) {
        self.state.lock().abstains = abstains;
    }

    /// Whether this node has given up its role as first home because it is slow.
    pub fn has_stepped_back(&self) -> bool {
        self.state.lock().leases.has_stepped_back()
    }

    /// Renews the leases in the background. It never returns.
    pub(super) async fn keep_renewing(self: &Arc<Self>) {
        let mut lag = Duration::ZERO;
        loop {
            let changed = self.changed.notified();
            let Some(interval) = self.renew(lag) else {
                changed.await;
                continue;
            };
            // Without jitter, the probes could keep missing a peer's periodic pauses.
            let due = Instant::now() + interval * (75 + (random_u64() % 50) as u32) / 100;
            sleep_until(due).await;
            lag = due.elapsed();
        }
    }

    fn renew(self: &Arc<Self>, lag: Duration) -> Option<Duration> {
        let (view, had_stepped_back) = (self.membership.view(), self.has_stepped_back());
        let others = (view.me + 1..view.nodes.len()).chain(0..view.me);
        let peers: Vec<Home> = others.map(|at| home(&view, at as u16, &[])).collect();
        let interval = self.with_leases(|leases, now| {
            let interval = leases.renew(&peers, lag, now);
            view.nodes
                .iter()
                .for_each(|node| node.health.set_slow(interval.is_some() && leases.is_slow(node.tag, now)));
            interval
        });
        match (had_stepped_back, self.has_stepped_back()) {
            (false, true) => tracing::warn!(
                "this node responds much more slowly than its peers, so they now coordinate the writes to its keys; it \
                 still stores its copies; check its load and network"
            ),
            (true, false) => tracing::info!("this node coordinates the writes to its keys again"),
            _ => {}
        }
        interval
    }

    /// Answers a peer's probe.
    pub(super) fn probed(self: &Arc<Self>, from: NodeId, probe: &Probe) -> ProbeReply {
        let view = self.membership.view();
        let is_reachable = view.node_of(&from).is_some_and(|node| node.is_reachable());
        self.with_leases(|leases, now| leases.probed(from.tag(), is_reachable, probe, now))
    }

    /// Runs one step of the state machine, and sends the probes that it requests.
    fn with_leases<T>(self: &Arc<Self>, step: impl FnOnce(&mut Leases, Duration) -> T) -> T {
        let mut state = self.state.lock();
        self.observe(&mut state);
        let now = self.origin.elapsed();
        let result = step(&mut state.leases, now);
        let (probes, cannot_call) = (state.leases.take_probes(now), state.leases.cannot_call());
        let has_begun = cannot_call && !self.cannot_call();
        self.cannot_call.store(cannot_call, Relaxed);
        drop(state);
        if has_begun {
            tracing::warn!(
                "other nodes can reach this one, but its own requests to them get no response, so they now coordinate \
                 the writes to its keys; check the firewall rules for its outgoing connections"
            );
        }
        self.send(probes);
        result
    }

    /// Updates this node's status. The view is loaded under the lock, so that the status never returns to an older
    /// ring.
    fn observe(&self, state: &mut State) -> Arc<View> {
        let view = self.membership.view();
        if !Arc::ptr_eq(&state.configuration, &view.configuration) {
            (state.configuration, state.ring) = (view.configuration.clone(), view.configuration.digest());
            state.leases.set_ring_voted(view.version > 0);
            state.leases.retain(|tag| view.index_of_tag(tag).is_some());
        }
        state.has_returned =
            state.has_returned || self.origin.elapsed() >= RETURN_DELAY + 6 * self.membership.round_trip();
        let is_able = state.has_returned
            && !state.abstains
            && !self.replica.is_stalled()
            && self.replica.is_writable()
            && !self.replica.is_rebuilding();
        state.leases.observe(state.ring, is_able && !self.membership.is_leaving());
        view
    }

    fn send(self: &Arc<Self>, probes: Vec<(NodeTag, Probe)>) {
        for (to, probe) in probes {
            let first_homes = self.clone();
            spawn(async move {
                let reply = first_homes.ask(to, probe).await;
                first_homes.with_leases(|leases, now| {
                    leases.answered(to, reply, now);
                    first_homes.publish_silence(leases, to);
                });
                first_homes.changed.notify_waiters();
            });
        }
    }

    /// Updates a peer's standing. The caller holds the lock, which keeps the updates in order.
    fn publish_silence(&self, leases: &Leases, peer: NodeTag) {
        let view = self.membership.glance();
        if let Some(node) = view.node_of_tag(peer) {
            node.health.set_misses_probe(leases.is_silent(peer));
        }
    }

    fn set_round_trip(&self, to: NodeTag, round_trip: Duration) {
        self.state.lock().leases.set_round_trip(to, round_trip, self.origin.elapsed());
    }

    async fn ask(&self, to: NodeTag, probe: Probe) -> Option<ProbeReply> {
        let view = self.membership.view();
        let node = view.node_of_tag(to)?;
        let link = node.link.as_ref()?;
        let sent_at = Instant::now();
        let mut call = pin!(link.ask(Body::from(probe.body()).unordered(), PROBE_TIME_MAX));
        self.set_round_trip(to, link.round_trip());
        loop {
            let since = Instant::now();
            if let Ok(response) = timeout(TICK, &mut call).await {
                let response = response.ok()?;
                link.record_round_trip(sent_at.elapsed());
                self.set_round_trip(to, link.round_trip());
                return ProbeReply::read(&response).inspect(|reply| node.health.set_cannot_call(reply.cannot_call));
            }
            // A tick that takes much longer than planned means that this node was not running, which says nothing about
            // the peer.
            let has_fallen_silent = {
                let leases = &mut self.state.lock().leases;
                let has_fallen_silent = leases.waited(to, since.elapsed().min(2 * TICK));
                self.publish_silence(leases, to);
                has_fallen_silent
            };
            if has_fallen_silent {
                self.silences.fetch_add(1, Relaxed);
                self.changed.notify_waiters();
            }
        }
    }

    /// Returns the first candidate that is available to execute a transaction. If a candidate has not responded recently,
    /// this waits up to `wait_max` for a probe, because a transaction that is sent to a failed node would end in doubt.
    pub(super) async fn executor(
        self: &Arc<Self>,
        view: &View,
        candidates: &[u16],
        wait_max: Duration,
    ) -> Option<usize> {
        let mut started = None;
        loop {
            let changed = self.changed.notified();
            match self.with_leases(|leases, now| leases.executor(candidates.iter().map(|at| home(view, *at, &[])), now))
            {
                Choice::At(node) => return view.index_of_tag(node),
                Choice::Wait if started.get_or_insert_with(Instant::now).elapsed() < wait_max => {}
                _ => return None,
            }
            let _ = Box::pin(timeout(TICK, changed)).await;
        }
    }
}

/// Whether a regional database has this many copies, in either ring.
fn may_be_regional(view: &View, copies: usize) -> bool {
    let mut policies = view.policies.iter().chain(view.other.iter().flat_map(|other| &other.policies));
    view.has_regions() && policies.any(|policy| usize::from(policy.n) == copies && view.is_regional(*policy))
}

fn home(view: &View, at: u16, avoid: &[NodeTag]) -> Home {
    let node = view.node(at);
    let standing = node.standing();
    Home {
        tag: node.tag,
        is_lagging: standing == Standing::Lagging,
        is_reachable: standing < Standing::Unreachable && !avoid.contains(&node.tag),
        is_connecting: node.health.link_since_ms() == 0,
        is_leaving: node.is_leaving(),
        is_distant: node.is_distant,
    }
}

/// Remembers the first home for each list of home nodes, so that a busy node evaluates its leases once per [`TICK`]
/// instead of once per write. Many partitions have the same list.
///
/// An entry may miss up to a tick of a peer's silence. The table therefore serves only writes that a majority decides.
///
/// It has at most one entry per partition.
#[derive(Default)]
struct RoutingTable {
    /// The view that the positions of the home nodes refer to.
    view: Weak<View>,
    generation: Generation,
    until: Duration,
    first_homes: foldhash::HashMap<[u16; 3], NodeTag>,
}

impl RoutingTable {
    /// Drops all entries if they are old, or if the view or the leases have changed.
    pub fn refresh(&mut self, view: &Arc<View>, generation: Generation, now: Duration) {
        if now >= self.until || generation != self.generation || !std::ptr::eq(self.view.as_ptr(), Arc::as_ptr(view)) {
            (self.view, self.generation, self.until) = (Arc::downgrade(view), generation, now + TICK);
            self.first_homes.clear();
        }
    }

    pub fn get(&self, homes: [u16; 3]) -> Option<NodeTag> {
        self.first_homes.get(&homes).copied()
    }

    pub fn insert(&mut self, homes: [u16; 3], first: NodeTag) {
        self.first_homes.insert(homes, first);
    }
}

/// Finds the writes that have to wait until their home nodes have saved the same ring.
///
/// Around the switch of a ring change, a moving key can have a first home in each ring. Most of its writes are then
/// transactions, which need a majority of both rings and are safe on any node. Only the leases order the others.
///
/// Returns the key's home nodes in the other ring, if one of them could run a conflicting write. `holds_locks` says
/// that the write belongs to a transaction that writes in place.
fn rivals<'a>(view: &'a View, operation: &Operation, holds_locks: bool) -> Option<&'a [u16]> {
    let (other, key) = (view.other.as_ref()?, &operation.key);
    let (policy, database) = (policy(view, operation), usize::from(key.database()));
    let others = other_homes(view, view.partition_of(key), key.database())?;
    // A forward without a record would travel back and forth between the two first homes.
    let is_recorded_transaction = || {
        is_unconditional_write(&operation.kind)
            && !holds_locks
            && !operation.local.is_direct
            && policy.uses_majorities()
            && policy.tolerates_a_failure()
            && !has_learners(view, key, policy)
            && other.policies[database] == view.policies[database]
            && Homes::new(homes(view, key, policy.n).collect(), others.into())
                .has_majority(|node| !view.node(node).standing().is_lost())
    };
    let changes_regions = view.configuration.other.as_ref()?.regions != view.configuration.ring.regions;
    let has_rivals = changes_regions || (is_switching(view, key) && !is_recorded_transaction());
    has_rivals.then_some(others)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::ring_config::Phase;
    use crate::dynamo::message::operation::OperationKind;

    #[test]
    fn an_entry_lasts_until_the_view_or_the_leases_change_or_a_tick_passes() {
        let (first, second) = (Arc::new(View::five()), Arc::new(View::five()));
        let soon = TICK / 2;
        for (view, generation, now, is_kept) in
            [(&first, 1, soon, true), (&second, 1, soon, false), (&first, 2, soon, false), (&first, 1, TICK, false)]
        {
            let mut table = RoutingTable::default();
            table.refresh(&first, 1, Duration::ZERO);
            table.insert([0, 1, 2], NodeTag(7));
            table.refresh(view, generation, now);
            assert_eq!([table.get([0, 1, 2]), table.get([1, 0, 2])], [is_kept.then_some(NodeTag(7)), None]);
        }
    }

    /// A view in which the last of five nodes is leaving.
    fn shrinking(phase: Phase) -> View {
        let view = View::five();
        let mut list = view.configuration.ring.clone();
        list.positions[4].left = Some(2);
        view.changing_to(&View::five().with_list(list), phase)
    }

    /// A write to a key that gets other home nodes, or to one that does not.
    fn write(is_moving: bool) -> Operation {
        let view = shrinking(Phase::Transfer);
        let mut keys = (0..=u8::MAX).map(|at| StorageKey::new(0, &[at]).unwrap());
        let key = keys.find(|key| is_switching(&view, key) == is_moving).unwrap();
        Operation::new(key, OperationKind::Increment([1].into_iter().collect()))
    }

    #[test]
    fn only_a_moving_key_has_rivals_and_only_around_the_switch() {
        assert_eq!(rivals(&View::five(), &write(true), true), None);
        assert_eq!(rivals(&shrinking(Phase::PreCopy), &write(true), true), None);
        for view in [Phase::Transfer, Phase::Switched].map(shrinking) {
            assert_eq!(rivals(&view, &write(false), true), None);
            assert!(rivals(&view, &write(true), true).is_some_and(|nodes| nodes.len() == 3 && !nodes.contains(&4)));
        }
    }

    #[test]
    fn a_write_has_rivals_unless_it_can_run_as_a_recorded_transaction() {
        let has_rivals = |change: fn(&mut View, &mut Operation)| {
            let (mut view, mut operation) = (shrinking(Phase::Transfer), write(true));
            change(&mut view, &mut operation);
            rivals(&view, &operation, false).is_some()
        };
        assert!(!has_rivals(|_, _| {}));
        assert!(!has_rivals(|view, _| view.nodes[4].is_dead = true));
        assert!(has_rivals(|view, _| view.nodes[1..].iter_mut().for_each(|node| node.is_dead = true)));
        assert!(has_rivals(|view, _| view.other.as_mut().unwrap().policies[0].w = 3));
        assert!(has_rivals(|_, operation| operation.w = Some(1)));
        assert!(has_rivals(|_, operation| operation.w = Some(3)));
        assert!(has_rivals(|_, operation| operation.local.is_direct = true));
    }

    #[test]
    fn every_key_has_rivals_while_the_regions_change() {
        let mut view = shrinking(Phase::PreCopy);
        Arc::make_mut(&mut view.configuration).other.as_mut().unwrap().regions.0.push("a".to_owned());
        assert!(rivals(&view, &write(false), false).is_some());
    }
}
