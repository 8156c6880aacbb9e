//! Records which of Redis's files a data directory was imported from, so that a later start can detect newer data.

use crate::cli::import::aof::RedisFile;
use crate::command::rdb::file_writer;
use crate::storage::data_dir::checksummed_file::{self, absent_if_damaged};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The file in the data directory that holds the [`Origin`].
const ORIGIN_FILE: &str = "redis-origin";

/// The number of bytes that are hashed at each end of a file. That is enough, because a dump starts with its creation
/// time and ends with its checksum, and an append-only file grows.
const SAMPLE_BYTES: u64 = 64 << 10;

/// One version of Redis's data. It does not depend on file times, so a data directory can be copied or moved.
/// The default value means that there was no data to import.
#[derive(Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The dump, append-only file or manifest, relative to the data directory.
    pub path: PathBuf,
    fingerprints: Vec<u64>,
}

impl Origin {
    /// Describes the data that is at `path` now.
    pub fn of(dir: &Path, path: &Path) -> Result<Origin, String> {
        Ok(Origin {
            path: path.strip_prefix(dir).unwrap_or(path).to_owned(),
            fingerprints: each_part(path, fingerprint)?,
        })
    }

    /// Reads the record of a data directory, if it has one.
    pub fn load(dir: &Path) -> Result<Option<Origin>, String> {
        let saved = absent_if_damaged(checksummed_file::read(dir, ORIGIN_FILE)).map_err(|error| error.to_string())?;
        Ok(saved.and_then(|saved| serde_json::from_slice(&saved).ok()))
    }

    /// Writes the record durably.
    pub fn save(&self, dir: &Path) -> Result<(), String> {
        let body = serde_json::to_vec(self).map_err(|error| error.to_string())?;
        checksummed_file::write(dir, ORIGIN_FILE, &body).map_err(|error| error.to_string())
    }
}

/// Returns the time at which the data at `path` was last modified.
pub fn modified(path: &Path) -> Result<Option<SystemTime>, String> {
    Ok(each_part(path, |part| part.metadata()?.modified())?.into_iter().max())
}

/// Whether a file is an export of Dynamis, such as a backup that `redis-cli --rdb` has put into the data directory.
pub fn is_export(path: &Path) -> bool {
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
