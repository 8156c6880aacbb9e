//! Imports the data that Redis has left in `dir`, before a node that replaces it starts for the first time.
//!
//! # Contract
//! - The import goes through a [`LocalNode`] on the same directory, so no client can see a part of the data.
//! - The marker directory exists from before the first write until all data is durable. While it does, every start
//!   repeats the import, and a start that cannot do so is refused.
//! - A later start is refused if Redis has written its files again. Either side may then have writes that the other
//!   lacks, so the operator has to choose.

mod origin;

use super::import::Import;
use super::import::aof::RedisFile;
use super::loader::Loader;
use super::local_node::LocalNode;
use crate::config::load::Loaded;
use crate::config::value::StorageEngine;
use crate::storage::data_dir::DataDir;
use origin::Origin;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The marker directory, which also holds the import's checkpoint.
const MARKER: &str = "redis-import";

/// The settings that shape a new data directory, or that limit the node's resources.
const INHERITED: &str = "cluster-name partitions zone weight n r w dw sloppy conflict maxmemory cache-bytes memtable-bytes \
                         index-bytes free-space-min-bytes log-format";

/// How long the node of an earlier, killed import may take to end.
const ORPHAN_WAIT: Duration = Duration::from_secs(30);

/// Imports Redis's data if this is the first start and there is any.
pub fn import(loaded: &Loaded) -> Result<(), String> {
    let (config, marker) = (&loaded.config, loaded.config.dir.join(MARKER));
    if !marker.exists() && DataDir::is_used(&config.dir) {
        return refuse_newer_data(loaded);
    }
    let Some(path) = configured_file(loaded) else {
        if marker.exists() {
            return Err(format!(
                "the import of Redis's data into {} is incomplete; start the node again with the same files and settings, or \
                 delete {} to keep only the keys that have arrived",
                config.dir.display(),
                marker.display()
            ));
        }
        warn_of_unimported(&config.dir);
        if loaded.redis.files.is_some() && config.dir.is_dir() {
            Origin::default().save(&config.dir)?;
        }
        return Ok(());
    };
    let by_hand =
        format!("move {} away, start the node, and load the file with `dynamis-server import`", path.display());
    if !config.seeds.is_empty() || config.storage_engine == StorageEngine::Memory {
        return Err(format!(
            "a node with seeds or without a disk store cannot import Redis's data as it starts; {by_hand}"
        ));
    }
    tracing::info!(path = %path.display(), "importing Redis's data; clients are accepted when that is complete");
    let failed = |error| {
        format!(
            "{error}\nThe node has not started, and Redis's files are unchanged. To use options such as --skip, {by_hand}."
        )
    };
    let (summary, done) = (run(loaded, &path, &marker).map_err(failed)?, fs::remove_dir_all(&marker));
    done.and_then(|()| File::open(&config.dir)?.sync_all())
        .map_err(|error| format!("cannot delete {}: {error}", marker.display()))?;
    tracing::info!("{summary}");
    Ok(())
}

/// Returns the file that Redis would load with the same configuration, if it exists.
fn configured_file(loaded: &Loaded) -> Option<PathBuf> {
    let candidates = loaded.redis.files.as_ref()?.candidates(&loaded.config.dir);
    candidates.into_iter().find(|path| path.try_exists().unwrap_or(true))
}

/// Fails if a directory that a node has used also holds data of Redis that the node has not imported.
fn refuse_newer_data(loaded: &Loaded) -> Result<(), String> {
    let dir = &loaded.config.dir;
    let imported = Origin::load(dir)?;
    // A configuration that was converted to TOML no longer names Redis's files.
    let recorded_file = || Some(dir.join(&imported.as_ref()?.path)).filter(|path| path.is_file());
    let Some(path) = configured_file(loaded).or_else(recorded_file) else { return Ok(()) };
    let is_newer = match imported {
        Some(imported) => Origin::of(dir, &path).map(|current| current != imported),
        // No import was recorded: the first start did not replace a Redis, or that release did not record imports.
        None => origin::modified(&path).map(|modified| modified > DataDir::last_started_at(dir)),
    };
    let (is_export, path) = (origin::is_export(&path), path.display());
    let problem = match is_newer {
        Ok(false) => return Ok(()),
        Ok(true) if is_export => {
            tracing::warn!(%path, "this export of Dynamis is not loaded; to load it, use `dynamis-server import`");
            return Ok(());
        }
        Ok(true) => format!("{path} has changed since this node first started, so Redis may have newer data"),
        Err(error) => format!("cannot check whether Redis has newer data than this node: {error}"),
    };
    Err(format!(
        "{problem}\nThe node has not started, and nothing was changed. To serve Redis's data, move Redis's files into \
         an empty directory, and set dir to it. To serve this node's data, move {path} away."
    ))
}

/// Removes the keys and the checkpoint that an interrupted import of other data has left. No client has seen them.
fn discard_partial_import(node: &LocalNode, marker: &Path) -> Result<(), String> {
    let emptied = fs::read_dir(marker).and_then(|mut files| files.try_for_each(|file| fs::remove_file(file?.path())));
    emptied.map_err(|error| format!("cannot empty {}: {error}", marker.display()))?;
    let mut client = node.client()?;
    client.call(0, &["FLUSHALL"])?;
    client.call(0, &["FUNCTION", "FLUSH"])?;
    client.require_stable()
}

fn run(loaded: &Loaded, path: &Path, marker: &Path) -> Result<String, String> {
    let (started, config) = (Instant::now(), &loaded.config);
    let (origin, is_repeated) = (Origin::of(&config.dir, path)?, marker.exists());
    let mut import = Import::of_everything(RedisFile::open(path)?, config)?;
    import.check()?;
    let created = fs::create_dir_all(marker).and_then(|()| File::open(&config.dir)?.sync_all());
    created.map_err(|error| format!("cannot create {}: {error}", marker.display()))?;
    DataDir::wait_until_unlocked(&config.dir, ORPHAN_WAIT);
    let node = LocalNode::start(&config.dir, |command| {
        let inherited = INHERITED.split(' ').filter(|name| loaded.given.contains(*name));
        command.args(inherited.filter_map(|name| Some(format!("--{name}={}", config.get(name)?))));
    })?;
    if is_repeated && Origin::load(&config.dir)?.as_ref() != Some(&origin) {
        discard_partial_import(&node, marker)?;
    }
    origin.save(&config.dir)?;
    let summary = import.load(Loader::open_in(node.client()?, marker, true, &import.description)?, started)?;
    if summary.status != 0 {
        return Err(summary.text);
    }
    if Origin::of(&config.dir, path)? != origin {
        return Err(format!("{} changed during the import; stop Redis, and start the node again", path.display()));
    }
    node.stop().map(|()| summary.text)
}

/// Redis would not have loaded these files either, but the operator may expect their data.
fn warn_of_unimported(dir: &Path) {
    for path in
        ["dump.rdb", "appendonly.aof", "appendonlydir"].map(|name| dir.join(name)).iter().filter(|path| path.exists())
    {
        tracing::warn!(path = %path.display(), "this file of Redis was not imported; load it with `dynamis-server import`");
    }
}
