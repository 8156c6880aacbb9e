//! `backup create --follow`: takes a backup, and then an increment at each interval, until it is stopped.
//!
//! An increment is a snapshot, of which only the [changed keys](super::changed_keys) are read. Whenever changes may have
//! been missed, as after a flush or the failure of a node, an ordinary backup compares all keys instead. A second thread
//! [merges](super::consolidate) the journal into a new backup, and prunes the old ones.
//!
//! # Contract
//! - It keeps no state outside the repository, so it can be killed at any time.
//! - Only the first backup, or a failure to write to the repository, ends it with an error. It outlasts any outage of the
//!   cluster, which then has an alert.

use super::changed_keys::ChangedKeys;
use super::create::{self, NODE_DOWN, PARTIAL, Plan};
use super::increment::{Increment, Run};
use super::manifest::{Settings, shown_time};
use super::moment::Moment;
use super::names::BACKUPS;
use super::part::{self, Shared};
use super::prune::{self, Retention, Surplus};
use super::repository::Repository;
use super::{consolidate, journal, settings};
use crate::cli::arguments;
use crate::cli::cluster::Cluster;
use crate::cli::progress::{Progress, Summary, notice};
use crate::dynamo::snapshot::Coverage;
use crate::runtime::background;
use crate::runtime::env::wall_ms;
use clap::ArgMatches;
use std::thread::{Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

/// A journal is merged when it has this many increments, is this old, or needs this much memory in a restore.
const JOURNAL_INCREMENTS_MAX: u32 = 3600;
const JOURNAL_AGE_MAX: Duration = Duration::from_secs(3600);
const JOURNAL_BYTES_MAX: u64 = 128 << 20;

/// The memory that a restore needs for each entry of a journal, besides its record.
const ENTRY_BYTES: u64 = 300;

/// A smaller segment is stored inside the file of its increment.
const EMBEDDED_BYTES_MAX: usize = 1 << 20;

/// How often the follower reports its progress. Every node saves each report on its disk.
const REPORT_INTERVAL: Duration = Duration::from_secs(15);

/// Reading the settings takes at most one part in this many of the time.
const SETTINGS_PARTS: u32 = 100;

/// How often an error that persists is printed.
const COMPLAINT_INTERVAL: Duration = Duration::from_secs(60);

/// The size of the journal since the last backup.
struct Growth {
    since: Instant,
    increments: u32,
    bytes: u64,
}

impl Growth {
    fn new() -> Growth {
        Growth { since: Instant::now(), increments: 0, bytes: 0 }
    }

    fn needs_merge(&self) -> bool {
        self.increments >= JOURNAL_INCREMENTS_MAX
            || self.since.elapsed() >= JOURNAL_AGE_MAX
            || self.bytes >= JOURNAL_BYTES_MAX
    }
}

struct Follower<'scope, 'env> {
    scope: &'scope Scope<'scope, 'env>,
    repository: &'env Repository,
    cluster: Cluster,
    changed: ChangedKeys,
    plan: Plan,
    interval: Duration,
    retention: Retention,
    journal: journal::Writer,
    growth: Growth,
    /// The ID and the time of the last saved moment.
    last: (String, u64),
    /// The settings of that moment, and when they are read again.
    settings: (Settings, Instant),
    /// The thread that is merging and pruning.
    upkeep: Option<ScopedJoinHandle<'scope, Result<(), String>>>,
    reported_at: Option<Instant>,
}

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (mut repository, cluster) = (Repository::open(options)?, arguments::cluster(options, "from")?);
    repository.lock()?;
    let plan = Plan::of(options);
    let error = std::thread::scope(|scope| {
        let follower = Follower {
            scope,
            repository: &repository,
            changed: ChangedKeys::new(cluster.duplicate(cluster.current)),
            cluster,
            plan,
            interval: Duration::from_millis(plan.interval_ms.expect("the subcommand has --follow")),
            retention: Retention { spares_ordinary: true, ..Retention::of(options) },
            journal: journal::Writer::default(),
            growth: Growth::new(),
            last: Default::default(),
            settings: (Settings::default(), Instant::now()),
            upkeep: None,
            reported_at: None,
        };
        follower.follow()
    });
    let remedy = if repository.is_full() { "Free some space or shorten --keep-for, and run" } else { "Run" };
    Err(format!("{error}\nThe continuous backup has stopped, and what it has saved is intact. {remedy} it again."))
}

fn prune(repository: &Repository, retention: Retention) -> Result<(), String> {
    prune::delete(repository, &Surplus::of(repository, retention)?.files)
}

impl Follower<'_, '_> {
    /// Returns the error that has ended the backup.
    fn follow(mut self) -> String {
        // This comes first, because the storage may be full.
        self.settle_repository();
        if let Err(error) = self.compare_all() {
            return error;
        }
        (self.plan.is_full, self.plan.is_new_cluster) = (false, false);
        let (mut due, mut complained_at) = (Instant::now(), None::<Instant>);
        loop {
            due = Instant::now().max(due + self.interval);
            match self.step(&mut due) {
                Ok(()) if complained_at.take().is_some() => notice("the changes are being saved again"),
                Ok(()) => {}
                Err(error) if self.repository.has_failed() => return error,
                Err(error) if complained_at.is_none_or(|at| at.elapsed() >= COMPLAINT_INTERVAL) => {
                    notice(&format!("nothing was saved since {}: {error}; retrying", shown_time(self.last.1)));
                    complained_at = Some(Instant::now());
                }
                Err(_) => {}
            }
        }
    }

    /// Saves one moment when it is due.
    fn step(&mut self, due: &mut Instant) -> Result<(), String> {
        self.changed.collect_until(*due)?;
        if self.upkeep.as_ref().is_some_and(ScopedJoinHandle::is_finished) {
            self.end_upkeep();
        }
        if !self.changed.has_gap() && self.save_increment()? {
            return self.begin_upkeep_if_due();
        }
        if !self.changed.has_gap() {
            return Err("some nodes have not reported their changes".to_owned());
        }
        notice("changes may have been missed, as after a flush or the failure of a node; comparing all keys");
        let started = Instant::now();
        self.journal.pack(self.repository)?;
        self.end_upkeep();
        self.settle_repository();
        let compared = self.compare_all();
        // While changes keep being missed, the nodes spend at most half of the time on comparisons.
        *due = Instant::now() + if self.changed.has_gap() { started.elapsed() } else { Duration::ZERO };
        compared
    }

    /// Merges the journal, so that a comparison has little to read, and prunes. A comparison needs neither to succeed.
    fn settle_repository(&mut self) {
        if self.repository.ids(BACKUPS).is_ok_and(|ids| ids.is_empty()) {
            return;
        }
        let pruned = prune(self.repository, self.retention);
        let merged = Moment::newest(self.repository).and_then(|moment| consolidate::run(self.repository, &moment));
        for error in [pruned, merged].into_iter().filter_map(Result::err) {
            notice(&format!("could not merge or prune the earlier backups: {error}"));
        }
    }

    fn compare_all(&mut self) -> Result<(), String> {
        create::new_id(wall_ms(), Some(&self.last.0))?;
        let manifest = self.changed.close_gap(|| create::take(self.repository, &mut self.cluster, self.plan))?;
        let (id, time, keys) = (&manifest.id, shown_time(manifest.time_ms()), manifest.keys());
        notice(&format!("saved the backup {id} of {time} with {keys} keys; following the changes"));
        (self.last, self.growth) = ((id.clone(), manifest.time_ms()), Growth::new());
        (self.settings.0, self.reported_at) = (manifest.settings, None);
        self.report();
        Ok(())
    }

    /// Returns false, and saves nothing, if the changes before the snapshot are not all known.
    fn save_increment(&mut self) -> Result<bool, String> {
        let id = create::new_id(wall_ms(), Some(&self.last.0))?;
        let coverage = create::take_snapshot(&mut self.cluster)??;
        let read = self.read_increment(id, coverage);
        let kept = self.cluster.release_snapshot();
        let Some((increment, bytes)) = read? else { return Ok(false) };
        kept?;
        let (last, settings) = ((increment.id.clone(), increment.moment_ms), increment.settings.clone());
        self.journal.append(self.repository, increment)?;
        self.changed.note_saved();
        settings.into_iter().for_each(|settings| self.settings.0 = settings);
        (self.last, self.growth.increments, self.growth.bytes) =
            (last, self.growth.increments + 1, self.growth.bytes + bytes);
        self.report();
        Ok(true)
    }

    /// Reads the changed keys from the snapshot that has just been taken. Also returns the memory that they need.
    fn read_increment(&mut self, id: String, coverage: Coverage) -> Result<Option<(Increment, u64)>, String> {
        let moment_ms = self.cluster.clock.upper_bound_ms().max(self.last.1);
        if !self.changed.catch_up()? {
            return Ok(None);
        }
        let progress = Progress::new("saving the changes", 0);
        let (repository, embedded_bytes_max) = (self.repository, EMBEDDED_BYTES_MAX);
        let shared = Shared { repository, id: &id, progress: &progress, embedded_bytes_max, save: &|_| Ok(()) };
        let (mut runs, mut entries) = (Vec::new(), 0);
        for (&database, keys) in &self.changed.keys {
            runs.push(Run { database, segments: part::back_up_keys(&shared, &mut self.cluster, database, keys)? });
            entries += keys.len() as u64;
        }
        self.cluster.poll()?;
        let degraded = match coverage {
            Coverage::Partial => Some(PARTIAL),
            Coverage::Full => (self.cluster.members_down() > 0).then_some(NODE_DOWN),
        };
        let increment = Increment {
            id,
            previous: self.last.0.clone(),
            moment_ms,
            degraded: degraded.map(str::to_owned),
            point_in_time: coverage == Coverage::Full,
            settings: self.changed_settings()?,
            runs,
        };
        Ok(Some((increment, progress.bytes() + entries * ENTRY_BYTES)))
    }

    /// Returns the settings if they have changed. They are read less often if there are many users or functions.
    fn changed_settings(&mut self) -> Result<Option<Settings>, String> {
        let started = Instant::now();
        if started < self.settings.1 {
            return Ok(None);
        }
        let settings = settings::read(&mut self.cluster)?;
        self.settings.1 = Instant::now() + (SETTINGS_PARTS * started.elapsed()).min(REPORT_INTERVAL);
        Ok(Some(settings).filter(|settings| *settings != self.settings.0))
    }

    /// Tells the cluster how far the backup has come, so that it can raise an alert when that stops.
    fn report(&mut self) {
        if self.reported_at.is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
            return;
        }
        self.reported_at = Some(Instant::now());
        let age_ms = self.cluster.clock.now_ms().saturating_sub(self.last.1).to_string();
        let next_ms = (self.interval + REPORT_INTERVAL).as_millis().to_string();
        let reported = self.cluster.call(0, &["DYN.BACKEDUP", &age_ms, "EVERY", &next_ms]);
        if let Err(error) = reported.and_then(|_| self.cluster.read_clock()) {
            notice(&format!("the changes are saved, but: {error}"));
        }
    }

    fn begin_upkeep_if_due(&mut self) -> Result<(), String> {
        if self.upkeep.is_some() || !self.growth.needs_merge() {
            return Ok(());
        }
        self.journal.pack(self.repository)?;
        let (repository, retention, id) = (self.repository, self.retention, self.last.0.clone());
        self.growth = Growth::new();
        self.upkeep = Some(self.scope.spawn(move || {
            background::lower_priority();
            consolidate::run(repository, &Moment::with_id(repository, &id)?)?;
            // An unreadable old backup is no reason to compare all keys.
            if let Err(error) = prune(repository, retention) {
                notice(&format!("could not prune the earlier backups: {error}"));
            }
            Ok(())
        }));
        Ok(())
    }

    /// Waits for the second thread. If it could not merge the journal, a new backup has to start the next one.
    fn end_upkeep(&mut self) {
        let ended =
            self.upkeep.take().map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        if let Some(Err(error)) = ended {
            notice(&format!("could not merge the increments: {error}; check the repository with `backup verify`"));
            self.changed.note_gap();
        }
    }
}
