//! A repository: finds manifests, and reads files only if they match their hashes. Every error names its file.

use super::directory::Directory;
use super::manifest::{Manifest, Needed, hash, is_plain};
use super::store::{Store, Stored};
use crate::cli::arguments::text;
use bytes::Bytes;
use clap::ArgMatches;
use std::collections::BTreeMap;
use std::fmt::Display;

/// The folders of the complete backups' manifests, of the progress files, and of the segments.
pub const BACKUPS: &str = "backups";
pub const UNFINISHED: &str = "unfinished";
pub const DATA: &str = "data";

/// An unfinished backup can be resumed for this long, and files younger than this are never pruned.
pub const DAY_MS: u64 = 24 * 3600 * 1000;

/// The largest manifest, which is enough for tens of terabytes.
const MANIFEST_BYTES_MAX: u64 = 1 << 30;

/// An open repository.
pub struct Repository {
    place: String,
    store: Box<dyn Store>,
}

impl Repository {
    /// Opens the repository that the command line names.
    pub fn open(options: &ArgMatches) -> Result<Repository, String> {
        let place = text(options, "repository").unwrap_or_default();
        let store: Box<dyn Store> = match place.split_once("://") {
            #[cfg(feature = "s3")]
            Some(("s3", bucket)) => {
                Box::new(super::s3::S3::open(bucket).map_err(|error| format!("cannot use {place}: {error}"))?)
            }
            #[cfg(not(feature = "s3"))]
            Some(("s3", _)) => {
                return Err("this program was built without the feature s3".to_owned());
            }
            None if !place.is_empty() => Box::new(Directory(place.into())),
            _ => return Err("a repository must be a directory or s3://bucket/prefix".to_owned()),
        };
        Ok(Repository { place: place.trim_end_matches('/').to_owned(), store })
    }

    /// An error about a file.
    pub fn failed(&self, action: &str, name: &str, error: &dyn Display) -> String {
        format!("cannot {action} {}/{name}: {error}", self.place)
    }

    pub fn list(&self, folder: &str) -> Result<BTreeMap<String, Stored>, String> {
        self.store.list(folder).map_err(|error| self.failed("list", folder, &error))
    }

    pub fn put(&self, name: &str, bytes: Vec<u8>) -> Result<(), String> {
        self.store.put(name, bytes.into()).map_err(|error| self.failed("write", name, &error))
    }

    pub fn delete(&self, name: &str) -> Result<(), String> {
        self.store.delete(name).map_err(|error| self.failed("delete", name, &error))
    }

    /// Reads a file, and checks its size and its hash.
    pub fn get(&self, Needed { name, hash: expected, bytes: size }: &Needed<'_>) -> Result<Bytes, String> {
        let bytes = self.store.get(name, *size).map_err(|error| self.failed("read", name, &error))?;
        let problem = match bytes.len() as u64 {
            length if length != *size => format!("it should end at offset {size}, but does not"),
            _ if hash(&bytes) != *expected => format!("it is damaged somewhere between the offsets 0 and {size}"),
            _ => return Ok(bytes),
        };
        Err(self.failed("read", name, &problem))
    }

    /// Checks that `data` lists every file of the manifest with the expected size.
    pub fn check_files(&self, manifest: &Manifest, data: &BTreeMap<String, Stored>) -> Result<(), String> {
        manifest.files().try_for_each(|Needed { name, bytes, .. }| match data.get(&name) {
            Some(stored) if stored.bytes == bytes => Ok(()),
            Some(stored) => {
                Err(self.failed("use", &name, &format!("it ends at offset {} instead of {bytes}", stored.bytes)))
            }
            None => Err(self.failed("use", &name, &"it is missing")),
        })
    }

    /// The IDs of the manifests in a folder, oldest first.
    pub fn ids(&self, folder: &str) -> Result<Vec<String>, String> {
        let id = |name: String| Some(name[folder.len() + 1..].strip_suffix(".toml")?.to_owned());
        Ok(self.list(folder)?.into_keys().filter_map(id).filter(|id| is_plain(id)).collect())
    }

    /// The IDs of the complete backups, or only the one that is asked for. There is at least one.
    pub fn chosen(&self, id: Option<&str>) -> Result<Vec<String>, String> {
        let mut ids = self.ids(BACKUPS)?;
        ids.retain(|other| id.is_none_or(|id| id == other));
        match id {
            _ if !ids.is_empty() => Ok(ids),
            Some(id) => Err(format!("{} has no backup {id}; `backup list` shows the IDs", self.place)),
            None => Err(format!("{} has no complete backup", self.place)),
        }
    }

    pub fn manifest(&self, folder: &str, id: &str) -> Result<Manifest, String> {
        let name = format!("{folder}/{id}.toml");
        let bytes = self.store.get(&name, MANIFEST_BYTES_MAX).map_err(|error| self.failed("read", &name, &error))?;
        Manifest::decode(&bytes).map_err(|problem| self.failed("read", &name, &problem))
    }

    pub fn save(&self, folder: &str, manifest: &Manifest) -> Result<(), String> {
        self.put(&format!("{folder}/{}.toml", manifest.id), manifest.encode()?)
    }
}
