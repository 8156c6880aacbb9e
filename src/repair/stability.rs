//! Drives causal stability ([`crate::dynamo::stability`]): raises and persists the watermark below which tombstones may
//! be garbage-collected.
//!
//! # Contract
//! - A cluster watermark is persisted before anything is collected because of it, and before it is sent with a copy.
//! - A node that lost copies adopts the highest GC watermark of all nodes before it accepts copies that may be old. A
//!   new node moves its timestamps above that watermark before it serves clients.
//! - When another node asks whether this node has everything on disk, the confirmation also waits for the requests that
//!   were running when it first asked. One of them may hold a copy that is older than a deletion, and would otherwise
//!   find no tombstone.
//! - The cost is one report per second to each node, and about one fsync per second on each, which `appendfsync
//!   everysec` performs anyway.

use crate::domain::causality::{Hlc, NodeId, NodeTag};
use crate::domain::fault_injection::{Mutation, is_broken};
use crate::domain::ring_config::Phase;
use crate::dynamo::message::control::Control;
use crate::dynamo::message::data_plane::{DATA, RequestKind};
use crate::dynamo::message::stability::{Report, Stage};
use crate::dynamo::stability::{Action, ClockGoal, Inputs, StabilityTracker};
use crate::membership::Membership;
use crate::membership::view::View;
use crate::peer::settings::PeerSettings;
use crate::replica::Replica;
use crate::replica::gc::in_flight::EarlierEpochs;
use crate::runtime::env::{boxed, spawn_blocking};
use crate::storage::commit::batch::Batch;
use crate::storage::data_dir::DataDir;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The name under which the highest cluster watermark is written down (u64, little-endian).
pub const GC_WATERMARK_FILE: &str = "floor";

/// How often the machine is let take a step.
const STEP_EVERY: Duration = Duration::from_millis(50);
/// How often a watermark is raised in quiet times, a report repeated, and a cluster watermark written down.
const CYCLE: Duration = Duration::from_secs(1);
/// How long a member may take to fsync. Once a second it does so anyway.
const SYNC_TIMEOUT: Duration = Duration::from_secs(4);
/// How often it is looked whether the requests have ended that ran when another member asked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// After so long without an fsync of its own accord, one is asked for.
const SYNC_PATIENCE: Duration = Duration::from_millis(1500);

/// This node's part in causal stability. Shared by those who hear reports, compare, and ask how it stands.
pub struct StabilityDriver {
    machine: Mutex<StabilityTracker>,
    peers: Arc<PeerSettings>,
    replica: Arc<Replica>,
    /// Rung when homes are to be compared with.
    compare: Notify,
    /// What ran here when a member asked first whether all it had sent is on disk, until it has been told so.
    asked: Mutex<BTreeMap<NodeId, Asked>>,
}

/// A question that is not answered yet. Under one tag a member asks the same again until it has been told.
struct Asked {
    tag: u64,
    earlier: EarlierEpochs,
}

/// How it stands, for INFO.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StabilityStatus {
    /// Everything up to here is on the disks of all homes; zero: not known yet.
    pub cluster_watermark: Hlc,
    /// The member whose watermark is the least.
    pub holder: NodeTag,
    /// Whether watermarks stand still until every two homes have compared.
    pub in_round: bool,
}

impl StabilityDriver {
    /// A node that has said nothing in this incarnation yet.
    pub fn new(me: NodeTag, peers: Arc<PeerSettings>, replica: Arc<Replica>) -> Arc<StabilityDriver> {
        let machine = Mutex::new(StabilityTracker::new(me));
        Arc::new(StabilityDriver { machine, peers, replica, compare: Notify::new(), asked: Mutex::default() })
    }

    /// Another member has reported.
    pub fn heard(&self, from: NodeId, report: Report) {
        self.machine.lock().heard(from.tag(), report);
    }

    /// Returns when some homes are to be compared with.
    pub async fn compare_wanted(&self) {
        self.compare.notified().await;
    }

    /// Which homes are to be compared with now, and under which generation.
    pub fn to_compare(&self) -> Option<(u64, BTreeSet<NodeTag>)> {
        match self.machine.lock().wanted() {
            Action::Compare(generation, nodes) => Some((generation, nodes)),
            _ => None,
        }
    }

    /// A comparison that began after [`StabilityDriver::to_compare`] has come to its end.
    pub fn compared(&self, generation: u64, node: NodeTag) {
        self.machine.lock().compared(generation, node);
    }

    /// The watermark of a node, as far as it is known here.
    pub fn watermark_of(&self, node: NodeTag) -> Hlc {
        self.machine.lock().watermark_of(node)
    }

    /// How it stands.
    pub fn status(&self) -> StabilityStatus {
        let machine = self.machine.lock();
        let (cluster_watermark, holder) = machine.cluster_watermark();
        StabilityStatus { cluster_watermark, holder, in_round: machine.in_round() }
    }

    /// Whether everything `from` had sent by now has been taken in and fsynced here, and nothing runs here any more that may
    /// not have seen it. Not while an older connection of it is left: what was sent on that may still be read.
    pub async fn make_durable(&self, from: NodeId) -> bool {
        self.peers.inbound.count(from) == 1 && self.confirms(from).await
    }

    /// Fsyncs everything that this node has taken in. Returns false if that fails, or if the node has lost writes.
    pub async fn fsync_now(&self) -> bool {
        commit_nothing(&self.replica, true).await.is_some_and(|committed| committed.durable)
            && !self.replica.is_rebuilding()
    }

    async fn confirms(&self, from: NodeId) -> bool {
        let earlier = self.earlier_than(from);
        let ended = async {
            while !earlier.has_ended() {
                sleep(POLL_INTERVAL).await;
            }
        };
        // After that it asks again, and what has ended meanwhile counts.
        let confirms = fsynced(&self.replica).await && timeout(SYNC_TIMEOUT, ended).await.is_ok();
        if confirms {
            self.asked.lock().remove(&from);
        }
        confirms
    }

    /// What ran here when this member asked first. Were it what runs now, one slow request after the other would keep the
    /// answer back for ever.
    fn earlier_than(&self, from: NodeId) -> EarlierEpochs {
        if is_broken(Mutation::ConfirmedTooEarly) {
            return EarlierEpochs::default();
        }
        let tag = self.machine.lock().report(Hlc(0)).tag;
        let mut asked = self.asked.lock();
        asked.retain(|_, asked| asked.tag == tag);
        asked.entry(from).or_insert_with(|| Asked { tag, earlier: self.replica.in_flight.advance() }).earlier.clone()
    }

    /// Whether all members count this one in, and its own GC watermark is as high as any of theirs.
    pub fn has_adopted(&self) -> bool {
        let greatest = self.machine.lock().gc_watermark_of_all();
        greatest.is_some_and(|greatest| greatest <= self.replica.gc_watermark())
    }

    /// Waits until all members count this one in; then nothing is stamped at or below what they have settled.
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

/// Returns once everything taken in so far is fsynced; false: it could not be, or some of it was lost and is not made good.
async fn fsynced(replica: &Arc<Replica>) -> bool {
    fsync(replica).await && !replica.is_rebuilding()
}

async fn fsync(replica: &Arc<Replica>) -> bool {
    let Some(committed) = commit_nothing(replica, false).await else { return false };
    if committed.durable || timeout(SYNC_PATIENCE, replica.store().durable(committed.number)).await.is_ok() {
        return true;
    }
    commit_nothing(replica, true).await.is_some_and(|committed| committed.durable)
}

async fn commit_nothing(replica: &Arc<Replica>, sync: bool) -> Option<crate::storage::commit::store::Committed> {
    let (told, hear) = oneshot::channel();
    replica.submit(Batch::new(), sync, move |result| drop(told.send(result)));
    hear.await.ok()?.ok()
}

/// Settles for ever. `lost`: copies were lost before this incarnation.
pub async fn run(stability: Arc<StabilityDriver>, membership: Arc<Membership>, data_dir: Arc<DataDir>, lost: bool) {
    // Not only once it serves: a newcomer has to know what is settled before it takes in copies.
    while membership.view().epoch == 0 {
        sleep(STEP_EVERY).await;
    }
    let replica = stability.replica.clone();
    let mut driver = Driver {
        stability,
        membership,
        data_dir,
        gc_watermark_unknown: lost,
        // Whatever an earlier run of this has begun to wait for is among it.
        earlier: replica.in_flight.advance(),
        syncs: JoinSet::new(),
        syncing: BTreeSet::new(),
        told: None,
        earned: Instant::now(),
        written: Instant::now(),
    };
    loop {
        sleep(STEP_EVERY).await;
        driver.step();
        driver.write_down().await;
    }
}

struct Driver {
    stability: Arc<StabilityDriver>,
    membership: Arc<Membership>,
    data_dir: Arc<DataDir>,
    gc_watermark_unknown: bool,
    /// What was under way when the clock was read.
    earlier: EarlierEpochs,
    syncs: JoinSet<(u64, NodeTag, bool)>,
    syncing: BTreeSet<(u64, NodeTag)>,
    /// The last report, and when it was sent.
    told: Option<(Report, Instant)>,
    /// When the watermark was raised last.
    earned: Instant,
    /// When a cluster watermark was written down last.
    written: Instant,
}

impl Driver {
    fn step(&mut self) {
        let view = self.membership.view();
        let replica = self.stability.replica.clone();
        while let Some(ended) = self.syncs.try_join_next() {
            let Ok((generation, node, done)) = ended else { continue };
            self.syncing.remove(&(generation, node));
            if done {
                self.stability.machine.lock().synced(generation, node);
            }
        }
        let inputs = self.inputs(&view);
        let stability = self.stability.clone();
        let mut machine = stability.machine.lock();
        let watermark = machine.report(Hlc(0)).watermark;
        let mut inputs = inputs;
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
            let goal = machine.clock_goal(replica.gc_candidates.is_any());
            let goal = match goal {
                ClockGoal::Watermark(_)
                    if is_broken(Mutation::NewcomerTimestampsLow) || is_broken(Mutation::StableTimestampsAccepted) =>
                {
                    ClockGoal::Watermark(Hlc(0))
                }
                goal => goal,
            };
            let upto = match goal {
                ClockGoal::Present => replica.clock.advance(view.nodes.len()),
                ClockGoal::Watermark(settled) => replica.clock.follow(settled),
            };
            self.earlier = replica.in_flight.advance();
            machine.clock_read(upto);
        }
        match machine.wanted() {
            Action::Sync(generation, nodes) => self.sync(&view, generation, nodes),
            Action::Compare(..) => stability.compare.notify_one(),
            Action::ReadClock | Action::Nothing => {}
        }
        let report = machine.report(replica.gc_watermark());
        // Before anybody hears of it, and forgets something by it.
        replica.raise_gc_watermark_max(machine.cluster_watermark_max());
        // Whatever others have settled, what is stamped here from now on lies above it.
        replica.raise_cluster_watermark(machine.cluster_watermark().0);
        drop(machine);
        if report.watermark > watermark {
            self.earned = Instant::now();
        }
        self.tell(&view, report);
    }

    fn inputs(&self, view: &View) -> Inputs {
        let replica = &self.stability.replica;
        let living = || view.nodes.iter().filter(|node| !node.is_dead);
        let others = || living().filter_map(|node| Some((node, node.link.as_ref()?)));
        let closed = others().all(|(node, link)| {
            !self.stability.peers.inbound.has_older(node.id, node.incarnation)
                && link.hello().is_none_or(|hello| hello.start_number >= node.incarnation)
        });
        // In this order: who missed something is noted before the request has ended.
        let drained = self.earlier.has_ended();
        Inputs {
            tag: view.membership_fingerprint,
            others: others().map(|(node, _)| node.tag).collect(),
            // While the ring changes watermarks stand still: a round counts when there is one ring again.
            closed: closed && view.phase == Phase::Stable,
            drained,
            missed: replica.in_flight.take_missed(),
            keeps_copies: replica.keeps_copies() || replica.may_keep_strays(view.version),
            due: self.earned.elapsed() >= CYCLE,
        }
    }

    /// Has members fsync that are not doing so already.
    fn sync(&mut self, view: &View, generation: u64, nodes: BTreeSet<NodeTag>) {
        for tag in nodes {
            let Some(node) = view.index_of_tag(tag).map(|at| &view.nodes[at]) else { continue };
            if !node.is_reachable() || !self.syncing.insert((generation, tag)) {
                continue;
            }
            let (link, replica) = (node.link.clone(), self.stability.replica.clone());
            self.syncs.spawn(boxed(async move {
                let done = match link {
                    Some(link) => link.ask(vec![DATA, RequestKind::Durable as u8], SYNC_TIMEOUT).await.is_ok(),
                    None => fsynced(&replica).await,
                };
                (generation, tag, done)
            }));
        }
    }

    /// Reports when there is news, and each second.
    fn tell(&mut self, view: &View, report: Report) {
        let fresh = self.told.is_some_and(|(told, at)| told == report && at.elapsed() < CYCLE);
        if fresh {
            return;
        }
        self.told = Some((report, Instant::now()));
        let body = Control::Report(report).encode();
        view.nodes.iter().filter_map(|node| node.link.as_ref()).for_each(|link| link.tell(body.clone()));
    }

    /// Writes a higher cluster watermark down when somebody needs it: something may be forgotten here, or others go by it already.
    async fn write_down(&mut self) {
        let replica = &self.stability.replica;
        let (cluster_watermark, of_all) = {
            let machine = self.stability.machine.lock();
            (machine.cluster_watermark().0, machine.gc_watermark_of_all())
        };
        if self.gc_watermark_unknown {
            let Some(gc_watermark) = of_all else { return };
            if self.write(gc_watermark.max(replica.gc_watermark())).await {
                self.gc_watermark_unknown = false;
                self.stability.replica.gc_watermark_known();
            }
            return;
        }
        let wanted =
            cluster_watermark > replica.gc_watermark() && self.written.elapsed() >= CYCLE && !replica.is_rebuilding();
        if wanted
            && (replica.gc_candidates.is_any()
                || of_all.is_some_and(|gc_watermark| gc_watermark > replica.gc_watermark()))
        {
            self.written = Instant::now();
            self.write(cluster_watermark).await;
        }
    }

    async fn write(&self, gc_watermark: Hlc) -> bool {
        let data_dir = self.data_dir.clone();
        let written =
            spawn_blocking(move || data_dir.write_checksummed(GC_WATERMARK_FILE, &gc_watermark.0.to_le_bytes())).await;
        match written {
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

/// How far a cluster watermark lies behind the last stamp, in milliseconds; none while there is no cluster watermark.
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
        let identity = Identity {
            cluster_name: "town".into(),
            secret: Vec::new(),
            node_id: B,
            start_number: 1,
            host: "b".into(),
            cluster_port: 1,
        };
        StabilityDriver::new(
            B.tag(),
            Arc::new(PeerSettings::new(identity, Limits::default(), Memory::new(1 << 20), [0; 32])),
            replica.clone(),
        )
    }

    async fn is_told_soon(stability: &StabilityDriver) -> bool {
        timeout(Duration::from_millis(50), stability.confirms(A)).await.unwrap_or(false)
    }

    #[tokio::test]
    async fn who_still_reads_what_was_there_before_does_not_confirm() {
        // B has begun to read, holds x, and waits for another home. A deletes x; B gets the tombstone and has it on disk.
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
        // Were A told so, it would forget the tombstone, and answer B's question with nothing.
        assert_eq!(read.clone().merge(Object::default(), Conflict::Siblings).live(0).count(), 1, "deleted, and shown");
        assert!(!is_told_soon(&stability).await);
        // What has begun since has seen the tombstone. However much of that there is, A is told in the end.
        let _later = b.in_flight.enter();
        assert!(!is_told_soon(&stability).await);
        drop(reading);
        assert!(is_told_soon(&stability).await);
        assert_eq!(read.merge(a.read(&key()).unwrap(), Conflict::Siblings).live(0).count(), 0);
    }

    #[tokio::test]
    async fn the_next_question_is_about_what_runs_then() {
        let b = replica();
        let stability = stability(&b);
        assert!(is_told_soon(&stability).await);
        let running = b.in_flight.enter();
        assert!(!is_told_soon(&stability).await);
        drop(running);
        assert!(is_told_soon(&stability).await);
    }
}
