//! Chooses the stored segments on which a new backup builds.
//!
//! A backup compares every key of the cluster with those segments, and stores whatever differs. Any choice therefore
//! gives a correct backup: it can reuse the work of an interrupted run, and leave out a damaged segment.

use super::damage::Damage;
use super::lineage::Lineage;
use super::manifest::{FORMAT, Manifest, Part, RANGES, Segment, format_time};
use super::names::{BACKUPS, DAMAGED, DATA, ID_FORMAT, UNFINISHED};
use super::repository::{ReadError, Repository};
use crate::cli::cluster::Cluster;
use crate::cli::progress::notice;
use crate::domain::key::DATABASES;
use crate::runtime::env::wall_ms;
use clap::ArgMatches;

/// The maximum number of increments per full backup, because a restore holds one segment of each in memory.
const INCREMENTS_MAX: u32 = 24;

/// Returns the manifest of a new backup with all parts unread, and whether it builds on an interrupted run.
pub fn begin(repository: &Repository, cluster: &Cluster, options: &ArgMatches) -> Result<(Manifest, bool), String> {
    let (cluster_id, is_full, started_ms) = (cluster.info("cluster_id"), options.get_flag("full"), wall_ms());
    let (id, newest_id) = (format_time(started_ms, ID_FORMAT), repository.ids(BACKUPS)?.pop());
    if let Some(newest) = newest_id.as_ref().filter(|newest| **newest >= id) {
        return Err(format!(
            "the repository has the backup {newest}, which is not older than this one; check this machine's clock"
        ));
    }
    let is_own = |manifest: &Manifest| manifest.cluster_id == cluster_id;
    let newest = unless_damaged(newest_id.as_ref().map(|id| repository.backup(id)))?.filter(is_own);
    if !options.get_flag("new-cluster") && !newest.as_ref().is_some_and(|newest| newest.is_cluster_checked) {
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
    let runs = |part: &Part| part.segments.chunk_by(|a, b| a.backup == b.backup).count();
    manifest.parts.iter().all(|part| runs(part) <= INCREMENTS_MAX as usize)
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
