//! `restore`: loads a backup into a running cluster. The policies come first and the users last.
//!
//! It checks all files before it writes anything, and then loads everything that the damage has not affected.

use super::damage::Damage;
use super::lineage::Lineage;
use super::manifest::{Manifest, Part};
use super::merge::Merge;
use super::repository::Repository;
use super::{flushes, policies, settings};
use crate::cli::arguments::{self, text};
use crate::cli::cluster::Cluster;
use crate::cli::loader::unfinished::{is_restoring, set_restoring};
use crate::cli::loader::{Loader, interrupted, steps};
use crate::cli::progress::{Progress, Summary, notice};
use crate::cli::selection::Selection;
use clap::ArgMatches;
use serde_json::json;
use std::time::Instant;

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, repository, selection) = (Instant::now(), Repository::open(options)?, arguments::selection(options)?);
    let id = repository.chosen(text(options, "id"))?.pop().unwrap_or_default();
    let unusable = |error: String| format!("{error}\nNothing was written. Choose a backup with --id.");
    let mut manifest = repository.backup(&id).map_err(|error| unusable(error.into()))?;
    if text(options, "id").is_none() {
        if !manifest.is_cluster_checked {
            Lineage::read(&repository)?.check_newest().map_err(unusable)?;
        }
        flushes::check_newest(&repository, &manifest, &selection).map_err(unusable)?;
    }
    manifest.parts.retain(|part| selection.target(part.database.into()).is_some());
    let cluster = arguments::cluster(options, "to")?;
    let damage =
        Damage::find(&repository, manifest.files()).map_err(|error| format!("{error}\nNothing was written."))?;
    damage.0.values().for_each(|error| notice(&format!("{error}; restoring the other files")));
    manifest.degraded.iter().for_each(|why| notice(&format!("the backup {id} is degraded: {why}")));

    // Once a file has been repaired, a checkpoint must not skip the keys that were missing.
    let mut input = format!("restore {id} {} {selection:?}", manifest.cluster_id);
    input.extend(damage.0.keys().map(String::as_str));
    let mut loader = Loader::open(cluster, options, &input)?;
    if selection.is_everything()
        && !loader.checkpoint.was_empty
        && (is_new(&mut loader.cluster, &manifest)? || is_restoring(&mut loader.cluster, &id)?)
    {
        set_restoring(&mut loader.cluster, &id)?;
        loader.checkpoint.record("empty", 1)?;
    }
    let overwrites = options.get_flag("settings");
    let has_settings = overwrites || loader.checkpoint.was_empty;
    let mut missing = 0;
    let mut load = || {
        if has_settings {
            policies::restore(&mut loader.cluster, &manifest.settings.policies, &selection, overwrites)?;
        }
        if selection.is_everything() {
            settings::restore_functions(&mut loader, &manifest.settings)?;
        }
        missing = restore_keys(&mut loader, &repository, &manifest, &selection, &damage)?;
        if selection.is_everything()
            && damage.0.is_empty()
            && loader.is_complete()
            && let Err(error) = loader.cluster.call(0, &["DYN.RESTOREDFROM", &manifest.cluster_id])
        {
            notice(&format!("{error}; this cluster's first backup into the repository may need --new-cluster"));
        }
        if has_settings { settings::restore_users(&mut loader.cluster, &manifest.settings, overwrites) } else { Ok(()) }
    };
    load().map_err(interrupted)?;
    if loader.checkpoint.was_empty {
        // The restore is complete even if its user can no longer log in.
        let _ = set_restoring(&mut loader.cluster, "");
    }

    let mut summary = loader.finish(started)?;
    (summary.fields["id"], summary.fields["settings"]) = (json!(id), json!(has_settings));
    let what = if has_settings { "with" } else { "without" };
    let extent = if damage.0.is_empty() { "the" } else { "the intact files of the" };
    summary.text = format!("Restored {extent} backup {id}, {what} its policies and users.\n{}", summary.text);
    report_shortfalls(&mut summary, &manifest, &damage, missing);
    Ok(summary)
}

/// Whether the cluster is an unused replacement, which gets the backup's settings unasked. An empty cluster may instead
/// have been flushed, and the settings would then undo later changes, such as the deletion of a user.
fn is_new(cluster: &mut Cluster, manifest: &Manifest) -> Result<bool, String> {
    let has_history = cluster.info("cluster_id") == manifest.cluster_id
        || !cluster.info("restored_from").is_empty()
        || cluster.info("last_backup_age_s") != "-1";
    Ok(!has_history && cluster.key_count()? == 0)
}

/// Adds to the summary whether the backup was degraded, and which data was lost to damaged files.
fn report_shortfalls(summary: &mut Summary, manifest: &Manifest, damage: &Damage, missing: u64) {
    let mut losses = Vec::new();
    for part in &manifest.parts {
        let place = format!("In slots {} to {} of database {}", part.slots().first, part.slots().last, part.database);
        let unnamed = part.segments.iter().filter_map(|segment| damage.unnamed_loss(segment));
        losses.extend(unnamed.map(|loss| format!("{place}, {loss}.")));
    }
    manifest.degraded.iter().for_each(|why| summary.text += &format!("\nThe backup is degraded: {why}."));
    if !damage.0.is_empty() {
        summary.status = 1;
        summary.text += &format!("\n{} files are damaged, and {missing} keys are known to be missing.", damage.0.len());
        losses.iter().for_each(|loss| summary.text += &format!("\n{loss}"));
        summary.text += "\n`backup verify` shows which backups are intact, and --id restores one of them. Flush \
            the restored databases first, because a second restore keeps the keys that this one has written.";
    }
    summary.fields["degraded"] = json!(manifest.degraded.is_some());
    summary.fields["damaged_files"] = json!(Vec::from_iter(damage.0.keys()));
    (summary.fields["missing"], summary.fields["other_losses"]) = (json!(missing), json!(losses));
}

/// Returns the number of selected keys whose values are in damaged files.
fn restore_keys(
    loader: &mut Loader,
    repository: &Repository,
    manifest: &Manifest,
    selection: &Selection,
    damage: &Damage,
) -> Result<u64, String> {
    let (progress, mut selected, mut missing) = (Progress::new("restoring", manifest.keys()), 0, 0);
    for Part { database, segments, .. } in &manifest.parts {
        let Some(target) = selection.target((*database).into()) else { continue };
        let mut entries = Merge::salvaging(repository, segments, damage);
        while let Some(entry) = entries.next_entry()? {
            progress.add(1, entry.record.as_ref().map_or(0, steps::bytes) as u64, 1);
            if !selection.matches(&entry.key.name) {
                continue;
            }
            selected += 1;
            match entry.record {
                Some(record) => loader.add(target as u8, record)?,
                None => {
                    missing += 1;
                    loader.skip(target as u8, &entry.key.name, "its file is damaged")?;
                }
            }
        }
    }
    selection.warn_if_none(selected, "the backup");
    loader.settle().map(|()| missing)
}
