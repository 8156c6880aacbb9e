//! `backup create`: locks the repository, has a few threads read the parts, and writes the manifest last.
//!
//! A backup builds on stored segments: it compares every key of the cluster with them, and stores whatever differs. Any
//! choice of segments therefore gives a correct backup. It can reuse the work of an interrupted run, and leave out a
//! damaged segment.

use super::damage::Damage;
use super::lineage::Lineage;
use super::manifest::{FORMAT, Manifest, Part, RANGES, Segment, format_time};
use super::names::{BACKUPS, DAMAGED, DATA, ID_FORMAT, UNFINISHED};
use super::part::{self, Shared};
use super::prune::{self, Retention, Surplus};
use super::repository::{ReadError, Repository};
use super::{policies, settings};
use crate::cli::arguments;
use crate::cli::cluster::Cluster;
use crate::cli::progress::{Progress, Summary, notice, seconds};
use crate::domain::key::DATABASES;
use crate::dynamo::snapshot::Coverage;
use crate::runtime::background;
use crate::runtime::env::wall_ms;
use clap::ArgMatches;
use indicatif::HumanBytes;
use parking_lot::Mutex;
use serde_json::json;
use std::time::{Duration, Instant};

/// The number of parts that are read concurrently.
const THREADS: usize = 4;

/// The maximum number of times that one backup rereads databases that were flushed or swapped.
const ROUNDS_MAX: usize = 10;

/// The shortest time between two saves of the progress file.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// Why a backup is degraded if it was taken from the regions that have survived.
pub(super) const PARTIAL: &str = "a region or several of its nodes were missing, so in every database, including exact ones, it \
    lacks the writes that only those nodes have, and may hold their last transactions in part";

/// Why a moment of a continuous backup is degraded. It does not wait for a node that is down.
pub(super) const NODE_DOWN: &str =
    "it may miss writes that are on fewer than a majority of their home nodes, because a node was down";

/// The kind of backup that the operator has asked for.
#[derive(Clone, Copy)]
pub(super) struct Plan {
    pub is_full: bool,
    pub is_new_cluster: bool,
    /// The interval of a continuous backup.
    pub interval_ms: Option<u64>,
}

impl Plan {
    pub fn of(options: &ArgMatches) -> Plan {
        let interval_ms = options.get_one::<u32>("follow").map(|seconds| u64::from(*seconds) * 1000);
        Plan { is_full: options.get_flag("full"), is_new_cluster: options.get_flag("new-cluster"), interval_ms }
    }
}

/// Takes a backup in a locked repository.
pub(super) fn take(repository: &Repository, cluster: &mut Cluster, plan: Plan) -> Result<Manifest, String> {
    let (mut manifest, _) = begin(repository, cluster, plan)?;
    complete(repository, cluster, &mut manifest)?;
    repository.delete_progress_files()?;
    Ok(manifest)
}

/// The ID for a backup or increment that starts at this time, and must follow the `newest` one.
pub(super) fn new_id(started_ms: u64, newest: Option<&str>) -> Result<String, String> {
    let id = format_time(started_ms, ID_FORMAT);
    match newest.filter(|newest| *newest >= id.as_str()) {
        Some(newest) => Err(format!(
            "the repository has the backup {newest}, which is not older than this one; check this machine's clock"
        )),
        None => Ok(id),
    }
}

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, mut repository, mut cluster) =
        (Instant::now(), Repository::open(options)?, arguments::cluster(options, "from")?);
    let mut pruned = Vec::new();
    let result = attempt_until_it_fits(&mut repository, &mut cluster, options, &mut pruned);
    let losses =
        (!pruned.is_empty()).then(|| format!("These backups were deleted to make room: {}.", pruned.join(", ")));
    let (manifest, is_resumed) = result.map_err(|error| {
        let earlier = losses.as_deref().unwrap_or("The earlier ones are unchanged.");
        format!("{error}\nThe backup is not complete. {earlier}")
    })?;
    let age_ms = wall_ms().saturating_sub(manifest.started_ms).to_string();
    if let Err(error) = repository.delete_progress_files().and(cluster.call(0, &["DYN.BACKEDUP", &age_ms])) {
        notice(&format!("the backup is complete, but: {error}"));
    }
    let sum = |figure: fn(&Segment) -> u64| manifest.own_segments().map(figure).sum::<u64>();
    let (written, deleted, bytes) = (sum(|segment| segment.keys), sum(|segment| segment.deleted), sum(Segment::bytes));
    let (id, kind, keys, seconds) = (&manifest.id, manifest.kind(), manifest.keys(), seconds(started));
    let mut text = format!(
        "The {kind} backup {id} has {keys} keys. It stored {written} keys and {deleted} deletions, {}, in {seconds} s.",
        HumanBytes(bytes)
    );
    manifest.degraded.iter().for_each(|why| text += &format!("\nIt is degraded: {why}."));
    losses.iter().for_each(|losses| text += &format!("\n{losses}"));
    let fields = json!({
        "id": id, "kind": kind, "resumed": is_resumed, "degraded": manifest.degraded.is_some(), "keys": keys,
        "keys_written": written, "keys_deleted": deleted, "bytes_written": bytes, "seconds": seconds,
        "degraded_reason": manifest.degraded, "point_in_time": manifest.point_in_time, "pruned": pruned,
    });
    Ok(Summary { text, fields, status: if manifest.degraded.is_some() { 3 } else { 0 } })
}

/// The result of trying to take a backup.
enum Attempt {
    /// The manifest, and whether the backup has reused the files of an interrupted one.
    Complete(Box<Manifest>, bool),
    /// The error of a full storage, and the space that the attempt had filled before it was discarded.
    Full(String, u64),
}

/// Takes a backup. With `--keep-if-full`, it makes room in a full storage, and adds the IDs of the backups that this
/// costs to `pruned`.
fn attempt_until_it_fits(
    repository: &mut Repository,
    cluster: &mut Cluster,
    options: &ArgMatches,
    pruned: &mut Vec<String>,
) -> Result<(Manifest, bool), String> {
    // The data may grow after it was measured, so this can repeat. Each round deletes some old files or fails.
    loop {
        let (error, filled) = match attempt(repository, cluster, options)? {
            Attempt::Complete(manifest, is_resumed) => return Ok((*manifest, is_resumed)),
            Attempt::Full(error, filled) => (error, filled),
        };
        let remedy = "Free some space, and run the same command again.";
        let Some(&kept) = options.get_one::<u32>("keep-if-full") else {
            return Err(format!("{error}\n{remedy} `backup prune` deletes old backups."));
        };
        notice(&format!("{error}; measuring how much space the backup needs"));
        missing_bytes(repository, cluster, options, filled)
            .and_then(|missing| make_room(repository, missing, kept, pruned))
            .map_err(|why| format!("{error}\n{why}\n{remedy}"))?;
    }
}

fn attempt(repository: &mut Repository, cluster: &mut Cluster, options: &ArgMatches) -> Result<Attempt, String> {
    match repository.lock() {
        Err(error) if repository.is_full() => return Ok(Attempt::Full(error, 0)),
        locked => locked?,
    }
    let (mut manifest, is_resumed) = begin(repository, cluster, Plan::of(options))?;
    match complete(repository, cluster, &mut manifest) {
        Ok(()) => Ok(Attempt::Complete(Box::new(manifest), is_resumed)),
        Err(error) if repository.is_full() => {
            // Keeping the files would leave the storage full for every program that uses it.
            let discarded = prune::written_by(repository, &manifest)
                .and_then(|files| prune::delete(repository, &files).map(|()| repository.space_of(&files)));
            let filled = discarded.map_err(|why| format!("{error}\n{why}"))?;
            Ok(Attempt::Full(error, filled))
        }
        Err(error) => Err(format!("{error}\nRun the same command again to continue.")),
    }
}

/// Measures a backup without storing it, and returns how much more space it needs. `filled` bytes are known to fit.
fn missing_bytes(
    repository: &Repository,
    cluster: &mut Cluster,
    options: &ArgMatches,
    filled: u64,
) -> Result<u64, String> {
    let dry_run = repository.dry_run();
    let (mut manifest, _) = begin(&dry_run, cluster, Plan::of(options))?;
    complete(&dry_run, cluster, &mut manifest)?;
    let needed = repository.space_of(&prune::written_by(&dry_run, &manifest)?);
    // If the disk reports enough space, the backup has hit a quota.
    let free = repository.free_bytes().filter(|free| *free < needed).unwrap_or(filled);
    Ok(needed.saturating_sub(free).max(1))
}

/// Deletes just enough old backups to free `missing` bytes, or none if that would leave fewer than `kept`.
fn make_room(repository: &mut Repository, missing: u64, kept: u32, pruned: &mut Vec<String>) -> Result<(), String> {
    let mut surplus = Surplus::beyond(repository, Retention::newest(kept))?;
    let available = repository.space_of(&surplus.files);
    if available < missing {
        return Err(format!(
            "The backup needs {} more, but deleting all but the newest {kept} backups would free only {}.",
            HumanBytes(missing),
            HumanBytes(available)
        ));
    }
    surplus.reduce_to(repository, missing)?;
    surplus.backups.iter().for_each(|id| notice(&format!("deleting the backup {id} to make room")));
    pruned.extend(surplus.backups);
    prune::delete(repository, &surplus.files)
}

/// The maximum number of increments per full backup, because a restore holds one segment of each in memory.
const INCREMENTS_MAX: u32 = 24;

/// Returns the manifest of a new backup with all parts unread, and whether it builds on an interrupted run.
fn begin(repository: &Repository, cluster: &Cluster, plan: Plan) -> Result<(Manifest, bool), String> {
    let (cluster_id, is_full, started_ms) = (cluster.info("cluster_id"), plan.is_full, wall_ms());
    let newest_id = repository.ids(BACKUPS)?.pop();
    let id = new_id(started_ms, newest_id.as_deref())?;
    let is_own = |manifest: &Manifest| manifest.cluster_id == cluster_id;
    let newest = unless_damaged(newest_id.as_ref().map(|id| repository.backup(id)))?.filter(is_own);
    if !plan.is_new_cluster && !newest.as_ref().is_some_and(|newest| newest.is_cluster_checked) {
        Lineage::read(repository)?.admit(cluster_id, cluster.info("restored_from"))?;
    }
    let unfinished = repository.ids(UNFINISHED)?.pop().filter(|other| Some(other) > newest_id.as_ref() && *other < id);
    let interrupted = unless_damaged(unfinished.map(|id| repository.manifest(UNFINISHED, &id)))?
        .filter(|run| is_own(run) && has_few_runs(run) && (!is_full || run.base == run.id));
    let is_resumed = interrupted.is_some();
    let mut earlier = interrupted.or(newest.filter(|newest| !is_full && takes_increment(newest))).unwrap_or_default();
    drop_damaged(repository, &mut earlier)?;

    let mut manifest = Manifest {
        format: FORMAT,
        base: id.clone(),
        parts: unread_parts(&earlier, &id),
        id,
        cluster_name: cluster.info("cluster_name").to_owned(),
        cluster_id: cluster_id.to_owned(),
        is_cluster_checked: true,
        started_ms,
        interval_ms: plan.interval_ms,
        ..Manifest::default()
    };
    if is_resumed {
        notice(&format!("reusing the files of the interrupted backup {}", earlier.id));
        manifest.interrupted = earlier.own_segments().map(|segment| segment.backup.clone()).collect();
    }
    if manifest.segments().any(|segment| !manifest.owns(&segment.backup)) {
        (manifest.base, manifest.increments) = (earlier.base, earlier.increments + u32::from(!is_resumed));
    }
    Ok((manifest, is_resumed))
}

fn unless_damaged(read: Option<Result<Manifest, ReadError>>) -> Result<Option<Manifest>, String> {
    if let Some(Err(ReadError::Damaged(error))) = &read {
        notice(&format!("{error}; not building on that backup"));
        return Ok(None);
    }
    Ok(read.transpose()?)
}

/// Whether every part can take another run. Interrupted backups add runs, as increments do.
fn has_few_runs(manifest: &Manifest) -> bool {
    manifest.parts.iter().all(|part| part.runs().count() <= INCREMENTS_MAX as usize)
}

/// Whether the next backup can be an increment of `previous`. The existing increments must be few, and their total size
/// must be less than half that of the full backup.
fn takes_increment(previous: &Manifest) -> bool {
    let (base, later): (Vec<_>, _) = previous.segments().partition(|segment| segment.backup <= previous.base);
    let bytes = |segments: Vec<&Segment>| segments.into_iter().map(Segment::bytes).sum::<u64>();
    previous.increments < INCREMENTS_MAX && has_few_runs(previous) && 2 * bytes(later) < bytes(base)
}

/// Removes the segments that `backup verify` has marked, and those whose damage is detectable without reading their
/// data.
fn drop_damaged(repository: &Repository, manifest: &mut Manifest) -> Result<(), String> {
    let (data, marks) = (repository.list(DATA)?, repository.list(DAMAGED)?);
    let indexes = Damage::find(repository, manifest.segments().map(Segment::index))?;
    let is_damaged = |segment: &mut Segment| {
        marks.contains_key(&segment.damage_mark())
            || indexes.includes(&segment.index())
            || segment.data_files().any(|file| data.get(&file.name).is_none_or(|stored| stored.bytes != file.bytes))
    };
    let count: usize = manifest.parts.iter_mut().map(|part| part.segments.extract_if(.., is_damaged).count()).sum();
    if count > 0 {
        notice(&format!("{count} segments of the backup {} are damaged; saving their keys again", manifest.id));
    }
    Ok(())
}

fn unread_parts(earlier: &Manifest, id: &str) -> Vec<Part> {
    let part = |database, range| {
        let found = earlier.parts.iter().find(|part| (part.database, part.range) == (database, range));
        let mut part = found.cloned().unwrap_or(Part { database, range, ..Part::default() });
        part.restart(id);
        part
    };
    (0..DATABASES).flat_map(|database| (0..RANGES).map(move |range| part(database, range))).collect()
}

fn complete(repository: &Repository, cluster: &mut Cluster, manifest: &mut Manifest) -> Result<(), String> {
    repository.save(UNFINISHED, manifest)?;
    capture(repository, cluster, manifest)?;
    manifest.generations = manifest.parts.iter().filter_map(|part| part.generation.clone()).collect();
    // Increments may add keys to an empty database, and the merged backup then needs its generation.
    let is_followed = manifest.interval_ms.is_some();
    manifest.parts.retain(|part| !part.segments.is_empty() || (is_followed && part.range == 0));
    manifest.finished_ms = wall_ms();
    repository.publish(manifest)
}

/// Waits until all writes are on their home nodes, or degrades the backup.
fn wait_for_replicas(cluster: &mut Cluster, manifest: &mut Manifest) -> Result<(), String> {
    if manifest.interval_ms.is_some() {
        // The next increments add the copies that arrive late.
        cluster.poll()?;
        manifest.degraded = (cluster.members_down() > 0).then(|| NODE_DOWN.to_owned());
        return Ok(());
    }
    if cluster.members_down() > 0 {
        notice(&format!("a node is down; waiting up to {} s for it", cluster.timeout.as_secs()));
    }
    if let Err(why) = cluster.wait_until_stable(cluster.timeout)? {
        manifest.degrade(&format!(
            "it may miss writes that are on fewer than a majority of their home nodes, because {why}"
        ));
    }
    Ok(())
}

/// Reads the cluster's settings and keys into the backup.
fn capture(repository: &Repository, cluster: &mut Cluster, manifest: &mut Manifest) -> Result<(), String> {
    wait_for_replicas(cluster, manifest)?;
    let taken = take_snapshot(cluster)?;
    manifest.moment_ms = Some(cluster.clock.upper_bound_ms());
    let is_partial = taken == Ok(Coverage::Partial);
    if is_partial {
        manifest.degrade(PARTIAL);
    }
    let read = settings::read(cluster).and_then(|settings| {
        manifest.settings = settings;
        let progress = Progress::new("backing up", cluster.estimated_key_count()?);
        read_parts(repository, cluster, manifest, &progress).map(|()| progress)
    });
    let kept = cluster.release_snapshot();
    let progress = read?;
    let Err(why) = taken.and(kept) else {
        manifest.point_in_time = !is_partial;
        return Ok(());
    };
    manifest.degrade(&format!("its keys are not from one point in time: {why}"));
    reread_replaced_databases(repository, cluster, manifest, &progress)?;
    manifest.moment_ms = Some(cluster.clock.upper_bound_ms());
    Ok(())
}

/// Takes a snapshot, if necessary only of the regions that have survived. The inner error says why there is none.
pub(super) fn take_snapshot(cluster: &mut Cluster) -> Result<Result<Coverage, String>, String> {
    let Err(why) = cluster.take_snapshot(Coverage::Full)? else { return Ok(Ok(Coverage::Full)) };
    cluster.poll()?;
    let may_lack_region = cluster.members_down() > 0 && policies::has_regions(&policies::read(cluster, 0)?);
    let is_taken = may_lack_region && cluster.take_snapshot(Coverage::Partial)?.is_ok();
    Ok(if is_taken { Ok(Coverage::Partial) } else { Err(why) })
}

/// Rereads the databases that were flushed or swapped during a backup without a snapshot.
fn reread_replaced_databases(
    repository: &Repository,
    cluster: &mut Cluster,
    manifest: &mut Manifest,
    progress: &Progress,
) -> Result<(), String> {
    for _ in 0..ROUNDS_MAX {
        // A flush or a swap would leave a mixture of two databases.
        let generations = cluster.generations()?;
        let stale = manifest
            .parts
            .iter_mut()
            .filter(|part| part.generation.as_ref() != generations.get(usize::from(part.database)));
        if stale.map(|part| part.restart(&manifest.id)).count() == 0 {
            return Ok(());
        }
        notice("a database was flushed or swapped; reading it again");
        read_parts(repository, cluster, manifest, progress)?;
    }
    Err(format!("databases were flushed or swapped {ROUNDS_MAX} times during the backup"))
}

/// The mutable state that the threads share.
struct State<'a> {
    manifest: &'a mut Manifest,
    unread: Vec<Part>,
    save_due: Instant,
    result: Result<(), String>,
}

fn read_parts(
    repository: &Repository,
    cluster: &Cluster,
    manifest: &mut Manifest,
    progress: &Progress,
) -> Result<(), String> {
    let (id, unread) =
        (manifest.id.clone(), manifest.parts.iter().rev().filter(|part| part.unread.is_some()).cloned().collect());
    let state = Mutex::new(State { manifest, unread, save_due: Instant::now() + SAVE_INTERVAL, result: Ok(()) });
    let save = |part: &Part| {
        let mut state = state.lock();
        state
            .manifest
            .parts
            .iter_mut()
            .filter(|old| (old.database, old.range) == (part.database, part.range))
            .for_each(|old| old.clone_from(part));
        let started = Instant::now();
        if started >= state.save_due {
            repository.save(UNFINISHED, state.manifest)?;
            // A large backup has a large progress file, so limit the share of time spent on saving it.
            state.save_due = Instant::now() + SAVE_INTERVAL.max(20 * started.elapsed());
        }
        state.result.clone()
    };
    let (shared, state_ref) = (Shared { repository, id: &id, progress, embedded_bytes_max: 0, save: &save }, &state);
    std::thread::scope(|scope| {
        for number in 0..THREADS {
            let (mut cluster, shared) = (cluster.duplicate(number), &shared);
            scope.spawn(move || {
                // A node may run on the same machine.
                background::lower_priority();
                let next = || state_ref.lock().unread.pop();
                if let Err(error) =
                    std::iter::from_fn(next).try_for_each(|part| part::back_up(shared, &mut cluster, part))
                {
                    let mut state = state_ref.lock();
                    state.unread.clear();
                    state.result = state.result.clone().and(Err(error));
                }
            });
        }
    });
    let State { manifest, result, .. } = state.into_inner();
    // The first error is the one to report.
    result.inspect_err(|_| drop(repository.save(UNFINISHED, manifest)))
}
