//! Rebuilds this node's incomplete slots from the other home nodes after a loss on disk.
//!
//! # Contract
//! - An incomplete slot accepts writes but serves no reads ([`Replica::is_incomplete`]). Coordinators use the other
//!   home nodes, and this node coordinates a request only if no other home node can.
//! - The rebuild runs in passes. A pass first asks the other home nodes of each partition whether their copies are
//!   complete, and reaches a verdict for each database. Then it copies what can be restored.
//! - Slots that cannot be restored stay incomplete, and the [`report`] makes every node refuse requests for them. Once
//!   an operator accepts the loss, this node copies whatever the others still have. A node that keeps its data in
//!   memory needs no operator, because it is expected to start empty. Neither does a node that was restored from an old
//!   copy of its directory, because an operator has chosen that state.
//! - This node may have lost the write that superseded one of its values. Such stale values are
//!   [dropped](drop_collected) once all home nodes have responded, and the partition stays incomplete until then. If no
//!   home node is complete, nothing proves that a value was deleted, so everything that any of them holds is kept.
//! - Nodes report completeness per partition: a node with one incomplete slot counts as incomplete for all of that
//!   partition.
//! - A page is requested by its partition number, which has the same meaning only on nodes that use the same ring. A
//!   node neither sends such requests to a node with a different ring, nor serves them.

pub mod report;

use crate::domain::causality::{Hlc, NodeId};
use crate::domain::key::slot_set::{ALL_DATABASES, DatabaseMask, SlotSet, databases_in};
use crate::domain::key::{DATABASES, Partition, StorageKey, Token};
use crate::dynamo::completeness::{Source, Verdict, verdict};
use crate::dynamo::message::rebuild::{Page, RebuildRequest};
use crate::membership::Membership;
use crate::membership::registers::SharedRegisters;
use crate::membership::view::View;
use crate::peer::link::Link;
use crate::repair::partition::{Cursor, Failed, Job, Purpose, commit, copy, drop_collected, request_page};
use crate::replica::Replica;
use crate::runtime::env::{boxed, spawn_blocking};
use crate::runtime::throttle::task::Task;
use crate::storage::commit::batch::Batch;
use crate::storage::data_dir::DataDir;
use bytes::Bytes;
use report::Report;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The pause between two passes.
const PAUSE: Duration = Duration::from_millis(500);

/// How long an outdated node waits for the current ring, in case all other nodes are gone.
const RING_WAIT_MAX: Duration = Duration::from_secs(600);

/// How many partitions are surveyed at the same time.
const SURVEYS_AT_ONCE: usize = 8;

/// How often the log repeats that the rebuild still waits for the same thing.
const LOG_EVERY: Duration = Duration::from_secs(60);

/// Why a partition is not rebuilt yet.
#[derive(Debug, thiserror::Error)]
enum NotRebuilt {
    #[error("other home nodes are down or unreachable")]
    HomesDown,
    #[error("{0}")]
    Copy(#[from] Failed),
    /// A node that is down may still hold these keys.
    #[error("{0} keys are stored here but on no other home node that answered, and one home node is down")]
    Unconfirmed(usize),
    #[error("could not report the loss to the cluster: {0}")]
    Report(String),
}

/// The task that rebuilds incomplete slots.
#[derive(Clone)]
pub struct Rebuilder {
    pub membership: Arc<Membership>,
    /// This node's copies.
    pub replica: Arc<Replica>,
    /// Where losses are reported and accepted.
    pub registers: Arc<SharedRegisters>,
    /// Whether this node keeps its data in memory only.
    pub is_volatile: bool,
    /// The data directory, for as long as it is an old copy.
    pub outdated: Option<Arc<DataDir>>,
}

/// The state that a rebuild keeps between passes.
#[derive(Default)]
struct Progress {
    /// For each partition that cannot be finished yet, by its first slot: the home nodes that were already copied from.
    salvaged: HashMap<u16, Vec<NodeId>>,
    waiting: Repeated,
    unrecoverable: Repeated,
}

/// Limits how often the same text is logged.
#[derive(Default)]
struct Repeated(Option<(String, Instant)>);

impl Repeated {
    fn is_due(&mut self, text: &str) -> bool {
        let is_due = self.0.as_ref().is_none_or(|(last, at)| last != text || at.elapsed() >= LOG_EVERY);
        if is_due {
            self.0 = Some((text.to_owned(), Instant::now()));
        }
        is_due
    }
}

/// What the other home nodes of one partition can contribute.
struct Survey {
    partition: Partition,
    /// Each home node's index in the view, and the state of its copy.
    sources: Vec<(u16, Source)>,
    /// The highest GC watermark of the complete home nodes.
    gc_watermark: Hlc,
}

impl Survey {
    /// The sources for one database; `None` if this node is not one of its home nodes.
    fn sources_of(&self, view: &View, database: u8) -> Option<Vec<Source>> {
        let homes = view.read_homes_in(self.partition, database);
        let sources = self.sources.iter().filter(|(home, _)| homes.contains(home)).map(|(_, source)| *source);
        homes.contains(&(view.me as u16)).then(|| sources.collect())
    }

    /// The databases among `databases` that have this verdict.
    fn with_verdict(&self, view: &View, databases: DatabaseMask, wanted: Verdict) -> DatabaseMask {
        let of = |database: u8| match self.sources_of(view, database) {
            Some(sources) => verdict(view.policy(database), &sources),
            None => Verdict::Restorable,
        };
        mask_of(databases_in(databases).filter(|database| of(*database) == wanted))
    }

    /// The databases that can be finished: those that are restorable, and those whose loss is `accepted`.
    fn finishable(&self, view: &View, databases: DatabaseMask, accepted: DatabaseMask) -> DatabaseMask {
        self.with_verdict(view, databases, Verdict::Restorable)
            | self.with_verdict(view, databases & accepted, Verdict::Unrecoverable)
    }

    /// The databases among `databases` that have no complete home node.
    fn orphaned(&self, view: &View, databases: DatabaseMask) -> DatabaseMask {
        let is_orphaned = |database: &u8| {
            self.sources_of(view, *database).is_some_and(|sources| !sources.contains(&Source::Complete))
        };
        mask_of(databases_in(databases).filter(is_orphaned))
    }
}

fn mask_of(databases: impl Iterator<Item = u8>) -> DatabaseMask {
    databases.fold(0, |mask, database| mask | (1 << database))
}

impl Rebuilder {
    /// Rebuilds whenever slots are incomplete. Never returns.
    pub async fn run(mut self) {
        self.knows_its_place().await;
        let nothing = SlotSet::default();
        let (registers, replica) = (self.registers.clone(), self.replica.clone());
        let mut report = Report::new(&registers, &replica, self.membership.view().own().id);
        if self.outdated.is_some() {
            // The saved ring may be as old as the store.
            self.membership.caught_up(RING_WAIT_MAX).await;
        }
        loop {
            if let Some(data_dir) = self.outdated.take_if(|_| !replica.is_rebuilding())
                && let Ok(Err(error)) = spawn_blocking(move || data_dir.forget_outdated()).await
            {
                tracing::warn!(%error, "could not record that the old copy was rebuilt; check this node's disk");
            }
            while !self.replica.is_rebuilding() && report.update(&nothing, &nothing).await.is_err() {
                sleep(PAUSE).await;
            }
            self.replica.lost().await;
            tracing::warn!("rebuilding lost copies from the other home nodes, which answer the reads meanwhile");
            let mut progress = Progress::default();
            loop {
                let outcome = self.pass(&mut report, &mut progress).await;
                if !self.replica.is_rebuilding() {
                    break;
                }
                if let Some(reason) =
                    outcome.err().map(|why| why.to_string()).filter(|why| progress.waiting.is_due(why))
                {
                    tracing::warn!(
                        partitions = self.replica.partitions_to_rebuild(),
                        reason,
                        "still rebuilding; will retry"
                    );
                }
                sleep(PAUSE).await;
            }
            tracing::warn!("rebuilt: this node answers reads for all of its slots again");
        }
    }

    /// Waits until this node has joined its cluster or has left the ring. A node that has left owns no partitions, so
    /// its rebuild ends at once. That rebuild must still run, because the handover cannot start until it has ended.
    async fn knows_its_place(&self) {
        let has_left = |view: &View| view.epoch > 0 && !view.is_in_ring(view.me);
        let left = async {
            self.replica.lost().await;
            while !has_left(&self.membership.view()) {
                sleep(PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = self.membership.formed() => self.membership.caught_up(PAUSE).await,
            () = left => {}
        }
    }

    /// In a single-node cluster, waits briefly until the node has either finished its rebuild or reported the loss.
    /// Neither needs another node, so even the first client can get a definitive reply.
    pub async fn decided_if_alone(&self) {
        let begun = Instant::now();
        let is_open = || self.replica.is_rebuilding() && self.replica.lost_slot_count() == 0;
        while is_open() && self.membership.view().nodes.len() == 1 && begun.elapsed() < PAUSE {
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Rebuilds every partition that can be rebuilt now. If any remain, the error gives the reason for the last
    /// failure.
    async fn pass(&self, report: &mut Report<'_>, progress: &mut Progress) -> Result<(), NotRebuilt> {
        let incomplete = Arc::new(self.replica.begin_rebuild_pass());
        let view = self.membership.view();
        let partitions = view.ring.partitions();
        let lost_in = |partition: Partition| incomplete.databases(partitions.run(partition));
        let lost: Vec<Partition> =
            (0..partitions.count() as u16).map(Partition).filter(|at| lost_in(*at) != 0).collect();
        let mut left = lost.len();
        self.replica.rebuild_left(left);

        let (surveys, mut unrecoverable) = (self.survey_all(&view, &lost).await, SlotSet::default());
        for survey in &surveys {
            let partition = survey.partition;
            let databases = survey.with_verdict(&view, lost_in(partition), Verdict::Unrecoverable);
            unrecoverable.insert(partitions.run(partition), databases);
        }
        unrecoverable.retain(&incomplete);

        let mut outcome = Ok(());
        let accepted = match self.is_volatile || self.outdated.is_some() {
            true => unrecoverable.clone(),
            false => report.update(&incomplete, &unrecoverable).await.unwrap_or_else(|why| {
                outcome = Err(NotRebuilt::Report(why));
                SlotSet::default()
            }),
        };
        if !accepted.includes(&unrecoverable) && progress.unrecoverable.is_due(&unrecoverable.to_string()) {
            tracing::error!(
                slots = unrecoverable.describe(ALL_DATABASES),
                "data was lost, and no complete replica remains to restore it; requests for these slots fail; \
                 put the data back if you have it, or run DYN.ACCEPTLOSS on any node to continue without it"
            );
        }

        let mut rebuilt = SlotSet::default();
        for survey in surveys {
            let (run, lost) = (partitions.run(survey.partition), lost_in(survey.partition));
            if survey.with_verdict(&view, lost, Verdict::Undecided) != 0 {
                outcome = Err(NotRebuilt::HomesDown);
            }
            let salvaged = progress.salvaged.entry(run.first).or_default();
            match self.rebuild_partition(&view, survey, &incomplete, accepted.databases(run), salvaged).await {
                Ok(databases) => {
                    rebuilt.insert(run, databases);
                    left -= usize::from(databases == lost);
                    self.replica.rebuild_left(left);
                }
                Err(error) => outcome = Err(error),
            }
        }
        rebuilt.retain(&incomplete);
        let replica = self.replica.clone();
        if let Ok(Err(error)) = spawn_blocking(move || replica.end_rebuild_pass(rebuilt)).await {
            tracing::warn!(%error, "could not record that the rebuild finished; the next start repeats it; check this node's disk");
        }
        outcome
    }

    /// Returns the link to a node, provided that the node is reachable and uses the same ring as this view.
    fn link<'a>(&self, view: &'a View, home: u16) -> Option<&'a Link> {
        let node = view.node(home);
        node.link.as_deref().filter(|_| node.is_reachable() && self.membership.is_in_step(view, &node.id))
    }

    /// Surveys several partitions at a time, because each takes a round trip to every other home node.
    async fn survey_all(&self, view: &Arc<View>, partitions: &[Partition]) -> Vec<Survey> {
        let mut surveys = Vec::with_capacity(partitions.len());
        for some in partitions.chunks(SURVEYS_AT_ONCE) {
            let mut tasks = JoinSet::new();
            for partition in some.iter().copied() {
                let (rebuilder, view) = (self.clone(), view.clone());
                tasks.spawn(boxed(async move { rebuilder.survey(&view, partition).await }));
            }
            surveys.extend(tasks.join_all().await);
        }
        surveys
    }

    /// Asks the other home nodes of a partition whether their copies are complete.
    async fn survey(&self, view: &View, partition: Partition) -> Survey {
        let widest = view.policies.iter().map(|policy| usize::from(policy.n)).max().unwrap_or(1);
        let (me, homes) = (view.me as u16, view.ring.homes(partition, widest));
        // The empty page after the partition's last token says whether a node's copy is complete.
        let last_token = Token::first_of(view.ring.partitions().run(partition).last).0 | ((1 << Token::SLOT_SHIFT) - 1);
        let last_key = StorageKey::from_bytes([&last_token.to_be_bytes()[..], &[DATABASES - 1, 0, 0]].concat().into());
        let mut survey = Survey { partition, sources: Vec::new(), gc_watermark: Hlc(0) };
        for home in homes.iter().copied().filter(|home| *home != me && homes.contains(&me)) {
            let source = match self.link(view, home) {
                _ if view.node(home).is_dead => Source::Incomplete,
                Some(link) => match request_page(link, partition, last_key.clone()).await {
                    Ok((page, _)) if page.rebuilding => Source::Incomplete,
                    Ok((page, _)) => {
                        survey.gc_watermark = survey.gc_watermark.max(page.gc_watermark);
                        Source::Complete
                    }
                    Err(_) => Source::Down,
                },
                None => Source::Down,
            };
            survey.sources.push((home, source));
        }
        survey
    }

    /// Copies a partition from its other home nodes, and returns the databases that are now rebuilt.
    async fn rebuild_partition(
        &self,
        view: &Arc<View>,
        mut survey: Survey,
        incomplete: &Arc<SlotSet>,
        accepted: DatabaseMask,
        salvaged: &mut Vec<NodeId>,
    ) -> Result<DatabaseMask, NotRebuilt> {
        let partition = survey.partition;
        let lost = incomplete.databases(view.ring.partitions().run(partition));
        let finishable = survey.finishable(view, lost, accepted);
        let orphaned = survey.orphaned(view, finishable);
        let slots = incomplete.clone();
        let is_wanted = Arc::new(move |key: &StorageKey| slots.contains(key));
        let purpose = Purpose::Rebuild { orphaned };
        let job = Job { replica: self.replica.clone(), view: view.clone(), partition, is_wanted, purpose };
        // After the copy, the check has to ask about every key. Before it, there may be none.
        let checked_up_to = survey.gc_watermark.max(self.replica.gc_watermark());
        let mut is_checked = self.drop_stale(&job, &survey, finishable).await.is_ok();
        for (home, source) in &mut survey.sources {
            let node = view.node(*home);
            // Even if the partition cannot be finished yet, copy once from each complete node, so that its data has a
            // second replica.
            let is_useful = finishable != 0 || (*source == Source::Complete && !salvaged.contains(&node.id));
            if !is_useful || node.is_dead || *source == Source::Down {
                continue;
            }
            let mut cursor = Cursor::default();
            *source = match self.link(view, *home) {
                Some(_) => match copy(&job, node, &mut cursor, &AtomicU64::new(0)).await {
                    Ok(()) if cursor.was_incomplete => Source::Incomplete,
                    Ok(()) => Source::Complete,
                    Err(Failed::Source(_)) => Source::Down,
                    Err(error) => return Err(error.into()),
                },
                None => Source::Down,
            };
            // An incomplete node may have sent stale values itself.
            is_checked &= !cursor.was_incomplete;
            if *source == Source::Complete {
                survey.gc_watermark = survey.gc_watermark.max(cursor.gc_watermark);
                salvaged.extend((!salvaged.contains(&node.id)).then_some(node.id));
            }
        }
        // A node may have failed, or lost data, since the survey.
        let finished = survey.finishable(view, finishable, accepted);
        let finished = finished & !(survey.orphaned(view, finished) & !orphaned);
        if !is_checked || survey.gc_watermark > checked_up_to {
            self.drop_stale(&job, &survey, finished).await?;
        }
        if finished != 0 && !survey.sources.is_empty() {
            // The record of the loss is deleted once the last partition is rebuilt.
            commit(&self.replica, Batch::new(), true).await?;
        }
        Ok(finished)
    }

    /// Drops the values of these databases that the complete home nodes have garbage-collected.
    async fn drop_stale(&self, job: &Job, survey: &Survey, databases: DatabaseMask) -> Result<(), NotRebuilt> {
        // A value's absence proves something only on a complete home node, and some databases have a smaller N.
        let (view, is_wanted) = (&job.view, job.is_wanted.clone());
        let has_witness =
            |database: &u8| survey.sources_of(view, *database).is_some_and(|all| all.contains(&Source::Complete));
        let databases = mask_of(databases_in(databases).filter(has_witness));
        if databases == 0 {
            return Ok(());
        }
        let is_wanted = Arc::new(move |key: &StorageKey| databases & (1 << key.database()) != 0 && is_wanted(key));
        let complete =
            || survey.sources.iter().filter(|(_, source)| *source == Source::Complete).map(|(home, _)| *home);
        let sources = Vec::from_iter(complete().map(|home| view.node(home)));
        // A node that has moved on to another ring may have handed the partition over.
        let may_drop = || {
            survey.sources.iter().all(|(_, source)| *source != Source::Down)
                && complete().all(|home| self.link(view, home).is_some())
        };
        let (job, gc_watermark) =
            (Job { is_wanted, ..job.clone() }, survey.gc_watermark.max(self.replica.gc_watermark()));
        let checked = drop_collected(&job, &sources, gc_watermark, &may_drop).await?;
        if let values @ 1.. = checked.dropped {
            tracing::warn!(values, "dropped old values that all other home nodes had deleted or overwritten");
        }
        if checked.unconfirmed == 0 { Ok(()) } else { Err(NotRebuilt::Unconfirmed(checked.unconfirmed)) }
    }
}

/// Serves a page of this node's copies; `None` if it cannot.
pub async fn serve(
    membership: &Membership,
    replica: Arc<Replica>,
    from: NodeId,
    request: RebuildRequest,
) -> Option<Vec<u8>> {
    let view = membership.view();
    let partitions = view.ring.partitions();
    if u32::from(request.partition) >= partitions.count() || !membership.is_in_step(&view, &from) {
        return None;
    }
    let partition = Partition(request.partition);
    let (from, to) = partitions.range(partition);
    let from = match &request.after {
        // Appending a zero byte gives the smallest key after this one.
        Some(key) => Bytes::from([key.as_bytes(), &[0]].concat()),
        None => Bytes::copy_from_slice(&from),
    };
    let is_incomplete = || replica.is_incomplete_in(ALL_DATABASES, &[partitions.run(partition)]);
    let was_incomplete = is_incomplete();
    let reader = replica.clone();
    let page =
        replica.throttle.work(Task::Transfer, move || reader.page(&from, to.as_ref().map(|to| to.as_slice()))).await;
    match page {
        Ok(Ok(page)) => {
            let body = Page { rebuilding: was_incomplete || is_incomplete(), ..page }.into_body();
            // The sending node also serves clients, so it is throttled too.
            replica.throttle.take(Task::Transfer, body.len() as u64).await;
            Some(body)
        }
        Ok(Err(error)) => {
            tracing::error!(%error, "could not read copies for a node that is rebuilding; that node will retry; check this node's disk");
            None
        }
        Err(_) => None,
    }
}
