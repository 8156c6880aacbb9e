//! Replays an append-only file on a temporary node, whose keys can then be read like those of a dump.
//!
//! The node's clock is set back, so that no key expires during the replay. Otherwise `SET k v PXAT past` followed by
//! `PERSIST k` would lose the key, and followed by `INCR k` would create a key that never expires.

use super::aof::{self, Entry};
use super::translate::translate;
use crate::cli::connection::{Connection, Shapes, encode};
use crate::cli::loader::steps;
use crate::cli::local_node::LocalNode;
use crate::cli::progress::{Progress, notice};
use crate::cli::side::{Cursor, Side, Value};
use crate::cli::skipped::Skipped;
use crate::command::rdb::file_reader::{Item, Unreadable, Unsupported};
use crate::command::rdb::libraries;
use crate::command::script::catalog;
use crate::domain::collection::Held;
use crate::domain::key::DATABASES;
use crate::resp::reply::Reply;
use crate::runtime::env::{CLOCK_BEHIND_VARIABLE, wall_ms};
use crate::storage::data_dir::DataDir;
use crate::util::codec::integer::parse_integer;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::BufReader;
use std::path::{Path, PathBuf};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

/// The node's clock starts here, in 2001, which is before any expiry time that Redis has logged.
const CLOCK_START_MS: u64 = 1_000_000_000_000;

/// The most bytes in a pipeline before its last request. They must fit into the socket's buffer.
const PIPELINE_BYTES_MAX: usize = 32 << 10;

/// How long the node of an earlier, killed import may take to end.
const ORPHAN_WAIT: Duration = Duration::from_secs(30);

/// A directory that is deleted when this is dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next import of the same file deletes any leftovers.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// The result of a replay.
pub struct Replayed {
    node: LocalNode,
    /// The keys that the node could not store, each with the reason.
    unsupported: BTreeMap<(u64, Bytes), Unsupported>,
    /// Declared after `node`, so that the node stops before its directory is deleted.
    _scratch: Scratch,
}

struct Replay<'a> {
    connection: Connection,
    skipped: &'a Skipped<'a>,
    unsupported: &'a mut BTreeMap<(u64, Bytes), Unsupported>,
    database: u64,
    /// The unsent requests, and the offset and name of each.
    pipeline: (Vec<u8>, Vec<(u64, Bytes)>),
}

impl Replayed {
    /// Replays the parts of an append-only file in a directory below `state_dir`.
    pub fn new(paths: &[PathBuf], state_dir: &Path, skipped: &Skipped<'_>) -> Result<Replayed, String> {
        let dir = state_dir.join(format!("dynamis-{:016x}.replay", xxh3_64(paths[0].as_os_str().as_encoded_bytes())));
        if !DataDir::wait_until_unlocked(&dir, ORPHAN_WAIT) {
            return Err(format!("another import of the same file is using {}; wait until it has ended", dir.display()));
        } else if dir.exists() {
            fs::remove_dir_all(&dir).map_err(|error| format!("cannot delete {}: {error}", dir.display()))?;
        }
        let scratch = Scratch(dir);
        let node = LocalNode::start(&scratch.0, |command| {
            command.args(["--appendfsync", "no", "--maxmemory", "1gb", "--partitions", "16"]);
            command.env(CLOCK_BEHIND_VARIABLE, wall_ms().saturating_sub(CLOCK_START_MS).to_string());
        })?;
        let mut replayed = Replayed { node, unsupported: BTreeMap::new(), _scratch: scratch };
        let lengths: Vec<u64> = paths.iter().map(|path| path.metadata().map_or(0, |facts| facts.len())).collect();
        let progress = Progress::new("replaying", lengths.iter().sum());
        for (at, path) in paths.iter().enumerate() {
            let failed = |error: &dyn std::fmt::Display| format!("cannot replay {} {error}", path.display());
            let file = File::open(path).map_err(|error| failed(&format!("({error})")))?;
            let connection =
                Connection::open(&replayed.node.endpoint).map_err(|error| failed(&format!("({error})")))?;
            let unsupported = &mut replayed.unsupported;
            let (mut replay, mut done) =
                (Replay { connection, skipped, unsupported, database: 0, pipeline: Default::default() }, 0);
            let read = aof::read(&mut BufReader::with_capacity(256 << 10, file), &mut |entry, offset| {
                let bytes = offset - std::mem::replace(&mut done, offset);
                progress.add(1, bytes, bytes);
                replay.add(entry, offset)
            });
            match replay.flush().and(read).map_err(|error| failed(&error))? {
                Some(offset) if at + 1 < paths.len() => {
                    return Err(failed(&format!("at offset {offset}: the file is truncated, and is not the last one")));
                }
                Some(offset) => notice(&format!(
                    "{} is truncated; its last {} bytes are an incomplete command or transaction, and are dropped",
                    path.display(),
                    lengths[at].saturating_sub(offset)
                )),
                None => {}
            }
        }
        Ok(replayed)
    }

    /// Passes each item to `visit`, always in the same order.
    pub fn read(&self, visit: &mut dyn FnMut(Item) -> Result<(), String>) -> Result<(), String> {
        let (mut node, mut lacking) = (self.node.client()?, self.unsupported.clone());
        let sources = libraries::open(&node.call(0, &["FUNCTION", "DUMP"])?.bulk(), catalog::BYTES_MAX)?;
        sources.into_iter().try_for_each(|source| visit(Item::Library(source)))?;
        for index in 0..DATABASES {
            let (database, mut cursor) = (u64::from(index), Cursor::default());
            while let Some(keys) = node.page(database, &mut cursor)? {
                node.read_each_spooled(index, &keys, &mut |Value { record, unsupported, .. }| {
                    // If a key that the node could not store exists now, a later command has rewritten it, so it is not
                    // missing.
                    lacking.remove(&(database, record.key.clone()));
                    visit(Item::Key { database, record, unsupported })
                })?;
            }
        }
        lacking.into_iter().try_for_each(|((database, key), unsupported)| {
            visit(Item::Key { database, record: Value::absent(&key).record, unsupported: Some(unsupported) })
        })
    }
}

impl Replay<'_> {
    fn add(&mut self, entry: Entry, offset: u64) -> Result<(), Unreadable> {
        match entry {
            Entry::Item(Item::ModuleData) => Ok(()),
            Entry::Item(Item::Library(source)) => self.run(vec!["FUNCTION".into(), "LOAD".into(), source], offset),
            Entry::Item(Item::Key { database, record, mut unsupported }) => {
                if self.skipped.obstacle(&record, None) == Some("oversized") {
                    unsupported = Some(Unsupported::Oversized);
                }
                if let Some(unsupported) = unsupported {
                    self.unsupported.insert((database, record.key), unsupported);
                    return Ok(());
                }
                if database != self.database {
                    self.run(vec!["SELECT".into(), database.to_string().into()], offset)?;
                }
                let mut result = Ok(());
                if record.held != Held::Nothing {
                    steps::requests(&record, true, &mut |request| {
                        result = self.push(request, offset);
                        result.is_ok()
                    })
                    .map_err(|problem| Unreadable { offset, problem })?;
                }
                result
            }
            Entry::Command(command) => self.run(command, offset),
        }
    }

    fn run(&mut self, command: Vec<Bytes>, offset: u64) -> Result<(), Unreadable> {
        if command[0].eq_ignore_ascii_case(b"FUNCTION") && self.skipped.contains("functions") {
            return Ok(());
        } else if command[0].eq_ignore_ascii_case(b"SELECT") {
            self.database = command.get(1).and_then(|index| parse_integer(index)).unwrap_or(0).unsigned_abs();
        }
        translate(command, wall_ms())
            .iter()
            .try_for_each(|command| self.push(&command.iter().map(|word| &word[..]).collect::<Vec<_>>(), offset))
    }

    fn push(&mut self, request: &[&[u8]], offset: u64) -> Result<(), Unreadable> {
        if self.pipeline.0.len() + request.iter().map(|word| word.len()).sum::<usize>() > PIPELINE_BYTES_MAX {
            self.flush()?;
        }
        encode(&mut self.pipeline.0, request);
        self.pipeline.1.push((offset, Bytes::copy_from_slice(&request[0][..request[0].len().min(32)])));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Unreadable> {
        let (requests, sent) = std::mem::take(&mut self.pipeline);
        // A send error can be ignored, because the first read below then fails too.
        let _ = self.connection.send(&requests);
        sent.into_iter().try_for_each(|(offset, name)| match self.connection.receive() {
            Ok(Reply::Error(line)) => {
                Err(Unreadable { offset, problem: format!("{} failed: {line}", name.escape_ascii()) })
            }
            Ok(_) => Ok(()),
            Err(error) => Err(Unreadable { offset, problem: format!("the temporary node failed: {error}") }),
        })
    }
}
