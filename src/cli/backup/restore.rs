//! `restore`: loads a backup into a running cluster. The policies come first and the users last.
//!
//! It checks all files before it writes anything, and then loads everything that the damage has not affected.

use super::damage::Damage;
use super::lineage::Lineage;
use super::manifest::{Manifest, shown_time};
use super::merge::Reading;
use super::moment::Moment;
use super::repository::Repository;
use super::{dry_run, flushes, mirror, policies, settings};
use crate::cli::arguments::{self, text};
use crate::cli::cluster::Cluster;
use crate::cli::loader::unfinished::{is_restoring, set_restoring};
use crate::cli::loader::{IfDifferent, Loader, interrupted, steps};
use crate::cli::progress::{Progress, Summary, notice};
use crate::cli::selection::Selection;
use crate::cli::skipped::Skipped;
use crate::domain::key::DATABASES;
use clap::ArgMatches;
use serde_json::json;
use std::time::Instant;

pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, repository, selection) = (Instant::now(), Repository::open(options)?, arguments::selection(options)?);
    let mut moment = choose(&repository, options, &selection)?;
    moment.retain_databases(|database| selection.target(database.into()).is_some());
    let (id, manifest, mirrors) = (moment.id(), &moment.backup, options.get_flag("mirror"));
    let cluster = arguments::cluster(options, "to")?;
    if let Some(time_ms) = options.get_one::<u64>("at").filter(|at_ms| **at_ms > cluster.clock.upper_bound_ms()) {
        let (time, now) = (shown_time(*time_ms), shown_time(cluster.clock.now_ms()));
        return Err(format!(
            "{time} is in the future, because it is now {now}\nNothing was written. Check the time zone."
        ));
    }
    moment.degraded().iter().for_each(|why| notice(&format!("the backup {id} is degraded: {why}")));
    if options.get_flag("dry-run") {
        return dry_run::run(options, &repository, &moment, &selection, cluster);
    }
    let damage = Damage::find(&repository, moment.files()).map_err(|error| format!("{error}\nNothing was written."))?;
    if let Some(error) = damage.0.values().next().filter(|_| mirrors) {
        return Err(format!(
            "{error}\nNothing was written, because --mirror would delete the keys of that file. Choose another backup, or \
             restore the intact files with --replace."
        ));
    }
    damage.0.values().for_each(|error| notice(&format!("{error}; restoring the other files")));

    // Once a file has been repaired, a checkpoint must not skip the keys that were missing.
    let mut input = format!("restore {id} {} {selection:?}", manifest.cluster_id);
    input.extend(damage.0.keys().map(String::as_str).chain(mirrors.then_some("mirror")));
    let if_different = if mirrors { IfDifferent::Replace } else { IfDifferent::of(options) };
    let mut loader =
        Loader::open_in(cluster, arguments::state_dir(options), if_different, &Skipped::of(options), &input)?;
    if mirrors {
        loader.expect_differences(mirror::databases(&selection).map(|(_, target)| target));
    }
    if selection.is_everything()
        && !loader.checkpoint.was_empty
        && (is_new(&mut loader.cluster, manifest)? || is_restoring(&mut loader.cluster, id)?)
    {
        set_restoring(&mut loader.cluster, id)?;
        loader.checkpoint.record("empty", 1)?;
    }
    let overwrites = options.get_flag("settings");
    let has_settings = overwrites || loader.checkpoint.was_empty;
    let mut missing = 0;
    let mut load = || {
        if has_settings {
            policies::restore(&mut loader.cluster, &moment.settings().policies, &selection, overwrites)?;
        }
        if selection.is_everything() {
            settings::restore_functions(&mut loader, moment.settings())?;
        }
        if mirrors {
            let cluster = loader.cluster.duplicate(0);
            mirror::compare(&repository, &moment, &selection, cluster, &mut |database, _, record| {
                loader.add(database, record)
            })?;
        } else {
            missing = restore_keys(&mut loader, &repository, &moment, &selection, &damage)?;
        }
        loader.settle()?;
        if selection.is_everything()
            && damage.0.is_empty()
            && loader.is_complete()
            && let Err(error) = loader.cluster.call(0, &["DYN.RESTOREDFROM", &manifest.cluster_id])
        {
            notice(&format!("{error}; this cluster's first backup into the repository may need --new-cluster"));
        }
        if has_settings { settings::restore_users(&mut loader.cluster, moment.settings(), overwrites) } else { Ok(()) }
    };
    load().map_err(interrupted)?;
    if loader.checkpoint.was_empty {
        // The restore is complete even if its user can no longer log in.
        let _ = set_restoring(&mut loader.cluster, "");
    }

    let mut summary = loader.finish(started)?;
    (summary.fields["id"], summary.fields["settings"]) = (json!(id), json!(has_settings));
    let (time, what) = (shown_time(moment.time_ms()), if has_settings { "with" } else { "without" });
    let extent = if damage.0.is_empty() { "the" } else { "the intact files of the" };
    summary.text = format!("Restored {extent} backup {id} of {time}, {what} its policies and users.\n{}", summary.text);
    summary.fields["time"] = json!(time);
    report_shortfalls(&mut summary, &moment, &damage, missing);
    Ok(summary)
}

/// The moment that the options name, or else the newest one, unless that is probably not what the operator wants.
fn choose(repository: &Repository, options: &ArgMatches, selection: &Selection) -> Result<Moment, String> {
    if let Some(database) = selection.named_databases().find(|database| *database >= DATABASES.into()) {
        return Err(format!("a backup has no database {database}\nNothing was written. Correct --db."));
    }
    let unusable =
        |error: String| format!("{error}\nNothing was written. Choose a backup with --id, or a time with --at.");
    if let Some(id) = text(options, "id") {
        return Moment::with_id(repository, id).map_err(unusable);
    }
    if let Some(time_ms) = options.get_one("at") {
        return Moment::at(repository, *time_ms).map_err(unusable);
    }
    let id = repository.chosen(None)?.pop().unwrap_or_default();
    let newest = repository.backup(&id).map_err(|error| unusable(error.into()))?;
    if !newest.is_cluster_checked {
        Lineage::read(repository)?.check_newest().map_err(unusable)?;
    }
    flushes::check_newest(repository, &newest, selection).map_err(unusable)?;
    Moment::last_after(repository, newest).map_err(unusable)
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
fn report_shortfalls(summary: &mut Summary, moment: &Moment, damage: &Damage, missing: u64) {
    let mut losses = Vec::new();
    for part in &moment.backup.parts {
        let place = format!("In slots {} to {} of database {}", part.slots().first, part.slots().last, part.database);
        let unnamed = part.segments.iter().filter_map(|segment| damage.unnamed_loss(segment));
        losses.extend(unnamed.map(|loss| format!("{place}, {loss}.")));
    }
    for run in moment.increments.iter().flat_map(|increment| &increment.runs) {
        let unnamed = run.segments.iter().filter_map(|segment| damage.unnamed_loss(segment));
        losses.extend(unnamed.map(|loss| format!("In database {}, {loss}.", run.database)));
    }
    moment.degraded().iter().for_each(|why| summary.text += &format!("\nThe backup is degraded: {why}."));
    if !damage.0.is_empty() {
        summary.status = 1;
        summary.text += &format!("\n{} files are damaged, and {missing} keys are known to be missing.", damage.0.len());
        losses.iter().for_each(|loss| summary.text += &format!("\n{loss}"));
        summary.text += "\n`backup verify` shows which backups are intact, and --id restores one of them. Flush \
            the restored databases first, because a second restore keeps the keys that this one has written.";
    }
    summary.fields["degraded"] = json!(moment.degraded().is_some());
    summary.fields["damaged_files"] = json!(Vec::from_iter(damage.0.keys()));
    (summary.fields["missing"], summary.fields["other_losses"]) = (json!(missing), json!(losses));
}

/// Returns the number of selected keys whose values are in damaged files.
fn restore_keys(
    loader: &mut Loader,
    repository: &Repository,
    moment: &Moment,
    selection: &Selection,
    damage: &Damage,
) -> Result<u64, String> {
    let (progress, mut selected, mut missing) = (Progress::new("restoring", moment.backup.keys()), 0, 0);
    for (database, target) in mirror::databases(selection) {
        let mut entries = moment.entries(repository, database, Reading::Salvaging(damage));
        while let Some(entry) = entries.next_entry()? {
            progress.add(1, entry.record.as_deref().map_or(0, steps::bytes) as u64, 1);
            if !selection.matches(&entry.key.name) {
                continue;
            }
            selected += 1;
            match entry.record {
                Some(record) => loader.add(target, *record)?,
                None => {
                    missing += 1;
                    loader.skip(target, &entry.key.name, "its file is damaged")?;
                }
            }
        }
    }
    selection.warn_if_none(selected, "the backup");
    Ok(missing)
}
