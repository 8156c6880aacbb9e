//! Drives causal stability ([`crate::dynamo::stability`]): raises and persists the watermark below which tombstones may
//! be garbage-collected.
//!
//! # Contract
//! - A cluster watermark is persisted before anything is collected because of it, and before it is sent with a copy.
//! - A node that lost copies adopts the highest GC watermark of all nodes before it accepts copies that may be old. A
//!   new node moves its timestamps above that watermark before it serves clients.
//! - When another node asks whether this node has everything on disk, the confirmation also waits for the requests that
//!   were running when it first asked. Such a request may hold a copy that predates a deletion. If the tombstone were
//!   collected first, nothing would supersede that copy.
//! - Garbage collection is *stalled* if this node has garbage and the cluster watermark has not risen for five cycles.
//! - The cost is one report per [cycle](Membership::cycle) to each node, and about one fsync per second on each, which `appendfsync
//!   everysec` performs anyway.

use crate::domain::causality::{Hlc, NodeId, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::Phase;
use crate::dynamo::message::control::{Control, Position};
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::stability::{Report, RoundProgress, Stage};
use crate::dynamo::stability::lag::{Lag, Lags};
use crate::dynamo::stability::{Action, ClockGoal, Inputs, StabilityTracker};
use crate::membership::Membership;
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::peer::settings::PeerSettings;
use crate::replica::Replica;
use crate::replica::gc::in_flight::EarlierEpochs;
use crate::runtime::env::{boxed, spawn_blocking};
use crate::runtime::ticks;
use crate::storage::commit::batch::Batch;
use crate::storage::commit::store::Fsync;
use crate::storage::data_dir::DataDir;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The file that stores the highest cluster watermark, as a little-endian u64.
pub const GC_WATERMARK_FILE: &str = "floor";

/// How often the state machine takes a step. Outside a round, this is rounded up to the grid of [`ticks`].
const STEP_EVERY: Duration = Duration::from_millis(50);
/// The time between steps once the watermark has not risen for [`QUIET_CYCLES`]. Even idle steps send messages.
const QUIET_STEP_EVERY: Duration = Duration::from_millis(300);
const QUIET_CYCLES: u32 = 2;
/// After this many cycles without a higher cluster watermark, garbage collection counts as stalled.
const STALL_CYCLES: u32 = 5;
/// For this many cycles, a node counts as unable after it has said so.
const UNABLE_CYCLES: u32 = 3;
/// How long another node may take to fsync, which it does once a second anyway.
const SYNC_TIMEOUT: Duration = Duration::from_secs(4);
/// How often a confirmation checks whether the requests that it is waiting for have ended.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for the periodic fsync before requesting one. A requested fsync blocks all commits, so this wait
/// outlasts the periodic fsyncs of a slow disk.
const PERIODIC_SYNC_WAIT: Duration = Duration::from_secs(5);
/// The wait under `appendfsync no`. It lets the confirmations for several nodes share one requested fsync.
const SHARED_SYNC_WAIT: Duration = Duration::from_millis(1500);

/// This node's causal stability state, shared by the tasks that receive reports, run comparisons and read the status.
pub struct StabilityDriver {
    machine: Mutex<StabilityTracker>,
    peers: Arc<PeerSettings>,
    replica: Arc<Replica>,
    /// Notified when a comparison with other home nodes is needed.
    compare: Notify,
    /// For each node that awaits a durability confirmation, the requests that were running when it first asked.
    asked: Mutex<BTreeMap<NodeId, Asked>>,
    /// When each node last said that it cannot store or compare copies.
    unable: Mutex<BTreeMap<NodeTag, Instant>>,
    /// The status as of the driver's last step.
    status: Mutex<StabilityStatus>,
    lags: Mutex<Lags>,
    /// What each node has last said about a resumable round, until its driver takes that.
    round_progress: Mutex<BTreeMap<NodeTag, RoundProgress>>,
    /// The directory whose position is reported, once the driver runs.
    data_dir: OnceLock<Arc<DataDir>>,
}

/// A pending durability confirmation. While the membership tag stays the same, a node repeats its request until it gets
/// the confirmation.
struct Asked {
    tag: u64,
    earlier: EarlierEpochs,
}

/// The status of causal stability, for INFO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StabilityStatus {
    /// All writes up to this timestamp are on disk on all of their home nodes. Zero means that it is not known yet.
    pub cluster_watermark: Hlc,
    /// The node that the cluster watermark [waits for](StabilityTracker::awaited).
    pub holder: NodeTag,
    /// Whether garbage has been waiting for several cycles, in which the cluster watermark has not risen.
    pub is_stalled: bool,
    /// Whether the watermarks are frozen until every pair of home nodes has compared.
    pub in_round: bool,
}

impl StabilityDriver {
    /// Creates the state of a node that has not yet sent a report in this incarnation.
    pub fn new(me: NodeTag, peers: Arc<PeerSettings>, replica: Arc<Replica>) -> Arc<StabilityDriver> {
        let machine = Mutex::new(StabilityTracker::new(me));
        let status =
            Mutex::new(StabilityStatus { cluster_watermark: Hlc(0), holder: me, is_stalled: false, in_round: true });
        let (compare, asked, unable, lags, round_progress, data_dir) = Default::default();
        Arc::new(StabilityDriver {
            machine,
            peers,
            replica,
            compare,
            asked,
            unable,
            status,
            lags,
            round_progress,
            data_dir,
        })
    }

    /// Records another node's report.
    pub fn heard(&self, from: NodeId, report: Report) {
        self.machine.lock().heard(from.tag(), report);
    }

    /// Records what another node knows about a resumable round.
    pub fn heard_round_progress(&self, from: NodeId, progress: RoundProgress) {
        self.round_progress.lock().insert(from.tag(), progress);
    }

    pub(super) fn take_round_progress(&self) -> BTreeMap<NodeTag, RoundProgress> {
        std::mem::take(&mut self.round_progress.lock())
    }

    /// See [`StabilityTracker::settle`].
    pub(super) fn settle(&self, tag: u64, cluster_watermark: Hlc) {
        self.machine.lock().settle(tag, cluster_watermark);
    }

    /// Records how far another node's disk has come.
    pub fn heard_position(&self, from: NodeId, position: Position) {
        self.peers.witness.heard(from, position);
    }

    /// The message with this node's position. It accompanies each confirmation of durability, so that a node which
    /// relies on one also recognizes a copy of the directory from before it.
    pub fn position_message(&self) -> Option<Vec<u8>> {
        let (incarnation, commit) = (self.peers.identity.lineage.current()?, self.data_dir.get()?.fsynced_commit());
        Some(Control::Position(Position { incarnation, commit }).encode())
    }

    /// Saves the other nodes' positions. Blocks for several fsyncs. A failure is only logged, because it must not keep
    /// a full disk from collecting garbage.
    pub fn save_positions(&self, data_dir: &DataDir) {
        if let Err(error) = self.peers.witness.save(data_dir) {
            tracing::warn!(%error, "could not save how far the other nodes' disks have come; check this node's disk");
        }
    }

    /// Asks a node to fsync, and returns whether it has.
    async fn ask_durable(&self, link: &Link) -> bool {
        let Ok(response) = link.ask(vec![DATA, RequestKind::Durable as u8], SYNC_TIMEOUT).await else { return false };
        if let Ok(Control::Position(position)) = Control::decode(&response) {
            self.heard_position(link.peer(), position);
        }
        true
    }

    /// Records that another node cannot store or compare copies.
    pub fn heard_unable(&self, from: NodeId) {
        self.unable.lock().insert(from.tag(), Instant::now());
    }

    /// Waits until a comparison with other home nodes is needed.
    pub async fn compare_wanted(&self) {
        self.compare.notified().await;
    }

    /// Returns the current generation and the home nodes to compare with, if any.
    pub fn to_compare(&self) -> Option<(u64, BTreeSet<NodeTag>)> {
        match self.machine.lock().wanted() {
            Action::Compare(generation, nodes) => Some((generation, nodes)),
            _ => None,
        }
    }

    /// Records the completion of a comparison that began after [`StabilityDriver::to_compare`].
    pub fn compared(&self, generation: u64, node: NodeTag) {
        self.machine.lock().compared(generation, node);
    }

    /// The watermark of a node, as far as it is known here.
    pub fn watermark_of(&self, node: NodeTag) -> Hlc {
        self.machine.lock().watermark_of(node)
    }

    /// How far a peer is behind this node's writes.
    pub fn lag_of(&self, node: NodeTag) -> Lag {
        self.lags.lock().of(node)
    }

    pub fn status(&self) -> StabilityStatus {
        *self.status.lock()
    }

    /// Confirms that everything `from` has sent so far is applied and fsynced here, and that all requests that may have
    /// missed those writes have ended. Returns false while an older connection from that node is open, because it may
    /// still deliver writes.
    pub async fn make_durable(&self, from: NodeId) -> bool {
        self.has_one_connection(from) && self.confirms(from).await
    }

    /// Serves [`Control::Flush`].
    pub async fn flush(&self, from: NodeId, incarnation: u64) -> bool {
        self.has_one_connection(from)
            && !self.peers.inbound.has_older(from, incarnation)
            && self.replica.commit(Batch::new(), false).await.is_ok()
    }

    fn has_one_connection(&self, from: NodeId) -> bool {
        self.peers.inbound.close_replaced(from, crate::runtime::env::wall_ms());
        self.peers.inbound.count(from) == 1
    }

    /// Fsyncs everything that this node has applied. Returns false if that fails, or if the node has lost writes.
    pub async fn fsync_now(&self) -> bool {
        self.replica.commit(Batch::new(), true).await.is_ok_and(|committed| committed.durable)
            && !self.replica.is_rebuilding()
    }

    /// Like [`StabilityDriver::fsync_now`], but first gives the periodic fsync time to do that.
    async fn fsync_soon(&self) -> bool {
        let Ok(committed) = self.replica.commit(Batch::new(), false).await else { return false };
        let store = self.replica.store();
        let wait = if store.fsync() == Fsync::No { SHARED_SYNC_WAIT } else { PERIODIC_SYNC_WAIT };
        let is_durable = committed.durable || timeout(wait, store.durable(committed.number)).await.is_ok();
        if is_durable { !self.replica.is_rebuilding() } else { self.fsync_now().await }
    }

    async fn confirms(&self, from: NodeId) -> bool {
        let earlier = self.earlier_than(from);
        let ended = async {
            while !earlier.has_ended() {
                sleep(POLL_INTERVAL).await;
            }
        };
        // After a timeout the other node asks again, and only the remaining requests need to end.
        let confirms = self.fsync_soon().await && timeout(SYNC_TIMEOUT, ended).await.is_ok();
        if confirms {
            self.asked.lock().remove(&from);
        }
        confirms
    }

    /// Returns the requests that were running when `from` first asked. If each retry waited for the current requests
    /// instead, a series of slow ones could delay the confirmation forever.
    fn earlier_than(&self, from: NodeId) -> EarlierEpochs {
        if is_broken(Mutation::ConfirmedTooEarly) {
            return EarlierEpochs::default();
        }
        let tag = self.machine.lock().report(Hlc(0)).tag;
        let mut asked = self.asked.lock();
        asked.retain(|_, asked| asked.tag == tag);
        asked.entry(from).or_insert_with(|| Asked { tag, earlier: self.replica.in_flight.advance() }).earlier.clone()
    }

    /// Whether all nodes count this node as a member, and its GC watermark is at least as high as theirs.
    pub fn has_adopted(&self) -> bool {
        let greatest = self.machine.lock().gc_watermark_of_all();
        greatest.is_some_and(|greatest| greatest <= self.replica.gc_watermark())
    }

    /// Waits until all nodes count this node as a member. Then raises its clock, so that new timestamps are above
    /// everything that they consider stable.
    pub async fn counted_in(&self) {
        if is_broken(Mutation::NewcomerTimestampsLow) {
            return;
        }
        loop {
            if let Some(settled) = self.machine.lock().stable_of_all() {
                return self.replica.clock.raise(settled);
            }
            sleep(STEP_EVERY).await;
        }
    }
}

/// Drives causal stability, and never returns. `lost` means that copies were lost before this incarnation started.
pub async fn run(stability: Arc<StabilityDriver>, membership: Arc<Membership>, data_dir: Arc<DataDir>, lost: bool) {
    stability.data_dir.get_or_init(|| data_dir.clone());
    // Start before the node serves clients, because a new node must know the watermark before it accepts copies.
    while membership.view().epoch == 0 {
        sleep(STEP_EVERY).await;
    }
    let (replica, cycle) = (stability.replica.clone(), membership.cycle());
    let mut driver = Driver {
        stability,
        membership,
        data_dir,
        gc_watermark_unknown: lost,
        // This includes any requests that an earlier run of this task was waiting for.
        earlier: replica.in_flight.advance(),
        syncs: JoinSet::new(),
        syncing: BTreeSet::new(),
        last_sent: None,
        raised: Instant::now(),
        written: Instant::now(),
        progressed: Instant::now(),
        cycle,
    };
    loop {
        let is_quiet = driver.raised.elapsed() >= QUIET_CYCLES * driver.cycle;
        let period = if is_quiet { QUIET_STEP_EVERY } else { STEP_EVERY };
        // A step looks at every node, so the pauses grow with the cycle.
        let stretch = driver.cycle.as_secs() as u32;
        // Joins and ring changes wait for a round.
        if driver.stability.status().in_round {
            sleep(STEP_EVERY * stretch).await
        } else {
            ticks::pause(period * stretch).await
        }
        driver.step();
        driver.save_watermark().await;
    }
}

struct Driver {
    stability: Arc<StabilityDriver>,
    membership: Arc<Membership>,
    data_dir: Arc<DataDir>,
    gc_watermark_unknown: bool,
    /// The requests that were running when the clock was read.
    earlier: EarlierEpochs,
    syncs: JoinSet<(u64, NodeTag, bool)>,
    syncing: BTreeSet<(u64, NodeTag)>,
    /// The last report, and when it was sent.
    last_sent: Option<(Report, Instant)>,
    /// When the watermark was last raised.
    raised: Instant,
    /// When a cluster watermark was last saved.
    written: Instant,
    /// When the cluster watermark last rose, or no garbage was waiting for it.
    progressed: Instant,
    cycle: Duration,
}

impl Driver {
    fn step(&mut self) {
        let view = self.membership.view();
        self.cycle = self.membership.cycle();
        let replica = self.stability.replica.clone();
        while let Some(ended) = self.syncs.try_join_next() {
            let Ok((generation, node, done)) = ended else { continue };
            self.syncing.remove(&(generation, node));
            if done {
                self.stability.machine.lock().synced(generation, node);
            }
        }
        let mut inputs = self.inputs(&view);
        let stability = self.stability.clone();
        let mut machine = stability.machine.lock();
        let watermark = machine.report(Hlc(0)).watermark;
        if is_broken(Mutation::WatermarksRiseInChange) {
            inputs = Inputs { closed: true, keeps_copies: false, ..inputs };
        }
        if is_broken(Mutation::WatermarkWithoutWaiting) && !machine.in_round() {
            inputs = Inputs { drained: true, missed: Default::default(), keeps_copies: false, ..inputs };
        }
        if is_broken(Mutation::RoundSkipped) && machine.in_round() {
            let report = Report { tag: inputs.tag, stage: Stage::Compared, watermark: Hlc(0), gc_watermark: Hlc(0) };
            inputs.others.iter().for_each(|other| machine.heard(*other, report));
            inputs = Inputs { closed: true, drained: true, keeps_copies: false, ..inputs };
        }
        machine.step(inputs);
        if is_broken(if machine.in_round() { Mutation::RoundSkipped } else { Mutation::WatermarkWithoutWaiting }) {
            match machine.wanted() {
                Action::Compare(generation, nodes) => {
                    nodes.into_iter().for_each(|node| machine.compared(generation, node))
                }
                Action::Sync(generation, nodes) if !machine.in_round() => {
                    nodes.into_iter().for_each(|node| machine.synced(generation, node))
                }
                _ => {}
            }
        }
        if machine.wanted() == Action::ReadClock {
            let goal = match machine.clock_goal(replica.may_have_garbage()) {
                ClockGoal::Watermark(_)
                    if is_broken(Mutation::NewcomerTimestampsLow) || is_broken(Mutation::StableTimestampsAccepted) =>
                {
                    ClockGoal::Watermark(Hlc(0))
                }
                goal => goal,
            };
            let upto = match goal {
                ClockGoal::Present => replica.clock.advance(),
                ClockGoal::Watermark(settled) => replica.clock.follow(settled),
            };
            self.earlier = replica.in_flight.advance();
            machine.clock_read(upto);
        }
        if machine.in_round() && !replica.missed_keys.counts().is_empty() {
            // A node that has returned should have its keys before the round's comparisons search for them.
            replica.missed_keys.wanted.notify_one();
        }
        match machine.wanted() {
            Action::Sync(generation, nodes) => self.sync(&view, generation, nodes),
            Action::Compare(..) => stability.compare.notify_one(),
            Action::ReadClock | Action::Nothing => {}
        }
        let report = machine.report(replica.gc_watermark());
        // Raise this bound before sending the report, because another node may garbage-collect as soon as it receives
        // it.
        replica.raise_gc_watermark_max(machine.cluster_watermark_max());
        // From now on, this node's timestamps are above everything that other nodes consider stable.
        replica.raise_cluster_watermark(machine.cluster_watermark());
        self.update_status(&view, &machine);
        drop(machine);
        if report.watermark > watermark {
            self.raised = Instant::now();
        }
        self.stability.lags.lock().delivered(report.watermark);
        self.tell(&view, report);
    }

    fn update_status(&mut self, view: &View, machine: &StabilityTracker) {
        let cluster_watermark = machine.cluster_watermark();
        let is_waiting = || self.progressed.elapsed() < self.cycle || self.stability.replica.may_have_garbage();
        if cluster_watermark > self.stability.status().cluster_watermark || !is_waiting() {
            self.progressed = Instant::now();
        }
        let is_stalled = self.progressed.elapsed() >= STALL_CYCLES * self.cycle;
        let mut unable = self.stability.unable.lock();
        unable.retain(|_, said| said.elapsed() < UNABLE_CYCLES * self.cycle);
        let down = view.nodes.iter().filter(|node| !node.standing().is_heard()).map(|node| node.tag);
        let own = self.is_unable().then(|| view.own().tag);
        let holder = machine.awaited(down.chain(unable.keys().copied()).chain(own));
        *self.stability.status.lock() =
            StabilityStatus { cluster_watermark, holder, is_stalled, in_round: machine.in_round() };
    }

    fn is_unable(&self) -> bool {
        let replica = &self.stability.replica;
        !replica.is_writable() || replica.is_rebuilding() || replica.is_backfilling()
    }

    fn inputs(&self, view: &View) -> Inputs {
        let replica = &self.stability.replica;
        let living = || view.nodes.iter().filter(|node| !node.is_dead);
        let others = || living().filter_map(|node| Some((node, node.link.as_ref()?)));
        let closed = others().all(|(node, link)| {
            !self.stability.peers.inbound.has_older(node.id, node.incarnation)
                && link.hello().is_none_or(|hello| hello.start_number >= node.incarnation)
        });
        // Check this before `take_missed`, because a request records the nodes that missed it before it ends.
        let drained = self.earlier.has_ended();
        let missed = replica.in_flight.take_missed();
        for (node, count) in &missed {
            self.stability.lags.lock().missed(*node, *count, replica.clock.last(), replica.clock.now_ms());
        }
        Inputs {
            tag: view.membership_fingerprint,
            others: others().map(|(node, _)| node.tag).collect(),
            // Watermarks are frozen during a ring change. A comparison round counts only when there is a single ring
            // again.
            closed: closed && view.phase == Phase::Stable,
            drained,
            missed: missed.into_keys().collect(),
            keeps_copies: replica.keeps_copies() || replica.may_keep_strays(view.version),
            due: self.raised.elapsed() >= self.cycle,
        }
    }

    /// Asks the given nodes to fsync, unless such a request is already pending.
    fn sync(&mut self, view: &View, generation: u64, nodes: BTreeSet<NodeTag>) {
        for tag in nodes {
            let Some(node) = view.node_of_tag(tag) else { continue };
            if !node.is_reachable() || !self.syncing.insert((generation, tag)) {
                continue;
            }
            let (link, stability) = (node.link.clone(), self.stability.clone());
            self.syncs.spawn(boxed(async move {
                let done = match link {
                    Some(link) => stability.ask_durable(&link).await,
                    None => stability.fsync_soon().await,
                };
                (generation, tag, done)
            }));
        }
    }

    /// Sends the report to all nodes when it changes, and otherwise once per cycle.
    fn tell(&mut self, view: &View, report: Report) {
        let fresh = self.last_sent.is_some_and(|(last_sent, at)| last_sent == report && at.elapsed() < self.cycle);
        if fresh {
            return;
        }
        self.last_sent = Some((report, Instant::now()));
        let body = Control::Report(report).encode();
        let links = || view.nodes.iter().filter_map(|node| node.link.as_ref());
        if let Some(position) = self.stability.position_message() {
            links().for_each(|link| link.tell(position.clone()));
        }
        links().for_each(|link| link.tell(body.clone()));
        if self.is_unable() {
            links().for_each(|link| link.tell(Control::Unable.encode()));
        }
    }

    /// Saves a higher cluster watermark if this node has something to garbage-collect, or if another node already uses
    /// a higher GC watermark.
    async fn save_watermark(&mut self) {
        let replica = &self.stability.replica;
        let (cluster_watermark, of_all) = {
            let machine = self.stability.machine.lock();
            (machine.cluster_watermark(), machine.gc_watermark_of_all())
        };
        if self.gc_watermark_unknown {
            let Some(gc_watermark) = of_all else { return };
            if self.write(gc_watermark.max(replica.gc_watermark())).await {
                self.gc_watermark_unknown = false;
                self.stability.replica.gc_watermark_known();
            }
            return;
        }
        let wanted = cluster_watermark > replica.gc_watermark()
            && self.written.elapsed() >= self.cycle
            && !replica.is_rebuilding();
        if wanted
            && (replica.may_have_garbage() || of_all.is_some_and(|gc_watermark| gc_watermark > replica.gc_watermark()))
        {
            self.written = Instant::now();
            self.write(cluster_watermark).await;
        }
    }

    async fn write(&self, gc_watermark: Hlc) -> bool {
        let (data_dir, stability) = (self.data_dir.clone(), self.stability.clone());
        let written = spawn_blocking(move || {
            stability.save_positions(&data_dir);
            data_dir.write_checksummed(GC_WATERMARK_FILE, &gc_watermark.0.to_le_bytes())
        });
        match written.await {
            Ok(Ok(())) => {
                self.stability.replica.raise_gc_watermark(gc_watermark);
                true
            }
            Ok(Err(error)) => {
                tracing::error!(%error, "could not save the GC watermark; tombstones stay on disk meanwhile; check this node's disk");
                false
            }
            Err(_) => false,
        }
    }
}

/// Returns how many milliseconds the cluster watermark lags behind the latest timestamp, or `None` if there is no
/// cluster watermark yet.
pub fn lag_ms(cluster_watermark: Hlc, last: Hlc) -> Option<u64> {
    (cluster_watermark > Hlc(0)).then(|| last.ms().saturating_sub(cluster_watermark.ms()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::domain::object::Object;
    use crate::domain::policy::Conflict;
    use crate::dynamo::message::operation::{Basis, Put};
    use crate::peer::settings::{Identity, Limits};
    use crate::replica::tests::{key, put, replica, value};
    use crate::runtime::memory_budget::Memory;

    const A: NodeId = NodeId([1; 20]);
    const B: NodeId = NodeId([2; 20]);

    fn stability(replica: &Arc<Replica>) -> Arc<StabilityDriver> {
        let peers = PeerSettings::new(Identity::of_node(2), Limits::default(), Memory::new(1 << 20), [0; 32]);
        StabilityDriver::new(B.tag(), Arc::new(peers), replica.clone())
    }

    async fn confirms_soon(stability: &StabilityDriver) -> bool {
        timeout(Duration::from_millis(50), stability.confirms(A)).await.unwrap_or(false)
    }

    #[tokio::test]
    async fn a_confirmation_waits_for_reads_that_started_before_it() {
        // A read on B has found x and is waiting for another home node. A deletes x, and B fsyncs the tombstone.
        let (a, b) = (replica(), replica());
        let stability = stability(&b);
        put(&b, &value("x", Basis::Local)).unwrap();
        let take = |to: &Arc<Replica>, from: &Arc<Replica>| {
            let mut batch = Batch::new();
            to.merge(&mut batch, &key(), from.read(&key()).unwrap(), Hlc(1), Conflict::Siblings, None).unwrap();
        };
        take(&a, &b);
        let reading = b.in_flight.enter();
        let read = b.read(&key()).unwrap();
        put(&a, &Put { value: None, ..value("", Basis::Local) }).unwrap();
        take(&b, &a);
        b.store().sync().unwrap();
        // If B confirmed now, A would collect the tombstone and return nothing to B's read.
        assert_eq!(read.clone().merge(Object::default(), Conflict::Siblings).live(0).count(), 1, "x would reappear");
        assert!(!confirms_soon(&stability).await);
        // Requests that start later see the tombstone, so they do not delay the confirmation.
        let _later = b.in_flight.enter();
        assert!(!confirms_soon(&stability).await);
        drop(reading);
        assert!(confirms_soon(&stability).await);
        assert_eq!(read.merge(a.read(&key()).unwrap(), Conflict::Siblings).live(0).count(), 0);
    }

    #[tokio::test]
    async fn each_new_confirmation_waits_for_the_requests_running_at_that_time() {
        let b = replica();
        let stability = stability(&b);
        assert!(confirms_soon(&stability).await);
        let running = b.in_flight.enter();
        assert!(!confirms_soon(&stability).await);
        drop(running);
        assert!(confirms_soon(&stability).await);
    }
}
