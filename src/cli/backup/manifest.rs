//! The manifest of a backup, which names every file that it needs. The progress file of an unfinished one has the same
//! form.
//!
//! It is TOML. The first line is a comment with the SHA-256 hash of the rest.

use super::names::DAMAGED;
use super::store::Stored;
use crate::cli::progress::notice;
use crate::domain::key::{DATABASES, SLOTS, Slots};
use chrono::DateTime;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::{BTreeMap, BTreeSet};

pub const FORMAT: u32 = 1;

/// The number of slot ranges in a database.
pub const RANGES: u8 = 16;

/// The format of a manifest with [chunks](Segment::chunks). A reader that does not know them refuses it, instead of
/// pruning those files.
const FORMAT_WITH_CHUNKS: u32 = 2;

/// A backup.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Manifest {
    pub format: u32,
    pub id: String,
    /// The full backup on which this backup builds, which may be itself.
    pub base: String,
    /// The number of increments since the full backup.
    pub increments: u32,
    /// The IDs of the interrupted runs whose segments this backup has taken over.
    #[serde(default)]
    pub interrupted: BTreeSet<String>,
    pub cluster_name: String,
    pub cluster_id: String,
    /// Whether the repository had admitted the cluster. It is absent from backups that were taken without that check.
    #[serde(default)]
    pub is_cluster_checked: bool,
    /// The start time, in Unix milliseconds.
    pub started_ms: u64,
    pub finished_ms: u64,
    /// When its snapshot was complete, by the cluster's clock. Earlier releases did not record it.
    pub moment_ms: Option<u64>,
    /// The time between two increments, if a continuous backup has written this one.
    pub interval_ms: Option<u64>,
    /// Whether it was merged from the previous backup and its journal, and has the ID of the last increment there.
    #[serde(default)]
    pub is_merged: bool,
    /// The reasons why the backup does not meet the usual guarantees.
    pub degraded: Option<String>,
    /// Whether all keys of the backup are from one snapshot of the cluster.
    #[serde(default)]
    pub point_in_time: bool,
    /// The generations of all databases, including the empty ones, which have no parts.
    #[serde(default)]
    pub generations: BTreeSet<String>,
    pub settings: Settings,
    pub parts: Vec<Part>,
}

/// The cluster settings in a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// For each database, the reply of `DYN.DATABASE`.
    pub policies: Vec<String>,
    /// The lines of `ACL LIST`.
    pub users: Vec<String>,
    /// The sources of the function libraries, in Base64.
    pub functions: Vec<String>,
}

/// One range of slots in one database.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Part {
    pub database: u8,
    pub range: u8,
    /// The number of live keys read so far.
    pub keys: u64,
    /// The database's generation when the part was read.
    pub generation: Option<String>,
    /// The token, in hexadecimal, from which the part still has to be read.
    pub unread: Option<String>,
    /// The segments of the oldest run come first.
    pub segments: Vec<Segment>,
}

/// An RDB file and its index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Segment {
    /// The backup that has written the segment.
    pub backup: String,
    pub data_hash: String,
    pub data_bytes: u64,
    pub index_hash: String,
    pub index_bytes: u64,
    pub keys: u64,
    pub deleted: u64,
    /// If a large key has made the RDB file too long, the earlier parts of that file. `data_hash` names the last part.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub chunks: Vec<Chunk>,
    /// The two files in Base64, if they belong to an increment and are too small to be stored by themselves.
    pub embedded_data: Option<String>,
    pub embedded_index: Option<String>,
}

/// A part of a segment's RDB file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Chunk {
    pub hash: String,
    pub bytes: u64,
}

impl Chunk {
    pub fn file(&self, backup: &str) -> Needed<'_> {
        Needed {
            name: format!("data/{backup}/{}.rdb.lz4", self.hash),
            hash: &self.hash,
            bytes: self.bytes,
            embedded: None,
        }
    }
}

/// A file that a backup needs.
pub struct Needed<'a> {
    pub name: String,
    pub hash: &'a str,
    pub bytes: u64,
    pub embedded: Option<&'a str>,
}

/// The SHA-256 hash of some bytes, in hexadecimal.
pub fn hash(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// A time in UTC, in one of chrono's formats.
pub fn format_time(unix_ms: u64, format: &str) -> String {
    DateTime::from_timestamp_millis(unix_ms.cast_signed()).unwrap_or_default().format(format).to_string()
}

/// A time as messages show it, and as `--at` accepts it.
pub fn shown_time(unix_ms: u64) -> String {
    format_time(unix_ms, "%Y-%m-%dT%H:%M:%S%.3fZ")
}

/// Encodes a value as TOML, after a line with its hash.
pub fn seal(value: &impl Serialize) -> Result<Vec<u8>, String> {
    let text = toml::to_string(value).map_err(|error| error.to_string())?;
    Ok(format!("# {}\n{text}", hash(text.as_bytes())).into_bytes())
}

/// Undoes [`seal`], unless the field `format` exceeds `format_max`. Errors are worded so that the caller can prefix them
/// with the file name.
pub fn unseal<T: DeserializeOwned>(bytes: &[u8], format_max: u32) -> Result<T, String> {
    let parts = std::str::from_utf8(bytes).ok().and_then(|text| text.strip_prefix("# ")?.split_once('\n'));
    let (_, text) = parts
        .filter(|(stated, text)| *stated == hash(text.as_bytes()))
        .ok_or("it does not match the hash at offset 2")?;
    let table: toml::Table = toml::from_str(text).map_err(|error| error.message().to_owned())?;
    if table.get("format").and_then(toml::Value::as_integer) > Some(format_max.into()) {
        return Err("it was written by a later release of Dynamis".to_owned());
    }
    table.try_into().map_err(|error| error.message().to_owned())
}

/// The error for a file whose hash is right, but whose names are not [plain](is_plain).
pub const UNSOUND: &str = "it names a file or a database that cannot exist";

/// Whether a name is safe to use in a path, so that it cannot escape the repository.
pub fn is_plain(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
}

impl Segment {
    pub fn data(&self) -> Needed<'_> {
        Needed {
            name: format!("data/{}/{}.rdb.lz4", self.backup, self.data_hash),
            hash: &self.data_hash,
            bytes: self.data_bytes,
            embedded: self.embedded_data.as_deref(),
        }
    }

    pub fn index(&self) -> Needed<'_> {
        Needed {
            name: format!("data/{}/{}.index.lz4", self.backup, self.index_hash),
            hash: &self.index_hash,
            bytes: self.index_bytes,
            embedded: self.embedded_index.as_deref(),
        }
    }

    /// The parts of the RDB file, in order.
    pub fn data_files(&self) -> impl Iterator<Item = Needed<'_>> {
        self.chunks.iter().map(|chunk| chunk.file(&self.backup)).chain([self.data()])
    }

    pub fn files(&self) -> impl Iterator<Item = Needed<'_>> {
        self.data_files().chain([self.index()])
    }

    /// The name of the file that marks this segment as damaged.
    pub fn damage_mark(&self) -> String {
        format!("{DAMAGED}/{}.{}", self.backup, self.index_hash)
    }

    pub fn bytes(&self) -> u64 {
        self.files().map(|file| file.bytes).sum()
    }

    /// Whether all its files are inside the repository.
    pub fn is_sound(&self) -> bool {
        is_plain(&self.backup) && self.files().all(|file| is_plain(file.hash))
    }
}

impl Part {
    pub fn slots(&self) -> Slots {
        let width = SLOTS / u16::from(RANGES);
        Slots { first: u16::from(self.range) * width, last: u16::from(self.range) * width + (width - 1) }
    }

    /// The segments of each run, oldest first.
    pub fn runs(&self) -> impl DoubleEndedIterator<Item = &[Segment]> {
        self.segments.chunk_by(|a, b| a.backup == b.backup)
    }

    /// Discards the progress that `backup` has made on this part.
    pub fn restart(&mut self, backup: &str) {
        self.segments.retain(|segment| segment.backup != backup);
        (self.keys, self.generation, self.unread) = (0, None, Some("0".to_owned()));
    }
}

impl Manifest {
    pub fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.parts.iter().flat_map(|part| &part.segments)
    }

    /// Whether the files under an ID were added by this backup, as opposed to an earlier complete one.
    pub fn owns(&self, id: &str) -> bool {
        self.id == id || self.interrupted.contains(id)
    }

    /// The segments that this backup has added.
    pub fn own_segments(&self) -> impl Iterator<Item = &Segment> {
        self.segments().filter(|segment| self.owns(&segment.backup))
    }

    /// Whether one of this backup's segments is marked as damaged.
    pub fn is_marked(&self, marks: &BTreeMap<String, Stored>) -> bool {
        self.segments().any(|segment| marks.contains_key(&segment.damage_mark()))
    }

    /// Records and prints a reason why the backup is degraded.
    pub fn degrade(&mut self, why: &str) {
        notice(&format!("the backup will be degraded: {why}"));
        self.degraded =
            Some(self.degraded.take().map_or_else(|| why.to_owned(), |earlier| format!("{earlier}; {why}")));
    }

    pub fn files(&self) -> impl Iterator<Item = Needed<'_>> {
        self.segments().flat_map(Segment::files)
    }

    pub fn keys(&self) -> u64 {
        self.parts.iter().map(|part| part.keys).sum()
    }

    pub fn keys_in(&self, database: u8) -> u64 {
        self.parts.iter().filter(|part| part.database == database).map(|part| part.keys).sum()
    }

    /// Whether one of the databases had this generation when it was read.
    pub fn has_generation(&self, generation: &str) -> bool {
        self.generations.contains(generation)
            || self.parts.iter().any(|part| part.generation.as_deref() == Some(generation))
    }

    pub fn kind(&self) -> &'static str {
        match self.base == self.id {
            _ if self.is_merged => "merged",
            true => "full",
            false => "incremental",
        }
    }

    /// A time at which the cluster had reached the state in this backup.
    pub fn time_ms(&self) -> u64 {
        self.moment_ms.unwrap_or(self.finished_ms)
    }

    pub fn encode(&self) -> Result<Vec<u8>, String> {
        let has_chunks = self.segments().any(|segment| !segment.chunks.is_empty());
        let format = if has_chunks { FORMAT_WITH_CHUNKS } else { self.format };
        seal(&Manifest { format, ..self.clone() })
    }

    /// Parses and validates a manifest, with the errors of [`unseal`].
    pub fn decode(bytes: &[u8]) -> Result<Manifest, String> {
        let manifest: Manifest = unseal(bytes, FORMAT_WITH_CHUNKS)?;
        let is_sound = is_plain(&manifest.id)
            && manifest.parts.iter().all(|part| part.database < DATABASES && part.range < RANGES)
            && manifest.segments().all(Segment::is_sound);
        if is_sound { Ok(manifest) } else { Err(UNSOUND.to_owned()) }
    }
}
