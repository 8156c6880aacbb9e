//! Drives the [read leases](crate::dynamo::read_lease): renews this node's own, answers the requests of other nodes, and makes
//! replies wait for the holders.
//!
//! # Contract
//! - Every result of a leased database that did not come from a [trusted](ReadLeases::trusted) leaf is
//!   [confirmed](ReadLeases::confirm) or [revoked](ReadLeases::revoke) before a client, a subscriber or a cache hears of it.
//! - Neither can fail. They take one round trip, rarely two, and wait for a silent holder only until its lease has ended.
//! - A database that nobody reads causes no messages.

use super::peers::{Peers, RETRY_PAUSE};
use super::request::placement::homes_at;
use super::transaction::locks::Locks;
use crate::domain::causality::NodeTag;
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::key::slot_set::databases_in;
use crate::domain::key::{StorageKey, Token};
use crate::domain::object::digest::Digest;
use crate::domain::object::flush::FlushVectors;
use crate::domain::ring_config::Phase;
use crate::dynamo::merkle::tree::{Run, SLOT_LEAVES};
use crate::dynamo::message::read_lease::{Answer, Claim, Leaf, Request};
use crate::dynamo::message::transaction::{decode, encode};
use crate::dynamo::read_lease::comparison::Comparison;
use crate::dynamo::read_lease::grantor::{Grantor, late_after};
use crate::dynamo::read_lease::holder::{Holder, Moment};
use crate::dynamo::read_lease::{NODES_MAX, duration, renewal_interval};
use crate::membership::view::View;
use crate::replica::Replica;
use crate::runtime::env::boot::BootClock;
use crate::runtime::env::{random_u64, wall_ms};
use crate::util::striped::StripedCounter;
use foldhash::HashSet;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use std::sync::Arc;
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};

/// A key or field that expires this soon is read from a quorum, because another node may be accepting its renewal.
const EXPIRY_MARGIN_MS: u64 = 1000;

/// Beyond this many leaves, the holders are told to trust nothing. Beyond this many locked keys, all leaves count as locked.
const LEAVES_MAX: usize = 4096;

/// How often a node without readers looks for new nodes and for leases that have ended.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// This node as a holder and as a grantor.
pub struct ReadLeases {
    peers: Peers,
    replica: Arc<Replica>,
    locks: Arc<Locks>,
    /// Whether this node may have lost writes or votes.
    has_doubts: Box<dyn Fn() -> bool + Send + Sync>,
    clock: BootClock,
    state: Mutex<State>,
    /// A superset of [`Grantor::databases`], for checks without the lock.
    granted: AtomicU16,
    has_readers: Notify,
    /// The keys that this node has read alone.
    pub reads: StripedCounter,
    /// The keys of leased databases that it has read from a quorum.
    pub misses: StripedCounter,
    /// The time that writes and transactions have waited for holders, in microseconds.
    pub waited_us: StripedCounter,
}

struct State {
    holder: Holder,
    grantor: Grantor,
    /// What the remaining fields were computed from.
    view: Arc<View>,
    flushes: Arc<FlushVectors>,
    epoch: u64,
    /// The databases whose leases the cluster can use now.
    usable: u16,
}

/// The sums with which some leaves were trusted at one instant.
pub struct Trusted {
    epoch: u64,
    pub sums: SmallVec<[Option<u64>; 8]>,
}

/// The leaves in which a transaction holds a key; `None` stands for all.
struct Locked(Option<HashSet<u32>>);

/// Why a cluster reads quorums although a database has `READS leased`, if that is not a passing state.
pub fn obstacle(view: &View) -> Option<&'static str> {
    match view.nodes.len() > NODES_MAX {
        true => Some("the cluster has more than nine nodes"),
        false => view.has_regions().then_some("the cluster has regions"),
    }
}

fn others(view: &View) -> Vec<NodeTag> {
    view.nodes.iter().map(|node| node.tag).filter(|tag| *tag != view.own().tag).collect()
}

fn homes(view: &View, Leaf { database, index }: Leaf) -> impl Iterator<Item = usize> {
    let token = Token::first_of((index as usize / SLOT_LEAVES) as u16);
    homes_at(view, (token, database), view.policy(database).n).map(usize::from)
}

impl ReadLeases {
    pub(super) fn new(
        peers: Peers,
        replica: Arc<Replica>,
        locks: Arc<Locks>,
        has_doubts: Box<dyn Fn() -> bool + Send + Sync>,
    ) -> Arc<ReadLeases> {
        let (holder, grantor) = (Holder::default(), Grantor::new(random_u64()));
        // No replica has these flush vectors, so the first use computes the rest.
        let state = State { holder, grantor, view: peers.view(), flushes: Arc::default(), epoch: 0, usable: 0 };
        let (state, clock) = (Mutex::new(state), BootClock::start());
        let (granted, has_readers, reads, misses, waited_us) = Default::default();
        Arc::new(ReadLeases {
            peers,
            replica,
            locks,
            has_doubts,
            clock,
            state,
            granted,
            has_readers,
            reads,
            misses,
            waited_us,
        })
    }

    /// The databases whose results may have to be confirmed.
    #[inline]
    pub fn databases(&self, view: &View) -> u16 {
        view.leased_databases | self.granted()
    }

    /// The databases on which this node may have granted a lease.
    #[inline]
    pub fn granted(&self) -> u16 {
        self.granted.load(SeqCst)
    }

    /// Whether this node has a lease on any database.
    pub fn is_holder(&self) -> bool {
        self.leased(&self.state()) != 0
    }

    /// The duration of the leases that this node asks for.
    pub(super) fn duration(&self) -> Duration {
        duration(self.peers.round_trip())
    }

    fn now(&self) -> Moment {
        Moment { boot: self.clock.elapsed(), wall: Duration::from_millis(wall_ms()) }
    }

    /// Locks the state, and brings it up to date with the cluster and its flushes.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if !Arc::ptr_eq(&state.view, &self.peers.glance()) || !self.replica.applies_flushes(&state.flushes) {
            self.follow(&mut state);
        }
        state
    }

    #[cold]
    fn follow(&self, state: &mut State) {
        let (view, flushes) = (self.peers.view(), self.replica.flush_vectors());
        let stopped = |view: &View| obstacle(view).filter(|_| view.leased_databases != 0);
        if let (Some(why), None) = (stopped(&view), stopped(&state.view).filter(|_| state.epoch != 0)) {
            tracing::warn!(
                "databases with READS leased now read quorums, because {why}; answers stay correct, but take a round trip; \
                 DYN.DATABASE index READS quorum ends this warning"
            );
        }
        let is_usable = |database: &u8| view.policy(*database).uses_majorities();
        let is_stable = view.phase == Phase::Stable && view.other.is_none() && obstacle(&view).is_none();
        let usable = databases_in(if is_stable { view.leased_databases } else { 0 }).filter(is_usable);
        state.usable = usable.fold(0, |mask, database| mask | 1 << database);
        let flushed =
            Vec::from_iter(databases_in(state.usable).map(|database| flushes.get(&database).map(|own| own.digest())));
        let nodes = Vec::from_iter(view.nodes.iter().map(|node| node.tag));
        let epoch =
            xxhash_rust::xxh3::xxh3_64(&encode(&(view.ring_fingerprint, view.version, nodes, state.usable, flushed)));
        if std::mem::replace(&mut state.epoch, epoch) != epoch {
            state.holder.restart(&others(&view));
            state.grantor.meet(&others(&view), self.clock.elapsed());
        }
        (state.view, state.flushes) = (view, flushes);
    }

    /// Whether the Merkle sums describe copies that count toward a quorum, and that keep up with the writes.
    fn can_vouch(&self) -> bool {
        let replica = &self.replica;
        replica.is_writable() && !replica.is_backfilling() && !replica.is_rebuilding() && !(self.has_doubts)()
    }

    fn leased(&self, state: &State) -> u16 {
        state.holder.leased(self.now()) & state.usable
    }

    /// Notes that clients read these keys, and returns which of them this node may read alone. The result of such a read is
    /// valid if [`ReadLeases::is_unchanged`] holds afterwards.
    pub(super) fn trusted<'a>(&self, keys: impl Iterator<Item = &'a StorageKey>) -> Trusted {
        let state = &mut *self.state();
        let now = self.now();
        let leased = if self.replica.clock.time.is_certain() { state.holder.leased(now) & state.usable } else { 0 };
        let sum = |key: &StorageKey| {
            let leaf = Leaf::of(key);
            if state.usable >> leaf.database & 1 == 1 && state.holder.note_read(leaf.database, now.boot) {
                self.has_readers.notify_one();
            }
            let sum =
                (leased >> leaf.database & 1 == 1).then(|| self.replica.trees.leaf_hash(leaf.database, leaf.index));
            sum.filter(|sum| state.holder.trusts(leaf, *sum) && !self.replica.store().may_be_changing(key.as_bytes()))
        };
        Trusted { sums: keys.map(sum).collect(), epoch: state.epoch }
    }

    /// Whether a key's leaf still has a trusted sum, and the key is fsynced. `deadline_ms` is when
    /// the key or the first of its fields expires.
    #[inline]
    pub(super) fn is_unchanged(&self, key: &StorageKey, sum: u64, deadline_ms: Option<u64>) -> bool {
        let Leaf { database, index } = Leaf::of(key);
        let lasts =
            |at_ms| at_ms > self.replica.clock.now_ms() + EXPIRY_MARGIN_MS || is_broken(Mutation::LeaseIgnoresExpiry);
        self.replica.trees.leaf_hash(database, index) == sum
            && deadline_ms.is_none_or(lasts)
            && self.replica.store().unsynced(key.as_bytes()).is_none()
    }

    /// Whether nothing has happened to all keys since some were trusted, such as a flush or a failed commit.
    pub(super) fn is_current(&self, trusted: &Trusted) -> bool {
        self.can_vouch() && self.state().epoch == trusted.epoch
    }

    /// Whether the leases prove that these copies, which a transaction has read, are all current at this instant.
    pub(super) fn prove(&self, copies: &[(StorageKey, Digest)]) -> bool {
        let leased = self.databases(&self.peers.glance());
        if copies.iter().any(|(key, _)| leased >> key.database() & 1 == 0) {
            return false;
        }
        let trusted = self.trusted(copies.iter().map(|(key, _)| key));
        let is_proven = |((key, digest), sum): (&(StorageKey, Digest), &Option<u64>)| {
            let is_unchanged = |sum| self.replica.first_deadline(key).is_some_and(|at| self.is_unchanged(key, sum, at));
            sum.is_some() && self.replica.digest_as_home(key, 0) == Ok(*digest) && sum.is_some_and(is_unchanged)
        };
        let are_proven = copies.iter().zip(&trusted.sums).all(is_proven) && self.is_current(&trusted);
        if are_proven { &self.reads } else { &self.misses }.add(copies.len() as u64);
        are_proven
    }

    /// The home node that is most likely to read a key alone, if this node is none and the leases are working.
    pub(super) fn reader(&self, key: &StorageKey, slowness: impl Fn(&View, u16) -> u32) -> Option<NodeTag> {
        let (state, leaf, now) = (self.state(), Leaf::of(key), self.clock.elapsed());
        let State { view, grantor, .. } = &*state;
        if self.leased(&state) >> leaf.database & 1 == 0 || homes(view, leaf).any(|home| home == view.me) {
            return None;
        }
        let is_holder =
            |home: usize| grantor.holders(1 << leaf.database, now).any(|(tag, _)| tag == view.nodes[home].tag);
        let able = homes(view, leaf).filter(|home| !grantor.refuses(view.nodes[*home].tag, now));
        able.min_by_key(|home| (!is_holder(*home), slowness(view, *home as u16))).map(|home| view.nodes[home].tag)
    }

    /// Call this before reading any sum, because a transaction applies its writes before it unlocks their keys.
    fn locked(&self) -> Locked {
        let keys = match is_broken(Mutation::LockedLeafCompared) {
            true => Some(Vec::new()),
            false => self.locks.keys_in_use(LEAVES_MAX).filter(|_| self.can_vouch()),
        };
        Locked(keys.map(|keys| keys.into_iter().map(Run::leaf_of).collect()))
    }

    /// The sums of a leaf or of a slot's leaves, unless this node is no home node of them or one is locked.
    fn sums(
        &self,
        view: &View,
        Locked(locked): &Locked,
        leaf: Leaf,
        is_slot: bool,
    ) -> Option<SmallVec<[u64; SLOT_LEAVES]>> {
        let (leaves, locked) = (|| Claim { leaf, is_slot, sum: None }.leaves(), locked.as_ref()?);
        let is_free = locked.is_empty() || !leaves().any(|leaf| locked.contains(&leaf.index));
        (is_free && homes(view, leaf).any(|home| home == view.me)).then(|| match is_slot {
            true => self.replica.trees.slot_hashes(leaf.database, leaf.index).into(),
            false => [self.replica.trees.leaf_hash(leaf.database, leaf.index)].into_iter().collect(),
        })
    }

    fn begin(&self, state: &mut State, locked: &Locked, ranges: impl Iterator<Item = (Leaf, bool)>) -> Comparison {
        let mut comparison = Comparison::new(&mut state.holder);
        for (leaf, is_slot) in ranges {
            let (sums, policy) = (self.sums(&state.view, locked, leaf, is_slot), state.view.policy(leaf.database));
            comparison.add(&mut state.holder, (leaf, is_slot), sums.as_deref(), (policy.n, policy.r));
        }
        comparison
    }

    /// Answers another node's request.
    pub(super) fn serve(&self, from: NodeTag, request: Request) -> Vec<u8> {
        let locked = matches!(request, Request::Compare { .. }).then(|| self.locked()).unwrap_or(Locked(None));
        let State { holder, grantor, view, epoch: own_epoch, usable, .. } = &mut *self.state();
        match request {
            Request::Lease { epoch, databases, duration } => {
                let is_willing = epoch == *own_epoch && databases & !*usable == 0 && self.can_vouch();
                let term = is_willing
                    .then(|| grantor.grant(from, (epoch, databases), duration, self.clock.elapsed()))
                    .flatten();
                self.granted.fetch_or(if term.is_some() { databases } else { 0 }, SeqCst);
                return encode(&term);
            }
            Request::Compare { epoch, revokes, claims }
                if epoch == *own_epoch && claims.iter().all(Claim::is_valid) =>
            {
                let answer = |claim: &Claim| {
                    let own = self.sums(view, &locked, claim.leaf, claim.is_slot);
                    let answer =
                        holder.answer(claim, own.map(|own| own.into_iter().fold(0, u64::wrapping_add)), revokes);
                    if revokes && !answer.relies {
                        holder.doubt(claim.leaf);
                    }
                    answer
                };
                return encode(&Vec::from_iter(claims.iter().map(answer)));
            }
            Request::Compare { .. } => holder.restart(&others(view)),
            Request::RevokeAll => holder.revoke_all(),
        }
        encode(&Vec::<Answer>::new())
    }

    /// Renews this node's leases while clients read here, and compares the leaves that it does not trust. It never returns.
    pub(super) async fn keep_renewing(self: &Arc<Self>) {
        loop {
            match self.renew() {
                true => sleep(renewal_interval(self.duration())).await,
                false => drop(timeout(IDLE_INTERVAL, self.has_readers.notified()).await),
            }
        }
    }

    /// Returns whether clients are reading.
    fn renew(self: &Arc<Self>) -> bool {
        let (locked, duration) = (self.locked(), self.duration());
        let mut state = self.state();
        let (view, epoch, now) = (state.view.clone(), state.epoch, self.now());
        self.granted.store(state.grantor.databases(now.boot), SeqCst);
        let wanted = state.holder.wanted(now.boot) & state.usable;
        if wanted == 0 || !self.can_vouch() {
            return wanted != 0;
        }
        let (renewal, leased) = (state.holder.renew(wanted, duration, now), self.leased(&state));
        let (leaves, slots) = if leased == 0 { Default::default() } else { state.holder.take_doubts() };
        let is_doubted = |leaf: &Leaf| {
            leased >> leaf.database & 1 == 1
                && !state.holder.trusts(*leaf, self.replica.trees.leaf_hash(leaf.database, leaf.index))
        };
        let first_leaves =
            |database| slots.clone().map(move |slot| Leaf { database, index: u32::from(slot) * SLOT_LEAVES as u32 });
        let ranges = leaves.into_iter().filter(is_doubted).map(|leaf| (leaf, false));
        let ranges = ranges.chain(databases_in(leased).flat_map(first_leaves).map(|leaf| (leaf, true)));
        let ranges = Vec::from_iter(ranges.filter(|(leaf, _)| homes(&view, *leaf).any(|home| home == view.me)));
        let comparison = self.begin(&mut state, &locked, ranges.iter().copied());
        drop(state);

        let (lease, sent) = (Request::Lease { epoch, databases: renewal.databases, duration }.body(), Instant::now());
        for node in view.nodes.iter().filter(|node| node.tag != view.own().tag) {
            let (own, tag, link) = (self.clone(), node.tag, node.link.clone());
            self.call(&view, tag, lease.clone(), move |response| {
                link.filter(|_| response.is_some()).inspect(|link| link.record_round_trip(sent.elapsed()));
                own.state().holder.renewed(tag, renewal, response.and_then(decode).flatten());
            });
        }
        let body = Request::Compare { epoch, revokes: false, claims: comparison.claims() }.body();
        let comparison = Arc::new(Mutex::new(comparison));
        for node in self.other_homes(&view, ranges.iter().map(|(leaf, _)| *leaf)) {
            self.compare(&view, node, body.clone(), &comparison, drop);
        }
        true
    }

    fn other_homes(&self, view: &View, leaves: impl Iterator<Item = Leaf>) -> SmallVec<[NodeTag; NODES_MAX]> {
        let mut nodes = SmallVec::new();
        for home in leaves.flat_map(|leaf| homes(view, leaf)).filter(|home| *home != view.me) {
            nodes.extend(Some(view.nodes[home].tag).filter(|tag| !nodes.contains(tag)));
        }
        nodes
    }

    fn call(&self, view: &View, node: NodeTag, body: Vec<u8>, done: impl FnOnce(Option<&[u8]>) + Send + 'static) {
        match view.node_of_tag(node).and_then(|node| node.link.as_ref()) {
            Some(link) => {
                link.call(body, 2 * self.duration(), Box::new(move |response| done(response.as_deref().ok())))
            }
            None => done(None),
        }
    }

    /// Sends claims to a node, counts its answers whenever they come, and then reports whether it has responded.
    fn compare(
        self: &Arc<Self>,
        view: &View,
        node: NodeTag,
        body: Vec<u8>,
        comparison: &Arc<Mutex<Comparison>>,
        report: impl FnOnce(bool) + Send + 'static,
    ) {
        let (own, comparison) = (self.clone(), comparison.clone());
        self.call(view, node, body, move |response| {
            let answers = response.and_then(decode::<Vec<Answer>>);
            if let Some(answers) = &answers {
                let holder = &mut own.state().holder;
                comparison.lock().answered(holder, answers);
            }
            report(answers.is_some());
        });
    }

    /// The leaves of those keys that are in the given databases.
    pub(super) fn leaves<'a>(databases: u16, keys: impl Iterator<Item = &'a StorageKey>) -> Vec<Leaf> {
        let mut leaves = Vec::from_iter(keys.filter(|key| databases >> key.database() & 1 == 1).map(Leaf::of));
        leaves.sort_unstable();
        leaves.dedup();
        leaves
    }

    /// Waits until no holder can return an older state of these leaves than a quorum has now.
    pub(super) async fn confirm(self: &Arc<Self>, leaves: Vec<Leaf>, has_written: bool) {
        let begun = Instant::now();
        let unconfirmed = self.run_round(Some(leaves), self.locked()).await;
        if !unconfirmed.is_empty() {
            self.run_round(Some(unconfirmed), Locked(None)).await;
        }
        self.waited_us.add(if has_written { begun.elapsed().as_micros() as u64 } else { 0 });
    }

    /// Waits until no holder trusts these leaves; `None` stands for all.
    pub(super) async fn revoke(self: &Arc<Self>, leaves: Option<Vec<Leaf>>) {
        let begun = Instant::now();
        self.run_round(leaves, Locked(None)).await;
        self.waited_us.add(begun.elapsed().as_micros() as u64);
    }

    /// Compares leaves with their holders, and returns those that still have to be revoked. A locked leaf is revoked at once.
    async fn run_round(self: &Arc<Self>, leaves: Option<Vec<Leaf>>, locked: Locked) -> Vec<Leaf> {
        if leaves.as_ref().is_some_and(Vec::is_empty) {
            return Vec::new();
        }
        let leaves = leaves.filter(|leaves| leaves.len() <= LEAVES_MAX);
        let (view, request, comparison, holders, asked) = {
            let state = &mut *self.state();
            let (view, epoch, listed) = (state.view.clone(), state.epoch, || leaves.iter().flatten().copied());
            let databases =
                leaves.as_ref().map_or(u16::MAX, |_| listed().fold(0, |mask, leaf| mask | 1 << leaf.database));
            let mut asked = self.other_homes(&view, listed());
            // A node with another epoch may be a home node in its own ring.
            let is_concerned =
                |(node, of): &(NodeTag, _)| leaves.is_none() || asked.contains(node) || *of != Some(epoch);
            let holders =
                state.grantor.holders(databases, self.clock.elapsed()).filter(is_concerned).map(|(node, _)| node);
            let holders = Vec::from_iter(holders.filter(|_| !is_broken(Mutation::HoldersNotAwaited)));
            let is_useless = holders.is_empty() && self.leased(state) & databases == 0;
            let locked = if is_useless { Locked(None) } else { locked };
            let comparison = self.begin(state, &locked, listed().map(|leaf| (leaf, false)));
            asked.retain(|node| comparison.is_undecided() && !holders.contains(node));
            if leaves.is_none() {
                state.holder.revoke_all();
            }
            let compare = |_| Request::Compare { epoch, revokes: true, claims: comparison.claims() };
            (view, leaves.as_ref().map_or(Request::RevokeAll, compare), comparison, holders, asked)
        };
        let comparison = Arc::new(Mutex::new(comparison));
        if !holders.is_empty() || !asked.is_empty() {
            self.await_holders(&view, request.body(), &comparison, holders, &asked).await;
        }
        let holder = &mut self.state().holder;
        comparison.lock().conclude(holder)
    }

    /// Waits until each holder has responded or lost its lease. The `others` are awaited only if nobody has responded yet.
    async fn await_holders(
        self: &Arc<Self>,
        view: &View,
        body: Vec<u8>,
        comparison: &Arc<Mutex<Comparison>>,
        holders: Vec<NodeTag>,
        others: &[NodeTag],
    ) {
        // It holds at most one response for each node.
        let ((sender, mut responses), sent) = (mpsc::unbounded_channel(), Instant::now());
        let ask = |node| {
            let sender = sender.clone();
            self.compare(view, node, body.clone(), comparison, move |has_responded| {
                let _ = sender.send((node, has_responded));
            });
        };
        holders.iter().chain(others).copied().for_each(ask);
        // The end of a holder's lease is known once it is no longer renewed.
        let mut awaited = Vec::from_iter(holders.into_iter().map(|node| (node, None)));
        let (mut first, mut failed, mut open_others) = (None, Vec::new(), others.len());
        loop {
            let late_at = |node| {
                let link = view.node_of_tag(node).and_then(|node| node.link.as_ref()?.least_round_trip());
                sent + late_after(first, link.unwrap_or_default(), self.duration())
            };
            let (now, boot) = (Instant::now(), self.clock.elapsed());
            for (node, end) in awaited.iter_mut().filter(|(node, end)| end.is_none() && late_at(*node) <= now) {
                *end = Some(self.state().grantor.stop_renewing(*node, boot));
            }
            awaited.retain(|(_, end)| end.is_none_or(|end| end > boot));
            let due =
                awaited.iter().map(|(node, end)| end.map_or_else(|| late_at(*node), |end| now + (end - boot))).min();
            let patience =
                Some(sent + self.duration() / 2).filter(|at| first.is_none() && open_others > 0 && *at > now);
            let Some(due) = due.or(patience) else { return };
            match timeout_at(if failed.is_empty() { due } else { due.min(now + RETRY_PAUSE) }, responses.recv()).await {
                Ok(Some((node, has_responded))) => {
                    open_others -= usize::from(others.contains(&node));
                    if has_responded {
                        first.get_or_insert(sent.elapsed());
                        awaited.retain(|(holder, _)| *holder != node);
                    } else if !others.contains(&node) {
                        failed.push(node);
                    }
                }
                // A node that has just started may still be connecting.
                _ => failed.drain(..).for_each(ask),
            }
        }
    }
}
