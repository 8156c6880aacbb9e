//! `restore`: loads a backup into a running cluster. The policies come first and the users last.

use super::manifest::{Manifest, Part};
use super::merge::Merge;
use super::repository::{BACKUPS, DATA, Repository};
use super::settings;
use crate::cli::arguments::{self, text};
use crate::cli::loader::unfinished::{is_restoring, set_restoring};
use crate::cli::loader::{Loader, interrupted, steps};
use crate::cli::progress::{Progress, Summary, notice};
use crate::cli::selection::Selection;
use clap::ArgMatches;
use serde_json::json;
use std::time::Instant;

/// Runs the subcommand.
pub fn run(options: &ArgMatches) -> Result<Summary, String> {
    let (started, repository, selection) = (Instant::now(), Repository::open(options)?, arguments::selection(options)?);
    let id = repository.chosen(text(options, "id"))?.pop().unwrap_or_default();
    let unusable = |error| format!("{error}\nNothing was written. Choose another backup with --id.");
    let mut manifest = repository.manifest(BACKUPS, &id).map_err(unusable)?;
    manifest.parts.retain(|part| selection.target(part.database.into()).is_some());
    repository.check_files(&manifest, &repository.list(DATA)?).map_err(unusable)?;
    manifest.degraded.iter().for_each(|why| notice(&format!("the backup {id} is degraded: {why}")));

    let input = format!("restore {id} {} {selection:?}", manifest.cluster_id);
    let mut loader = Loader::open(arguments::cluster(options, "to")?, options, &input)?;
    if selection.is_everything()
        && !loader.checkpoint.was_empty
        && (loader.cluster.key_count()? == 0 || is_restoring(&mut loader.cluster, &id)?)
    {
        set_restoring(&mut loader.cluster, &id)?;
        loader.checkpoint.record("empty", 1)?;
    }
    let overwrites = options.get_flag("settings");
    let has_settings = overwrites || loader.checkpoint.was_empty;
    let mut load = || {
        if has_settings {
            settings::restore_policies(&mut loader, &manifest.settings, &selection)?;
        }
        if selection.is_everything() {
            settings::restore_functions(&mut loader, &manifest.settings)?;
        }
        restore_keys(&mut loader, &repository, &manifest, &selection)?;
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
    summary.text = format!("Restored the backup {id}, {what} its policies and users.\n{}", summary.text);
    Ok(summary)
}

fn restore_keys(
    loader: &mut Loader,
    repository: &Repository,
    manifest: &Manifest,
    selection: &Selection,
) -> Result<(), String> {
    let progress = Progress::new("restoring", manifest.keys());
    for Part { database, segments, .. } in &manifest.parts {
        let Some(target) = selection.target((*database).into()) else { continue };
        let mut entries = Merge::new(repository, segments, true);
        while let Some(record) = entries.next_entry()?.and_then(|entry| entry.record) {
            progress.add(1, steps::bytes(&record) as u64, 1);
            if selection.matches(&record.key) {
                loader.add(target as u8, record)?;
            }
        }
    }
    loader.settle()
}
