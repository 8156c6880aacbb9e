//! `backup create`: starts or continues a backup, has a few threads read its parts, and writes the manifest last.

use super::manifest::{FORMAT, Manifest, Part, RANGES, Segment, format_time};
use super::part::{self, Shared};
use super::repository::{BACKUPS, DATA, DAY_MS, Repository, UNFINISHED};
use super::settings;
use crate::cli::arguments;
use crate::cli::cluster::Cluster;
use crate::cli::progress::{Progress, Summary, notice, seconds};
use crate::domain::key::DATABASES;
use crate::runtime::env::wall_ms;
use clap::ArgMatches;
use indicatif::HumanBytes;
use parking_lot::Mutex;
use serde_json::json;
use std::time::{Duration, Instant};

/// The number of parts that are read concurrently.
const THREADS: usize = 4;

/// The maximum number of increments per full backup, because a restore holds one segment of each in memory.
const INCREMENTS_MAX: u32 = 24;

/// How often the databases may be flushed or swapped during one backup.
const ROUNDS_MAX: usize = 10;

/// The shortest time between two saves of the progress file.
const SAVE_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the subcommand.
pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, repository, mut cluster) =
        (Instant::now(), Repository::open(options)?, arguments::cluster(options, "from")?);
    let (mut manifest, is_resumed) = begin(&repository, &mut cluster, options.get_flag("full"))?;
    complete(&repository, &mut cluster, &mut manifest)
        .map_err(|error| format!("{error}\nThe backup is not complete, and the earlier ones are unchanged. Run the same command again to continue."))?;
    let age_ms = wall_ms().saturating_sub(manifest.started_ms).to_string();
    if let Err(error) = repository
        .delete(&format!("{UNFINISHED}/{}.toml", manifest.id))
        .and(cluster.call(0, &["DYN.BACKEDUP", &age_ms]))
    {
        notice(&format!("the backup is complete, but: {error}"));
    }
    let sum = |figure: fn(&Segment) -> u64| manifest.segments_of(&manifest.id).map(figure).sum::<u64>();
    let (written, deleted, bytes) = (sum(|segment| segment.keys), sum(|segment| segment.deleted), sum(Segment::bytes));
    let (id, kind, keys, seconds) = (&manifest.id, manifest.kind(), manifest.keys(), seconds(started));
    let mut text = format!(
        "The {kind} backup {id} has {keys} keys. It stored {written} keys and {deleted} deletions, {}, in {seconds} s.",
        HumanBytes(bytes)
    );
    manifest.degraded.iter().for_each(|why| text += &format!("\nIt is degraded: {why}."));
    let fields = json!({
        "id": id, "kind": kind, "resumed": is_resumed, "degraded": manifest.degraded.is_some(), "keys": keys,
        "keys_written": written, "keys_deleted": deleted, "bytes_written": bytes, "seconds": seconds,
    });
    Ok(Summary { text, fields, status: if manifest.degraded.is_some() { 3 } else { 0 } })
}

/// The backup to work on, and whether an earlier run has started it.
fn begin(repository: &Repository, cluster: &mut Cluster, is_full: bool) -> Result<(Manifest, bool), String> {
    let (newest, unfinished, data) =
        (repository.ids(BACKUPS)?.pop(), repository.ids(UNFINISHED)?.pop(), repository.list(DATA)?);
    let started_ms = wall_ms();
    if cluster.members_down() > 0 {
        notice(&format!("a node is down; waiting up to {} s for it", cluster.timeout.as_secs()));
    }
    let degraded = cluster.wait_until_stable(cluster.timeout)?.err();
    degraded.iter().for_each(|why| notice(&format!("the backup will be degraded: {why}")));
    let cluster_id = cluster.info("cluster_id").to_owned();
    let usable = |folder, id: &String| {
        let manifest = repository
            .manifest(folder, id)
            .and_then(|manifest| repository.check_files(&manifest, &data).map(|()| manifest));
        let manifest = manifest.inspect_err(|error| notice(&format!("not building on the backup {id}: {error}")));
        manifest.ok().filter(|manifest| manifest.cluster_id == cluster_id)
    };
    let can_continue = |manifest: &Manifest| {
        started_ms < manifest.started_ms + DAY_MS
            && (manifest.degraded.is_none() || degraded.is_some())
            && (!is_full || manifest.base == manifest.id)
    };
    if let Some(manifest) =
        unfinished.filter(|id| Some(id) > newest.as_ref()).and_then(|id| usable(UNFINISHED, &id)).filter(can_continue)
    {
        notice(&format!("continuing the backup {}", manifest.id));
        return Ok((manifest, true));
    }
    let id = format_time(started_ms, "%Y%m%d-%H%M%S-%3f");
    if let Some(newest) = newest.as_ref().filter(|newest| **newest >= id) {
        return Err(format!(
            "the repository has the backup {newest}, which is not older than this one; check this machine's clock"
        ));
    }
    let previous = newest.filter(|_| !is_full).and_then(|id| usable(BACKUPS, &id)).filter(takes_increment);
    let earlier = |database, range| {
        previous
            .iter()
            .flat_map(|previous| &previous.parts)
            .find(|part| (part.database, part.range) == (database, range))
    };
    let mut parts: Vec<Part> = (0..DATABASES)
        .flat_map(|database| (0..RANGES).map(move |range| (database, range)))
        .map(|(database, range)| {
            earlier(database, range).cloned().unwrap_or(Part { database, range, ..Part::default() })
        })
        .collect();
    parts.iter_mut().for_each(|part| part.restart(&id));
    let (base, increments) = previous.map_or((id.clone(), 0), |previous| (previous.base, previous.increments + 1));
    let (cluster_name, settings) = (cluster.info("cluster_name").to_owned(), settings::read(cluster)?);
    Ok((
        Manifest {
            format: FORMAT,
            id,
            base,
            increments,
            cluster_name,
            cluster_id,
            started_ms,
            finished_ms: 0,
            degraded,
            settings,
            parts,
        },
        false,
    ))
}

/// Whether the increments of a backup are still few, and smaller than half its base.
fn takes_increment(previous: &Manifest) -> bool {
    let base_bytes: u64 = previous.segments_of(&previous.base).map(Segment::bytes).sum();
    previous.increments < INCREMENTS_MAX
        && 2 * (previous.segments().map(Segment::bytes).sum::<u64>() - base_bytes) < base_bytes
}

fn complete(repository: &Repository, cluster: &mut Cluster, manifest: &mut Manifest) -> Result<(), String> {
    repository.save(UNFINISHED, manifest)?;
    let progress = Progress::new("backing up", cluster.key_count()?.saturating_sub(manifest.keys()));
    for _ in 0..ROUNDS_MAX {
        // The first error is the one to report.
        read_parts(repository, cluster, manifest, &progress)
            .inspect_err(|_| drop(repository.save(UNFINISHED, manifest)))?;
        // A flush or a swap would leave a mixture of two databases.
        let generations = cluster.generations()?;
        let stale = manifest
            .parts
            .iter_mut()
            .filter(|part| part.generation.as_ref() != generations.get(usize::from(part.database)));
        if stale.map(|part| part.restart(&manifest.id)).count() == 0 {
            manifest.parts.retain(|part| !part.segments.is_empty());
            manifest.finished_ms = wall_ms();
            repository.check_files(manifest, &repository.list(DATA)?)?;
            return repository.save(BACKUPS, manifest);
        }
        notice("a database was flushed or swapped; reading it again");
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
    let (shared, state_ref) = (Shared { repository, id: &id, progress, save: &save }, &state);
    std::thread::scope(|scope| {
        for number in 0..THREADS {
            let (mut cluster, shared) = (cluster.duplicate(number), &shared);
            scope.spawn(move || {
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
    state.into_inner().result
}
