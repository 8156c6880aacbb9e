//! Imports the data that Redis has left in `dir`, before a node that replaces it starts for the first time.
//!
//! # Contract
//! - A new node never serves an empty database beside Redis's files. It imports them, or refuses to start.
//! - The import goes through a [`LocalNode`] on the same directory, so no client can see a part of the data.
//! - The marker directory exists from before the first write until all data is durable. While it does, every start
//!   repeats the import, and a start that cannot do so is refused.
//! - A later start is refused if Redis has written its files again. Either side may then have writes that the other
//!   lacks, so the operator has to choose.

use super::import::Import;
use super::import::aof::RedisFile;
use super::loader::{IfDifferent, Loader};
use super::local_node::{LocalNode, ORPHAN_WAIT};
use super::skipped::Skipped;
use crate::command::rdb::file_writer;
use crate::config::directives::RedisFiles;
use crate::config::load::Loaded;
use crate::config::value::StorageEngine;
use crate::storage::data_dir::DataDir;
use crate::storage::data_dir::checksummed_file::{self, At, absent_if_damaged};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The marker directory, which also holds the import's checkpoint.
const MARKER: &str = "redis-import";

/// The settings that shape a new data directory, or that limit the node's resources.
const INHERITED: &str = "cluster-name partitions zone weight n r w dw sloppy conflict maxmemory cache-bytes memtable-bytes \
                         index-bytes free-space-min-bytes log-format";

/// Imports Redis's data if this is the first start and there is any.
pub fn import(loaded: &Loaded) -> Result<(), String> {
    let (config, marker) = (&loaded.config, loaded.config.dir.join(MARKER));
    if !marker.exists() && DataDir::is_used(&config.dir) {
        return refuse_newer_data(loaded);
    }
    let Some(path) = file_to_import(loaded)? else {
        if marker.exists() {
            return Err(format!(
                "the import of Redis's data into {} is incomplete; start the node again with the same files and settings, or \
                 delete {} to keep only the keys that have arrived",
                config.dir.display(),
                marker.display()
            ));
        }
        if !loaded.given.contains("dir") {
            warn_of_working_directory();
        }
        if loaded.redis.files.is_some() && config.dir.is_dir() {
            Origin::default().save(&config.dir)?;
        }
        return Ok(());
    };
    let by_hand = by_hand(&path);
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

fn by_hand(path: &Path) -> String {
    format!("move {} away, start the node, and load the file with `dynamis-server import`", path.display())
}

fn existing_file(files: &RedisFiles, dir: &Path) -> Result<Option<PathBuf>, String> {
    for path in files.candidates(dir) {
        match path.try_exists().at(&path) {
            Ok(true) => return Ok(Some(path)),
            // A file that cannot be checked may hold data, unless the whole directory is unusable, which the node reports.
            Err(error) if dir.read_dir().is_ok() => return Err(error.to_string()),
            _ => {}
        }
    }
    Ok(None)
}

/// Returns the file that Redis would load with the same configuration, if that names one and it exists.
fn configured_file(loaded: &Loaded) -> Result<Option<PathBuf>, String> {
    loaded.redis.files.as_ref().map_or(Ok(None), |files| existing_file(files, &loaded.config.dir))
}

/// The dump and the append-only file that exist under these names.
fn dump_and_log(names: &RedisFiles, dir: &Path) -> Result<[Option<PathBuf>; 2], String> {
    let find = |is_append_only| existing_file(&RedisFiles { is_append_only, ..names.clone() }, dir);
    Ok([find(false)?, find(true)?])
}

/// Returns the file that Redis would load. Fails if Redis has left data that the configuration does not clearly select.
fn file_to_import(loaded: &Loaded) -> Result<Option<PathBuf>, String> {
    let dir = &loaded.config.dir;
    let [dump, log] = dump_and_log(&RedisFiles::default(), dir)?;
    let unselected = match (&loaded.redis.files, configured_file(loaded)?) {
        (_, Some(path)) => return Ok(Some(path)),
        (None, _) if log.is_none() => return Ok(dump),
        (None, _) => log,
        (Some(names), _) => dump_and_log(names, dir)?.into_iter().chain([log, dump]).flatten().next(),
    };
    let Some(path) = unselected else { return Ok(None) };
    Err(format!(
        "{} holds data of Redis, but the settings do not select that file\nThe node has not started, and nothing was \
         changed. Give it the appendonly and dbfilename that Redis had, or {}.",
        path.display(),
        by_hand(&path)
    ))
}

/// Fails if a directory that a node has used also holds data of Redis that the node has not imported.
fn refuse_newer_data(loaded: &Loaded) -> Result<(), String> {
    let dir = &loaded.config.dir;
    let imported = Origin::load(dir)?;
    // A configuration that was converted to TOML no longer names Redis's files.
    let recorded_file = || Some(dir.join(&imported.as_ref()?.path)).filter(|path| path.is_file());
    let named = configured_file(loaded)?.or_else(recorded_file);
    let usual_dump = if loaded.redis.files.is_none() { existing_file(&RedisFiles::default(), dir)? } else { None };
    let Some(path) = named.clone().or(usual_dump) else { return Ok(()) };
    let is_newer = match imported.filter(|_| named.is_some()) {
        Some(imported) => Origin::of(dir, &path).map(|current| current != imported),
        // No record says what this file held at the first start.
        None => modified_at(&path).map(|modified| modified > DataDir::last_started_at(dir)),
    };
    let (is_export, path) = (is_export(&path), path.display());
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
    let loader =
        Loader::open_in(node.client()?, marker, IfDifferent::Replace, &Skipped::default(), &import.description)?;
    let summary = import.load(loader, started)?;
    if summary.status != 0 {
        return Err(summary.text);
    }
    if Origin::of(&config.dir, path)? != origin {
        return Err(format!("{} changed during the import; stop Redis, and start the node again", path.display()));
    }
    node.stop().map(|()| summary.text)
}

/// Without `dir`, Redis uses the working directory, and a node uses a folder of its own.
fn warn_of_working_directory() {
    for path in dump_and_log(&RedisFiles::default(), Path::new(".")).unwrap_or_default().into_iter().flatten() {
        tracing::warn!(path = %path.display(), "this file of Redis is outside dir, so it was not imported; load it with `dynamis-server import`");
    }
}

/// The file in the data directory that holds the [`Origin`] of its import, so that a later start can detect newer data.
const ORIGIN_FILE: &str = "redis-origin";

/// The number of bytes that are hashed at each end of a file. That is enough, because a dump starts with its creation
/// time and ends with its checksum, and an append-only file grows.
const SAMPLE_BYTES: u64 = 64 << 10;

/// One version of Redis's data. It does not depend on file times, so a data directory can be copied or moved.
/// The default value means that there was no data to import.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
struct Origin {
    /// The dump, append-only file or manifest, relative to the data directory.
    path: PathBuf,
    fingerprints: Vec<u64>,
}

impl Origin {
    /// Describes the data that is at `path` now.
    fn of(dir: &Path, path: &Path) -> Result<Origin, String> {
        Ok(Origin {
            path: path.strip_prefix(dir).unwrap_or(path).to_owned(),
            fingerprints: each_part(path, fingerprint)?,
        })
    }

    /// Reads the record of a data directory, if it has one.
    fn load(dir: &Path) -> Result<Option<Origin>, String> {
        let saved = absent_if_damaged(checksummed_file::read(dir, ORIGIN_FILE)).map_err(|error| error.to_string())?;
        Ok(saved.and_then(|saved| serde_json::from_slice(&saved).ok()))
    }

    /// Writes the record durably.
    fn save(&self, dir: &Path) -> Result<(), String> {
        let body = serde_json::to_vec(self).map_err(|error| error.to_string())?;
        checksummed_file::write(dir, ORIGIN_FILE, &body).map_err(|error| error.to_string())
    }
}

/// Returns the time at which the data at `path` was last modified.
fn modified_at(path: &Path) -> Result<Option<SystemTime>, String> {
    Ok(each_part(path, |part| part.metadata()?.modified())?.into_iter().max())
}

/// Whether a file is an export of Dynamis, such as a backup that `redis-cli --rdb` has put into the data directory.
fn is_export(path: &Path) -> bool {
    let mut start = [0; 16];
    File::open(path).and_then(|file| file.read_exact_at(&mut start, 0)).is_ok() && file_writer::has_written(&start)
}

fn each_part<T>(path: &Path, read: fn(&Path) -> io::Result<T>) -> Result<Vec<T>, String> {
    let read = |part: &PathBuf| read(part).map_err(|error| format!("cannot read {}: {error}", part.display()));
    RedisFile::open(path)?.paths().iter().map(read).collect()
}

fn fingerprint(path: &Path) -> io::Result<u64> {
    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut sample = vec![0; length.min(SAMPLE_BYTES) as usize];
    [0, length.saturating_sub(SAMPLE_BYTES)].into_iter().try_fold(length, |hash, offset| {
        file.read_exact_at(&mut sample, offset)?;
        Ok(xxh3_64_with_seed(&sample, hash))
    })
}
