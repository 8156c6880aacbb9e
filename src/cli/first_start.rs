//! Imports the data that Redis has left in `dir`, before a node that replaces it starts for the first time.
//!
//! # Contract
//! - The import goes through a [`LocalNode`] on the same directory, so no client can see a part of the data.
//! - The marker directory exists from before the first write until all data is durable. While it does, every start
//!   repeats the import, and a start that cannot do so is refused.

use super::import::Import;
use super::import::aof::RedisFile;
use super::loader::Loader;
use super::local_node::LocalNode;
use crate::config::load::Loaded;
use crate::config::value::StorageEngine;
use crate::storage::data_dir::DataDir;
use std::fs::{self, File};
use std::path::Path;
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
        return Ok(());
    }
    let mut candidates = loaded.redis.files.iter().flat_map(|files| files.candidates(&config.dir));
    let Some(path) = candidates.find(|path| path.try_exists().unwrap_or(true)) else {
        if marker.exists() {
            return Err(format!(
                "the import of Redis's data into {} is incomplete; start the node again with the same files and settings, or \
                 delete {} to keep only the keys that have arrived",
                config.dir.display(),
                marker.display()
            ));
        }
        warn_of_unimported(&config.dir);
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

fn run(loaded: &Loaded, path: &Path, marker: &Path) -> Result<String, String> {
    let (started, config) = (Instant::now(), &loaded.config);
    let import = Import::of_everything(RedisFile::open(path)?, &config.dir)?;
    import.check()?;
    let created = fs::create_dir_all(marker).and_then(|()| File::open(&config.dir)?.sync_all());
    created.map_err(|error| format!("cannot create {}: {error}", marker.display()))?;
    DataDir::wait_until_unlocked(&config.dir, ORPHAN_WAIT);
    let node = LocalNode::start(&config.dir, |command| {
        let inherited = INHERITED.split(' ').filter(|name| loaded.given.contains(*name));
        command.args(inherited.filter_map(|name| Some(format!("--{name}={}", config.get(name)?))));
    })?;
    let summary = import.load(Loader::open_in(node.client()?, marker, true, &import.description)?, started)?;
    if summary.status != 0 {
        return Err(summary.text);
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
