//! `backup list`, `backup verify` and `backup prune`.

use super::manifest::{Manifest, Segment, format_time};
use super::merge::Merge;
use super::repository::{BACKUPS, DATA, DAY_MS, Repository, UNFINISHED};
use super::segment::SegmentReader;
use crate::cli::arguments::text;
use crate::cli::progress::{Progress, Summary, notice, seconds};
use crate::runtime::env::wall_ms;
use clap::ArgMatches;
use indicatif::HumanBytes;
use serde_json::json;
use std::collections::BTreeSet;
use std::time::Instant;

/// `backup list`. The size of a backup is that of the files which it has added.
pub fn list(options: &ArgMatches) -> Result<Summary, String> {
    let repository = Repository::open(options)?;
    let line = |cells: [&str; 5]| {
        format!("{:19}  {:20}  {:>12}  {:>10}  {}", cells[0], cells[1], cells[2], cells[3], cells[4])
    };
    let (mut lines, mut backups, mut status) = (vec![line(["ID", "Started", "Keys", "Size", "Kind"])], Vec::new(), 0);
    for id in repository.ids(BACKUPS)? {
        let Ok(manifest) = repository.manifest(BACKUPS, &id).inspect_err(|error| notice(error)) else {
            status = 1;
            continue;
        };
        let (started, is_degraded) =
            (format_time(manifest.started_ms, "%Y-%m-%dT%H:%M:%SZ"), manifest.degraded.is_some());
        let (kind, keys, bytes) =
            (manifest.kind(), manifest.keys(), manifest.segments_of(&id).map(Segment::bytes).sum());
        let remark = if is_degraded { format!("{kind}, degraded") } else { kind.to_owned() };
        lines.push(line([&id, &started, &keys.to_string(), &HumanBytes(bytes).to_string(), &remark]));
        backups.push(
            json!({"id": id, "kind": kind, "started": started, "keys": keys, "bytes": bytes, "degraded": is_degraded}),
        );
    }
    let text = if backups.is_empty() { "There is no complete backup.".to_owned() } else { lines.join("\n") };
    Ok(Summary { text, fields: json!({"backups": backups}), status })
}

/// `backup verify`. It continues after a problem, so that the operator learns which backups are still intact.
pub fn verify(options: &ArgMatches) -> Result<Summary, String> {
    let (started, repository) = (Instant::now(), Repository::open(options)?);
    let (ids, data) = (repository.chosen(text(options, "id"))?, repository.list(DATA)?);
    let progress = Progress::new("verifying", data.values().map(|stored| stored.bytes).sum());
    let (mut verified, mut damaged) = (BTreeSet::new(), Vec::new());
    for id in &ids {
        let checked = repository.manifest(BACKUPS, id).and_then(|manifest| {
            repository.check_files(&manifest, &data)?;
            verify_one(&repository, &manifest, &mut verified, &progress)
        });
        damaged.extend(checked.err().map(|error| format!("\n  {id}: {error}")));
    }
    if !damaged.is_empty() {
        return Err(format!(
            "{} of {} backups cannot be restored; take a new one with --full:{}",
            damaged.len(),
            ids.len(),
            damaged.concat()
        ));
    }
    let (keys, bytes) =
        (verified.iter().map(|segment| segment.keys).sum::<u64>(), verified.iter().map(Segment::bytes).sum());
    let (backups, files, seconds) = (ids.len(), 2 * verified.len(), seconds(started));
    let text =
        format!("Verified {backups} backups in {seconds} s: {files} files with {keys} keys and {}.", HumanBytes(bytes));
    Ok(Summary {
        text,
        fields: json!({"backups": backups, "files": files, "keys": keys, "bytes": bytes, "seconds": seconds}),
        status: 0,
    })
}

fn verify_one(
    repository: &Repository,
    manifest: &Manifest,
    verified: &mut BTreeSet<Segment>,
    progress: &Progress,
) -> Result<(), String> {
    for part in &manifest.parts {
        for segment in &part.segments {
            if !verified.contains(segment) {
                let mut reader = SegmentReader::open(repository, segment, true)?;
                while reader.next_entry()?.is_some() {}
                progress.add(segment.keys, segment.bytes(), segment.bytes());
                verified.insert(segment.clone());
            }
        }
        let (mut entries, mut keys) = (Merge::new(repository, &part.segments, false), 0);
        while entries.next_entry()?.is_some() {
            keys += 1;
        }
        if keys != part.keys {
            return Err(format!(
                "slot range {} of database {} has {keys} keys, but its manifest says {}",
                part.range, part.database, part.keys
            ));
        }
    }
    Ok(())
}

/// `backup prune`. It takes no lock, because not every store supports one. This is safe, because a running backup needs
/// only new files and those that its progress file or the newest manifest names.
pub fn prune(options: &ArgMatches) -> Result<Summary, String> {
    let (repository, now_ms) = (Repository::open(options)?, wall_ms());
    // In this order, a backup that ends meanwhile appears in one of the two listings.
    let (data, unfinished) = (repository.list(DATA)?, repository.list(UNFINISHED)?);
    let (recent, abandoned): (Vec<_>, Vec<_>) =
        unfinished.into_iter().partition(|(_, stored)| now_ms < stored.modified_ms + DAY_MS);
    let recent = recent.iter().filter_map(|(name, _)| name[UNFINISHED.len() + 1..].strip_suffix(".toml"));
    let mut needed = BTreeSet::new();
    // A progress file that cannot be read has just been replaced by its manifest, or will not be continued.
    recent
        .filter_map(|id| repository.manifest(UNFINISHED, id).ok())
        .for_each(|manifest| needed.extend(manifest.files().map(|file| file.name)));
    let mut old = repository.chosen(None)?;
    let keep = options.get_one::<u32>("keep").copied().unwrap_or(u32::MAX) as usize;
    for id in old.split_off(old.len().saturating_sub(keep)) {
        let manifest = repository
            .manifest(BACKUPS, &id)
            .map_err(|error| format!("{error}\nNothing was deleted. If that file is damaged, delete it."))?;
        needed.extend(manifest.files().map(|file| file.name));
    }
    old.iter().try_for_each(|id| repository.delete(&format!("{BACKUPS}/{id}.toml")))?;
    abandoned.iter().filter(|(name, _)| name.contains(".toml")).try_for_each(|(name, _)| repository.delete(name))?;
    let unused: Vec<_> = data
        .iter()
        .filter(|(name, stored)| {
            name.contains(".lz4") && !needed.contains(*name) && now_ms >= stored.modified_ms + DAY_MS
        })
        .collect();
    let (backups, files, bytes) = (old.len(), unused.len(), unused.iter().map(|(_, stored)| stored.bytes).sum());
    let progress = Progress::new("pruning", bytes);
    for (name, stored) in unused {
        repository.delete(name)?;
        progress.add(0, stored.bytes, stored.bytes);
    }
    let text = format!(
        "Deleted {backups} backups, and {files} files with {}. Files stay until they are a day old.",
        HumanBytes(bytes)
    );
    Ok(Summary {
        text,
        fields: json!({"backups_deleted": backups, "files_deleted": files, "bytes_deleted": bytes}),
        status: 0,
    })
}
